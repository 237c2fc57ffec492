//! Remembers which batches a subscription has already received, so that it skips a batch that a
//! second owner sends again. A batch is identified by its *name*: its id, checksum and length.
//! Several subscriptions may share one set of names.
//!
//! Invariant: the set holds exactly the last `limit` names of all subscriptions that share it. The
//! id alone would not identify a batch, because the protocol allows a writer to give one id to
//! several parts. The checksum and the length are the same on every owner.

use std::{
    collections::{HashSet, VecDeque},
    sync::{Arc, Mutex},
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    id::BatchId,
    message::{BatchName, Followed},
};

/// The subscription id that stands for all subscriptions. A batch that is remembered under this id
/// counts as received by every subscription that shares the set.
const ALL_SUBSCRIPTIONS: u32 = u32::MAX;

/// Identifies a batch across its owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ReceivedBatchName {
    batch: BatchId,
    checksum: u32,
    length: u32,
    /// The subscription that has received the batch. It is set only in the entries of
    /// `ReceivedBatchSet`, which several subscriptions share, and is 0 elsewhere.
    member: u32,
}

impl From<&Followed> for ReceivedBatchName {
    fn from(notice: &Followed) -> Self {
        Self { batch: notice.batch, checksum: notice.checksum, length: notice.length, member: 0 }
    }
}

impl From<BatchName> for ReceivedBatchName {
    fn from(BatchName { batch, checksum, length }: BatchName) -> Self {
        Self { batch, checksum, length, member: 0 }
    }
}

/// The batches that one subscription has already received. It is a view into a set that several
/// subscriptions may share.
#[derive(Debug)]
pub(super) struct SeenBatches {
    set: Arc<Mutex<ReceivedBatchSet>>,
    member: u32,
}

#[derive(Debug, Default)]
struct ReceivedBatchSet {
    names: HashSet<ReceivedBatchName>,
    order: VecDeque<ReceivedBatchName>,
    limit: usize,
    members: u32,
}

impl SeenBatches {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            set: Arc::new(Mutex::new(ReceivedBatchSet {
                limit: limit.max(1),
                ..ReceivedBatchSet::default()
            })),
            member: 0,
        }
    }

    /// Creates the view for another subscription, which has seen no batch yet.
    pub(super) fn join(&self) -> Self {
        let mut set = self.set.locked();
        set.members = (set.members + 1) % ALL_SUBSCRIPTIONS;
        Self { set: Arc::clone(&self.set), member: set.members }
    }

    /// Returns a view for marking batches as received by all subscriptions that share the set.
    pub(super) fn of_all(&self) -> Self {
        Self { set: Arc::clone(&self.set), member: ALL_SUBSCRIPTIONS }
    }

    /// Remembers a batch, and returns whether it is new.
    pub(super) fn insert(&mut self, name: ReceivedBatchName) -> bool {
        let mut set = self.set.locked();
        let name = ReceivedBatchName { member: self.member, ..name };
        if set.names.contains(&ReceivedBatchName { member: ALL_SUBSCRIPTIONS, ..name })
            || !set.names.insert(name)
        {
            return false;
        }
        set.order.push_back(name);
        if set.order.len() > set.limit
            && let Some(oldest) = set.order.pop_front()
        {
            set.names.remove(&oldest);
        }
        true
    }

    pub(super) fn contains(&self, name: &ReceivedBatchName) -> bool {
        let set = self.set.locked();
        [self.member, ALL_SUBSCRIPTIONS]
            .into_iter()
            .any(|member| set.names.contains(&ReceivedBatchName { member, ..*name }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(batch: u128, checksum: u32) -> ReceivedBatchName {
        let notice = Followed {
            batch: BatchId(batch),
            checksum,
            length: 7,
            shard: 1.into(),
            sequence: 1.into(),
            version: 1.into(),
            missed: 0,
            gap: false,
            ended: None,
        };
        ReceivedBatchName::from(&notice)
    }

    #[test]
    fn the_last_names_are_remembered_and_parts_with_one_id_are_told_apart() {
        let mut seen = SeenBatches::new(3);
        assert!(seen.insert(name(1, 1)) && seen.insert(name(1, 2)) && seen.insert(name(2, 1)));
        assert!(!seen.insert(name(1, 1)) && !seen.insert(name(1, 2)));
        assert!(seen.insert(name(3, 1)) && !seen.contains(&name(1, 1)));
        assert!(seen.contains(&name(1, 2)) && seen.contains(&name(2, 1)));
        assert!(seen.insert(name(1, 1)));
        assert_eq!(seen.set.locked().order.len(), 3);
        let mut other = seen.join();
        assert!(!other.contains(&name(1, 1)) && other.insert(name(1, 1)));
        assert_eq!(seen.set.locked().names.len(), 3);
    }
}
