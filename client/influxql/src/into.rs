//! `SELECT INTO`: turns the chunks of an answer into batches of points.
//!
//! Invariants: a writer holds less than one batch between calls. The tags of a series stay tags,
//! every column becomes a field, and a null is left out. A row of only nulls is neither written nor
//! counted.

pub(crate) mod collisions;

use std::sync::Arc;

use bytes::Bytes;
use quorate_client::Batch;
use quorate_protocol::{
    point::{PointError, Value, check_value},
    schema::FieldType,
};

use crate::{
    column::Column,
    error::Error,
    result::{Chunk, Series},
};

/// The size of a batch if the query has enough memory.
pub(crate) const BATCH_BYTES: usize = 1 << 20;

/// The size of a batch with at most this many measurements is measured after every chunk.
const FEW_MEASUREMENTS: usize = 16;
/// The estimated overhead of a new measurement or column in a batch, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The series of some rows. Unlike the names in a [`Chunk`], it keeps bytes that are not UTF-8.
#[derive(Clone, Debug, Default)]
pub(crate) struct OriginSeries {
    pub(crate) measurement: Bytes,
    pub(crate) tags: Vec<(String, Bytes)>,
}

/// Collects rows for the target of `INTO`.
#[derive(Debug)]
pub(crate) struct IntoBatchWriter {
    measurement: Option<String>,
    batch: Batch,
    /// The size of `batch`.
    bytes: usize,
    /// The size at which the batch is returned for writing.
    full_batch_bytes: usize,
    /// The size of the batch when it was last measured. Its growth since then is estimated.
    measured_bytes: usize,
}

impl IntoBatchWriter {
    /// A writer into this measurement. With `None`, which stands for `:MEASUREMENT`, each series
    /// keeps its name.
    #[must_use]
    pub(crate) fn new(measurement: Option<String>, batch_bytes: usize) -> Self {
        Self {
            measurement,
            batch: Batch::new(),
            bytes: 0,
            full_batch_bytes: batch_bytes,
            measured_bytes: 0,
        }
    }

    /// Returns the size of the rows that have not been returned in a batch yet.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes in the rows of a chunk. Returns a batch when one is full, which the caller must write.
    ///
    /// # Errors
    /// A name, a time or a value cannot be stored.
    pub(crate) fn push(
        &mut self,
        origin: &OriginSeries,
        chunk: &Chunk,
    ) -> Result<Option<Batch>, Error> {
        let name = self.measurement.as_ref().map_or(&origin.measurement[..], String::as_bytes);
        add(&mut self.batch, name, &origin.tags, chunk).map_err(|cause| {
            let name = String::from_utf8_lossy(name);
            Error::statement(format!("INTO cannot write to the measurement {name:?}: {cause}"))
        })?;
        // Measuring a batch visits all its measurements. If there are many, measure only once the
        // batch may have grown by an eighth.
        let tags = origin.tags.iter().map(|(key, value)| key.len() + value.len());
        let columns = chunk.columns.iter().map(|column| ENTRY_OVERHEAD_BYTES + column.bytes());
        self.bytes += 2
            * (ENTRY_OVERHEAD_BYTES
                + name.len()
                + 16 * chunk.len()
                + tags.chain(columns).sum::<usize>());
        let is_near =
            self.bytes < self.full_batch_bytes.min(self.measured_bytes + self.measured_bytes / 8);
        if is_near && self.batch.measurements().len() > FEW_MEASUREMENTS {
            return Ok(None);
        }
        let bytes = self.batch.approximate_bytes();
        let is_full = bytes >= self.full_batch_bytes;
        self.bytes = if is_full { 0 } else { bytes };
        self.measured_bytes = self.bytes;
        Ok(is_full.then(|| std::mem::replace(&mut self.batch, Batch::new())))
    }

    /// Returns the last batch, which may be empty.
    #[must_use]
    pub(crate) fn finish(self) -> Batch {
        self.batch
    }
}

/// The reply of a statement that has written this many rows.
pub(crate) fn reply(rows: usize) -> Chunk {
    let series = Series {
        name: Some("result".to_owned()),
        columns: ["time", "written"].map(str::to_owned).into(),
        ..Series::default()
    };
    let mut written = Column::new(FieldType::Integer);
    written.push(Some(Value::Integer(rows as i64)));

    let series = Arc::new(series);
    let columns = vec![written];
    Chunk { series, continues: false, times: Some(vec![0]), columns, ..Chunk::default() }
}

/// Copies the points of a batch whose times pass a test.
pub(crate) fn filter_times(batch: &Batch, is_kept: impl Fn(i64) -> bool) -> Batch {
    let mut kept = Batch::new();
    for point in batch.points().filter(|point| is_kept(point.time())) {
        kept.push(&point);
    }
    kept
}

/// Adds the rows that have a value.
fn add(
    batch: &mut Batch,
    measurement: &[u8],
    tags: &[(String, Bytes)],
    chunk: &Chunk,
) -> Result<(), PointError> {
    // A column of only nulls must not become a field, because its type is arbitrary.
    let named = chunk.series.columns.iter().skip(1).zip(&chunk.columns);
    let named: Vec<_> = named.filter(|(_, column)| column.present.any()).collect();
    if named.is_empty() {
        return Ok(());
    }

    let target = batch.measurement(measurement)?;
    let tags = tags.iter().filter(|(_, value)| !value.is_empty());
    let series = target.series(&tags.map(|(key, value)| (key, value)).collect::<Vec<_>>())?;

    let mut fields = Vec::with_capacity(named.len());
    for (name, column) in named {
        fields.push((target.column(name.as_bytes(), column.kind())?, column));
    }

    for (index, time) in chunk.times.iter().flatten().enumerate() {
        let values =
            fields.iter().filter_map(|(field, column)| Some((*field, column.value(index)?)));
        // A row is added whole or not at all, because the batch may still be written after a
        // failure.
        values.clone().try_for_each(|(_, value)| check_value(value.as_ref()))?;
        let mut values = values.peekable();
        if values.peek().is_some() {
            let row = target.row(series, *time)?;
            values.try_for_each(|(field, value)| target.set(row, field, value))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::batch::Values;

    use super::*;

    fn cpu() -> OriginSeries {
        let tags = [("dc", ""), ("host", "a b")].map(|(key, value)| (key.into(), value.into()));
        OriginSeries { measurement: "cpu".into(), tags: tags.into() }
    }

    fn chunk(times: Vec<i64>, columns: Vec<Column>) -> Chunk {
        let names = ["time", "x", "y"].map(str::to_owned).into();
        let series = Series { columns: names, ..Series::default() };
        Chunk {
            series: Arc::new(series),
            continues: false,
            times: Some(times),
            columns,
            ..Chunk::default()
        }
    }

    fn lines(batch: &Batch) -> Vec<String> {
        let lines = batch.points().map(|point| String::from_utf8(point.to_line()).unwrap());
        lines.map(|line| line.trim_end().to_owned()).collect()
    }

    #[test]
    fn nulls_and_empty_tags_are_left_out_and_empty_rows_are_not_counted() {
        let x = Column::collect([Some(1_i64), None, None].into_iter());
        let y = Column::collect([Some(0.5), None, Some(2.5)].into_iter());
        let chunk = chunk(vec![1, 2, 3], vec![x, y]);
        for (target, name) in [(None, "cpu"), (Some("copy".to_owned()), "copy")] {
            let mut writer = IntoBatchWriter::new(target, BATCH_BYTES);
            assert!(writer.push(&cpu(), &chunk).unwrap().is_none());
            let batch = writer.finish();
            let expected =
                ["x=1i,y=0.5 1", "y=2.5 3"].map(|end| format!(r"{name},host=a\ b {end}"));
            assert_eq!(lines(&batch), expected);
        }
    }

    #[test]
    fn a_long_answer_is_handed_out_in_bounded_batches() {
        let mut writer = IntoBatchWriter::new(None, BATCH_BYTES);
        let mut rows = 0;
        for start in (0..200_000).step_by(10_000) {
            let times: Vec<i64> = (start..start + 10_000).collect();
            let chunk = chunk(times.clone(), vec![Values::Integer(times).into()]);
            if let Some(batch) = writer.push(&cpu(), &chunk).unwrap() {
                assert!(batch.approximate_bytes() < 2 * BATCH_BYTES);
                rows += batch.rows();
            }
        }
        assert!(rows > 0);
        assert_eq!(rows + writer.finish().rows(), 200_000);
    }

    #[test]
    fn a_time_that_cannot_be_stored_is_an_error() {
        let chunk = chunk(vec![i64::MIN], vec![Values::Integer(vec![1]).into()]);
        let error =
            IntoBatchWriter::new(None, BATCH_BYTES).push(&cpu(), &chunk).unwrap_err().to_string();
        assert!(error.starts_with("INTO cannot write to the measurement \"cpu\""), "{error}");
    }
}
