//! Disks are lost and replaced, owners leave, and shards become whole again.

use quorate_protocol::{
    id::{Epoch, ShardId},
    map::{Shard, may_lack},
};

use super::*;

/// The node that had this id at first comes with an empty data directory.
pub(super) fn replace(old: u64, instance: u128) -> Change {
    Change::Replace {
        old: NodeId(old),
        name: format!("n{old}"),
        addr: "localhost:8".to_owned(),
        zone: None,
        instance,
    }
}

pub(super) fn whole(shards: &[(u64, u32)], agreed: &[u64], confirmed: bool) -> Change {
    Change::Whole {
        shards: shards.iter().map(|(shard, epoch)| (ShardId(*shard), Epoch(*epoch))).collect(),
        agreed: agreed.iter().copied().map(NodeId).collect(),
        confirmed,
    }
}

pub(super) fn lose(node: u64, shards: &[u64]) -> Change {
    Change::Lose { node: NodeId(node), shards: shards.iter().copied().map(ShardId).collect() }
}

pub(super) fn leave(node: u64) -> Change {
    Change::Leave { node: NodeId(node) }
}

/// One shard, which so many nodes own.
pub(super) fn owned_by(owners: u64) -> Cluster {
    let mut cluster = Cluster { map: ClusterMap::default(), index: 0, at_ns: 0 };
    cluster.apply(Change::Bootstrap { cluster: ClusterId(7), name: "test".to_owned() });
    for id in 1..=owners {
        cluster.apply(add_node(&format!("n{id}"), id.into()));
    }
    let replication = u32::try_from(owners).unwrap();
    cluster.apply(create("db", PolicySpec { replication, ..spec(0, 0) }));
    assert_eq!(cluster.apply(groups(&[0])), Outcome::Done);
    assert_eq!(cluster.map.shards().count(), 1);
    cluster
}

impl Cluster {
    pub(super) fn shard(&self) -> Shard {
        self.map.shards().next().unwrap().shard.clone()
    }

    pub(super) fn owners(&self) -> Vec<u64> {
        let mut owners: Vec<u64> = self.shard().owners.iter().map(|owner| owner.0).collect();
        owners.sort_unstable();
        owners
    }

    pub(super) fn lacking(&self) -> Vec<u64> {
        let known = self.map.not_whole_of(self.shard().id);
        known.map(|record| record.lacking.iter().map(|node| node.0).collect()).unwrap_or_default()
    }

    /// Of the one shard, in its present epoch.
    pub(super) fn agree(&mut self, agreed: &[u64], confirmed: bool) -> Outcome {
        let shard = self.shard();
        self.apply(whole(&[(shard.id.0, shard.epoch.0)], agreed, confirmed))
    }

    fn says(&mut self, change: Change) -> String {
        match self.apply(change) {
            Outcome::Refused { detail, .. } => detail,
            other => panic!("not refused: {other:?}"),
        }
    }
}

#[test]
fn a_name_goes_on_with_an_empty_disk_under_a_new_id() {
    let mut cluster = owned_by(3);
    let before = cluster.shard();
    assert_eq!(cluster.apply(replace(2, 20)), Outcome::Node(NodeId(4)));
    let after = cluster.shard();
    let place = |shard: &Shard, node| shard.owners.iter().position(|owner| *owner == NodeId(node));
    assert_eq!(place(&after, 4), place(&before, 2));
    assert_eq!((cluster.owners(), cluster.lacking()), (vec![1, 3, 4], vec![4]));
    assert_eq!(after.epoch, Epoch(before.epoch.0 + 1));
    let state = |id| cluster.map.node(NodeId(id)).unwrap().state;
    assert_eq!((state(2), state(4)), (NodeState::Removed, NodeState::Active));
    assert_eq!(cluster.map.node_named("n2").unwrap().id, NodeId(4));

    // It asks again, perhaps after a restart; the old directory is started once more.
    assert_eq!(cluster.apply(replace(2, 20)), Outcome::Node(NodeId(4)));
    assert_eq!(cluster.apply(add_node("n2", 20)), Outcome::Node(NodeId(4)));
    assert_eq!(cluster.shard().epoch, after.epoch);
    let why = cluster.says(add_node("n2", 2));
    assert!(why.contains("node n2, whose id has changed from 2 to 4"), "{why}");
    assert!(cluster.says(replace(2, 21)).contains("n2 was replaced already: its id is 4 now"));

    // That disk is lost too.
    let Change::Replace { addr, zone, .. } = replace(2, 0) else { panic!() };
    let again = Change::Replace { old: NodeId(4), name: "n2".to_owned(), addr, zone, instance: 21 };
    assert_eq!(cluster.apply(again), Outcome::Node(NodeId(5)));
    assert_eq!((cluster.owners(), cluster.lacking()), (vec![1, 3, 5], vec![5]));
    assert_eq!(cluster.shard().epoch, Epoch(before.epoch.0 + 2));
}

#[test]
fn a_replacement_takes_nobody_elses_name_and_keeps_the_vote_as_it_was() {
    let mut cluster = owned_by(3);
    cluster.apply(Change::SetVoting { node: NodeId(3), votes: false });
    let named = |name: &str| match replace(3, 30) {
        Change::Replace { old, addr, zone, instance, .. } => {
            Change::Replace { old, name: name.to_owned(), addr, zone, instance }
        }
        other => other,
    };
    assert_eq!(cluster.refused(named("n1")), Code::AlreadyExists);
    assert_eq!(cluster.refused(named("no name")), Code::Invalid);
    assert_eq!(cluster.refused(replace(9, 30)), Code::NodeNotFound);
    assert_eq!(cluster.apply(named("n9")), Outcome::Node(NodeId(4)));
    assert_eq!(cluster.map.node(NodeId(4)).unwrap().state, NodeState::NonVoter);
}

#[test]
fn so_many_trusted_owners_must_agree() {
    let needed = [1, 2, 3, 4, 5].map(|owners| may_lack(owners, 0) + 1);
    assert_eq!(needed, [1, 1, 2, 2, 3]);
    for owners in 2..=5 {
        let mut cluster = owned_by(owners);
        let new = owners + 1;
        cluster.apply(replace(1, 10));
        let needed = may_lack(owners as usize, 0) as u64 + 1;
        // The new one itself proves nothing.
        let few: Vec<u64> = (2..2 + needed - 1).chain([new]).collect();
        assert!(matches!(cluster.agree(&few, false), Outcome::Refused { code: Code::Invalid, .. }));
        let enough: Vec<u64> = (2..2 + needed).chain([new]).collect();
        assert_eq!(cluster.agree(&enough, false), Outcome::Done);
        assert!(cluster.map.not_whole.is_empty());
        assert_eq!(cluster.agree(&few, false), Outcome::Done, "it is whole already");
    }
}

#[test]
fn what_was_agreed_on_in_an_earlier_epoch_proves_nothing() {
    let mut cluster = owned_by(3);
    cluster.apply(replace(1, 10));
    let shard = cluster.shard();
    cluster.apply(replace(2, 20));
    let late = whole(&[(shard.id.0, shard.epoch.0)], &[2, 3, 4], true);
    assert_eq!(cluster.refused(late), Code::StaleEpoch);
    assert_eq!(cluster.lacking(), [4, 5]);
}

#[test]
fn an_operator_may_confirm_what_a_majority_of_all_owners_has_agreed_on() {
    let mut cluster = owned_by(3);
    cluster.apply(replace(1, 10));
    cluster.apply(replace(2, 20));
    assert!(matches!(cluster.agree(&[3, 4, 5], false), Outcome::Refused { .. }), "two disks lost");
    assert!(matches!(cluster.agree(&[3], true), Outcome::Refused { .. }));
    assert_eq!(cluster.agree(&[3, 4], true), Outcome::Done);
    assert_eq!(cluster.lacking(), [5], "it was away");
    assert_eq!(cluster.agree(&[3, 4, 5], false), Outcome::Done);
    assert_eq!(cluster.lacking(), [0; 0]);

    let mut cluster = owned_by(1);
    cluster.apply(add_node("n2", 2));
    cluster.apply(replace(1, 10));
    assert!(matches!(cluster.agree(&[3], false), Outcome::Refused { .. }), "nobody has its data");
    assert_eq!(cluster.agree(&[3], true), Outcome::Done);
}

#[test]
fn lost_files_count_as_a_lost_disk() {
    let mut cluster = owned_by(3);
    let shard = cluster.shard();
    let others = cluster.map.nodes.clone();
    assert_eq!(cluster.apply(lose(2, &[shard.id.0, 99])), Outcome::Done);
    assert_eq!((cluster.owners(), cluster.lacking()), (vec![1, 2, 3], vec![2]));
    assert_eq!(cluster.shard().epoch, Epoch(shard.epoch.0 + 1));
    assert_eq!(cluster.map.nodes, others, "it is the node that it was");
    // They are lost again: a copy of the epoch between is gone.
    assert_eq!(cluster.apply(lose(2, &[shard.id.0])), Outcome::Done);
    assert_eq!((cluster.lacking(), cluster.shard().epoch), (vec![2], Epoch(shard.epoch.0 + 2)));
    assert!(matches!(cluster.agree(&[2, 3], false), Outcome::Refused { .. }), "one that has all");

    assert_eq!(cluster.apply(lose(1, &[shard.id.0])), Outcome::Done);
    assert_eq!(cluster.lacking(), [1, 2]);
    assert!(matches!(cluster.agree(&[1, 2, 3], false), Outcome::Refused { .. }), "two are lost");
    assert_eq!(cluster.agree(&[1, 2, 3], true), Outcome::Done);
    assert!(cluster.map.not_whole.is_empty());
    assert_eq!(cluster.refused(lose(9, &[1])), Code::NodeNotFound);
}

#[test]
fn nobody_can_give_an_only_owner_its_files_back() {
    let mut cluster = owned_by(1);
    let shard = cluster.shard();
    assert_eq!(cluster.apply(lose(1, &[shard.id.0])), Outcome::Done);
    assert_eq!((cluster.shard(), cluster.map.not_whole.len()), (shard, 0));
}

#[test]
fn shards_that_cannot_be_whole_hold_up_no_others() {
    let mut cluster = Cluster::new();
    cluster.apply(groups(&[0]));
    cluster.apply(replace(1, 10));
    let listed: Vec<u64> = cluster.map.not_whole.iter().map(|known| known.shard.0).collect();
    let [one, other] = listed[..] else { panic!("{listed:?}") };
    let Outcome::Partly { code, detail } =
        cluster.apply(whole(&[(one, 2), (other, 1)], &[2, 3, 4], false))
    else {
        panic!()
    };
    assert_eq!(code, Code::StaleEpoch);
    assert!(
        detail.starts_with(&format!("db.default shard {other} is not marked as in sync")),
        "{detail}"
    );
    assert_eq!(cluster.map.not_whole.len(), 1);
    // What is gone lacks nothing.
    cluster.apply(Change::DropDatabase { name: "db".to_owned() });
    assert!(cluster.map.not_whole.is_empty());
}

#[test]
fn who_leaves_is_counted_until_the_others_have_agreed() {
    let mut cluster = owned_by(3);
    let before = cluster.shard().epoch;
    assert_eq!(cluster.apply(leave(3)), Outcome::Done);
    assert_eq!(cluster.shard().epoch, Epoch(before.0 + 1));
    let why = cluster.says(leave(2));
    assert!(why.starts_with("n2 cannot leave yet: db.default shard 1 has lost a replica"), "{why}");
    assert_eq!(cluster.refused(Change::LeaveNode { node: NodeId(2) }), Code::Invalid);
    assert!(matches!(cluster.agree(&[1], false), Outcome::Refused { .. }));
    assert_eq!(cluster.agree(&[1, 2], false), Outcome::Done);
    assert_eq!(cluster.apply(leave(2)), Outcome::Done);
    assert_eq!(cluster.owners(), [1]);
    assert_eq!(cluster.agree(&[1], false), Outcome::Done);
    assert!(cluster.map.not_whole.is_empty());
}

#[test]
fn nobody_leaves_whom_a_shard_that_is_not_whole_needs() {
    let mut cluster = owned_by(3);
    cluster.apply(replace(1, 10));
    let why = cluster.says(leave(2));
    assert!(why.contains("is rebuilding on n1"), "{why}");
    assert_eq!(cluster.apply(leave(4)), Outcome::Done, "the only one that lacks anything");

    let mut cluster = owned_by(5);
    assert_eq!(cluster.apply(leave(1)), Outcome::Done);
    assert_eq!(cluster.refused(leave(2)), Code::Invalid);
    let mut cluster = owned_by(4);
    assert_eq!(cluster.apply(leave(1)), Outcome::Done);
    assert_eq!(cluster.apply(leave(2)), Outcome::Done);
    assert_eq!(cluster.refused(leave(3)), Code::Invalid);

    // The other owner has nothing yet.
    let mut cluster = owned_by(2);
    cluster.apply(add_node("n3", 3));
    cluster.apply(replace(1, 10));
    assert_eq!(cluster.map.sole_shards(NodeId(2)).count(), 1);
    assert_eq!(cluster.map.sole_shards(NodeId(4)).count(), 0);
    assert!(cluster.says(leave(2)).contains("has the only replica of 1 shard:"));
}

#[test]
fn old_logs_move_no_epoch_when_a_node_leaves() {
    let mut cluster = owned_by(3);
    let before = cluster.shard().epoch;
    assert_eq!(cluster.apply(Change::LeaveNode { node: NodeId(3) }), Outcome::Done);
    assert_eq!(cluster.apply(Change::LeaveNode { node: NodeId(2) }), Outcome::Done);
    assert_eq!((cluster.shard().epoch, cluster.map.not_whole.len()), (before, 0));
}

#[test]
fn no_field_is_forgotten_while_a_shard_is_not_whole() {
    let mut cluster = owned_by(3);
    let policy = cluster.policy().id;
    assert!(may_forget(&cluster.map, policy).is_some());

    assert_eq!(cluster.apply(lose(1, &[cluster.shard().id.0])), Outcome::Done);
    assert!(may_forget(&cluster.map, policy).is_none());
}
