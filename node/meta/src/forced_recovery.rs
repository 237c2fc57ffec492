//! Forced recovery after the majority is lost: it turns this node's copy of the metadata into a new
//! cluster.
//!
//! Invariants: every entry in this node's log is applied, committed or not, because its last
//! entries may have been acknowledged. Indexes and ids continue far beyond any that the lost nodes
//! can have assigned, so that none has two meanings, and the skipped ranges are recorded. The
//! recovery is one transaction, and a second attempt finds it done. It runs while a node starts,
//! before Raft does.

use std::{collections::BTreeMap, ops::Range, path::Path, sync::Arc};

use heed::RwTxn;
use openraft::{BasicNode, EntryPayload};
use quorate_protocol::{
    boxed,
    definition::{Definition, LostAccess, Recovered},
    id::{ClusterId, DatabaseId, MetaIndex, NodeId, PolicyId},
    map::{ClusterMap, NextIds},
};
use serde::{Deserialize, Serialize};

use super::{
    Meta, MetaError, Stored,
    command::{LeaderId, LogId, MetaLogEntry, RaftMembership, TermVote},
    error::StoreError,
    former::last_entry,
    inspect,
    log::{PURGED_KEY, VOTE_KEY},
    machine::{APPLIED_KEY, MEMBERSHIP_KEY, MapStateMachine},
    metrics::Observe,
    rows, state,
    store::{LEVEL_KEY, MetaTables, unseal},
};

/// The key in the `state` table of the id ranges that recoveries have skipped.
pub(super) const GAPS_KEY: &str = "gaps";

/// The ids skipped between a lost cluster and its successor. The lost nodes may have assigned them,
/// so they are never assigned again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The cluster that was lost.
    pub cluster: ClusterId,
    /// The first ids that the lost cluster may have assigned.
    pub from: NextIds,
    /// The first ids after the gap.
    pub to: NextIds,
}

impl Gap {
    /// Whether this database was made by the lost nodes.
    pub fn has_database(&self, id: DatabaseId) -> bool {
        (self.from.database..self.to.database).contains(&id.0)
    }

    /// Whether this policy was made by the lost nodes.
    pub fn has_policy(&self, id: PolicyId) -> bool {
        (self.from.policy..self.to.policy).contains(&id.0)
    }

    /// The shards that the lost nodes may have made.
    pub const fn shards(&self) -> Range<u64> {
        self.from.shard..self.to.shard
    }
}

/// The end of a node's metadata log, and its voters.
pub struct End {
    /// The term of the last entry of its log.
    pub term: u64,
    /// The leader that wrote the last entry.
    pub author: NodeId,
    /// The last entry.
    pub last: u64,
    /// The last entry that the map includes.
    pub applied: u64,
    /// The latest voters in the log; two lists during a change of voters.
    pub voters: Vec<Vec<NodeId>>,
}

impl Meta {
    /// The end of this node's metadata log, or `None` if Raft is not running.
    pub fn end(&self) -> Option<End> {
        let (_, raft) = self.raft.get()?;
        let now = raft.observe(Clone::clone);
        now.running_state.ok()?;
        let last = self.store().ok()?.record_cache.get().last?;
        Some(End {
            term: last.map_or(0, |id| id.leader_id.term),
            author: NodeId(last.map_or(0, |id| id.leader_id.node_id)),
            last: last.map_or(0, |id| id.index),
            applied: now.last_applied.map_or(0, |id| id.index),
            voters: self.electorate(),
        })
    }

    /// The voters, as far as this node knows. There are two lists during a change of voters.
    pub fn electorate(&self) -> Vec<Vec<NodeId>> {
        let Some(members) = self.membership() else { return Vec::new() };
        let configs = members.membership().get_joint_config();
        configs.iter().map(|ids| ids.iter().copied().map(NodeId).collect()).collect()
    }

    /// The ids that lost nodes may have assigned, one gap for each recovery of this cluster.
    pub fn gaps(&self) -> Vec<Gap> {
        self.store().map(|store| store.record_cache.get().gaps.clone()).unwrap_or_default()
    }

    /// Turns this node's metadata into that of the new cluster `cluster`, with `node` as its only
    /// voter. Does nothing if the metadata belongs to that cluster already.
    #[boxed]
    pub async fn succeed(&self, cluster: ClusterId, node: NodeId) -> Result<(), MetaError> {
        let store = self.store()?;
        store.persist(move |store, txn| go_on(store, txn, cluster, node)).await?;
        // Opening the state machine publishes the new map.
        MapStateMachine::open(store, Arc::clone(&self.map_history), Arc::clone(&self.gate))?;
        Ok(())
    }
}

/// The map in an old metadata directory that the node has moved aside. It is empty if that
/// directory is missing or damaged.
pub fn former_map(dir: &Path) -> Result<ClusterMap, StoreError> {
    match inspect(dir)? {
        Stored::Intact(stored) => Ok(stored.map),
        Stored::Nothing | Stored::Damaged(_) => Ok(ClusterMap::default()),
    }
}

/// Performs the whole recovery in `txn`.
fn go_on(
    store: &MetaTables,
    txn: &mut RwTxn<'_>,
    cluster: ClusterId,
    node: NodeId,
) -> Result<(), StoreError> {
    let mut map = rows::load(store, txn)?;
    if map.cluster == cluster {
        return Ok(());
    }

    // Apply the rest of the log, committed or not, and find its highest index and term.
    let applied: Option<LogId> = store.get_in::<Option<LogId>>(txn, APPLIED_KEY)?.flatten();
    let vote: Option<TermVote> = store.get_in(txn, VOTE_KEY)?;
    let mut level: u16 = store.get_in(txn, LEVEL_KEY)?.unwrap_or_default();
    let mut last = map.index.0;
    let mut term = vote.map_or(0, |vote| vote.leader_id().term);
    let behind = applied.map_or(0, |id| id.index + 1);
    let mut end = applied.map(last_entry).unwrap_or_default();
    for row in store.log.range(txn, &(behind..))? {
        let entry: MetaLogEntry = unseal("log entry", row?.1)?;
        if let EntryPayload::Normal(command) = &entry.payload {
            level = level.max(command.change.required_minor());
            state::apply(&mut map, entry.log_id.index, command);
        }
        last = last.max(entry.log_id.index);
        end = last_entry(entry.log_id);
        term = term.max(entry.log_id.leader_id.term);
    }
    last = last.max(applied.map_or(0, |id| id.index));

    // Give the map its new cluster id, and skip the indexes and ids that lost nodes may have used.
    let addr = map.node(node).map(|node| node.addr.clone()).unwrap_or_default();
    let node = node.0;
    let lost = map.cluster;
    let from = map.next;
    map.cluster = cluster;
    map.next = successor_next_ids(from, cluster);
    map.index = MetaIndex(last.saturating_add(id_skip_distance(cluster)));
    let mut gaps: Vec<Gap> = store.get_in(txn, GAPS_KEY)?.unwrap_or_default();
    gaps.push(Gap { cluster: lost, from, to: map.next });

    // The cluster cannot count as new, because the lost nodes may have had databases and
    // revocations.
    map.definitions.retain(|definition| **definition != Definition::StillNew);

    // Record the recovery, so that returning nodes can report the revocations that this log lacks.
    let index = map.index.0;
    let next_database = DatabaseId(map.next.database);
    map.define(Definition::Recovered(Recovered { lost, end, index, next_database }));
    level = level.max(LostAccess::MINOR);

    // Store the state as if Raft had applied and purged its log up to the new index, in a new term.
    term += 1;
    let at = LogId::new(LeaderId { term, node_id: node }, map.index.0);
    let nodes = BTreeMap::from([(node, BasicNode::new(addr))]);
    let members = openraft::Membership::from(nodes);
    rows::replace(store, txn, &map)?;
    store.log.delete_range(txn, &..)?;
    store.put(txn, GAPS_KEY, &gaps)?;
    store.put_level(txn, level)?;
    store.put(txn, APPLIED_KEY, &Some(at))?;
    store.put(txn, MEMBERSHIP_KEY, &RaftMembership::new(Some(at), members))?;
    store.put(txn, PURGED_KEY, &at)?;

    // This node is the only voter, so it elects itself as soon as it starts.
    store.put(txn, VOTE_KEY, &TermVote::new_committed(term, node))
}

/// How far indexes and 64-bit ids skip ahead. The stride depends on the new cluster's random id, so
/// two recoveries of one cluster are unlikely to assign the same ids.
const fn id_skip_distance(cluster: ClusterId) -> u64 {
    let since = (cluster.0 >> 16) as u64 & 0xfff;
    let tail = cluster.0 as u64 & 0xffff;
    (tail + 1) << 32 | since << 20
}

/// The next ids of the successor cluster, given the last known next ids of the lost cluster.
fn successor_next_ids(from: NextIds, cluster: ClusterId) -> NextIds {
    let far = |next: u64| next.saturating_add(id_skip_distance(cluster));
    // 32-bit ids are scarce, so only a small part of the remaining range is skipped.
    let near = |next: u32| {
        let wanted = ((cluster.0 as u32 & 0xff) + 1) << 20;
        next + wanted.min((u32::MAX - next) / 64)
    };
    NextIds {
        node: far(from.node),
        database: near(from.database),
        policy: near(from.policy),
        group: far(from.group),
        shard: far(from.shard),
        field: near(from.field),
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use bytes::Bytes;
    use quorate_protocol::change::{Change, PolicySpec};
    use tokio::time::Instant;

    use super::*;
    use crate::executor::Executor;
    use crate::{
        MetaConfig, NewNode, Peer, RaftOp, RaftTransport, TransportError, TransportFuture,
        WallClock, command::LogCommand, store::seal,
    };

    #[test]
    fn ids_go_on_far_beyond_and_never_run_out() {
        let mut cluster = ClusterId(0x0123_4567_89ab_cdef_0011_3210_fedc_ba98);
        let mut ids = NextIds::default();
        for round in 0..1_000 {
            cluster = cluster.successor(1_800_000_000 + round, 0xffff);
            let next = successor_next_ids(ids, cluster);
            assert!(next.shard >= ids.shard + (1 << 32), "round {round}");
            assert!(next.field > ids.field && next.field < u32::MAX, "round {round}");
            if round < 5 {
                assert!(next.field >= ids.field + (1 << 20), "round {round}");
            }
            ids = next;
        }
    }

    /// Peers that are lost.
    struct Nobody;

    impl RaftTransport for Nobody {
        fn call(&self, _: RaftOp, peer: Peer, _: Bytes, _: Duration) -> TransportFuture<'_> {
            Box::pin(async move { Err(TransportError::Unreachable(peer.addr)) })
        }
    }

    async fn open(dir: &Path) -> Meta {
        let clock: WallClock = Arc::new(|| 1);
        let config = MetaConfig::default();
        Meta::open(config, dir, Arc::new(Nobody), clock, Executor::Inline).await.unwrap()
    }

    fn database(name: &str) -> Change {
        let policy =
            PolicySpec { name: String::new(), duration: 0, group_duration: 0, replication: 1 };
        Change::CreateDatabase { name: name.to_owned(), policy }
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_of_voters_that_is_stuck_ends_and_the_end_of_the_log_counts() {
        const NODE: NodeId = NodeId(1);
        let dir = tempfile::tempdir().unwrap();
        let lost = ClusterId(0x0123_4567_89ab_cdef_0011_3210_fedc_ba98);
        let soon = || Instant::now() + Duration::from_secs(60);
        let meta = open(dir.path()).await;
        let me =
            NewNode { name: "n1".to_owned(), addr: "h1:1".to_owned(), zone: None, instance: 1 };
        meta.bootstrap(lost, "test", me, soon()).await.unwrap();
        // Half way from one voter to three, the two others are lost, with a command behind it.
        let store = meta.store().unwrap();
        let last = store.record_cache.get().last.unwrap().unwrap();
        let one = BTreeSet::from([1]);
        let three = BTreeSet::from([1, 2, 3]);
        let joint = openraft::Membership::new_with_defaults(vec![one, three], []);
        let command = LogCommand { at_ns: 1, change: database("late") };
        let payloads = [EntryPayload::Membership(joint), EntryPayload::Normal(command)];
        meta.shutdown().await;
        let written = store.write(|store, txn| {
            for (payload, index) in payloads.iter().zip(last.index + 1..) {
                let entry = MetaLogEntry {
                    log_id: LogId::new(last.leader_id, index),
                    payload: payload.clone(),
                };
                store.log.append(txn, index, &seal("log entry", &entry)?)?;
            }
            Ok(())
        });
        written.unwrap();
        drop(store);

        let meta = open(dir.path()).await;
        meta.start(NODE).await.unwrap();
        let stuck = async {
            while meta.end().unwrap().voters.len() < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), stuck).await.unwrap();
        let stuck = meta.propose(database("new"), Instant::now() + Duration::from_secs(30)).await;
        assert!(stuck.is_err(), "{stuck:?}");
        meta.shutdown().await;
        drop(meta);

        let next = lost.successor(1_800_000_000, 7);
        for again in [false, true] {
            let meta = open(dir.path()).await;
            meta.succeed(next, NODE).await.unwrap();
            meta.start(NODE).await.unwrap();
            let name = if again { "newer" } else { "new" };
            meta.propose(database(name), soon()).await.unwrap();
            let map = meta.map();
            assert_eq!(map.cluster, next);
            assert!(map.database_named("late").is_some() && map.database_named(name).is_some());
            assert!(map.index.0 > last.index + (1 << 32));
            assert_eq!(meta.gaps().len(), 1, "it goes on once");
            assert_eq!(meta.end().unwrap().voters, [[NODE]]);
            meta.shutdown().await;
        }
    }

    #[test]
    fn what_two_recoveries_give_lies_apart() {
        let lost = ClusterId(0x0123_4567_89ab_cdef_0011_3210_fedc_ba98);
        let first = successor_next_ids(NextIds::default(), lost.successor(1_800_000_000, 7));
        let others = [(1_800_000_001, 7), (1_800_000_000, 8)];
        for (since, tail) in others {
            let second = successor_next_ids(NextIds::default(), lost.successor(since, tail));
            assert!(first.shard.abs_diff(second.shard) >= 1 << 20);
        }
        let gap = Gap { cluster: lost, from: NextIds::default(), to: first };
        assert_eq!(gap.shards(), 1..first.shard);
    }
}
