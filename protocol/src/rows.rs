//! Versioned rows of one series: shards store them, scans return them, and reads merge them.
//!
//! Invariant: the rows ascend by (time, version), and no pair occurs twice. Every column has one
//! entry for each row. Columns ascend by (field, type), and no pair occurs twice. After
//! [`Rows::merge`], every row has at least one field. Each field then has only its winning value
//! for each time. The highest version wins, and `ValueRef::canonical_cmp` breaks ties.

use std::ops::Range;

use crate::id::{FieldId, Version};
pub use crate::{
    batch::{Column, Presence, Values},
    rows::block::BlockError,
};

pub(crate) mod block;
#[doc(hidden)]
pub mod cut;
pub mod digest;
mod merge;
#[doc(hidden)]
pub mod sparse;

/// Rows of one series.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rows {
    /// Nanoseconds since the Unix epoch, per row.
    pub times: Vec<i64>,
    /// The version of each row.
    pub versions: Vec<Version>,
    /// The fields.
    pub columns: Vec<Column>,
}

/// A borrowed view of rows. Unlike `Rows`, it may contain several series, one after another.
#[derive(Clone, Copy, Debug, Default)]
pub struct RowsRef<'a> {
    /// The time of each row.
    pub times: &'a [i64],
    /// The version of each row. If this is empty, all rows have version 0.
    pub versions: &'a [Version],
    /// The fields, as in [`Rows`].
    pub columns: &'a [Column],
}

impl RowsRef<'_> {
    /// Leaves out the columns at both ends that have no value in these rows. In a block of many
    /// measurements, that usually leaves the columns of one.
    #[doc(hidden)]
    #[must_use]
    pub fn trim_columns(self, range: &Range<usize>) -> Self {
        let is_used = |column: &Column| column.present.any_in(range);
        let end = self.columns.iter().rposition(is_used).map_or(0, |last| last + 1);
        let start = self.columns[..end].iter().position(is_used).unwrap_or(0);
        Self { columns: &self.columns[start..end], ..self }
    }

    /// Copies the rows at these positions, which belong to one series. Columns without a value
    /// there are left out.
    #[must_use]
    pub fn copy(&self, range: Range<usize>) -> Rows {
        // Skip the columns that this series does not use. A stored block with many measurements has
        // hundreds of columns, and one series uses only a few.
        let used = self.columns.iter().filter(|column| column.present.any_in(&range));
        let unknown = || vec![Version(0); range.len()];
        Rows {
            times: self.times[range.clone()].to_vec(),
            versions: self.versions.get(range.clone()).map_or_else(unknown, <[_]>::to_vec),
            columns: used.map(|column| column.slice(range.clone())).collect(),
        }
    }
}

impl Rows {
    /// The number of rows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.times.len()
    }

    /// Whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// The first and the last time.
    #[must_use]
    pub fn time_range(&self) -> Option<(i64, i64)> {
        Some((*self.times.first()?, *self.times.last()?))
    }

    /// The column of a field.
    #[doc(hidden)]
    #[must_use]
    pub fn column(&self, field: FieldId) -> Option<&Column> {
        self.columns.iter().find(|column| column.field == field)
    }

    /// The column of the field with this unescaped name.
    #[must_use]
    pub fn column_named(&self, name: impl AsRef<[u8]>) -> Option<&Column> {
        self.columns.iter().find(|column| column.name[..] == *name.as_ref())
    }

    /// Roughly how much memory the rows take, in bytes.
    #[doc(hidden)]
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        let strings = |column: &Column| match &column.values {
            Values::String(slots) => slots.iter().map(|slot| slot.len() + 24).sum(),
            _ => 0_usize,
        };
        let columns: usize =
            self.columns.iter().map(|column| 64 + 8 * self.len() + strings(column)).sum();
        16 * self.len() + columns
    }

    /// Merges several sets of rows of one series, and resolves conflicts by last write wins. The
    /// result does not depend on the order of the inputs, on duplicates, or on earlier merges.
    #[doc(hidden)]
    #[must_use]
    pub fn merge(parts: Vec<Self>) -> Self {
        merge::merge(parts)
    }

    /// Merges several sets of rows of one series as [`Self::merge`] does, but yields the result in
    /// consecutive time ranges to bound memory. Every row of a result has a slot for every field,
    /// so merging inputs with different fields all at once could take far more memory than the
    /// inputs do. If the result is small enough, the iterator yields it in one step.
    #[doc(hidden)]
    pub fn merge_in_steps(mut parts: Vec<Self>) -> impl DoubleEndedIterator<Item = Self> {
        let cuts = merge::cuts(&parts);
        (0..=cuts.len()).map(move |step| {
            if cuts.is_empty() {
                return merge::merge(std::mem::take(&mut parts));
            }
            let from = step.checked_sub(1).map_or(i64::MIN, |before| cuts[before]);
            let to = cuts.get(step).copied().unwrap_or(i64::MAX);
            let overlaps = |part: &&Self| {
                part.time_range().is_some_and(|(first, last)| first < to && last >= from)
            };
            merge::merge(parts.iter().filter(overlaps).map(|part| part.slice(from, to)).collect())
        })
    }

    /// Reduces the rows to one per time, as queries show them. Each has the winning value of every
    /// field, and the highest version among those values. The result must not be merged again.
    #[doc(hidden)]
    #[must_use]
    pub fn collapse(self) -> Self {
        merge::collapse(self)
    }

    /// The rows with `from <= time < to`.
    #[doc(hidden)]
    #[must_use]
    pub fn slice(&self, from: i64, to: i64) -> Self {
        let start = self.times.partition_point(|time| *time < from);
        let end = self.times.partition_point(|time| *time < to).max(start);
        self.range(start..end)
    }

    /// Copies the rows at these positions, which must be in bounds.
    #[doc(hidden)]
    #[must_use]
    pub fn range(&self, range: Range<usize>) -> Self {
        self.borrowed().copy(range)
    }

    /// These rows, borrowed.
    #[doc(hidden)]
    #[must_use]
    pub fn borrowed(&self) -> RowsRef<'_> {
        RowsRef { times: &self.times, versions: &self.versions, columns: &self.columns }
    }

    /// The rows whose flag is set. There is one flag for each row.
    #[doc(hidden)]
    #[must_use]
    pub fn filter(&self, flags: &[bool]) -> Self {
        let mut end = 0;
        let runs = flags.chunk_by(|one, next| one == next).filter_map(|run| {
            end += run.len();
            run[0].then_some(end - run.len()..end)
        });
        let columns: Vec<_> = self.columns.iter().collect();
        let mut out = self.gather(&columns, runs);
        out.columns.retain(|column| column.present.any());
        out
    }

    /// Keeps only these fields, and only the rows that have one of them.
    #[doc(hidden)]
    #[must_use]
    pub fn select(&self, fields: &[FieldId]) -> Self {
        let mut fields = fields.to_vec();
        fields.sort_unstable();
        let kept = self.columns.iter().filter(|column| fields.binary_search(&column.field).is_ok());
        self.with_columns(&kept.collect::<Vec<_>>())
    }

    /// Copies some of the columns, with the rows that have a value in one of them.
    fn with_columns(&self, columns: &[&Column]) -> Self {
        let mut used = Presence::none(self.len());
        for column in columns.iter() {
            used.union(&column.present);
        }
        self.gather(columns, used.runs())
    }

    /// Copies some ranges of the rows, with some of the columns.
    fn gather(&self, columns: &[&Column], runs: impl Iterator<Item = Range<usize>>) -> Self {
        let empty =
            |column: &&Column| Column::new(column.field, column.name.clone(), column.kind());
        let mut out = Self { columns: columns.iter().map(empty).collect(), ..Self::default() };
        for run in runs {
            out.times.extend_from_slice(&self.times[run.clone()]);
            out.versions.extend_from_slice(&self.versions[run.clone()]);
            for (to, from) in out.columns.iter_mut().zip(columns) {
                to.extend(from, run.clone());
            }
        }
        out
    }

    /// Appends the rows as a self-contained, checksummed block (`RowBlock` in `SPEC.md`).
    #[doc(hidden)]
    pub fn encode(&self, out: &mut Vec<u8>) {
        block::encode(self, out);
    }

    /// Reads a block back and checks everything about it.
    ///
    /// # Errors
    /// The block is damaged, or breaks a rule of the format or of this type.
    #[doc(hidden)]
    pub fn decode(block: &[u8]) -> Result<Self, BlockError> {
        block::decode(block)
    }
}
