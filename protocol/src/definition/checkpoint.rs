//! The stored state of the continuous queries, from which another gateway resumes them when it
//! takes over. This checkpoint holds what the smaller [progress](super::Progress) records lack,
//! such as the time windows that may have received late points.
//!
//! Invariants: nodes only store these records, and change them only when a query is created or
//! restored. A checkpoint may be minutes old, but it is consistent. Its cursors say how far each
//! node's log of incoming data had been read. Every point before those positions is either
//! reflected in the results, or lies in a window that a query still has to compute.

use serde::{Deserialize, Serialize};

use crate::{
    id::{NodeId, PolicyId, Version},
    ranges::Ranges,
};

/// The stored state of all continuous queries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The id of the gateway that stored the checkpoint, or 0 once that gateway has given up its
    /// lease on running the queries.
    pub runner: u128,
    /// When it was stored, in ns since the Unix epoch.
    pub at_ns: u64,
    /// How far the gateway has read each node's log of the data that has entered its shards,
    /// ascending by node.
    pub cursors: Vec<Cursor>,
    /// The state of each continuous query, ascending by id.
    pub queries: Vec<QueryState>,
}

impl Checkpoint {
    /// The state of a query, if it has one yet.
    #[must_use]
    pub fn of(&self, id: u64) -> Option<&QueryState> {
        self.queries.get(self.queries.binary_search_by_key(&id, |query| query.id).ok()?)
    }

    /// Stores the state of a query, replacing its earlier state.
    pub fn put(&mut self, state: QueryState) {
        crate::map::put(&mut self.queries, state, |known| known.id);
    }
}

/// How far the gateway has read one node's log of arrivals, which lists the data that has entered
/// that node's shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The node.
    pub node: NodeId,
    /// The last position that was read.
    pub position: u64,
    /// When it was read, in ns since the Unix epoch.
    pub at_ns: i64,
}

/// The stored state of one continuous query: known losses of its data, and its outstanding work.
/// Times are in ns since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryState {
    /// The query.
    pub id: u64,
    /// The corrected start of the query's first window, if the start in its definition came from a
    /// wrong clock.
    pub corrected_from: Option<i64>,
    /// The known losses of data in the query's input, and among the results that it has written.
    pub history: History,
    /// The finished windows that may have received late points, and so may need to be computed
    /// again.
    pub candidates: Ranges,
    /// The windows whose computation has failed, by measurement. An empty name stands for all
    /// measurements.
    pub failed: Vec<(String, Ranges)>,
    /// The id of the latest backfill, and what it has done so far.
    pub backfill: (u64, Tally),
}

/// The known losses of data in a continuous query's source (which it reads) and target (where it
/// writes its results). Deletions are not included, because they have their own records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The id and the retention of each policy that the query uses, as the query last saw them. The
    /// policy that it writes to comes first, and then those that it reads. A missing policy has the
    /// id 0. The list is empty before the query first reads the map, and after a restore.
    pub policies: Vec<(PolicyId, u64)>,
    /// The highest node id in the map when the query last read it.
    pub newest_node: NodeId,
    /// The time ranges in which the source may have lost points. This set only grows.
    pub incomplete: Ranges,
    /// The time ranges in which results were dropped together with their policy or shard group.
    pub erased: Ranges,
    /// The ranges of write versions for which this record of losses is incomplete. A stored result
    /// with such a version may have been computed from points that have since been lost.
    ///
    /// A range that starts at `i64::MIN` ends at the creation of the query. Every other range spans
    /// from a backup to its restore.
    pub rolled_back: Ranges,
}

impl History {
    /// The write version at which the query was created, or 0 if that was not recorded.
    #[doc(hidden)]
    #[must_use]
    pub fn created(&self) -> Version {
        let first = self.rolled_back.as_slice().first().filter(|range| range.start == i64::MIN);
        Version(first.map_or(0, |range| range.end.max(0).unsigned_abs()))
    }

    /// Records the write version at which the query was created.
    #[doc(hidden)]
    pub fn set_created(&mut self, version: Version) {
        self.rolled_back.add(i64::MIN..encoded(version));
    }

    /// For each restore of the query, the range of write versions from the start of the backup to
    /// the restore.
    #[doc(hidden)]
    pub fn restores(&self) -> impl Iterator<Item = &std::ops::Range<i64>> {
        self.rolled_back.as_slice().iter().filter(|range| range.start > i64::MIN)
    }

    /// Whether a result of this version was written between a backup and its restore.
    #[doc(hidden)]
    #[must_use]
    pub fn is_rolled_back(&self, version: Version) -> bool {
        self.restores().any(|range| range.contains(&encoded(version)))
    }

    /// Records a restore. `backup` and `restore` are the cluster's versions when the backup was
    /// made and when it was restored.
    #[doc(hidden)]
    pub fn add_restore(&mut self, backup: Version, restore: Version) {
        self.rolled_back.add(encoded(backup)..encoded(restore));
    }

    /// Copies the restores that `other` has recorded, each a range of write versions from a backup
    /// to its restore. `other` must belong to the same query.
    #[doc(hidden)]
    pub fn add_restores_of(&mut self, other: &Self) {
        self.rolled_back.extend(other.restores().cloned());
    }

    /// The write version at which the query was created or last restored, whichever is later. It is
    /// 0 if neither was recorded.
    #[doc(hidden)]
    #[must_use]
    pub fn latest_version(&self) -> Version {
        Version(
            self.rolled_back.as_slice().last().map_or(0, |range| range.end.max(0).unsigned_abs()),
        )
    }

    /// Removes all versions from `version` on from the ranges in `rolled_back`. Afterwards, neither
    /// the query's creation nor any restore is recorded as later than `version`. The open-ended
    /// range that `back_up` adds gets its end in this way.
    #[doc(hidden)]
    pub fn cap_versions(&mut self, version: Version) {
        self.rolled_back.remove(&(encoded(version)..i64::MAX));
    }

    /// Records a backup that begins at this version, as a range in `rolled_back` that has no end
    /// yet. Restoring the backup gives the range its end.
    #[doc(hidden)]
    pub fn back_up(&mut self, version: Version) {
        // Leave a gap after the range that ends at the query's creation, because `Ranges` would
        // merge two ranges that touch.
        let start = version.0.max(self.created().0 + 1);
        self.rolled_back.add(encoded(Version(start))..i64::MAX);
    }
}

/// Converts a version to a bound of [`History::rolled_back`].
fn encoded(version: Version) -> i64 {
    i64::try_from(version.0).unwrap_or(i64::MAX)
}

/// Counts what happened to the results that a continuous query computed. Each field value is one
/// result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The results that were written where the target had no value.
    pub added: u64,
    /// The results that have replaced another value.
    pub replaced: u64,
    /// The results that were not written because the query's input has lost points.
    pub incomplete: u64,
    /// The results that were left out because they had been deleted.
    pub deleted: u64,
    /// The results that were left out because the target has a value that another writer wrote.
    pub foreign: u64,
    /// The results that were not written because their time window already has results, and the
    /// query may choose different rows on a second run, as `top()` does.
    pub unrepeatable: u64,
}

impl std::ops::AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.added += other.added;
        self.replaced += other.replaced;
        self.incomplete += other.incomplete;
        self.deleted += other.deleted;
        self.foreign += other.foreign;
        self.unrepeatable += other.unrepeatable;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_creation_and_a_restore_share_the_released_field_and_stay_apart() {
        let mut history = History::default();
        history.set_created(Version(10));
        history.back_up(Version(20));
        history.cap_versions(Version(30));
        assert_eq!(history.rolled_back.as_slice(), [i64::MIN..10, 20..30]);
        assert_eq!((history.created(), history.latest_version()), (Version(10), Version(30)));
        let rolled_back =
            [5, 19, 20, 29, 30].map(|version| history.is_rolled_back(Version(version)));
        assert_eq!(rolled_back, [false, false, true, true, false]);

        let mut other = History::default();
        other.add_restores_of(&history);
        assert_eq!((other.created(), other.latest_version()), (Version(0), Version(30)));
    }
}
