//! Fills a batch with the rows that an import reads from a running InfluxDB or from its files. The
//! rows come one *table* at a time, which is a measurement as the import has planned it. A field of
//! InfluxDB with several types may have several *targets*, which are fields in Quorate.
//!
//! Invariant: a value that Quorate can never store is left out with its reason, and does not stop
//! the others.

use std::mem;

use quorate_protocol::{
    batch::{Batch, ColumnRef, SeriesRef},
    point::{PointError, Value},
};

use crate::{error::Error, names::fix_tag, plan::PlannedTable, report::Counts};

/// The size at which a batch is written, counting eight bytes for each cell, and the bytes of
/// strings and tags.
const BATCH_BYTES: usize = 1 << 20;
pub(crate) const INVALID_VALUE_ADVICE: &str =
    "correct the data in InfluxDB, or leave the measurement out with --exclude";

/// One value of a row.
pub(crate) struct ConvertedCell {
    /// The index of its field in the table.
    pub(crate) field_index: usize,
    /// The index of its target field, and the converted value. It is `None` if the field does not
    /// have the value's type.
    pub(crate) target_and_value: Option<(usize, Value)>,
}

/// A batch that is being filled.
#[derive(Default)]
pub(crate) struct ImportBatchBuilder {
    pub(crate) batch: Batch,
    /// The position of the measurement in the batch, and the series of the last row.
    series: Option<(usize, SeriesRef)>,
    /// The batch's column for each target of each field, once it has a value.
    columns: Vec<Vec<Option<ColumnRef>>>,
    /// The number of the present table's rows, and of its columns.
    row_count: usize,
    column_count: usize,
    /// The bytes of its strings and tags.
    text_bytes: usize,
    /// The size of the earlier tables, without their strings and tags.
    earlier_bytes: usize,
    /// The latest time of any row.
    pub(crate) latest_time: Option<i64>,
    pub(crate) counts: Counts,
}

impl ImportBatchBuilder {
    pub(crate) const fn is_full(&self) -> bool {
        self.earlier_bytes + self.cell_bytes() + self.text_bytes >= BATCH_BYTES
    }

    const fn cell_bytes(&self) -> usize {
        8 * self.row_count * (1 + self.column_count)
    }

    /// Marks the end of a table's rows, and takes their counts.
    pub(crate) fn end_table(&mut self) -> Counts {
        self.earlier_bytes += self.cell_bytes();
        self.row_count = 0;
        self.column_count = 0;
        self.columns.clear();
        self.series = None;
        mem::take(&mut self.counts)
    }

    /// Marks the end of a series, so that the tags of the next row are looked up again.
    pub(crate) const fn end_series(&mut self) {
        self.series = None;
    }

    /// Adds a row.
    pub(crate) fn push<T: AsRef<[u8]>>(
        &mut self,
        table: &PlannedTable,
        tags: &[(T, T)],
        time: i64,
        cells: impl Iterator<Item = ConvertedCell>,
        fix_names: bool,
    ) -> Result<(), Error> {
        if self.columns.is_empty() {
            self.columns = table.fields.iter().map(|field| vec![None; field.names.len()]).collect();
        }
        if self.series.is_none() {
            let series = self.begin_series(table, tags, fix_names);
            self.series = ok_or_record_refusal(&mut self.counts, series);
        }

        let Some((position, series)) = self.series else { return Ok(()) };
        let measurement = self.batch.measurement_mut(position);
        let Some(row) = ok_or_record_refusal(&mut self.counts, measurement.row(series, time))
        else {
            return Ok(());
        };
        self.latest_time = self.latest_time.max(Some(time));
        self.row_count += 1;

        for ConvertedCell { field_index, target_and_value } in cells {
            let field = &table.fields[field_index];
            let changed = || Error::TypeChanged(format!("{:?} of {}", field.source, table.source));
            let (target, value) = target_and_value.ok_or_else(changed)?;
            if let Value::String(text) = &value {
                self.text_bytes += text.len();
            }

            // The batch gets a column at its first value, which also widens every row.
            let known = &mut self.columns[field_index][target];
            let add_column = || measurement.column(&field.names[target], value.field_type());
            let set = known.map_or_else(add_column, Ok).and_then(|column| {
                self.column_count += usize::from(known.replace(column).is_none());
                measurement.set(row, column, value)
            });
            if ok_or_record_refusal(&mut self.counts, set).is_some() {
                self.counts.copied += 1;
            }
        }
        Ok(())
    }

    fn begin_series<T: AsRef<[u8]>>(
        &mut self,
        table: &PlannedTable,
        tags: &[(T, T)],
        fix_names: bool,
    ) -> Result<(usize, SeriesRef), PointError> {
        let size = |(key, value): &(T, T)| key.as_ref().len() + value.as_ref().len();
        self.text_bytes += tags.iter().map(size).sum::<usize>();

        let position = self.batch.measurement_index(&table.measurement)?;
        let measurement = self.batch.measurement_mut(position);
        let series = match measurement.series(tags) {
            Err(_) if fix_names => {
                let fix = |(key, value): &(T, T)| (fix_tag(key.as_ref()), fix_tag(value.as_ref()));
                measurement.series(&tags.iter().map(fix).collect::<Vec<_>>())
            }
            series => series,
        };
        Ok((position, series?))
    }
}

/// Returns the value of `result`. For an error, it records why a value cannot be stored, unless a
/// reason is recorded already.
fn ok_or_record_refusal<T>(counts: &mut Counts, result: Result<T, PointError>) -> Option<T> {
    let record = |error| {
        counts.refusal.get_or_insert_with(|| format!("{error}; {INVALID_VALUE_ADVICE}"));
    };
    result.map_err(record).ok()
}
