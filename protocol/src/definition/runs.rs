//! Records which gateway runs the continuous queries and subscriptions, and how far each query and
//! subscription has progressed.
//!
//! Invariant: only one gateway at a time has the lease to run them, which is called the turn. Only
//! that gateway records progress.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ContinuousQuery, Definition};

/// The state of all continuous queries and subscriptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs {
    /// The latest lease on running the queries and subscriptions that a gateway has taken. It may
    /// have expired.
    pub turn: Option<Turn>,
    /// The progress of each query and subscription, ascending by id.
    pub progress: Vec<Progress>,
}

/// A lease that gives one gateway the right to run the continuous queries and subscriptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// The random number that identifies the gateway.
    pub runner: u128,
    /// The gateway's display name.
    pub name: String,
    /// When the turn expires, so that another gateway may take it, in ns since the Unix epoch.
    pub until_ns: u64,
}

impl Turn {
    /// The longest lease that one command gives, in ns, so that a gateway cannot block the other
    /// gateways for long.
    pub const MAX_NS: u64 = 60_000_000_000;

    /// Whether the end of this lease is plausible at `now_ns`. An end that is more than `MAX_NS`
    /// ahead must have come from a wrong clock.
    #[must_use]
    pub const fn is_credible(&self, now_ns: u64) -> bool {
        self.until_ns <= now_ns.saturating_add(Self::MAX_NS)
    }
}

/// The progress and error state of one continuous query or subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The query or the subscription.
    pub id: u64,
    /// When the query's first unfinished run is due, in ns since the Unix epoch. This time advances
    /// past a failed run only once the query's [state](super::QueryState::failed) lists that run's
    /// time windows as failed.
    pub due: i64,
    /// The id of a backfill, and the time up to which it is done.
    pub backfilled: Option<(u64, i64)>,
    /// The error message, if the query or subscription is currently failing.
    pub error: Option<String>,
    /// For a subscription, the number of dropped batches. For a query, the number of results that
    /// differed from the stored value but were not written.
    pub dropped: u64,
    /// For a subscription, the time of the last dropped batch, in ns since the Unix epoch. For a
    /// query, this is not a time. It holds a `SkipReason` as a number, which says why the query
    /// last left a result unwritten.
    pub dropped_ns: u64,
}

impl Progress {
    /// The longest error that is stored, in bytes.
    pub const MAX_ERROR: usize = 400;

    /// The batches that a subscription has dropped. This has no meaning for a query.
    #[doc(hidden)]
    #[must_use]
    pub const fn dropped_batches(&self) -> DroppedBatches {
        DroppedBatches { count: self.dropped, last_ns: self.dropped_ns }
    }

    /// Adds `count` to the batches that a subscription has dropped, and records `now_ns` as the
    /// time of the last drop.
    #[doc(hidden)]
    pub const fn add_dropped_batches(&mut self, count: u64, now_ns: u64) {
        self.dropped += count;
        self.dropped_ns = now_ns;
    }

    /// The results that a query did not write, although they differ from the stored values. This
    /// has no meaning for a subscription.
    #[doc(hidden)]
    #[must_use]
    pub fn left_alone(&self) -> LeftAlone {
        let last_reason =
            SkipReason::ALL.into_iter().find(|reason| reason.number() == self.dropped_ns);
        LeftAlone { count: self.dropped, last_reason }
    }

    /// Stores the count of results that a query did not write. The released format has no fields
    /// for this, so it reuses a subscription's `dropped` and `dropped_ns`.
    #[doc(hidden)]
    pub fn set_left_alone(&mut self, results: LeftAlone) {
        self.dropped = results.count;
        self.dropped_ns = results.last_reason.map_or(0, SkipReason::number);
    }
}

/// The batches that a subscription has dropped.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedBatches {
    /// The number of dropped batches.
    pub count: u64,
    /// When the last one was dropped, in ns since the Unix epoch.
    pub last_ns: u64,
}

/// The results that a continuous query has not written, although they differ from the stored ones.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeftAlone {
    /// The number of results that were not written.
    pub count: u64,
    /// Why the most recent of these results was not written.
    pub last_reason: Option<SkipReason>,
}

/// Why a continuous query does not write a result. [`super::Tally`] counts each reason in a field
/// of the same name.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    /// The data that the query reads has lost points.
    Incomplete,
    /// The result was deleted.
    Deleted,
    /// Another writer has already stored a value where the result would go.
    Foreign,
    /// The time window already has results, and the query may choose different rows on a second
    /// run, as `top()` does.
    Unrepeatable,
}

impl SkipReason {
    /// All reasons, in the order of their stored numbers.
    pub const ALL: [Self; 4] = [Self::Incomplete, Self::Deleted, Self::Foreign, Self::Unrepeatable];

    /// The number under which the reason is stored. It is never 0, which stands for no reason.
    const fn number(self) -> u64 {
        self as u64 + 1
    }
}

impl Runs {
    /// The progress of a query or a subscription, if any was recorded yet.
    #[must_use]
    pub fn of(&self, id: u64) -> Option<&Progress> {
        self.progress.get(self.progress.binary_search_by_key(&id, |progress| progress.id).ok()?)
    }

    /// Stores a progress record, replacing any earlier record with the same id.
    pub fn put(&mut self, record: Progress) {
        crate::map::put(&mut self.progress, record, |known| known.id);
    }

    /// The current turn (lease), unless it has expired at `now_ns`.
    #[must_use]
    pub fn turn_at(&self, now_ns: u64) -> Option<&Turn> {
        self.turn.as_ref().filter(|turn| now_ns < turn.until_ns)
    }

    /// The scheduled time of the query's earliest run that has not succeeded yet.
    #[must_use]
    pub fn due(&self, query: &ContinuousQuery) -> i64 {
        self.of(query.id).map_or(query.due, |progress| progress.due.max(query.due))
    }

    /// The time up to which the backfill of a query is done, if it has one.
    #[must_use]
    pub fn backfilled(&self, query: &ContinuousQuery) -> Option<i64> {
        let backfill = query.backfill?;
        let done = self.of(query.id).and_then(|progress| progress.backfilled);
        Some(done.filter(|(id, _)| *id == backfill.id).map_or(backfill.from, |(_, time)| time))
    }

    /// Converts a definition to the form that a backup stores. A continuous query gets its current
    /// progress as its start, so that it resumes there after a restore.
    #[must_use]
    pub(crate) fn resumable(&self, definition: &Arc<Definition>) -> Arc<Definition> {
        let Some(query) = definition.as_query() else { return Arc::clone(definition) };
        let query = ContinuousQuery { due: self.due(query), backfill: None, ..query.clone() };
        Arc::new(Definition::Query(query))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_that_were_left_alone_keep_their_released_numbers() {
        use SkipReason::{Deleted, Foreign, Incomplete, Unrepeatable};
        let reasons = [None, Some(Incomplete), Some(Deleted), Some(Foreign), Some(Unrepeatable)];
        for (number, last_reason) in (0..).zip(reasons) {
            let results = LeftAlone { count: 7, last_reason };
            let mut progress = Progress::default();
            progress.set_left_alone(results);
            assert_eq!((progress.dropped, progress.dropped_ns), (7, number));
            assert_eq!(progress.left_alone(), results);
        }
    }
}
