//! Filters deleted values out of the rows of one series, given the deletion records that apply to
//! that series.
//!
//! Invariant: every method here agrees with [`Deletion::covers`], which is the only definition of a
//! covered value.

use std::ops::RangeInclusive;

use super::{Deletion, Reach, reach::DeletionExtent};
use crate::{
    id::{FieldId, Version},
    rows::{Presence, Rows},
};

/// The deletions that apply to one series, ascending by id.
#[derive(Clone, Debug, Default)]
pub struct Cover<'a>(Vec<&'a Deletion>);

impl<'a> Cover<'a> {
    pub(super) fn new(mut deletions: Vec<&'a Deletion>) -> Self {
        deletions.sort_unstable_by_key(|deletion| deletion.id);
        deletions.dedup_by_key(|deletion| deletion.id);
        Self(deletions)
    }

    /// Whether no value of the series is covered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The deletions.
    #[must_use]
    pub fn deletions(&self) -> &[&'a Deletion] {
        &self.0
    }

    /// Whether one value is covered. The field's name is unescaped.
    #[must_use]
    pub fn covers(&self, field: FieldId, name: &[u8], time: i64, version: Version) -> bool {
        self.0.iter().any(|deletion| deletion.covers(field, name, time, version))
    }

    /// Narrows these deletions to the ones that may cover a value with a time in `times` and a
    /// version of at least `lowest`. If the result is empty, such values need no filtering.
    #[must_use]
    pub fn within(&self, times: RangeInclusive<i64>, lowest: Version) -> Self {
        let reach = Reach::of(&times, lowest);
        Self(
            self.0
                .iter()
                .copied()
                .filter(|deletion| reach.meets(DeletionExtent::of(deletion)))
                .collect(),
        )
    }

    /// Removes the covered values, and then the rows and columns that have no value left. Returns
    /// whether any value was covered.
    pub fn apply(&self, rows: &mut Rows) -> bool {
        let Some((first, last)) = rows.time_range().filter(|_| !self.is_empty()) else {
            return false;
        };
        let lowest = rows.versions.iter().copied().min().unwrap_or_default();
        let near = self.within(first..=last, lowest);
        if near.is_empty() {
            return false;
        }
        let mut has_value = vec![false; rows.len()];
        let mut has_covered = false;
        for column in &mut rows.columns {
            let mut present = Presence::all(0);
            for (row, (time, version)) in rows.times.iter().zip(&rows.versions).enumerate() {
                let was = column.present.get(row);
                let stays = was && !near.covers(column.field, &column.name, *time, *version);
                present.push(stays);
                has_value[row] |= stays;
                has_covered |= was != stays;
            }
            column.present = present;
        }
        if has_covered {
            *rows = rows.filter(&has_value);
        }
        has_covered
    }
}
