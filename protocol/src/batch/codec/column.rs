//! The encoding of one column: the field's id, name and type, which rows have a value, and the
//! values.
//!
//! Invariant: only present values are written. A decoded column has one slot per row and at least
//! one present value. Its floats are finite, and its strings are within the length limit.

use std::ops::Range;

use bytes::Bytes;

use super::{Reader, floats, packed, put_bytes};
use crate::{
    batch::{Column, DecodeError, Presence, Values},
    id::FieldId,
    point::{MAX_KEY_LEN, MAX_STRING_LEN},
    schema::FieldType,
};

/// Every row has a value.
const PRESENT_ALL: u8 = 0;
/// Only some rows have a value, and a bitmap of them follows.
const PRESENT_SOME: u8 = 1;

/// The uncompressed encoding: eight bytes per number, one bit per boolean, or the lengths and then
/// the bytes of strings.
const RAW: u8 = 0;
/// Bit-packed integers.
const PACKED: u8 = 1;
/// Floats that are stored as a decimal scale and bit-packed integers.
const SCALED: u8 = 2;

/// The header of a column, which is encoded before its values.
pub(crate) struct ColumnHeader<'a> {
    pub(crate) field: FieldId,
    pub(crate) name: &'a [u8],
    pub(crate) present: &'a Presence,
}

/// Buffers that are reused from column to column.
#[derive(Default)]
pub(crate) struct ColumnScratch {
    integers: Vec<i64>,
}

/// Appends a column; `values` has the present values only.
pub(crate) fn encode(
    out: &mut Vec<u8>,
    head: &ColumnHeader<'_>,
    values: &Values,
    scratch: &mut ColumnScratch,
) {
    out.extend_from_slice(&head.field.0.to_le_bytes());
    put_bytes(out, head.name);
    out.push(values.kind() as u8);

    match head.present.words() {
        None => out.push(PRESENT_ALL),
        Some(words) => {
            out.push(PRESENT_SOME);
            let end = out.len() + head.present.len().div_ceil(8);
            for word in words {
                out.extend_from_slice(&word.to_le_bytes());
            }
            out.truncate(end);
        }
    }

    match values {
        Values::Float(values) => encode_floats(out, values, &mut scratch.integers),
        Values::Integer(values) => encode_integers(out, values),
        Values::Unsigned(values) => {
            scratch.integers.clear();
            scratch.integers.extend(values.iter().map(|value| value.cast_signed()));
            encode_integers(out, &scratch.integers);
        }
        Values::Boolean(values) => {
            out.push(RAW);
            for eight in values.chunks(8) {
                let bits = eight.iter().enumerate();
                out.push(bits.fold(0, |byte, (at, bit)| byte | u8::from(*bit) << at));
            }
        }
        Values::String(values) => {
            out.push(RAW);
            scratch.integers.clear();
            scratch.integers.extend(values.iter().map(|value| value.len() as i64));
            packed::encode(out, &scratch.integers);
            for value in values {
                out.extend_from_slice(value);
            }
        }
    }
}

fn encode_floats(out: &mut Vec<u8>, values: &[f64], integers: &mut Vec<i64>) {
    let start = out.len();
    if let Some(scale) = floats::scale(values, integers) {
        out.push(SCALED);
        out.push(scale);
        packed::encode(out, integers);
        if out.len() - start <= 1 + 8 * values.len() {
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

fn encode_integers(out: &mut Vec<u8>, values: &[i64]) {
    let start = out.len();
    out.push(PACKED);
    packed::encode(out, values);
    if out.len() - start > 1 + 8 * values.len() {
        out.truncate(start);
        out.push(RAW);
        for value in values {
            out.extend_from_slice(&value.to_le_bytes());
        }
    }
}

/// A column whose header has been read, but not yet its values.
#[derive(Debug)]
pub(crate) struct OpenedColumn<'a> {
    pub(crate) field: FieldId,
    pub(crate) name: &'a [u8],
    pub(crate) kind: FieldType,
    pub(crate) present: Presence,
    /// The number of present values, at least one.
    count: usize,
}

/// Reads the id, the name and the type of a column.
pub(crate) fn head<'a>(
    reader: &mut Reader<'a>,
) -> Result<(FieldId, &'a [u8], FieldType), DecodeError> {
    let field = FieldId(reader.u32()?);
    let name = reader.bytes()?;
    if name.is_empty() || name.len() > MAX_KEY_LEN {
        return Err(DecodeError::Invalid("a field's name is empty or too long"));
    }
    let kind =
        FieldType::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("a field type is unknown"))?;
    Ok((field, name, kind))
}

/// Reads the header of a column with `rows` rows, and stops before its values.
fn open<'a>(reader: &mut Reader<'a>, rows: usize) -> Result<OpenedColumn<'a>, DecodeError> {
    let (field, name, kind) = head(reader)?;
    let present = decode_presence(reader, rows)?;
    let count = present.count();
    if count == 0 {
        return Err(DecodeError::Invalid("a column has no values"));
    }
    Ok(OpenedColumn { field, name, kind, present, count })
}

/// Reads only which rows have a value, for a column with `rows` rows.
pub(crate) fn presence(reader: &mut Reader<'_>, rows: usize) -> Result<Presence, DecodeError> {
    open(reader, rows).map(|opened| opened.present)
}

/// Reads a column over `rows` rows. The function `string` turns a slice of the encoded bytes into
/// `Bytes`, by copying or sharing it.
pub(crate) fn decode(
    reader: &mut Reader<'_>,
    rows: usize,
    string: &dyn Fn(&[u8]) -> Bytes,
) -> Result<Column, DecodeError> {
    let OpenedColumn { field, name, kind, present, count } = open(reader, rows)?;
    let name = string(name);
    let values = decode_values(reader, kind, count, string)?;
    let values = if present.is_all() { values } else { expand_to_rows(values, &present) };
    Ok(Column { field, name, present, values })
}

/// Reads a column of `rows` rows, and returns a column with only the rows in the ranges `wanted`.
/// The ranges must ascend. `string` is used as in [`decode`].
pub(crate) fn decode_rows(
    reader: &mut Reader<'_>,
    rows: usize,
    wanted: &[Range<usize>],
    string: &dyn Fn(&[u8]) -> Bytes,
) -> Result<Column, DecodeError> {
    let mut start = reader.clone();
    let end = wanted.last().map_or(0, |last| last.end);
    if end > rows {
        return Err(DecodeError::Truncated);
    }

    let OpenedColumn { field, name, kind, present, .. } = open(reader, rows)?;
    let mut column = Column::new(field, string(name), kind);
    if !present.is_all() || matches!(kind, FieldType::Boolean | FieldType::String) {
        let all = decode(&mut start, rows, string)?;
        for rows in wanted {
            column.extend(&all, rows.clone());
        }
        return Ok(column);
    }

    let encoding = reader.u8()?;
    let scale = if encoding == SCALED { Some(scale(reader)?) } else { None };
    let wanted = wanted.iter().cloned().flatten();
    let words: Vec<i64> = if encoding == RAW {
        let (words, _) = reader.take(8 * end)?.as_chunks();
        wanted.map(|row| i64::from_le_bytes(words[row])).collect()
    } else {
        let words = packed::decode_start(reader, rows, end)?;
        wanted.map(|row| words[row]).collect()
    };

    column.present = Presence::all(words.len());
    let bits = words.iter().map(|word| word.cast_unsigned());
    column.values = match (kind, scale) {
        (FieldType::Float, Some(scale)) => Values::Float(floats::unscale(words, scale)),
        (FieldType::Float, None) if bits.clone().map(f64::from_bits).all(f64::is_finite) => {
            Values::Float(bits.map(f64::from_bits).collect())
        }
        (FieldType::Integer, None) => Values::Integer(words),
        (FieldType::Unsigned, None) => Values::Unsigned(bits.collect()),
        _ => return Err(WRONG_ENCODING),
    };
    Ok(column)
}

/// Skips a column like [`check`], but without checking that its floats are finite. Returns the id
/// of the field.
pub(crate) fn pass(reader: &mut Reader<'_>, rows: usize) -> Result<FieldId, DecodeError> {
    let OpenedColumn { field, kind, count, .. } = open(reader, rows)?;
    let is_raw = kind == FieldType::Float && reader.rest().first() == Some(&RAW);
    check_values(reader, if is_raw { FieldType::Integer } else { kind }, count)?;
    Ok(field)
}

/// Checks a column with `rows` rows against every rule of [`decode`], without keeping its values.
pub(crate) fn check<'a>(
    reader: &mut Reader<'a>,
    rows: usize,
) -> Result<OpenedColumn<'a>, DecodeError> {
    let opened = open(reader, rows)?;
    check_values(reader, opened.kind, opened.count)?;
    Ok(opened)
}

fn decode_presence(reader: &mut Reader<'_>, rows: usize) -> Result<Presence, DecodeError> {
    match reader.u8()? {
        PRESENT_ALL => Ok(Presence::all(rows)),
        PRESENT_SOME => {
            let bytes = reader.take(rows.div_ceil(8))?;
            let words = bytes.chunks(8).map(|chunk| {
                let mut word = [0; 8];
                word[..chunk.len()].copy_from_slice(chunk);
                u64::from_le_bytes(word)
            });
            Presence::from_words(rows, words.collect())
                .ok_or(DecodeError::Invalid("padding bits are set"))
        }
        _ => Err(DecodeError::Invalid("a presence tag is unknown")),
    }
}

fn decode_values(
    reader: &mut Reader<'_>,
    kind: FieldType,
    count: usize,
    string: &dyn Fn(&[u8]) -> Bytes,
) -> Result<Values, DecodeError> {
    let encoding = reader.u8()?;
    Ok(match (kind, encoding) {
        (FieldType::Float, RAW) => Values::Float(read_floats(reader, count)?.collect()),
        (FieldType::Float, SCALED) => {
            let scale = scale(reader)?;
            Values::Float(floats::unscale(packed::decode(reader, count)?, scale))
        }
        (FieldType::Integer, RAW) => {
            Values::Integer(raw(reader, count)?.map(i64::from_le_bytes).collect())
        }
        (FieldType::Integer, PACKED) => Values::Integer(packed::decode(reader, count)?),
        (FieldType::Unsigned, RAW) => {
            Values::Unsigned(raw(reader, count)?.map(u64::from_le_bytes).collect())
        }
        (FieldType::Unsigned, PACKED) => {
            let values = packed::decode(reader, count)?;
            Values::Unsigned(values.into_iter().map(i64::cast_unsigned).collect())
        }
        (FieldType::Boolean, RAW) => {
            let bytes = bits(reader, count)?;
            let bit = |at: usize| bytes[at / 8] >> (at % 8) & 1 == 1;
            Values::Boolean((0..count).map(bit).collect())
        }
        (FieldType::String, RAW) => {
            let mut values = Vec::with_capacity(count);
            read_strings(reader, count, |bytes| values.push(string(bytes)))?;
            Values::String(values)
        }
        _ => return Err(WRONG_ENCODING),
    })
}

/// Skips the values of a column. It accepts and rejects the same input as [`decode_values`].
fn check_values(reader: &mut Reader<'_>, kind: FieldType, count: usize) -> Result<(), DecodeError> {
    let encoding = reader.u8()?;
    match (kind, encoding) {
        (FieldType::Float, RAW) => read_floats(reader, count).map(drop),
        (FieldType::Float, SCALED) => {
            // Scaled floats need no check for finiteness: any integer divided by a power of ten is
            // finite.
            scale(reader)?;
            packed::check(reader, count)
        }
        (FieldType::Integer | FieldType::Unsigned, RAW) => raw(reader, count).map(drop),
        (FieldType::Integer | FieldType::Unsigned, PACKED) => packed::check(reader, count),
        (FieldType::Boolean, RAW) => bits(reader, count).map(drop),
        (FieldType::String, RAW) => read_strings(reader, count, |_| ()),
        _ => Err(WRONG_ENCODING),
    }
}

const WRONG_ENCODING: DecodeError =
    DecodeError::Invalid("a column's encoding is not valid for its type");

/// Reads `count` floats of eight bytes each, and checks that they are finite.
fn read_floats<'a>(
    reader: &mut Reader<'a>,
    count: usize,
) -> Result<impl Iterator<Item = f64> + Clone + use<'a>, DecodeError> {
    let values = raw(reader, count)?.map(f64::from_le_bytes);
    // The loop has no early exit, so that the compiler can vectorise it.
    if !values.clone().fold(true, |finite, value| finite & (value.abs() < f64::INFINITY)) {
        return Err(DecodeError::Invalid("a float is not finite"));
    }
    Ok(values)
}

fn scale(reader: &mut Reader<'_>) -> Result<u8, DecodeError> {
    let scale = reader.u8()?;
    if scale > floats::MAX_SCALE {
        return Err(DecodeError::Invalid("a scale is too large"));
    }
    Ok(scale)
}

/// Reads a bitmap of `count` bits, and checks that its padding is zero.
fn bits<'a>(reader: &mut Reader<'a>, count: usize) -> Result<&'a [u8], DecodeError> {
    let bytes = reader.take(count.div_ceil(8))?;
    let tail = count % 8;
    if tail != 0 && bytes.last().is_some_and(|byte| byte >> tail != 0) {
        return Err(DecodeError::Invalid("padding bits are set"));
    }
    Ok(bytes)
}

/// Reads `count` strings, which are encoded as all lengths and then all bytes, and passes each to
/// `each`.
fn read_strings<'a>(
    reader: &mut Reader<'a>,
    count: usize,
    mut each: impl FnMut(&'a [u8]),
) -> Result<(), DecodeError> {
    for length in packed::decode(reader, count)? {
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length <= MAX_STRING_LEN)
            .ok_or(DecodeError::Invalid("a string is too long"))?;
        each(reader.take(length)?);
    }
    Ok(())
}

fn raw<'a>(
    reader: &mut Reader<'a>,
    count: usize,
) -> Result<impl Iterator<Item = [u8; 8]> + Clone + use<'a>, DecodeError> {
    let len = count.checked_mul(8).ok_or(DecodeError::Truncated)?;
    let (words, _) = reader.take(len)?.as_chunks::<8>();
    Ok(words.iter().copied())
}

/// Expands the present values to one slot per row, with a default value for each absent row.
fn expand_to_rows(values: Values, present: &Presence) -> Values {
    fn each<T: Clone + Default>(values: Vec<T>, present: &Presence) -> Vec<T> {
        let mut values = values.into_iter();
        (0..present.len())
            .map(|row| if present.get(row) { values.next() } else { None }.unwrap_or_default())
            .collect()
    }
    match values {
        Values::Float(values) => Values::Float(each(values, present)),
        Values::Integer(values) => Values::Integer(each(values, present)),
        Values::Unsigned(values) => Values::Unsigned(each(values, present)),
        Values::Boolean(values) => Values::Boolean(each(values, present)),
        Values::String(values) => Values::String(each(values, present)),
    }
}

/// Collects only the present values of a column, ready to encode.
pub(crate) fn present_values(column: &Column) -> Values {
    let mut values = Values::with_capacity(column.kind(), column.present.count());
    column.present.runs().for_each(|run| values.extend(&column.values, run));
    values
}

/// Checks that every row has a value in at least one column.
pub(crate) fn check_no_empty_row<'a>(
    columns: impl Iterator<Item = &'a Presence> + Clone,
    rows: usize,
) -> Result<(), DecodeError> {
    if columns.clone().any(Presence::is_all) {
        return Ok(());
    }
    let mut has = Presence::none(rows);
    columns.for_each(|present| has.union(present));
    if has.is_all() { Ok(()) } else { Err(DecodeError::Invalid("a row has no values")) }
}
