//! Wishes, and the copies that groups want.

use quorate_protocol::change::PolicyChange;

use super::*;

const WEEK: i64 = 604_800_000_000_000;

fn wish(wish: Wish) -> Change {
    Change::Wish { wish }
}

fn alter(replication: u32) -> Change {
    let change = PolicyChange { replication: Some(replication), ..PolicyChange::default() };
    Change::AlterPolicy { database: "db".to_owned(), name: "default".to_owned(), change }
}

fn wanted(cluster: &Cluster) -> Vec<Option<u32>> {
    let policy = cluster.map.policies().next().unwrap();
    policy.groups.iter().map(|group| cluster.map.copies_wanted(policy, group.id)).collect()
}

#[test]
fn a_group_keeps_its_copies_until_an_operator_asks_for_others() {
    let mut cluster = Cluster::new();
    for change in [groups(&[0]), alter(5), groups(&[WEEK])] {
        cluster.apply(change);
    }
    assert_eq!(cluster.map.wishes, Arc::default(), "released members record nothing either");
    cluster.apply(wish(Wish::KeepCopies));
    assert_eq!(wanted(&cluster), [2, 5].map(Some));
    for change in [groups(&[2 * WEEK]), alter(1), groups(&[-WEEK]), alter(3), groups(&[3 * WEEK])] {
        assert_eq!(cluster.apply(change), Outcome::Done);
    }
    cluster.apply(wish(Wish::KeepCopies));
    assert_eq!(wanted(&cluster), [1, 2, 5, 5, 3].map(Some));
    let copies = |policy, copies| wish(Wish::Copies { policy: PolicyId(policy), copies });
    assert_eq!(cluster.refused(copies(1, 0)), Code::Invalid);
    assert_eq!(cluster.refused(copies(1, 4)), Code::Invalid);
    assert_eq!(cluster.refused(copies(9, 2)), Code::PolicyNotFound);
    assert_eq!(cluster.apply(copies(1, 2)), Outcome::Done);
    assert_eq!((wanted(&cluster), cluster.policy().replication), (vec![Some(2); 5], 2));
}

#[test]
fn one_member_always_takes_shards() {
    let mut cluster = Cluster::new();
    let drain = |node| wish(Wish::Drain { node: NodeId(node), leave: false });
    assert_eq!(cluster.refused(drain(9)), Code::NodeNotFound);
    for node in [2, 1, 2] {
        assert_eq!(cluster.apply(drain(node)), Outcome::Done);
    }
    assert_eq!(cluster.refused(drain(3)), Code::Invalid);
    cluster.apply(Change::Leave { node: NodeId(1) });
    assert_eq!([1, 2].map(|node| cluster.map.is_draining(NodeId(node))), [false, true]);
    cluster.apply(Change::Leave { node: NodeId(3) });
    assert_eq!(cluster.map.wishes.draining, []);
}
