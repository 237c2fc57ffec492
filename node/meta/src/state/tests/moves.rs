//! The steps of a move, and what losses, leaves and drops do to it.

use quorate_protocol::{
    id::Epoch,
    map::{
        MoveReason,
        MoveStep::{self, Counting, Filling, Releasing},
        NewMove,
    },
};

use super::{
    replace::{leave, lose, owned_by, replace},
    *,
};

/// The node that joins after the group was made.
const NEW: u64 = 9;

/// A shard on the nodes 1 to `owners`, in a cluster that has nodes up to [`NEW`].
fn cluster(owners: u64) -> Cluster {
    let mut cluster = owned_by(owners);
    for id in cluster.map.next.node..=NEW {
        cluster.apply(add_node(&format!("n{id}"), id.into()));
    }
    cluster
}

impl Cluster {
    fn begin_move(&mut self, from: Option<u64>, to: Option<u64>, counts_at_once: bool) {
        let shard = self.shard().id;
        let epoch = self.shard().epoch;
        let reason = MoveReason::Drain;
        let from = from.map(NodeId);
        let to = to.map(NodeId);
        let new = NewMove { shard, epoch, from, to, reason, counts_at_once };
        assert_eq!(self.apply(Change::BeginMoves { moves: vec![new, new] }), Outcome::Done);
    }

    fn count(&mut self, epoch: Epoch, node: u64) {
        let filled = (self.shard().id, epoch, NodeId(node));
        self.apply(Change::CountMoves { shards: vec![filled, filled] });
    }

    fn cancel(&mut self) {
        self.apply(Change::CancelMoves { shards: vec![self.shard().id] });
    }

    fn move_step(&self) -> Option<MoveStep> {
        self.map.moves.first().map(|known| known.step)
    }

    fn answers_quorums(&self, node: u64) -> bool {
        self.map.answers_quorums(self.shard().id, NodeId(node))
    }

    fn is_refused(&mut self, agreed: &[u64]) -> bool {
        matches!(self.agree(agreed, false), Outcome::Refused { .. })
    }
}

#[test]
fn a_move_changes_one_owner_in_each_epoch_and_ends_when_the_former_owner_was_heard() {
    for copies in 1..=5 {
        let mut cluster = cluster(copies);
        let before = cluster.owners();
        cluster.begin_move(Some(1), Some(NEW), false);
        cluster.count(Epoch(7), NEW);
        cluster.count(Epoch(1), NEW - 1);
        assert_eq!((cluster.move_step(), cluster.owners()), (Some(Filling), before.clone()));

        cluster.count(Epoch(1), NEW);
        let all = cluster.owners();
        assert_eq!(
            (cluster.move_step(), all.len(), cluster.lacking()),
            (Some(Counting), before.len() + 1, vec![NEW])
        );
        assert!(cluster.answers_quorums(NEW));
        assert_eq!(cluster.refused(leave(1)), Code::Invalid, "{copies} copies");
        cluster.agree(&before, false);
        assert_eq!(cluster.move_step(), Some(Counting), "the new owner has not agreed");

        cluster.agree(&all, false);
        let after = cluster.owners();
        assert_eq!((cluster.move_step(), cluster.shard().epoch), (Some(Releasing), Epoch(3)));
        assert!(after.contains(&NEW) && !after.contains(&1) && after.len() == before.len());
        cluster.cancel();
        assert_eq!(cluster.agree(&after, false), Outcome::Done);
        assert!(cluster.map.not_whole.is_empty() && cluster.map.holds(&cluster.shard(), NodeId(1)));
        assert_eq!(cluster.agree(&all, false), Outcome::Done);
        assert_eq!((cluster.move_step(), cluster.owners()), (None, after));
    }
}

#[test]
fn a_cancelled_move_releases_its_new_owner_and_a_surplus_copy_needs_none() {
    let mut cluster = cluster(3);
    let before = cluster.owners();
    cluster.begin_move(Some(1), Some(NEW), false);
    cluster.cancel();
    assert_eq!((cluster.move_step(), cluster.shard().epoch), (None, Epoch(1)));
    cluster.begin_move(Some(1), Some(NEW), true);
    cluster.cancel();
    assert_eq!(cluster.owners(), before);
    assert_eq!(cluster.map.releasing(cluster.shard().id), Some(NodeId(NEW)));
    // It may have writes of level one alone, so only its leave gives it up.
    cluster.agree(&before, false);
    assert_eq!(cluster.move_step(), Some(Releasing));
    assert_eq!(cluster.apply(leave(NEW)), Outcome::Done);
    assert_eq!(cluster.move_step(), None);

    cluster.begin_move(Some(2), None, false);
    assert_eq!((cluster.move_step(), cluster.owners().len()), (Some(Releasing), 2));
    let group = cluster.policy().groups[0].id;
    cluster.apply(Change::DeleteGroup { group });
    assert_eq!(cluster.move_step(), None);
}

#[test]
fn an_owner_that_makes_up_for_a_lost_one_answers_nothing_and_vouches_for_nothing() {
    let mut cluster = cluster(3);
    cluster.begin_move(Some(3), Some(NEW), false);
    assert_eq!(cluster.apply(leave(3)), Outcome::Done);
    assert_eq!(
        (cluster.map.moves[0].from, cluster.map.moves[0].reason),
        (None, MoveReason::LostCopy)
    );
    cluster.count(Epoch(2), NEW);
    assert!(cluster.move_step() == Some(Counting) && !cluster.answers_quorums(NEW));
    assert!(cluster.is_refused(&[1, NEW]));
    assert_eq!(cluster.agree(&[1, 2, NEW], false), Outcome::Done);
    assert_eq!((cluster.move_step(), cluster.map.not_whole.len()), (None, 0));
}

#[test]
fn with_two_copies_the_node_that_comes_or_goes_stands_in_for_a_lost_disk() {
    const SUCCESSOR: u64 = NEW + 1;
    for (is_released, has_lost_files) in
        [(false, false), (true, false), (false, true), (true, true)]
    {
        let mut cluster = cluster(2);
        cluster.begin_move(Some(1), Some(NEW), true);
        if is_released {
            cluster.agree(&[1, 2, NEW], false);
        }
        if has_lost_files {
            cluster.apply(lose(if is_released { 1 } else { NEW }, &[cluster.shard().id.0]));
        }
        assert_eq!(cluster.apply(replace(2, 99)), Outcome::Node(NodeId(SUCCESSOR)));
        assert!(cluster.is_refused(&[1, SUCCESSOR]) && cluster.is_refused(&[NEW, SUCCESSOR]));
        assert_eq!(
            cluster.is_refused(&[1, NEW, SUCCESSOR]),
            has_lost_files,
            "released: {is_released}"
        );
    }
}

#[test]
fn no_owner_comes_or_goes_while_another_one_is_lacking() {
    let mut cluster = cluster(5);
    let shard = cluster.shard().id;
    assert_eq!(cluster.apply(lose(1, &[shard.0])), Outcome::Done);
    let before = cluster.owners();
    for (from, to) in [(Some(2), None), (None, Some(NEW))] {
        cluster.begin_move(from, to, true);
        assert_eq!((cluster.move_step(), cluster.owners()), (None, before.clone()));
    }
}

#[test]
fn the_only_owner_is_not_released() {
    let mut cluster = cluster(1);
    cluster.begin_move(Some(1), None, false);
    assert_eq!((cluster.move_step(), cluster.owners()), (None, vec![1]));
}
