//! Random wishes among random faults: each wish ends, or an obstacle names a command, and that
//! command brings it on.
//!
//! Invariants: the operator knows nothing but the messages, and never repairs a fault: a node that
//! is down stays down, and a full disk stays full. A command that has succeeded is not needed again
//! for the same obstacle, so advice is no circle.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_protocol::{
    id::NodeId,
    map::{Node, NodeState},
};
use quorate_tests::harness::{
    dice::{Dice, Story},
    limit::{simulated, soak_or},
};
use tokio::time::{Instant, sleep};

use super::operator::{LOW_ROOM, Operator, commands};

/// The operator acts on an obstacle once the plan has not changed for this long.
const OPERATOR_REACTION_TIME: Duration = Duration::from_secs(6);
/// A plan without an obstacle must change within this time. The leader cancels a stuck move after a
/// minute.
const DEAD_END: Duration = Duration::from_secs(180);
/// With no more members than this, all that may vote do.
const MAX_MEMBERS: usize = 5;

struct Sequence {
    operator: Operator,
    dice: Dice,
    story: Story,
    /// The nodes whose drain was accepted and not stopped, and whether they are to leave.
    drains: BTreeMap<String, bool>,
    /// The number of commands that obstacles have named, and that were run.
    followed: usize,
}

impl Sequence {
    async fn start(seed: u64) -> Self {
        let operator = Operator::start(4, seed).await;
        operator.back_up().await;
        operator.create("scratch", 1 + u32::from(seed.is_multiple_of(3))).await;
        let dice = Dice::new(seed);
        let story = Story::new(seed);
        Self { operator, dice, story, drains: BTreeMap::new(), followed: 0 }
    }

    async fn type_in(&mut self, command: &str) -> Result<(), String> {
        let ended = self.operator.type_in(command).await;
        self.story.tell(format!("quorate {command}: {ended:?}"));
        match command.split(' ').collect::<Vec<_>>()[..] {
            _ if ended.is_err() => {}
            ["node-ctl", "drain", name, "--stop"] => drop(self.drains.remove(name)),
            ["node-ctl", "drain", name, ref leave @ ..] => {
                self.drains.insert(name.to_owned(), !leave.is_empty());
            }
            _ => {}
        }
        ended
    }

    /// Whether most voters are still up if this node stops, even after the nodes that are to leave
    /// have gone.
    fn may_stop(&self, members: &[Node], node: NodeId) -> bool {
        let votes = |member: &&Node| member.state == NodeState::Active;
        let is_up = |member: &&Node| member.id != node && self.operator.cluster.runs(member.id);
        let stays = |member: &&Node| self.drains.get(&member.name) != Some(&true);
        let voters = || members.iter().filter(votes);
        2 * voters().filter(is_up).count() > voters().count()
            && voters().filter(is_up).any(|voter| stays(&voter))
    }

    /// Makes a wish, which may be refused, or causes a fault.
    async fn event(&mut self) {
        let map = self.operator.client.current_map(DEAD_END).await.unwrap();
        let members: Vec<Node> = map.active_nodes().cloned().collect();
        let Node { id, name, .. } = self.dice.one(&members).unwrap();
        let runs = self.operator.cluster.runs(id);

        let command = match self.dice.below(14) {
            0 => format!("node-ctl drain {name}"),
            1..4 => format!("node-ctl drain {name} --leave"),
            4 => "node-ctl rebalance".to_owned(),
            5 => {
                let database = self.dice.one(&["db", "scratch"]).unwrap();
                let copies = 1 + self.dice.below(4);
                format!("rp alter {database} default --replication {copies} --existing")
            }
            6 => format!("node-ctl demote {name}"),
            fault @ 7..11 if runs && self.may_stop(&members, id) => {
                self.story.tell(format!("{name} stops"));
                self.operator.cluster.stop(id).await;
                if fault < 9 {
                    return;
                }
                format!("node as {name}")
            }
            7..11 if !runs => format!("node as {name}"),
            11 => {
                self.story.tell(format!("{name} is low on space"));
                return self.operator.cluster.disk(id).set_room(LOW_ROOM);
            }
            12 => {
                let working = self.operator.interrupt_restore().await;
                return self.story.tell(format!("a restore is interrupted: {working:?}"));
            }
            _ if members.len() < MAX_MEMBERS => {
                let id = self.operator.cluster.join().await;
                self.story.tell(format!("n{id} joins"));
                return sleep(OPERATOR_REACTION_TIME).await;
            }
            _ => return,
        };

        let _ = self.type_in(&command).await;
        if command.starts_with("node as") || command.starts_with("node-ctl demote") {
            // The voters change a moment later.
            sleep(OPERATOR_REACTION_TIME).await;
        }
    }

    /// Draws one of the ways that a message offers. A removal needs the steps that are named before
    /// it.
    fn way(&self, message: &str) -> Vec<String> {
        let mut named = commands(message);
        // These commands only show the state.
        named.retain(|command| !["status", "node-ctl moves"].contains(&command.as_str()));
        assert!(!named.is_empty(), "this names no command: {message}");
        if named.len() > 1 && self.dice.below(4) > 0 {
            named.retain(|command| !command.ends_with("--stop"));
        }
        match named.iter().position(|command| command.starts_with("node-ctl remove")) {
            Some(at) if at + 1 == named.len() || self.dice.below(2) == 0 => named[..=at].to_vec(),
            Some(at) => named[at + 1..].to_vec(),
            None => Vec::from_iter(self.dice.one(&named)),
        }
    }

    /// Follows a message. A command may be refused, if the refusal names another one.
    async fn follow(&mut self, obstacle: &str, done: &mut BTreeSet<(String, String)>) {
        self.story.tell(format!("obstacle: {obstacle}"));
        let mut message = obstacle.to_owned();
        'messages: for _ in 0..4 {
            for command in self.way(&message) {
                self.followed += 1;
                if let Err(refusal) = self.type_in(&command).await {
                    message = refusal;
                    continue 'messages;
                }
                assert!(done.insert((message.clone(), command)), "the advice is a circle");
            }
            return;
        }
        panic!("each command is refused");
    }

    /// Follows the obstacles until all wishes have ended.
    async fn settle(&mut self) {
        let mut done = BTreeSet::new();
        let mut last = None;
        let mut since = Instant::now();
        loop {
            let plan = self.operator.plan().await;
            if plan.is_settled() {
                return;
            }

            let steps: Vec<_> = plan
                .moves
                .iter()
                .map(|planned| (planned.shard, planned.to, planned.step))
                .collect();
            let state = Some((steps, plan.obstacles.clone()));
            if state != last {
                last = state;
                since = Instant::now();
            }
            assert!(since.elapsed() < DEAD_END, "a dead end: {plan:#?}");

            // No disk is damaged here, so a move that is tried again must succeed by itself.
            let mut lasting = plan.obstacles;
            lasting.retain(|obstacle| !obstacle.contains("is being retried"));
            if let Some(obstacle) =
                self.dice.one(&lasting).filter(|_| since.elapsed() >= OPERATOR_REACTION_TIME)
            {
                self.follow(&obstacle, &mut done).await;
                since = Instant::now();
            }
            sleep(Duration::from_secs(2)).await;
        }
    }

    /// Checks that no drain has ended without being fulfilled, and stops the nodes that have left.
    async fn check(&mut self) {
        let map = self.operator.client.current_map(DEAD_END).await.unwrap();
        self.drains.retain(|name, _| map.member_named(name).is_some());
        for (name, leave) in &self.drains {
            let id = self.operator.member(name).unwrap();
            assert!(!leave, "{name} has not left");
            assert!(
                map.shards().all(|place| !place.shard.owners.contains(&id)),
                "{name} owns shards"
            );
        }
        for node in map.nodes.iter().filter(|node| !node.is_member()) {
            if self.operator.cluster.runs(node.id) {
                self.operator.cluster.node(node.id).left().await;
                self.operator.cluster.stop(node.id).await;
            }
        }
    }
}

/// Returns the number of commands that obstacles have named.
fn run(seed: u64) -> usize {
    simulated(async {
        let mut sequence = Sequence::start(seed).await;
        for _ in 0..3 {
            for _ in 0..4 {
                sequence.event().await;
            }
            sequence.settle().await;
            sequence.check().await;
        }
        sequence.operator.cluster.finish().await;
        sequence.followed
    })
}

#[test]
#[ignore = "slow"]
fn every_wish_ends_or_its_obstacle_names_a_command_that_helps() {
    if let Ok(seeds) = std::env::var("QUORATE_SEED") {
        let (first, last) = seeds.split_once('-').unwrap_or((&seeds, &seeds));
        let seeds = first.parse::<u64>().unwrap()..=last.parse().unwrap();
        let failed: Vec<_> =
            seeds.filter(|seed| std::panic::catch_unwind(|| run(*seed)).is_err()).collect();
        return assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
    }
    let followed: usize = (1..=soak_or(3, 100)).map(run).sum();
    assert!(followed > 0, "the sequences have met no obstacle");
}
