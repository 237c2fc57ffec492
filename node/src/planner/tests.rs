//! Plans for clusters that exist only as maps. Each move completes at once, and the leader then
//! plans again.

use std::sync::Arc;

use quorate_protocol::{
    id::{DatabaseId, Epoch, GroupId, PolicyId},
    map::{
        Database, Group, Move, MoveStep, NewMove, Node, NodeState, NotWhole, Policy, Shard, Wish,
    },
    message::MoveProgress,
    placement,
};

use super::*;
use crate::meta::with_wish;

const GIB: u64 = 1 << 30;
const POLICY: PolicyId = PolicyId(1);

struct World {
    map: ClusterMap,
    /// The size of each shard, by its id.
    sizes: Vec<u64>,
    /// The disks that are not endless.
    disks: BTreeMap<NodeId, u64>,
    silent: Vec<NodeId>,
}

impl World {
    /// Nodes in these zones, where "" is none, with shards of 1 to 8 GiB.
    fn new(zones: &[&str], replication: u32, groups: u64) -> Self {
        let map = ClusterMap::default();
        let mut world = Self { map, sizes: Vec::new(), disks: BTreeMap::new(), silent: Vec::new() };
        world.grow(zones);

        let nodes: Vec<_> =
            world.map.nodes.iter().map(|node| (node.id, node.zone.as_deref())).collect();
        let mut shard = |owners| {
            let id = world.sizes.len() as u64;
            world.sizes.push(GIB + id.wrapping_mul(0x9e37_79b9_7f4a_7c15) % (7 * GIB));
            Shard { id: ShardId(id), epoch: Epoch(1), owners }
        };
        let group = |id: u64| {
            let shards = placement::owners(&nodes, replication, id).into_iter().map(&mut shard);
            let start = i64::try_from(id).unwrap();
            let shards = shards.collect();
            Arc::new(Group { id: GroupId(id), start, end: start + 1, shards, truncation: None })
        };

        let policy = Policy {
            id: POLICY,
            name: "default".to_owned(),
            duration: 0,
            group_duration: 1,
            replication,
            groups: (1..=groups).map(group).collect(),
            deleted: Vec::new(),
        };
        world.map.databases.push(Arc::new(Database {
            id: DatabaseId(1),
            name: "db".to_owned(),
            default_policy: POLICY,
            policies: vec![Arc::new(policy)],
            measurements: Vec::new(),
        }));

        world.wish(Wish::KeepCopies).unwrap();
        world
    }

    fn grow(&mut self, zones: &[&str]) {
        for zone in zones {
            let id = NodeId(self.map.nodes.len() as u64 + 1);
            let name = format!("n{id}");
            let zone = (!zone.is_empty()).then(|| (*zone).to_owned());
            let addr = String::new();
            let state = NodeState::Active;
            self.map.nodes.push(Node { id, name, addr, zone, state, instance: 0 });
        }
    }

    fn change_shards(&mut self, change: impl FnMut(&mut Shard)) {
        let groups = self.map.policy_mut(POLICY).unwrap().groups.iter_mut();
        groups.flat_map(|group| &mut Arc::make_mut(group).shards).for_each(change);
    }

    fn remove(&mut self, node: u64) {
        self.map.nodes.iter_mut().find(|member| member.id.0 == node).unwrap().state =
            NodeState::Removed;
        self.change_shards(|shard| shard.owners.retain(|owner| owner.0 != node));
    }

    fn wish(&mut self, wish: Wish) -> Result<(), String> {
        let map = with_wish(&self.map, wish).map_err(|(_, why)| why)?;
        Plan::new(&map, &self.loads()).refusal(wish).map_or(Ok(()), Err)?;
        self.map = map;
        Ok(())
    }

    fn drain(&mut self, node: u64) -> Result<(), String> {
        self.wish(Wish::Drain { node: NodeId(node), leave: true })
    }

    fn size(&self, shard: ShardId) -> u64 {
        self.sizes[usize::try_from(shard.0).unwrap()]
    }

    fn loads(&self) -> Loads {
        let load = |node: NodeId| {
            let owned = self.map.shards().filter(|place| place.shard.owners.contains(&node));
            let shards: Vec<_> =
                owned.map(|place| (place.shard.id, self.size(place.shard.id))).collect();
            let used: u64 = shards.iter().map(|(_, bytes)| bytes).sum();
            let free_bytes = self.disks.get(&node).map(|disk| disk.checked_sub(used).unwrap());
            (node, Load { free_bytes, reserved_bytes: GIB, shards, moves: Vec::new() })
        };
        let members = self.map.active_nodes().map(|node| node.id);
        members.filter(|node| !self.silent.contains(node)).map(load).collect()
    }

    /// The bytes of each member.
    fn bytes(&self) -> Vec<u64> {
        Plan::new(&self.map, &self.loads()).nodes.iter().map(|node| node.bytes).collect()
    }

    fn next_moves(&self) -> Vec<NewMove> {
        Plan::new(&self.map, &self.loads()).next_moves()
    }

    /// Completes moves until none begins. Returns the bytes that were copied.
    fn settle(&mut self) -> u64 {
        let mut copied = 0;
        for _ in 0..1_000 {
            let next = self.next_moves();
            if next.is_empty() {
                return copied;
            }
            let copies = next.iter().filter(|new| new.to.is_some());
            copied += copies.map(|new| self.size(new.shard)).sum::<u64>();
            self.complete(&next);
        }
        panic!("the moves do not end");
    }

    fn complete(&mut self, next: &[NewMove]) {
        self.change_shards(|shard| {
            let Some(new) = next.iter().find(|new| new.shard == shard.id) else { return };
            assert!(new.from.is_none_or(|from| shard.owners.contains(&from)), "{new:?}");
            assert!(new.to.is_none_or(|to| !shard.owners.contains(&to)), "{new:?}");
            shard.owners.retain(|owner| Some(*owner) != new.from);
            shard.owners.extend(new.to);
        });
    }

    /// Checks the promise of a rebalance.
    fn assert_even(&self) {
        let bytes = self.bytes();
        let emptiest = bytes.iter().min().unwrap();
        let fullest = bytes.iter().max().unwrap();
        let allowed = (emptiest / 10).max(*self.sizes.iter().max().unwrap());
        assert!(fullest - emptiest <= allowed, "{bytes:?}");
    }

    fn assert_copies(&self, copies: usize, zones: usize) {
        for place in self.map.shards() {
            let zone = |owner: &NodeId| &self.map.node(*owner).unwrap().zone;
            let used: std::collections::BTreeSet<_> = place.shard.owners.iter().map(zone).collect();
            assert_eq!(
                (place.shard.owners.len(), used.len()),
                (copies, zones),
                "{:?}",
                place.shard
            );
        }
    }
}

#[test]
fn a_rebalance_evens_the_nodes_out_and_moves_little_more_than_it_must() {
    for (before, after, copies, groups) in
        [(3, 5, 3, 100), (3, 5, 2, 30), (3, 5, 1, 30), (3, 5, 3, 7), (3, 5, 3, 1), (6, 11, 3, 40)]
    {
        let mut world = World::new(&vec![""; before], copies, groups);
        world.grow(&vec![""; after - before]);
        assert!(!is_due(&world.map) && world.next_moves().is_empty(), "nobody has asked yet");
        world.wish(Wish::Rebalance).unwrap();
        let total: u64 = world.bytes().iter().sum();
        let least = total / after as u64 * (after - before) as u64;
        let forecast = Plan::new(&world.map, &world.loads()).report().bytes;
        let copied = world.settle();
        let case = format!("{before} to {after} nodes, {copies} copies: {:?}", world.bytes());
        assert!(copied.max(forecast) * 10 <= least * 12, "{copied}, {forecast}, {least}; {case}");
        world.assert_even();
        assert!(Plan::new(&world.map, &world.loads()).has_balanced());
        world.assert_copies(copies as usize, 1);
    }
}

#[test]
fn a_rebalance_ends_although_the_shards_keep_growing() {
    let mut world = World::new(&[""; 3], 1, 20);
    world.grow(&["", ""]);
    world.wish(Wish::Rebalance).unwrap();
    let mut foreseen = None;
    for round in 0..200 {
        // Before each plan, the shards of another node grow by a twentieth.
        let grown =
            world.map.shards().filter(|place| place.shard.owners == [NodeId(1 + round % 5)]);
        let grown: Vec<_> = grown.map(|place| place.shard.id.0).collect();
        for shard in grown {
            let size = &mut world.sizes[usize::try_from(shard).unwrap()];
            *size += *size / 20;
        }
        let loads = world.loads();
        let mut plan = Plan::new(&world.map, &loads);
        foreseen = plan.limit_rebalance(foreseen);
        if plan.has_balanced() {
            return world.assert_even();
        }
        let next = plan.next_moves();
        foreseen = foreseen.map(|left| left.saturating_sub(next.len()));
        world.complete(&next);
    }
    panic!("the rebalance does not end");
}

#[test]
fn the_forecast_is_even_although_the_zones_differ_in_size() {
    let zones: Vec<&str> = ["a", "b", "c"].into_iter().cycle().take(50).collect();
    let mut world = World::new(&zones[..30], 3, 200);
    world.grow(&zones[30..]);
    world.map = with_wish(&world.map, Wish::Rebalance).unwrap();
    let plan = Plan::new(&world.map, &world.loads()).report();
    let mut after: Vec<u64> = plan.nodes.iter().map(|node| node.bytes_after / GIB).collect();
    after.sort_unstable();
    let least = after.iter().sum::<u64>() * 20 / 50;
    assert!(plan.bytes / GIB * 10 <= least * 12, "{} of {least} GiB", plan.bytes / GIB);
    assert!(after[49] * 10 <= after[0] * 11, "{after:?}");
}

#[test]
fn every_move_respects_the_zones() {
    let mut world = World::new(&["a", "a", "a"], 3, 20);
    world.grow(&["b", "c", "c"]);
    world.wish(Wish::Rebalance).unwrap();
    world.settle();
    world.assert_copies(3, 3);
    world.wish(Wish::StopRebalance).unwrap();
    world.drain(5).unwrap();
    world.settle();
    world.remove(1);
    world.settle();
    world.assert_copies(3, 3);
    assert_eq!(admit::emptied_nodes(&world.map).collect::<Vec<_>>(), [NodeId(5)]);
}

#[test]
fn a_drain_that_can_never_finish_is_refused_with_the_reason() {
    let mut world = World::new(&["a", "b", "c"], 3, 8);
    let why = world.drain(3).unwrap_err();
    assert!(why.contains("too few other nodes") && why.contains("and 3 more"), "{why}");
    world.grow(&["c", "a"]);
    world.disks.insert(NodeId(4), 10 * GIB);
    let why = world.drain(3).unwrap_err();
    assert!(why.contains("no node in a suitable zone has space"), "{why}");
    world.disks.clear();
    world.silent.push(NodeId(4));
    world.drain(3).unwrap();
    assert_eq!(world.next_moves(), []);
    let waits = Plan::new(&world.map, &world.loads()).report().moves.remove(0).waits_for;
    assert_eq!(waits.unwrap(), "node n4 does not answer");
    world.drain(4).unwrap();
    assert!(world.drain(5).is_err(), "the earlier drains need the last node");
}

#[test]
fn a_dead_sole_owner_can_always_be_kept_from_new_shards() {
    let mut world = World::new(&[""; 2], 1, 2);
    world.disks.insert(NodeId(1), world.bytes()[0]);
    assert!(world.drain(2).is_err(), "the other node is full");
    world.silent.push(NodeId(2));
    world.drain(2).unwrap();
    let obstacles = Plan::new(&world.map, &world.loads()).report().obstacles;
    assert!(obstacles[0].contains("free some space on n1"), "{obstacles:?}");
}

#[test]
fn the_last_voter_is_told_who_can_take_its_vote() {
    let mut world = World::new(&[""; 2], 1, 0);
    world.drain(1).unwrap();
    world.map.nodes[1].state = NodeState::NonVoter;
    let obstacles = Plan::new(&world.map, &world.loads()).report().obstacles;
    assert!(obstacles[0].contains("'quorate node-ctl promote n2'"), "{obstacles:?}");
}

#[test]
fn the_time_left_counts_the_rates_of_moves_together_only_while_they_copy() {
    const RATE: u64 = 1 << 20;
    for (step, rate) in [(MoveStep::Filling, 2 * RATE), (MoveStep::Counting, RATE)] {
        let mut world = World::new(&[""; 4], 2, 10);
        world.grow(&[""]);
        world.wish(Wish::Rebalance).unwrap();
        let mut loads = world.loads();
        for NewMove { shard, from, to, reason, .. } in world.next_moves() {
            let running = Move { shard, from, to, reason, step, since_ns: 0, vouches: false };
            world.map.moves.push(Arc::new(running));
            let progress =
                MoveProgress { shard, copied_bytes: GIB, bytes_per_second: RATE, waits_for: None };
            loads.get_mut(&NodeId(5)).unwrap().moves.push(progress);
        }
        world.map.moves.sort_by_key(|running| running.shard);
        let report = Plan::new(&world.map, &loads).report();
        assert!(report.bytes > GIB);
        assert_eq!(report.seconds, report.bytes.div_ceil(rate), "{step:?}");
    }
}

#[test]
fn the_bytes_of_small_shards_decide_how_many_move_at_a_time() {
    for (bytes, expected) in [(1 << 20, 32), (8 << 20, 16), (32 << 20, 4)] {
        let mut world = World::new(&[""; 4], 2, 200);
        world.sizes.fill(bytes);
        world.grow(&[""]);
        world.wish(Wish::Rebalance).unwrap();
        assert_eq!(world.next_moves().len(), expected, "shards of {bytes} bytes");
    }
}

#[test]
fn a_few_moves_begin_at_a_time_and_lost_copies_do_not_wait_for_others() {
    let mut world = World::new(&[""; 4], 2, 10);
    world.grow(&[""]);
    world.wish(Wish::Rebalance).unwrap();
    let first = world.next_moves();
    assert_eq!(first.len(), 2, "{first:?}");
    for NewMove { shard, from, to, reason, .. } in first {
        let step = MoveStep::Filling;
        let running = Move { shard, from, to, reason, step, since_ns: 0, vouches: false };
        world.map.moves.push(Arc::new(running));
    }
    world.map.moves.sort_by_key(|running| running.shard);
    assert_eq!(world.next_moves(), []);
    let stuck = |world: &World| Plan::new(&world.map, &world.loads()).stuck_moves().len();
    assert_eq!(stuck(&world), 0);
    world.disks.insert(NodeId(5), 0);
    assert_eq!(stuck(&world), 2);
    world.disks.clear();

    let mut idle = world.map.shards().map(|place| place.shard.id);
    let lost = idle.find(|shard| world.map.move_of(*shard).is_none()).unwrap();
    drop(idle);
    world.change_shards(|shard| shard.owners.truncate(if shard.id == lost { 1 } else { 2 }));
    let summary = |new: &NewMove| (new.shard, new.to, new.counts_at_once);
    assert_eq!(summary(&world.next_moves()[0]), (lost, Some(NodeId(5)), false));
    world.map.not_whole.push(Arc::new(NotWhole { shard: lost, lacking: Vec::new(), gone: 1 }));
    assert_eq!(summary(&world.next_moves()[0]), (lost, Some(NodeId(5)), true));

    assert_eq!(admit::unwanted_moves(&world.map), []);
    world.wish(Wish::StopAll).unwrap();
    assert_eq!(admit::unwanted_moves(&world.map).len(), 2);
}

#[test]
fn copies_follow_the_cluster_and_the_operator() {
    let mut world = World::new(&[""], 3, 6);
    assert!(!is_due(&world.map));
    world.grow(&["", "", ""]);
    assert!(is_due(&world.map));
    world.settle();
    world.assert_copies(3, 1);
    for copies in [1, 4, 2] {
        world.wish(Wish::Copies { policy: POLICY, copies }).unwrap();
        world.settle();
        world.assert_copies(copies as usize, 1);
        assert!(!is_due(&world.map));
    }
    let why = world.wish(Wish::Copies { policy: POLICY, copies: 5 }).unwrap_err();
    assert!(why.contains("5 copies need 5 nodes"), "{why}");

    world.remove(2);
    world.map.wishes = Arc::default();
    assert!(!is_due(&world.map) && world.next_moves().is_empty(), "an upgrade copies nothing");
}

#[test]
fn a_rebalance_fills_no_small_disk_and_relieves_a_full_one() {
    let mut world = World::new(&[""; 3], 1, 10);
    let full = world.bytes()[0];
    world.disks.insert(NodeId(1), full);
    world.wish(Wish::Rebalance).unwrap();
    world.settle();
    assert!(world.bytes()[0] + GIB <= full);
    world.grow(&[""]);
    world.disks.insert(NodeId(4), 12 * GIB);
    world.settle();
    assert!((1..=10 * GIB).contains(&world.bytes()[3]), "{:?}", world.bytes());
}

#[test]
fn a_rebalance_that_moves_nothing_for_lack_of_room_says_so() {
    let mut world = World::new(&[""], 1, 10);
    world.grow(&[""]);
    world.disks.insert(NodeId(2), 2 * GIB);
    world.wish(Wish::Rebalance).unwrap();
    let lines = |world: &World| Plan::new(&world.map, &world.loads()).obstacle_lines();
    let said = lines(&world).concat();
    assert!(said.contains("the rebalance skips node"), "{said}");
    assert!(Plan::new(&world.map, &world.loads()).has_balanced());
    world.disks.clear();
    world.settle();
    assert_eq!(lines(&world), [""; 0]);
}

#[test]
fn the_shards_of_a_restore_get_their_copies_only_when_they_are_loaded() {
    let mut world = World::new(&[""; 3], 2, 3_400);
    let name = Unfinished { name: "db", origin: 9 }.working_name();
    Arc::make_mut(&mut world.map.databases[0]).name = name;
    world.change_shards(|shard| shard.owners = vec![NodeId(3)]);
    let wanting = |world: &World| Plan::new(&world.map, &Loads::new()).report().count as usize;
    assert_eq!(wanting(&world), 0);
    world.change_shards(|shard| shard.epoch = Epoch(if shard.id.0 == 0 { 1 } else { 2 }));
    assert_eq!(wanting(&world), world.sizes.len() - 1);
}
