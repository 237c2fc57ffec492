//! Remembers, for each shard, the latest timestamp of the writes that the node may have accepted
//! but that are not yet visible in a store. A truncation must not end the group before that time.
//!
//! Invariant: a batch or hint is noted here before the newest map is checked for the last time. A
//! node that answers a truncation first installs the map and then reads the notes. Both use one
//! lock, so either the answer sees the note, or the later check sees the map. So no write that an
//! old map admitted can be stored unnoticed after the answer, even if its caller is gone. A batch
//! that is noted and then refused makes the reported time later than necessary, which is safe. A
//! note is dropped only once its write has ended, and before an answer reads the stores.
//!
//! [`super::store`] writes the notes, and [`crate::tasks::truncate`] reads them.

use std::hash::{BuildHasherDefault, DefaultHasher};

use dashmap::DashMap;
use quorate_protocol::id::ShardId;

/// The times of each shard. The hasher is fixed, so that simulations are repeatable.
#[derive(Debug, Default)]
pub(crate) struct LatestAcceptedTimes(
    DashMap<ShardId, AcceptedShardTimes, BuildHasherDefault<DefaultHasher>>,
);

#[derive(Debug, Default)]
struct AcceptedShardTimes {
    /// The latest timestamp of each write in progress.
    open: Vec<i64>,
    /// The latest timestamp of the writes that have ended.
    ended: Option<i64>,
    /// The latest timestamp of the writes whose outcome is unknown. They may still reach a store.
    abandoned: Option<i64>,
}

/// A write in progress. If it is dropped without [`Self::end`], its time counts until the node
/// stops.
pub(crate) struct AcceptedTimeGuard<'a> {
    accepted: &'a LatestAcceptedTimes,
    shard: ShardId,
    time: i64,
    has_ended: bool,
}

impl AcceptedTimeGuard<'_> {
    /// Records that the points are now visible in a store, or never will be.
    pub(crate) fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for AcceptedTimeGuard<'_> {
    fn drop(&mut self) {
        let Some(mut times) = self.accepted.0.get_mut(&self.shard) else { return };
        if let Some(at) = times.open.iter().position(|time| *time == self.time) {
            times.open.swap_remove(at);
        }
        let latest = if self.has_ended { &mut times.ended } else { &mut times.abandoned };
        *latest = Some(self.time).max(*latest);
    }
}

impl LatestAcceptedTimes {
    /// Notes that this node is about to store points with timestamps up to `time`.
    pub(crate) fn note(&self, shard: ShardId, time: i64) -> AcceptedTimeGuard<'_> {
        self.0.entry(shard).or_default().open.push(time);
        AcceptedTimeGuard { accepted: self, shard, time, has_ended: false }
    }

    /// Notes the time, and then calls `check`, which checks the write against the newest map.
    pub(crate) fn accept<E>(
        &self,
        shard: ShardId,
        time: i64,
        check: impl FnOnce() -> Result<(), E>,
    ) -> Result<AcceptedTimeGuard<'_>, E> {
        let mut note = self.note(shard, time);
        let allowed = check();
        note.has_ended = allowed.is_err();
        allowed.map(|()| note)
    }

    /// The latest time that was noted.
    pub(crate) fn latest(&self, shard: ShardId) -> Option<i64> {
        let times = self.0.get(&shard)?;
        times.open.iter().copied().max().max(times.ended).max(times.abandoned)
    }

    /// Forgets the writes that have ended, because their points may have been deleted since. The
    /// caller reads the stores next.
    pub(crate) fn forget_ended(&self, shard: ShardId) {
        if let Some(mut times) = self.0.get_mut(&shard) {
            times.ended = None;
        }
    }

    /// Forgets shards that are gone; their ids do not come back.
    pub(crate) fn forget(&self, is_gone: impl Fn(ShardId) -> bool) {
        self.0.retain(|shard, _| !is_gone(*shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An answer that is given at any moment counts what is accepted, or makes it be refused.
    #[test]
    fn nothing_is_accepted_behind_the_back_of_an_answer() {
        const SHARD: ShardId = ShardId(1);
        let accepted = LatestAcceptedTimes::default();
        let mut answer = None;
        let taken = accepted.accept(SHARD, 9, || {
            // The map that is looked at is still the old one, and the answer comes right behind it.
            answer = accepted.latest(SHARD);
            Ok::<_, ()>(())
        });
        assert_eq!((taken.map(AcceptedTimeGuard::end), answer), (Ok(()), Some(9)));
        assert_eq!(
            accepted.accept(SHARD, 10, || Err("the map says no")).map(AcceptedTimeGuard::end),
            Err("the map says no")
        );
    }

    #[test]
    fn only_writes_that_have_ended_are_forgotten() {
        let accepted = LatestAcceptedTimes::default();
        let shard = ShardId(1);
        drop(accepted.note(shard, 3));
        let open = accepted.note(shard, 5);
        accepted.note(shard, 9).end();
        accepted.forget_ended(shard);
        assert_eq!(accepted.latest(shard), Some(5));
        open.end();
        assert_eq!(accepted.latest(shard), Some(5), "the stores may have been read before");
        accepted.forget_ended(shard);
        assert_eq!(accepted.latest(shard), Some(3));
    }

    #[test]
    fn the_latest_time_stays_until_its_shard_is_gone() {
        let accepted = LatestAcceptedTimes::default();
        assert_eq!(accepted.latest(ShardId(1)), None);
        for time in [-5, 7, 3] {
            accepted.note(ShardId(1), time);
        }
        accepted.note(ShardId(2), -1);
        assert_eq!(accepted.latest(ShardId(1)), Some(7));
        accepted.forget(|shard| shard == ShardId(1));
        assert_eq!((accepted.latest(ShardId(1)), accepted.latest(ShardId(2))), (None, Some(-1)));
    }
}
