//! Encodes the section of a column: the presence bits, then the present values in a suitable
//! encoding.
//!
//! Invariant: only present values are written. A decoded column has one slot per row and at least
//! one value. Its floats are finite, and have exactly the bits that were written.

use pco::ModeSpec;
use quorate_protocol::{
    batch::{
        Column, Presence, Values,
        codec::{Reader, floats},
    },
    schema::FieldType,
};

use super::{
    EncodeOptions, EncodingDensity, InvalidBlock, bits, dense, encode::BlockScratch,
    excerpt::ListExcerpt, integers, strings, view::ColumnHead,
};

/// Floats, eight bytes each.
const RAW: u8 = 0;
/// Floats as a pco chunk.
const DENSE: u8 = 1;
/// Floats that are integers divided by a power of ten.
const SCALED: u8 = 2;

/// Appends the section of a column.
pub(super) fn encode(
    out: &mut Vec<u8>,
    column: &Column,
    options: EncodeOptions<'_>,
    scratch: &mut BlockScratch,
) {
    let present = &column.present;
    let density = options.density;
    bits::encode(out, present);

    match &column.values {
        Values::Float(values) => {
            let values = present_values(values, present, &mut scratch.floats);
            encode_floats(out, values, density, &mut scratch.integers);
        }
        Values::Integer(values) => {
            integers::encode(out, present_values(values, present, &mut scratch.integers), density);
        }
        Values::Unsigned(values) => {
            scratch.integers.clear();
            for run in present.runs() {
                scratch.integers.extend(values[run].iter().map(|value| value.cast_signed()));
            }
            integers::encode(out, &scratch.integers, density);
        }
        Values::Boolean(values) => {
            bits::encode(out, &bits::pack(present_values(values, present, &mut Vec::new())));
        }
        Values::String(values) => {
            strings::encode(out, present_values(values, present, &mut Vec::new()), options);
        }
    }
}

/// Returns only the present values. They are copied to `buffer` if some rows have no value.
fn present_values<'a, T: Clone>(
    values: &'a [T],
    present: &Presence,
    buffer: &'a mut Vec<T>,
) -> &'a [T] {
    if present.is_all() {
        return values;
    }
    buffer.clear();
    present.runs().for_each(|run| buffer.extend_from_slice(&values[run]));
    buffer
}

/// Appends floats in the first encoding that applies: scaled to integers, compressed, or raw.
fn encode_floats(
    out: &mut Vec<u8>,
    values: &[f64],
    density: EncodingDensity,
    integers: &mut Vec<i64>,
) {
    let start = out.len();

    if let Some(scale) = floats::scale(values, integers) {
        out.push(SCALED);
        out.push(scale);
        integers::encode(out, integers, density);
        if out.len() - start <= 1 + 8 * values.len() {
            return;
        }
        out.truncate(start);
    }

    let is_worth_it = match density {
        EncodingDensity::Cheap => false,
        EncodingDensity::Balanced => {
            values.len() >= integers::MIN_COMPRESSED_COUNT && !dense::is_mostly_noise(values)
        }
        EncodingDensity::Dense => true,
    };
    if is_worth_it {
        out.push(DENSE);

        // This maps floats to integers that sort in the same order.
        let key = |float: f64| {
            if float.is_sign_negative() { !float.to_bits() } else { float.to_bits() | 1 << 63 }
        };
        let orders = dense::likely_orders(values, key);
        if dense::encode(out, values, &ModeSpec::Auto, orders, 8 * values.len()) {
            return;
        }
        out.truncate(start);
    }

    out.push(RAW);
    out.reserve(8 * values.len());
    for value in values {
        out.extend_from_slice(&value.to_le_bytes());
    }
}

/// Decodes the rows that `rows` selects from the section of a column. The result has no rows if
/// none of them has a value.
pub(super) fn decode(
    section: &[u8],
    head: &ColumnHead,
    rows: &ListExcerpt,
) -> Result<Column, InvalidBlock> {
    let (mut reader, present) = open(section, head, rows.count)?;
    let field = head.field;
    let name = head.name.clone();
    if present.is_all() {
        let values = decode_values(&mut reader, head.kind, rows, &present)?;
        return Ok(Column { field, name, present: Presence::all(values.len()), values });
    }
    let (excerpt, present) = rows.of_values(present);
    // The series of a packed block often have different fields of the same name.
    if !present.any() {
        return Ok(Column::new(field, name, head.kind));
    }
    let values = decode_values(&mut reader, head.kind, &excerpt, &present)?;
    Ok(Column { field, name, present, values })
}

/// Reads a column of a block with `rows` rows. Returns the rows that have a value, and a column
/// with only those values.
pub(super) fn decode_present(
    section: &[u8],
    head: &ColumnHead,
    rows: usize,
) -> Result<(Presence, Column), InvalidBlock> {
    let (mut reader, rows) = open(section, head, rows)?;
    let present = Presence::all(rows.count());
    let values =
        decode_values(&mut reader, head.kind, &ListExcerpt::whole(present.len()), &present)?;
    Ok((rows, Column { field: head.field, name: head.name.clone(), present, values }))
}

/// Reads the presence bits at the start of a section.
fn open<'a>(
    section: &'a [u8],
    head: &ColumnHead,
    rows: usize,
) -> Result<(Reader<'a>, Presence), InvalidBlock> {
    let mut reader = Reader::new(section);
    let present = bits::decode(&mut reader, rows)?;
    let count = present.count();
    if count == 0 {
        return Err(InvalidBlock::Invalid("a column has no values"));
    }
    if head.statistics.as_ref().is_some_and(|statistics| statistics.count != count as u64) {
        return Err(InvalidBlock::Invalid("statistics count other values"));
    }
    Ok((reader, present))
}

/// Reads an excerpt of the values, and puts them into the rows that `present` marks.
fn decode_values(
    reader: &mut Reader<'_>,
    kind: FieldType,
    excerpt: &ListExcerpt,
    present: &Presence,
) -> Result<Values, InvalidBlock> {
    let count = excerpt.count;

    let values = match kind {
        FieldType::Float => Values::Float(expand_to_rows(decode_floats(reader, excerpt)?, present)),
        FieldType::Integer => {
            Values::Integer(expand_to_rows(integers::decode_excerpt(reader, excerpt)?, present))
        }
        FieldType::Unsigned => {
            let values = integers::decode_excerpt(reader, excerpt)?;
            let values = values.into_iter().map(i64::cast_unsigned).collect();
            Values::Unsigned(expand_to_rows(values, present))
        }
        FieldType::Boolean => {
            let values = bits::unpack(&bits::decode(reader, count)?);
            Values::Boolean(expand_to_rows(excerpt.take(values), present))
        }
        FieldType::String => {
            Values::String(expand_to_rows(excerpt.take(strings::decode(reader, count)?), present))
        }
    };

    // Trailing bytes can be detected only if all values were decoded.
    if excerpt.needed() == count {
        reader.finish()?;
    }
    Ok(values)
}

fn decode_floats(reader: &mut Reader<'_>, excerpt: &ListExcerpt) -> Result<Vec<f64>, InvalidBlock> {
    match reader.u8()? {
        RAW => {
            let words = integers::words(reader, excerpt.needed())?;
            finite(excerpt.take(words.map(f64::from_le_bytes).collect()))
        }
        DENSE => finite(dense::decode(reader, excerpt)?),
        SCALED => {
            let scale = reader.u8()?;
            if scale > floats::MAX_SCALE {
                return Err(InvalidBlock::Invalid("a scale is too large"));
            }
            Ok(floats::unscale(integers::decode_excerpt(reader, excerpt)?, scale))
        }
        _ => Err(InvalidBlock::Invalid("unknown float encoding")),
    }
}

fn finite(values: Vec<f64>) -> Result<Vec<f64>, InvalidBlock> {
    if values.iter().fold(true, |finite, value| finite & value.is_finite()) {
        Ok(values)
    } else {
        Err(InvalidBlock::Invalid("a float is not finite"))
    }
}

/// Expands the present values to one slot per row.
fn expand_to_rows<T: Clone + Default>(values: Vec<T>, present: &Presence) -> Vec<T> {
    if present.is_all() {
        return values;
    }
    let mut out = Vec::with_capacity(present.len());
    let mut from = 0;
    for run in present.runs() {
        out.resize(run.start, T::default());
        out.extend_from_slice(&values[from..from + run.len()]);
        from += run.len();
    }
    out.resize(present.len(), T::default());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dense_pass_compresses_floats_of_full_precision() {
        let full: Vec<_> = (0..2_000).map(|at| 40.0 * f64::from(at).sin()).collect();
        let single: Vec<_> = full.iter().map(|value| f64::from(*value as f32)).collect();
        let steps: Vec<_> = (0..2_000).map(|at| full[at / 50]).collect();
        for (values, density, encoding) in [
            (&full, EncodingDensity::Balanced, RAW),
            (&full, EncodingDensity::Dense, DENSE),
            (&single, EncodingDensity::Balanced, DENSE),
            (&steps, EncodingDensity::Balanced, DENSE),
        ] {
            let mut out = Vec::new();
            encode_floats(&mut out, values, density, &mut Vec::new());
            assert_eq!(out[0], encoding, "{density:?}, {}", values[1]);
        }
    }
}
