//! Holds a `Writer`'s queues of batches, one for each shard, and keeps the versions of points in
//! order across those queues.
//!
//! Invariant: of two points with the same series and time, the point that is added later gets the
//! higher version, even in another shard queue.
//!
//! A batch has the version of its last point. Two points with the same series and time normally go
//! to the same queue. They may not if the policy changes between them, or if only one of them needs
//! a change of metadata. In those cases the open batches are closed first, so that their versions
//! stop rising.
//!
//! No batch is sent before the nodes have reported their highest versions. The waiting batches then
//! get higher versions than those, in their original order. The writer's lock protects this state.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use quorate_protocol::{
    id::ShardId,
    map::{ClusterMap, Policy},
    point::Point,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    PushError, SharedWriterState, Writer,
    key::BatchingKey,
    send::{BatchedPoints, InFlightSlot},
    shard_queue::ShardQueue,
};

/// A batch that is ready to be sent.
pub(super) type BatchSendJob = (InFlightSlot, BatchedPoints);

/// A map with a fixed hasher, so that batches leave in the same order in every run of a simulation.
type DeterministicMap<K, V> = HashMap<K, V, BuildHasherDefault<DefaultHasher>>;

/// Pushes the last points of a background task, just before the writer closes.
type CloseHook = Box<dyn FnOnce(&Writer) + Send>;

/// Whether the writer has finished waiting for the nodes, so that batches may be sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum WriterReadiness {
    /// No point has been pushed yet.
    #[default]
    No,
    /// A task is waiting for the nodes.
    Soon,
    Yes,
}

#[derive(Default)]
pub(super) struct ShardQueues {
    shard_queues: DeterministicMap<BatchingKey, ShardQueue<BatchedPoints>>,
    /// One token per unfinished batch, cancelled when the batch finishes.
    ends: DeterministicMap<(BatchingKey, u64), CancellationToken>,
    /// The policy by which points are currently grouped.
    policy: Option<Arc<Policy>>,
    pub(super) readiness: WriterReadiness,
    pub(super) closed: bool,
    /// Whether the client is closing. `Client::close` then reports points that fail.
    pub(super) closed_with_client: bool,
    pub(super) last_failure: Option<PushError>,
    pub(super) before_close: Vec<CloseHook>,
}

impl ShardQueues {
    /// Returns true on the first call only. That caller must start the task that waits for the
    /// nodes before the first batches are sent.
    pub(super) fn must_open(&mut self) -> bool {
        let must = self.readiness == WriterReadiness::No;
        if must {
            self.readiness = WriterReadiness::Soon;
        }
        must
    }

    /// The shards that have unfinished batches.
    pub(super) fn shards(&self) -> Vec<ShardId> {
        self.shard_queues.keys().filter_map(|key| key.shard()).collect()
    }

    /// Returns the key of a point under this map. If the policy has changed, first closes all open
    /// batches.
    pub(super) fn key(
        &mut self,
        map: &ClusterMap,
        database: &str,
        policy: Option<&str>,
        point: &Point,
        hash: u64,
    ) -> BatchingKey {
        let database = map.database_named(database);
        let policy = database.and_then(|known| known.shared_policy(policy));
        let same = match (&self.policy, policy) {
            (Some(old), Some(new)) => Arc::ptr_eq(old, new),
            (None, None) => true,
            _ => false,
        };
        if !same {
            self.shard_queues.values_mut().for_each(ShardQueue::freeze);
            self.policy = policy.cloned();
        }
        let both = database.zip(policy);
        both.map_or(BatchingKey::Unknown, |(database, policy)| {
            BatchingKey::of(map.schema(database, policy.id), policy, point, hash)
        })
    }

    /// Counts one more point for the open batch with this key. Returns the batch, and its
    /// number if `new` has just created it.
    pub(super) fn fill(
        &mut self,
        key: BatchingKey,
        new: impl FnOnce() -> BatchedPoints,
    ) -> (&mut BatchedPoints, Option<u64>) {
        if let Some(shard_queue) = self.shard_queues.get_mut(&key)
            && shard_queue.filling().is_some_and(|points| !points.ticket.try_advance())
        {
            shard_queue.cut();
        }
        let begins =
            self.shard_queues.get(&key).is_none_or(|shard_queue| !shard_queue.is_filling(None));
        if begins {
            let others =
                self.shard_queues.iter_mut().filter(|(of, _)| of.is_known() != key.is_known());
            others.for_each(|(_, shard_queue)| shard_queue.freeze());
        }
        let (points, begun) = self.shard_queues.entry(key).or_default().fill(new);
        if let Some(number) = begun {
            self.ends.insert((key, number), CancellationToken::new());
        }
        (points, begun)
    }

    /// Closes the shard queue's current batch if it has reached `max_rows`.
    pub(super) fn filled(&mut self, key: BatchingKey, max_rows: usize) {
        if let Some(shard_queue) = self.shard_queues.get_mut(&key) {
            shard_queue.filled(max_rows);
        }
    }

    /// Whether this batch still takes points.
    pub(super) fn is_filling(&self, key: BatchingKey, number: u64) -> bool {
        self.shard_queues.get(&key).is_some_and(|shard_queue| shard_queue.is_filling(Some(number)))
    }

    /// Ends the linger time of a batch.
    pub(super) fn due(&mut self, key: BatchingKey, number: u64) {
        if let Some(shard_queue) = self.shard_queues.get_mut(&key) {
            shard_queue.due(Some(number));
        }
    }

    /// Takes the batches of a shard queue that may be sent now.
    #[must_use]
    pub(super) fn send(
        &mut self,
        shared: &Arc<SharedWriterState>,
        key: BatchingKey,
    ) -> Vec<BatchSendJob> {
        if self.readiness != WriterReadiness::Yes {
            return Vec::new();
        }
        let Some(shard_queue) = self.shard_queues.get_mut(&key) else { return Vec::new() };
        let linger = shared.config.linger;
        let mut jobs = Vec::new();
        while let Some((number, mut points)) =
            shard_queue.send(shared.config.in_flight, !linger.is_zero())
        {
            // The time for which the batch was held back does not count against its time limits.
            points.begun = Instant::now().min(points.begun + linger);
            let slot = InFlightSlot::new(Arc::clone(shared), key, number, points.pushes.len());
            jobs.push((slot, points));
        }
        jobs
    }

    /// Ends the linger time of all batches, and takes those that may be sent now.
    #[must_use]
    pub(super) fn send_all(&mut self, shared: &Arc<SharedWriterState>) -> Vec<BatchSendJob> {
        for shard_queue in self.shard_queues.values_mut() {
            shard_queue.due(None);
        }
        self.send_ready(shared)
    }

    /// Takes the batches of all shard queues that may be sent now.
    #[must_use]
    pub(super) fn send_ready(&mut self, shared: &Arc<SharedWriterState>) -> Vec<BatchSendJob> {
        let keys: Vec<BatchingKey> = self.shard_queues.keys().copied().collect();
        keys.into_iter().flat_map(|key| self.send(shared, key)).collect()
    }

    /// Records that a batch has finished, and takes the batches that may be sent in its slot.
    #[must_use]
    pub(super) fn sent(
        &mut self,
        shared: &Arc<SharedWriterState>,
        key: BatchingKey,
        number: u64,
    ) -> Vec<BatchSendJob> {
        if let Some(end) = self.ends.remove(&(key, number)) {
            end.cancel();
        }
        let Some(shard_queue) = self.shard_queues.get_mut(&key) else { return Vec::new() };
        shard_queue.sent();
        if shard_queue.is_empty() {
            self.shard_queues.remove(&key);
            return Vec::new();
        }
        self.send(shared, key)
    }

    /// The token that is cancelled when this batch finishes.
    pub(super) fn end(&self, key: BatchingKey, number: u64) -> Option<CancellationToken> {
        self.ends.get(&(key, number)).cloned()
    }

    /// The tokens of all unfinished batches.
    pub(super) fn ends(&self) -> Vec<CancellationToken> {
        self.ends.values().cloned().collect()
    }

    /// Closes the writer and takes all waiting batches. The caller must release the lock before it
    /// drops them.
    #[must_use]
    pub(super) fn give_up(&mut self) -> DeterministicMap<BatchingKey, ShardQueue<BatchedPoints>> {
        self.closed = true;
        for end in std::mem::take(&mut self.ends).into_values() {
            end.cancel();
        }
        std::mem::take(&mut self.shard_queues)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_protocol::{
        batch::Batch,
        id::{DatabaseId, Epoch, FieldId, GroupId, NodeId, PolicyId, ShardId},
        map::{Database, Field, Group, Measurement, Shard},
        schema::FieldType,
    };
    use quorate_transport::env::Clock;

    use super::*;
    use crate::core::versions::VersionAssigner;

    const HOUR: i64 = 3_600_000_000_000;

    fn map(groups: &[(u64, i64)], fields: &[&'static str]) -> ClusterMap {
        let group = |&(id, start): &(u64, i64)| {
            let shard = Shard { id: ShardId(id), epoch: Epoch(1), owners: vec![NodeId(1)] };
            let id = GroupId(id);
            let end = start + HOUR;
            Arc::new(Group { id, start, end, shards: vec![shard], truncation: None })
        };
        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: HOUR as u64,
            replication: 1,
            groups: groups.iter().map(group).collect(),
            deleted: Vec::new(),
        };

        let field = |(id, name): (u32, &&'static str)| Field {
            id: FieldId(id),
            name: (*name).into(),
            kind: FieldType::Float,
        };
        let fields = (1..).zip(fields).map(field).collect();

        let database = Database {
            id: DatabaseId(1),
            name: "db".to_owned(),
            default_policy: policy.id,
            policies: vec![policy.into()],
            measurements: vec![Measurement { name: "m".into(), fields }.into()],
        };
        ClusterMap { databases: vec![database.into()], ..ClusterMap::default() }
    }

    fn point(field: &str, time: i64) -> Point {
        Point::builder("m").field(field, 1.0).at(time).unwrap()
    }

    fn versions() -> Arc<VersionAssigner> {
        struct Stopped;
        impl Clock for Stopped {
            fn wall_ns(&self) -> u64 {
                1_000
            }
        }
        Arc::new(VersionAssigner::new(Arc::new(Stopped), Duration::from_secs(60)))
    }

    /// Adds a point as the writer does, and returns its key and version.
    fn add(
        state: &mut ShardQueues,
        map: &ClusterMap,
        point: &Point,
        clock: &Arc<VersionAssigner>,
    ) -> (BatchingKey, u64) {
        let key = state.key(map, "db", None, point, 0);
        let new = || BatchedPoints::new(Batch::new(), clock.begin_batch("db"), Instant::now());
        let (points, _) = state.fill(key, new);
        (key, points.ticket.version().0)
    }

    #[test]
    fn what_needs_metadata_travels_alone() {
        let map = map(&[(7, 0)], &["a"]);
        let key = |point: &Point| ShardQueues::default().key(&map, "db", None, point, 0);
        assert_eq!(key(&point("a", 5)), BatchingKey::Shard(ShardId(7)));
        assert_eq!(key(&point("b", 5)), BatchingKey::Fields(ShardId(7)));
        // One command creates groups for 32 hours. The ranges are aligned so that this one starts
        // 16 hours before 1970.
        assert_eq!(key(&point("a", HOUR + 5)), BatchingKey::Groups(-16 * HOUR));
        assert_eq!(key(&point("b", 15 * HOUR)), BatchingKey::Groups(-16 * HOUR));
        assert_eq!(key(&point("b", 16 * HOUR)), BatchingKey::Groups(16 * HOUR));
        let elsewhere = ShardQueues::default().key(&map, "other", None, &point("a", 5), 0);
        assert_eq!(elsewhere, BatchingKey::Unknown);
    }

    #[tokio::test]
    async fn a_write_between_two_points_has_a_version_between_theirs() {
        let mut state = ShardQueues::default();
        let clock = versions();
        let known = map(&[(7, 0)], &["a"]);
        let (key, first) = add(&mut state, &known, &point("a", 5), &clock);
        let between = clock.begin(Some("db")).version().0;
        let (_, second) = add(&mut state, &known, &point("a", 5), &clock);
        let (_, sent) = state.shard_queues.get_mut(&key).unwrap().send(1, false).unwrap();
        assert_eq!(sent.ticket.version().0, first);
        assert!(first < between && between < second, "{first} {between} {second}");
    }

    #[tokio::test]
    async fn later_points_of_a_place_have_later_versions_in_whatever_shard_queue() {
        let mut state = ShardQueues::default();
        let clock = versions();
        let known = map(&[(7, 0)], &["a"]);
        let more = map(&[(7, 0)], &["a", "b"]);
        let both = Point::builder("m").field("a", 1.0).field("b", 1.0).at(5).unwrap();
        // An open batch takes more points, but not after another shard queue has taken a point of
        // the same series and time.
        let steps = [(&known, point("a", 5)), (&known, both.clone()), (&known, point("a", 5))];
        let steps = steps.into_iter().chain([(&more, both.clone()), (&more, point("a", 5))]);
        let mut last = 0;
        for (at, (map, point)) in steps.enumerate() {
            let (key, version) = add(&mut state, map, &point, &clock);
            let same_batch = at == 4;
            assert!(version > last || (same_batch && version == last), "{at}: {key:?} {version}");
            last = version;
        }
        // The same holds when a new policy maps the point to another shard.
        let moved = map(&[(8, 0)], &["a"]);
        let before = add(&mut state, &more, &point("a", 5), &clock).1;
        let after = add(&mut state, &moved, &point("a", 5), &clock).1;
        let back = add(&mut state, &more, &point("a", 5), &clock).1;
        assert!(before < after && after < back, "{before} {after} {back}");
    }
}
