//! The batch that an application fills, point by point, column by column, or from line protocol.
//!
//! Invariant: a batch holds only valid points, except that a value may have another type than its
//! field. That conflict is found only when the batch is written. Rows keep their insertion order,
//! so that the later of two rows with the same series and time can win. Clients split a batch by
//! shard ([`Batch::rows_iter`]) and encode each part once ([`super::encode_part`]).

use super::{
    Filler, Layout,
    intern::Interner,
    measurement::{ColumnRef, MeasurementBuilder, RowRef},
};
use crate::point::{MAX_TIME, MIN_TIME, Point, PointError, key};

/// A collection of points, stored column by column.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The escaped names of the measurements. A name's id is its index in `measurements`.
    names: Interner,
    measurements: Vec<MeasurementBuilder>,
}

impl Batch {
    /// An empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a point.
    pub fn push(&mut self, point: &Point) {
        self.push_row(point);
    }

    /// Adds a point, and returns its measurement index and row index, as in [`Self::rows_iter`].
    #[doc(hidden)]
    pub fn push_row(&mut self, point: &Point) -> (usize, u32) {
        let at = self.measurement_at(key::measurement_of(point.key()));
        let measurement = &mut self.measurements[at];
        let series = measurement.series_by_key(point.key());
        let row = measurement.add_row(series, point.time());
        for (guess, (name, value)) in (0..).zip(point.fields()) {
            let column = measurement.column_for(ColumnRef(guess), name, value.field_type());
            // This cannot fail: the column has the value's type, and a point's values are valid.
            let set = measurement.set(row, column, value.clone());
            debug_assert!(set.is_ok());
        }
        (at, row.0)
    }

    /// Adds the rows of another batch's measurement behind the rows that this batch has of it.
    /// Returns the measurement's index in this batch.
    #[doc(hidden)]
    pub fn append(&mut self, rows: &MeasurementBuilder) -> usize {
        let at = self.measurement_at(rows.escaped_name());
        self.measurements[at].append(rows);
        at
    }

    /// Returns the builder for the measurement with this unescaped name, and creates it if
    /// necessary.
    ///
    /// # Errors
    /// Fails if line protocol cannot express the name.
    #[doc(hidden)]
    pub fn measurement(
        &mut self,
        name: impl AsRef<[u8]>,
    ) -> Result<&mut MeasurementBuilder, PointError> {
        let at = self.measurement_index(name)?;
        Ok(self.measurement_mut(at))
    }

    /// The position of a measurement in [`Self::measurements`], for [`Self::measurement_mut`].
    ///
    /// # Errors
    /// Fails if line protocol cannot express the name.
    #[doc(hidden)]
    pub fn measurement_index(&mut self, name: impl AsRef<[u8]>) -> Result<usize, PointError> {
        key::check_measurement(name.as_ref())?;
        let mut escaped = Vec::with_capacity(name.as_ref().len() + 4);
        key::escape_measurement(&mut escaped, name.as_ref());
        Ok(self.measurement_at(&escaped))
    }

    /// Returns a `Filler`, which adds rows with the measurement and columns that `layout` declares.
    /// This is the fastest way to fill a batch.
    pub fn fill(&mut self, layout: &Layout) -> Filler<'_> {
        Filler::new(self.measurement_by_escaped(layout.escaped_name()), layout)
    }

    /// Returns the builder for the measurement with this name, which must be valid and escaped.
    pub(crate) fn measurement_by_escaped(&mut self, escaped: &[u8]) -> &mut MeasurementBuilder {
        let at = self.measurement_at(escaped);
        &mut self.measurements[at]
    }

    fn measurement_at(&mut self, escaped: &[u8]) -> usize {
        let (id, new) = self.names.intern(escaped);
        if new {
            self.measurements.push(MeasurementBuilder::new(escaped));
        }
        id as usize
    }

    /// Removes all measurements but the first `count`.
    pub(super) fn truncate_measurements(&mut self, count: usize) {
        self.names.truncate(count);
        self.measurements.truncate(count);
    }

    /// The index of the measurement with this escaped name.
    pub(crate) fn find_measurement(&self, escaped: &[u8]) -> Option<usize> {
        self.names.find(escaped).map(|id| id as usize)
    }

    /// Computes the missing hashes of series keys. The line parser defers them, because hashing
    /// four keys at once is faster.
    pub(crate) fn complete_hashes(&mut self) {
        for measurement in &mut self.measurements {
            measurement.table.complete();
        }
    }

    /// Returns the builder for the measurement at this index, which avoids a lookup by name.
    ///
    /// # Panics
    /// If there is no such position.
    #[doc(hidden)]
    #[inline]
    pub fn measurement_mut(&mut self, index: usize) -> &mut MeasurementBuilder {
        &mut self.measurements[index]
    }

    /// The measurements, in order of first appearance; their positions are the measurement indices
    /// of [`Batch::rows_iter`] and [`super::Selection`].
    #[doc(hidden)]
    #[must_use]
    pub fn measurements(&self) -> &[MeasurementBuilder] {
        &self.measurements
    }

    /// The number of rows, duplicates included.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.measurements.iter().map(MeasurementBuilder::len).sum()
    }

    /// Whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows() == 0
    }

    /// Roughly the memory the batch takes, in bytes.
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        self.measurements.iter().map(MeasurementBuilder::approximate_bytes).sum()
    }

    /// The bytes of the rows' keys, times and values. Unlike [`Self::approximate_bytes`], this
    /// leaves out what a reused batch keeps from its earlier rows.
    #[doc(hidden)]
    #[must_use]
    pub fn row_bytes(&self) -> usize {
        self.measurements.iter().map(MeasurementBuilder::row_bytes).sum()
    }

    /// The measurement index, row index, series hash and time of every row. This is all that is
    /// needed to route rows to shards.
    #[doc(hidden)]
    pub fn rows_iter(&self) -> impl Iterator<Item = (usize, u32, u64, i64)> {
        self.measurements.iter().enumerate().flat_map(|(at, measurement)| {
            measurement.rows().map(move |(RowRef(row), series, time)| {
                (at, row, measurement.series_hash(series), time)
            })
        })
    }

    /// Converts one row back to a point, given its measurement index and row index. Returns `None`
    /// if there is no such row, or if it has no field.
    #[doc(hidden)]
    #[must_use]
    pub fn point(&self, measurement: usize, row: u32) -> Option<Point> {
        self.measurements.get(measurement)?.point(RowRef(row))
    }

    /// Converts the rows to points, in the order of [`Self::rows_iter`]. Rows that have no field
    /// are skipped. If the batch has many columns, this is far faster than calling [`Self::point`]
    /// for each row.
    pub fn points(&self) -> impl Iterator<Item = Point> {
        self.measurements.iter().flat_map(|measurement| measurement.points())
    }

    /// Applies `change` to the time of every row, for example to convert its unit. The results are
    /// clamped to the valid range of times.
    #[doc(hidden)]
    pub fn map_times(&mut self, change: impl Fn(i64) -> i64) {
        for row in self.measurements.iter_mut().flat_map(|measurement| &mut measurement.rows) {
            row.time = change(row.time).clamp(MIN_TIME, MAX_TIME);
        }
    }

    /// Removes all rows but keeps the series and columns, so that references to them stay valid.
    /// Use this to reuse a batch for the same series.
    pub fn clear_rows(&mut self) {
        self.measurements.iter_mut().for_each(MeasurementBuilder::clear_rows);
    }
}
