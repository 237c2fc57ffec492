//! Remembers the latest time that the node may have accepted for each shard since it started.
//!
//! Invariant: a batch or hint is noted here before the newest map is checked for the last time. A node that
//! answers for a shard first installs the map and then reads this. Both use one lock, so either the answer sees
//! the note, or the later check sees the map. So no write slips in behind an answer by an old map, even if its
//! caller is gone. A batch that is noted and then refused makes the answer later than necessary, which is never
//! wrong. Written by [`super::store`], read by [`crate::tasks::truncate`].

use std::hash::{BuildHasherDefault, DefaultHasher};

use dashmap::DashMap;
use quorate_protocol::id::ShardId;

/// The latest time of each shard. The hasher is fixed, so that simulations are repeatable.
#[derive(Debug, Default)]
pub(crate) struct Accepted(DashMap<ShardId, i64, BuildHasherDefault<DefaultHasher>>);

impl Accepted {
    /// Notes that this node keeps points up to this time, or is about to.
    pub(crate) fn note(&self, shard: ShardId, time: i64) {
        let mut latest = self.0.entry(shard).or_insert(time);
        *latest = time.max(*latest);
    }

    /// Notes the time, and then calls `look`, which checks the newest map.
    pub(crate) fn accept<E>(
        &self,
        shard: ShardId,
        time: i64,
        look: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        self.note(shard, time);
        look()
    }

    /// The latest time that was noted.
    pub(crate) fn latest(&self, shard: ShardId) -> Option<i64> {
        self.0.get(&shard).map(|latest| *latest)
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
        let accepted = Accepted::default();
        let mut answer = None;
        let taken = accepted.accept(SHARD, 9, || {
            // The map that is looked at is still the old one, and the answer comes right behind it.
            answer = accepted.latest(SHARD);
            Ok::<_, ()>(())
        });
        assert_eq!((taken, answer), (Ok(()), Some(9)));
        assert_eq!(accepted.accept(SHARD, 10, || Err("the map says no")), Err("the map says no"));
    }

    #[test]
    fn the_latest_time_stays_until_its_shard_is_gone() {
        let accepted = Accepted::default();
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
