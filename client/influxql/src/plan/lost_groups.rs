//! Finds the rows of `INTO` that a shard group has spoilt, by being deleted during the read. A read
//! goes on without such a group, so it may have seen only some of the group's points.
//!
//! Invariant: no row is stored that was computed from a part of such a group.

use std::ops::Range;

use quorate_protocol::map::ClusterMap;

use super::{
    SelectPlan,
    call::PlannedCall,
    refuse,
    scope::RowOrigin,
    time::{ALWAYS, intersect},
};
use crate::{ast::Fill, error::Error, operator::AggregateFunction, source};

impl SelectPlan {
    /// Returns the times of the rows that must not be stored, if the statement began with the map
    /// `before`, and its reads have led to the map `now`.
    ///
    /// # Errors
    /// If a group is gone, and rows of other windows may depend on its points.
    pub(crate) fn spoilt_times(
        &self,
        before: &ClusterMap,
        now: &ClusterMap,
    ) -> Result<Vec<Range<i64>>, Error> {
        // A copied point is right by itself.
        let lost = if self.has_calls() { self.lost_times(before, now) } else { Vec::new() };
        if !lost.is_empty() && !self.has_independent_rows() {
            refuse!(
                "a shard group of the source was deleted during the read, and the results of other \
                 times may depend on its points; run the statement again"
            );
        }

        let windows_of = |lost: Range<i64>| {
            let Some(windows) = self.windows else { return ALWAYS };
            let grid = windows.grid(lost.clone());
            let (start, _) = grid.bounds(lost.start);
            let (_, end) = grid.bounds(lost.end - 1);
            start..end
        };
        Ok(lost.into_iter().map(windows_of).collect())
    }

    /// The times that the statement or a subquery reads, and whose groups are gone.
    fn lost_times(&self, before: &ClusterMap, now: &ClusterMap) -> Vec<Range<i64>> {
        let mut lost = Vec::new();
        for origin in &self.scope.origins {
            match origin {
                RowOrigin::Subquery(inner) => lost.extend(inner.lost_times(before, now)),
                RowOrigin::Stored(query, _) => {
                    let policy = query.policy.as_deref();
                    let groups = source::lost_groups(before, now, &query.database, policy);
                    lost.extend(groups.iter().map(|times| intersect(times, &self.reach)));
                }
            }
        }

        lost.retain(|times| !times.is_empty());
        lost
    }

    /// Whether each row depends only on the points of its own window.
    fn has_independent_rows(&self) -> bool {
        // An integral interpolates between the points on both sides of a boundary.
        let is_local = |call: &PlannedCall| {
            call.transforms.is_empty()
                && !matches!(call.aggregate, Some(AggregateFunction::Integral { .. }))
        };
        self.scope.origins.iter().all(|origin| matches!(origin, RowOrigin::Stored(..)))
            && self.outputs.calls.iter().all(is_local)
            && self.call_rows.iter().all(|rows| rows.shift.is_none() && rows.fill.is_none())
            && !matches!(self.fill, Fill::Previous | Fill::Linear)
    }
}
