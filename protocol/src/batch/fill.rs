//! The fastest way to add rows to a batch, either one row or whole columns at a time. The
//! application first declares a measurement's columns in a `Layout`, and gets a `Series` handle for
//! each set of tags. A `Filler` then takes only handles, times and values.
//!
//! Invariant: a batch has the same content whether its rows were added this way or as points. A
//! refused row leaves the batch unchanged. [`super::Batch::fill`] creates the filler.

use std::time::SystemTime;

use super::{
    FieldColumn, Layout, Series,
    measurement::{BatchRowKey, MeasurementBuilder, SeriesRef},
    series::LayoutTagMapping,
};
use crate::point::{PointError, check_time, time::unix_ns};

mod cell;
mod cells;
mod error;
mod whole_column;

pub use cell::Cell;
pub use cells::Cells;
pub use error::FillError;
pub use whole_column::CellSlice;

use cells::{Target, sealed};

/// The mapping from a layout's columns and series to those of one measurement of a batch.
#[derive(Clone, Debug)]
pub(super) struct LayoutBinding {
    layout: Layout,
    /// For each column of the layout, the index of the batch's column.
    columns: Vec<u32>,
    /// For each series of the layout, the index of the batch's series plus 1, or 0 if the batch
    /// does not have it yet. Missing entries at the end count as 0.
    series: Vec<u32>,
    tag_mapping: LayoutTagMapping,
}

/// Adds rows of one layout to one batch.
#[derive(Debug)]
pub struct Filler<'b> {
    measurement: &'b mut MeasurementBuilder,
    bound: usize,
}

impl<'b> Filler<'b> {
    /// Creates a filler. `measurement` must be the builder for the layout's measurement.
    pub(super) fn new(measurement: &'b mut MeasurementBuilder, layout: &Layout) -> Self {
        let known = measurement.bound.iter().position(|bound| bound.layout.is(layout));
        let bound = known.unwrap_or_else(|| {
            let columns = layout.columns().iter().map(|(name, kind)| {
                let column = measurement.find_column(name, *kind);
                column.unwrap_or_else(|| measurement.add_column(name, *kind)).0
            });
            let columns = columns.collect();
            measurement.bound.push(LayoutBinding {
                layout: layout.clone(),
                columns,
                series: Vec::new(),
                tag_mapping: LayoutTagMapping::default(),
            });
            measurement.bound.len() - 1
        });
        Self { measurement, bound }
    }

    /// Adds a row. `time` is in nanoseconds since the Unix epoch, and `cells` has the values in the
    /// order of the layout's columns. Rows may come in any order. If two rows have the same series
    /// and time, the later one wins, field by field.
    ///
    /// # Errors
    /// Fails if the series belongs to another layout, if the number of values differs from the
    /// number of columns, if the time or a value is invalid, or if all values are absent.
    #[inline]
    pub fn push(&mut self, series: &Series, time: i64, cells: impl Cells) -> Result<(), FillError> {
        let bound = &self.measurement.bound[self.bound];
        let columns = bound.layout.columns();
        if sealed::Cells::count(&cells) != columns.len() {
            let given = sealed::Cells::count(&cells);
            return Err(FillError::ColumnCount { columns: columns.len(), given });
        }
        let row = |reason| FillError::Row { row: 0, reason };
        check_time(time).map_err(row)?;
        if !sealed::Cells::check(&cells, columns).map_err(row)? {
            return Err(row(PointError::NoFields));
        }
        let series = self.series(series).ok_or(FillError::OtherLayout { row: 0 })?;
        let row = self.measurement.add_row(series, time).index();
        let (columns, string_bytes, bound) = self.measurement.parts();
        let places = &bound[self.bound].columns;
        sealed::Cells::put(cells, &mut Target { columns, places, row, string_bytes });
        Ok(())
    }

    /// Like [`Self::push`], but takes a time such as `SystemTime::now()`.
    ///
    /// # Errors
    /// As [`Self::push`].
    pub fn push_at(
        &mut self,
        series: &Series,
        time: impl Into<SystemTime>,
        cells: impl Cells,
    ) -> Result<(), FillError> {
        self.push(series, unix_ns(time), cells)
    }

    /// Adds many rows of one series. `times` has one time per row, and `columns` has one slice per
    /// column, with one value per row.
    ///
    /// ```
    /// use quorate_protocol::batch::{Batch, Layout};
    ///
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let cpu = Layout::builder("cpu").float("usage").integer("procs").build()?;
    /// let host = cpu.series(&[("host", "a")])?;
    /// let usage = vec![12.5, 13.0, 12.75];
    /// let procs = [Some(311), None, Some(312_i64)];
    ///
    /// let mut batch = Batch::new();
    /// batch.fill(&cpu).push_series(&host, &[0, 10, 20], &[&usage, &procs])?;
    /// assert_eq!(batch.rows(), 3);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails like [`Self::push`], and also if a slice has a different length than `times`. Nothing
    /// is added then.
    pub fn push_series(
        &mut self,
        series: &Series,
        times: &[i64],
        columns: &[&dyn CellSlice],
    ) -> Result<(), FillError> {
        self.check_columns(times, columns)?;
        let Some(first) = self.series(series) else {
            return Err(FillError::OtherLayout { row: 0 });
        };
        let rows = times.iter().map(|time| BatchRowKey { series: first.0, time: *time });
        self.measurement.rows.extend(rows);
        self.put_columns(times.len(), columns);
        Ok(())
    }

    /// Adds many rows of many series. `series` and `times` have one entry per row, and `columns`
    /// has one slice per column, with one value per row.
    ///
    /// # Errors
    /// As [`Self::push_series`].
    pub fn push_columns(
        &mut self,
        series: &[Series],
        times: &[i64],
        columns: &[&dyn CellSlice],
    ) -> Result<(), FillError> {
        if series.len() != times.len() {
            let rows = times.len();
            let given = series.len();
            return Err(FillError::RowCount { column: None, rows, given });
        }
        self.check_columns(times, columns)?;
        let layout = &self.measurement.bound[self.bound].layout;
        if let Some(row) = series.iter().position(|series| !series.layout().is(layout)) {
            return Err(FillError::OtherLayout { row });
        }
        self.measurement.rows.reserve(times.len());
        for (series, time) in series.iter().zip(times) {
            // This never skips a row, because all series were checked above to belong to this
            // layout.
            let Some(series) = self.series(series) else { continue };
            self.measurement.add_row(series, *time);
        }
        self.put_columns(times.len(), columns);
        Ok(())
    }

    /// Returns the batch's series for a handle, or `None` if the handle belongs to another layout.
    #[inline]
    fn series(&mut self, series: &Series) -> Option<SeriesRef> {
        let bound = &self.measurement.bound[self.bound];
        if !series.layout().is(&bound.layout) {
            return None;
        }
        match bound.series.get(series.id() as usize) {
            Some(known) if *known > 0 => Some(SeriesRef(known - 1)),
            _ => Some(self.new_series(series.id())),
        }
    }

    /// Copies a series of the layout into the batch, the first time that its handle is used.
    #[cold]
    fn new_series(&mut self, id: u32) -> SeriesRef {
        let bound = &mut self.measurement.bound[self.bound];
        let table = bound.layout.table();
        let series = self.measurement.table.adopt(&table, id, &mut bound.tag_mapping);
        drop(table);
        if bound.series.len() <= id as usize {
            bound.series.resize(id as usize + 1, 0);
        }
        bound.series[id as usize] = series + 1;
        SeriesRef(series)
    }

    fn check_columns(&self, times: &[i64], columns: &[&dyn CellSlice]) -> Result<(), FillError> {
        let own = self.measurement.bound[self.bound].layout.columns();
        if own.len() != columns.len() {
            return Err(FillError::ColumnCount { columns: own.len(), given: columns.len() });
        }
        let rows = times.len();
        let mut full = false;
        for (at, (column, (_, kind))) in columns.iter().zip(own).enumerate() {
            let given = column.rows();
            if given != rows {
                return Err(FillError::RowCount { column: Some(at), rows, given });
            }
            full |= column.check_all(*kind)?;
        }
        for (row, time) in times.iter().enumerate() {
            check_time(*time).map_err(|reason| FillError::Row { row, reason })?;
        }
        if !full {
            let none = |row: &usize| !columns.iter().any(|column| column.has(*row));
            if let Some(row) = (0..rows).find(none) {
                return Err(FillError::Row { row, reason: PointError::NoFields });
            }
        }
        Ok(())
    }

    /// Sets the values of the last `rows` rows.
    fn put_columns(&mut self, rows: usize, columns: &[&dyn CellSlice]) {
        // The cast is lossless, because a batch numbers its rows with `u32`.
        let first = (self.measurement.rows.len() - rows) as u32;
        let (to, string_bytes, bound) = self.measurement.parts();
        for (column, place) in columns.iter().zip(&bound[self.bound].columns) {
            *string_bytes += column.put_all(&mut to[*place as usize], first);
        }
    }
}

impl LayoutBinding {
    pub(super) fn approximate_bytes(&self) -> usize {
        4 * (self.columns.len() + self.series.len()) + self.tag_mapping.approximate_bytes()
    }
}
