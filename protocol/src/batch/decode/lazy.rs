//! Reads the series and times of a part, and leaves its columns encoded until a reader wants them.
//!
//! Invariant: a [`LazyMeasurement`] follows every rule that the format has for one measurement, so
//! its columns can be decoded.

use std::ops::Range;

use bytes::Bytes;

use super::{
    EncodedBatch, Samples, SeriesTags,
    known::SeriesSection,
    measurement::{self, DecodeBudget, DecodedTimes, MeasurementExtent},
};
use crate::{
    batch::{
        Column, DecodeError, MAX_ROWS,
        codec::{Reader, column},
    },
    id::FieldId,
    schema::FieldType,
};

/// One measurement of a part, without its values.
#[derive(Clone, Debug)]
pub struct LazyMeasurement<S> {
    /// The series, each once, in row order.
    pub series: S,
    /// How many rows each series has.
    pub counts: Vec<usize>,
    /// The time of every row; strictly ascending within a series.
    pub times: Vec<i64>,
    /// The encoded columns, ascending by field id.
    pub columns: Vec<EncodedColumn>,
}

/// The name and the series of a measurement, as they are encoded in a part. They have not been
/// checked. Two values with equal bytes list the same series.
#[derive(Clone, Copy, Debug)]
pub struct EncodedSeries<'a>(pub(super) &'a [u8]);

impl<'a> EncodedSeries<'a> {
    /// The encoded bytes, exactly as they are in the part.
    #[must_use]
    pub const fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// The escaped name of the measurement.
    #[doc(hidden)]
    #[must_use]
    pub fn measurement(self) -> &'a [u8] {
        Reader::new(self.0).bytes().unwrap_or_default()
    }

    /// Checks and decodes the series.
    ///
    /// # Errors
    /// The series break a rule of the format.
    pub fn decode(self) -> Result<SeriesTags<'a>, DecodeError> {
        let reader = &mut Reader::new(self.0);
        let budget = &mut DecodeBudget::new(MAX_ROWS);
        let (name, series) = measurement::begin(reader, budget)?;
        SeriesTags::decode(reader, name, series, budget)
    }
}

/// A column that was not decoded.
#[derive(Clone, Debug)]
pub struct EncodedColumn {
    pub(super) field: FieldId,
    pub(super) kind: FieldType,
    pub(super) name: Bytes,
    pub(super) rows: usize,
    pub(super) bytes: Bytes,
}

impl EncodedColumn {
    /// The id of the field.
    #[must_use]
    pub const fn field(&self) -> FieldId {
        self.field
    }

    /// The type of the values.
    #[must_use]
    pub const fn kind(&self) -> FieldType {
        self.kind
    }

    /// The length of the encoded column.
    #[must_use]
    pub const fn encoded_len(&self) -> usize {
        self.bytes.len()
    }

    /// The name of the field, unescaped.
    #[must_use]
    pub const fn name(&self) -> &Bytes {
        &self.name
    }

    /// Returns the number of present values and the total number of rows, without decoding any
    /// value.
    #[doc(hidden)]
    #[must_use]
    pub fn values_and_rows(&self) -> (usize, usize) {
        let present = column::presence(&mut Reader::new(&self.bytes), self.rows);
        (present.map_or(self.rows, |present| present.count()), self.rows)
    }

    /// Decodes the values.
    ///
    /// # Errors
    /// The bytes have changed in memory since they were checked.
    pub fn decode(&self) -> Result<Column, DecodeError> {
        let string = |bytes: &[u8]| self.bytes.slice_ref(bytes);
        column::decode(&mut Reader::new(&self.bytes), self.rows, &string)
    }

    /// Decodes the values in some ascending ranges of the rows.
    ///
    /// # Errors
    /// The values break a rule of the format, or there are no such rows.
    pub fn decode_rows(&self, rows: &[Range<usize>]) -> Result<Column, DecodeError> {
        let string = |bytes: &[u8]| self.bytes.slice_ref(bytes);
        column::decode_rows(&mut Reader::new(&self.bytes), self.rows, rows, &string)
    }
}

impl EncodedBatch {
    /// Returns the part's measurements with only their times decoded. The series stay encoded and
    /// unchecked, which suits a caller that may have decoded the same list of series before.
    ///
    /// # Errors
    /// The part breaks a rule of the format.
    pub fn decode_times(&self) -> Result<Vec<LazyMeasurement<EncodedSeries<'_>>>, DecodeError> {
        Ok(self.decode_samples(0)?.0)
    }

    /// Returns the part's measurements in two forms. Small measurements are decoded into `Samples`,
    /// which is one flat list of rows. A measurement is small if it has a single float or integer
    /// field and at most `most_rows` rows. The other measurements have only their times decoded, as
    /// by [`Self::decode_times`].
    ///
    /// # Errors
    /// The part breaks a rule of the format.
    #[doc(hidden)]
    pub fn decode_samples(
        &self,
        most_rows: usize,
    ) -> Result<(Vec<LazyMeasurement<EncodedSeries<'_>>>, Samples<'_>), DecodeError> {
        let mut measurements = Vec::new();
        let mut samples = Samples::default();
        let mut times = DecodedTimes::default();
        self.walk(|block, budget| {
            let mut reader = Reader::new(block);
            let (name, count) = measurement::begin(&mut reader, budget)?;
            measurement::tag_count(&mut reader.clone(), count, budget)?;
            SeriesSection::pass(&mut reader, count)?;
            let series = EncodedSeries(&block[..block.len() - reader.remaining()]);
            times.read(&mut reader, count, budget)?;
            let extent = MeasurementExtent { name, rows: times.times.len(), range: times.range };
            let columns = measurement::column_count(&mut reader, extent.rows, budget)?;
            if columns > 1 || extent.rows > most_rows || !samples.add(series, &times, &reader)? {
                let times = std::mem::take(&mut times);
                measurements.push(read_columns(&self.bytes, reader, columns, series, times)?);
            }
            Ok::<_, DecodeError>(((), extent))
        })?;
        Ok((measurements, samples))
    }
}

/// Reads the `count` columns that end a measurement. `reader` reads a slice of `part`.
fn read_columns<S>(
    part: &Bytes,
    mut reader: Reader<'_>,
    count: usize,
    series: S,
    DecodedTimes { counts, times, .. }: DecodedTimes,
) -> Result<LazyMeasurement<S>, DecodeError> {
    let rows = times.len();
    let mut heads = Vec::with_capacity(count);
    let mut columns = Vec::with_capacity(count);
    for _ in 0..count {
        let rest = reader.rest();
        let head = column::check(&mut reader, rows)?;
        let bytes = part.slice_ref(&rest[..rest.len() - reader.remaining()]);
        let name = part.slice_ref(head.name);
        columns.push(EncodedColumn { field: head.field, kind: head.kind, name, rows, bytes });
        heads.push(head);
    }
    if !heads.is_sorted_by(|a, b| a.field < b.field) {
        return Err(measurement::UNORDERED);
    }
    column::check_no_empty_row(heads.iter().map(|head| &head.present), rows)?;
    reader.finish()?;
    Ok(LazyMeasurement { series, counts, times, columns })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::{Batch, HEADER_LEN, PartHeader, Selection, encode_part},
        id::FieldId,
        point::Point,
    };

    fn part() -> Bytes {
        let mut batch = Batch::new();
        for row in 0..12_i64 {
            let name = if row % 3 == 0 { "a b" } else { "c" };
            let point = Point::builder(name).tag("host", format!("h{}", row % 2)).field("n", row);
            let point = if row % 4 == 0 { point.field("s", format!("text {row}")) } else { point };
            batch.push(&point.at(row).unwrap());
        }
        let id = |_: &[u8], field: &[u8], _| Some(FieldId(field[0].into()));
        encode_part(&batch, &PartHeader::default(), Selection::All, &id).unwrap()
    }

    #[test]
    fn measurements_have_what_decoding_gives_and_refuse_what_it_refuses() {
        let whole = part();
        for changed in HEADER_LEN..=whole.len() {
            let mut bytes = whole.to_vec();
            bytes.iter_mut().skip(changed).take(1).for_each(|byte| *byte ^= 1);
            let part = EncodedBatch::parse_verified(bytes.into()).unwrap();
            let decoded = part.decode().map(|decoded| decoded.measurements);
            let lazy = part.decode_times();
            let is_accepted = lazy
                .as_ref()
                .is_ok_and(|all| all.iter().all(|measurement| measurement.series.decode().is_ok()));
            assert_eq!(decoded.is_ok(), is_accepted, "byte {changed}");
            assert!(decoded.is_ok() || changed < whole.len());

            for (decoded, lazy) in decoded.into_iter().flatten().zip(lazy.into_iter().flatten()) {
                let keys: Vec<_> =
                    decoded.series.iter().map(|series| (series.key.clone(), series.hash)).collect();
                let counts: Vec<_> =
                    decoded.series.iter().map(|series| series.rows.len()).collect();
                assert_eq!((lazy.series.decode().unwrap().keys(), lazy.counts), (keys, counts));

                let columns: Vec<_> =
                    lazy.columns.iter().map(|column| column.decode().unwrap()).collect();
                assert_eq!((lazy.times, columns), (decoded.times, decoded.columns));
            }
        }
    }
}
