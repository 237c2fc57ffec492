//! Decodes the small measurements of a part into one flat list of rows, instead of into columns.
//! This applies to measurements with few rows and a single field of floats or integers.
//!
//! Prometheus, Graphite and collectd have a measurement for each metric, so a part has hundreds of
//! measurements with a row or two in each. Separate columns for each measurement would cost many
//! times more than the values themselves.
//!
//! Invariant: the samples follow every rule that the format has for times and columns. Their series
//! are not checked.

use super::{EncodedSeries, measurement::DecodedTimes};
use crate::{
    batch::{
        DecodeError, Values,
        codec::{Reader, column},
    },
    id::FieldId,
    schema::FieldType,
};

/// The rows of some measurements of a part.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct Samples<'a> {
    /// The only field of each measurement.
    pub fields: Vec<SampledField<'a>>,
    /// The rows of all fields, in the order of the fields.
    pub rows: Vec<Sample>,
}

/// A field of floats or integers, with the series of its measurement.
#[doc(hidden)]
#[derive(Debug)]
pub struct SampledField<'a> {
    pub series: EncodedSeries<'a>,
    pub id: FieldId,
    pub name: &'a [u8],
    pub kind: FieldType,
    pub rows: usize,
}

/// One row.
#[doc(hidden)]
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The index of this row's series in the measurement's list of series.
    pub series: usize,
    pub time: i64,
    /// The bits of the float or the integer.
    pub bits: u64,
}

impl<'a> Samples<'a> {
    /// Adds the rows of a measurement that has a single column. `reader` must contain exactly that
    /// encoded column. Returns false, and adds nothing, unless the column holds floats or integers.
    pub(super) fn add(
        &mut self,
        series: EncodedSeries<'a>,
        DecodedTimes { counts, times, .. }: &DecodedTimes,
        reader: &Reader<'a>,
    ) -> Result<bool, DecodeError> {
        let (id, name, kind) = column::head(&mut reader.clone())?;
        if !matches!(kind, FieldType::Float | FieldType::Integer) {
            return Ok(false);
        }
        let mut reader = reader.clone();
        let rows = times.len();
        let column = column::decode(&mut reader, rows, &|_| bytes::Bytes::new())?;
        column::check_no_empty_row(std::iter::once(&column.present), rows)?;
        reader.finish()?;
        let bits = |row: usize| match &column.values {
            Values::Float(values) => values[row].to_bits(),
            Values::Integer(values) => values[row].cast_unsigned(),
            _ => 0,
        };
        let mut row = 0;
        for (series, count) in counts.iter().enumerate() {
            let sample = |row| Sample { series, time: times[row], bits: bits(row) };
            self.rows.extend((row..row + count).map(sample));
            row += count;
        }
        self.fields.push(SampledField { series, id, name, kind, rows });
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::{Batch, EncodedBatch, HEADER_LEN, PartHeader, Selection, encode_part},
        point::{Point, Value, ValueRef},
    };

    #[test]
    fn samples_have_what_decoding_gives_and_refuse_what_it_refuses() {
        let mut batch = Batch::new();
        for row in 0..20_i64 {
            let values =
                [Value::Float(row as f64 / 4.0), Value::Integer(-row), Value::Boolean(true)];
            let point =
                Point::builder(format!("m {}", row % 3)).tag("host", format!("h{}", row % 2));
            batch.push(&point.field("v", values[row as usize % 3].clone()).at(row).unwrap());
        }
        let id = |_: &[u8], _: &[u8], _| Some(FieldId(1));
        let whole = encode_part(&batch, &PartHeader::default(), Selection::All, &id).unwrap();

        for changed in HEADER_LEN..=whole.len() {
            let mut bytes = whole.to_vec();
            bytes.iter_mut().skip(changed).take(1).for_each(|byte| *byte ^= 1);
            let part = EncodedBatch::parse_verified(bytes.into()).unwrap();
            let read = part.decode_samples(7);
            assert_eq!(read.is_ok(), part.decode_times().is_ok(), "byte {changed}");

            let decoded = part.decode();
            let Ok((others, samples)) = read else { continue };
            let Ok(decoded) = decoded else { continue };
            assert!(changed < whole.len() || (others.len(), samples.rows.len()) == (1, 14));
            let mut rows = samples.rows.iter();
            for field in &samples.fields {
                let is_own = |name: &[u8]| name == field.series.measurement();
                let own = decoded
                    .measurements
                    .iter()
                    .find(|candidate| is_own(&candidate.escaped_name))
                    .unwrap();
                for (row, sample) in (0..field.rows).zip(&mut rows) {
                    let value = match field.kind {
                        FieldType::Float => ValueRef::Float(f64::from_bits(sample.bits)),
                        _ => ValueRef::Integer(sample.bits.cast_signed()),
                    };
                    assert!(own.series[sample.series].rows.contains(&(row as u32)));
                    assert_eq!(own.times[row], sample.time);
                    assert_eq!(own.columns[0].values.get(row), Some(value));
                }
            }
        }
    }
}
