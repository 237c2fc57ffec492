//! A cluster is whole again after any sequence of faults.
//!
//! Each sequence is drawn from a seed, and runs on its own simulated cluster with [`SmallLimits`],
//! under the [`Workload`]. Every other sequence also has a client whose clock is fast, and every
//! fourth a [`device`] whose clock jumps. An event hits one node, a minority, a majority or all
//! nodes. Between the events, new clients read at quorum and must get everything or fail.
//! `QUORATE_SEED=N` or `QUORATE_SEED=1-200` chooses the seeds.
//!
//! Invariants, once all surviving nodes are up and disks, clocks and the network work again: within
//! [`HEALTHY`] every member follows one leader, votes and can do its work, or `status` names a
//! command that gets there. Within [`CONVERGENCE`] no move is left, no disk holds a surplus, and
//! all replicas are equal. A read at quorum agrees with the models of the load.

mod damage;
mod device;
mod draw;
mod sickness;
mod visitors;

use std::{collections::BTreeSet, net::Ipv4Addr, ops::Range, panic::catch_unwind, time::Duration};

use quorate_client::{Client, WriteOptions};
use quorate_node::config::MetaConfig;
use quorate_protocol::{
    change::{Change, Outcome},
    id::NodeId,
    map::NodeState,
    message::{MemberReport, RaftRole},
};
use quorate_tests::harness::{
    cluster::{Cluster, Image, Plan, host},
    dice::{Dice, Story},
    disk::Keep,
    limit::{simulated, soak_or},
    load::{self, sample, write},
    moves::settled_or_stopped,
    observe::{CONVERGENCE, TIME_LIMIT, create_database, equal, wait_for},
};
use tokio::time::{Instant, sleep, timeout};

use self::{damage::Losses, device::Device, draw::Event, visitors::Visitors};
use crate::random_faults::{
    chaos::numbers,
    small_limits::SmallLimits,
    workload::{DATABASE, Disks, Route, Workload, Writer},
};

/// How soon a cluster whose nodes are all up must be healthy.
const HEALTHY: Duration = Duration::from_secs(30);
/// Seeds of sequences that have found faults. They run every time.
const TELLING: [u64; 3] = [32, 3_000_760, 4_000_256];
/// Seeds are grouped in parts of a million. The sequences of this part include a lost disk.
const WIPES: u64 = 5;
/// The sequences of this part have sick disks and links.
const SICKNESS: u64 = 0;
/// The sequences of this part restore a directory from an old copy.
const COPIES: u64 = 6;
/// The first of two parts whose nodes lose data again and again, and whose clients are killed.
const DAMAGE: u64 = 7;
/// These seeds have nine nodes, which space their keep-alives and reports out. They belong to the
/// part [`COPIES`], because those reports reveal a restored directory.
const NINE_NODES: Range<u64> = 6_500_000..7_000_000;
/// The number of events in a sequence. A sequence with damage has twice as many.
const EVENTS: u64 = 6;
/// How long the load runs before the first event.
const WARM_UP: Duration = Duration::from_secs(2);
/// How long an operator waits for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A cluster and what has happened to it.
struct World {
    cluster: Cluster,
    client: Client,
    dice: Dice,
    limits: SmallLimits,
    /// A node as it was before all events.
    copy: Option<(NodeId, Image)>,
    /// The node that was asked to leave. A sequence has at most one.
    left: Option<NodeId>,
    /// Whether a disk was lost or restored. No node may leave then, because that could cost one
    /// copy too many.
    wiped: bool,
    /// How many times a node has got another address.
    moved: u8,
    losses: Losses,
    visitors: Visitors,
    device: Option<Device>,
    load: Workload,
    story: Story,
}

impl World {
    fn members(&self) -> Vec<NodeId> {
        self.cluster.ids().into_iter().filter(|id| Some(*id) != self.left).collect()
    }

    /// Whether the map says that the node which was asked to leave has left.
    fn has_left(&self, node: NodeId) -> bool {
        self.client.map().node(node).is_some_and(|node| !node.is_member())
    }

    /// Whether every node has its id, so that the next node to join gets the next id.
    fn all_are_known(&self) -> bool {
        let map = self.client.map();
        self.cluster.ids().into_iter().all(|node| map.node(node).is_some())
    }

    /// Whether a joining node would get the next id. A restored node takes a new id too, some time
    /// after its start.
    fn may_join(&self) -> bool {
        self.all_are_known() && !(self.wiped && self.copy.is_some())
    }

    /// Whether a majority of the voters remains after the loss of one node. Otherwise an operator
    /// must recover the cluster.
    fn can_lose_one(&self) -> bool {
        let map = self.client.map();
        let voters = map.nodes.iter().filter(|node| node.state == NodeState::Active).count();
        self.all_are_known() && voters >= 3 && self.left.is_none()
    }

    /// An event that loses one disk, or the newest data on it.
    fn loss(&self) -> Option<Event> {
        match &self.copy {
            Some((node, _)) => Some(Event::PutBack(*node)),
            None => self.dice.one(&self.members()).map(Event::Wipe),
        }
    }

    fn draw(&self) -> Event {
        let members = self.members();
        let up = members.iter().copied().filter(|id| self.cluster.runs(*id));
        let up: Vec<NodeId> = up.collect();
        let down = members.len() - up.len();

        loop {
            return match self.dice.below(19) {
                0 | 1 if !up.is_empty() => Event::Stop(self.dice.some(&up)),
                2..5 if !up.is_empty() => Event::Kill(self.dice.some(&up)),
                5..8 if down > 0 => Event::Start,
                8 if !up.is_empty() => Event::Cut(self.dice.some(&up)),
                9 => Event::Heal,
                10 if !up.is_empty() => Event::Full(self.dice.some(&up)),
                11 => Event::Room,
                16 if !up.is_empty() => Event::Move(self.dice.some(&up)),
                // Nodes whose clocks are wrong too would accept the device's versions, and so lock
                // every client out.
                17 | 18 if self.device.is_none() => {
                    let wrong = [-120_000, -5_000, 20_000, 30 * 24 * 3_600_000];
                    let wrong = wrong[self.dice.below(4) as usize];
                    Event::Clocks(self.dice.some(&members), wrong)
                }
                12 if members.len() < 5 && !up.is_empty() && self.may_join() => Event::Join,
                13 if self.left.is_none() && !self.wiped && members.len() > 3 => {
                    match self.dice.one(&members) {
                        Some(node) => Event::Leave(node),
                        None => continue,
                    }
                }
                14 | 15 => match self.dice.one(&members) {
                    Some(node) => Event::Vote(node, self.dice.below(2) == 0),
                    None => continue,
                },
                _ => continue,
            };
        }
    }

    async fn happen(&mut self, event: Event) {
        self.story.tell(format!("{:.3?} {event:?}", self.load.checker.elapsed()));
        match event {
            Event::Stop(nodes) => {
                for node in nodes {
                    self.cluster.stop(node).await;
                }
            }
            Event::Kill(nodes) => {
                for node in &nodes {
                    self.cluster.crash(*node, Keep::Synced);
                }
            }
            Event::Start => self.start_all().await,
            Event::Cut(nodes) => {
                for node in &nodes {
                    self.cluster.isolate(*node);
                }
            }
            Event::Heal => self.heal(),
            Event::Full(nodes) => {
                for node in &nodes {
                    self.cluster.disk(*node).set_room(Some(0));
                }
            }
            Event::Room => self.make_room(),
            Event::Move(nodes) => {
                for node in nodes {
                    self.cluster.stop(node).await;
                    self.moved += 1;
                    self.cluster.relocate(node, Ipv4Addr::new(10, 0, 2, self.moved));
                }
            }
            Event::Clocks(nodes, wrong) => {
                for node in &nodes {
                    self.cluster.set_clock(*node, wrong);
                }
            }
            Event::SickDisks(nodes, fault) => {
                for node in &nodes {
                    self.cluster.spoil_disk(*node, fault);
                }
            }
            Event::SickLinks(nodes, fault) => {
                for node in &nodes {
                    self.cluster.net().spoil_link(host(*node), fault);
                }
            }
            Event::Cure => self.cure().await,
            // A node that fails to start is started again later.
            Event::Join => drop(self.cluster.try_join().await),
            Event::Leave(node) => {
                if self.command(Change::LeaveNode { node }).await {
                    self.left = Some(node);
                }
            }
            Event::Wipe(node) => {
                if self.cluster.runs(node) {
                    self.cluster.crash(node, Keep::Synced);
                }
                self.wiped = true;
                drop(self.cluster.try_replace(node).await);
            }
            Event::PutBack(node) => {
                if self.cluster.runs(node) {
                    self.cluster.crash(node, Keep::Synced);
                }
                self.wiped = true;
                if let Some((_, image)) = &self.copy {
                    self.cluster.put_back(node, image).await;
                }
                self.start(node).await;
            }
            Event::Vote(node, votes) => {
                self.command(Change::SetVoting { node, votes }).await;
            }
            Event::Harm(node, is_clean, harm) => self.harm(node, is_clean, harm).await,
            Event::Restore(node, before) => self.restore(node, Some(before)).await,
            Event::Erase(node) => self.restore(node, None).await,
            Event::Recover => self.recover().await,
            Event::KillClient(unreached) => self.kill_client(unreached).await,
            Event::Backfill => self.backfill().await,
        }
    }

    /// Sends a change, and returns whether it may have been applied.
    async fn command(&self, change: Change) -> bool {
        match timeout(COMMAND_TIMEOUT, self.client.admin().change_metadata(change)).await {
            Ok(Ok(outcome)) => !matches!(outcome, Outcome::Refused { .. }),
            // The outcome is unknown.
            Ok(Err(_)) | Err(_) => true,
        }
    }

    async fn start_all(&mut self) {
        for node in self.members() {
            if !self.cluster.runs(node) && Some(node) != self.lost() {
                self.start(node).await;
            }
        }
        self.start_lost().await;
    }

    async fn start(&mut self, node: NodeId) {
        if let Err(error) = self.cluster.try_restart_among_all(node).await {
            eprintln!("node {node} did not start: {error}");
        }
    }

    fn heal(&self) {
        self.cluster.net().heal_all();
    }

    fn make_room(&self) {
        for node in self.cluster.ids() {
            self.cluster.disk(node).set_room(None);
        }
    }

    /// Waits until all nodes are healthy, except the node `asked` if it has left. The error says
    /// what is wrong.
    async fn healthy(&mut self, client: &Client, asked: Option<NodeId>) -> Result<(), String> {
        let end = Instant::now() + HEALTHY;
        loop {
            // A service manager starts a process again that has to go on as another node.
            self.cluster.renew().await;
            let map = client.map();
            // A leave that got no answer may still be carried out at any time.
            let left = asked.filter(|node| map.node(*node).is_some_and(|node| !node.is_member()));
            let mut nodes = self.cluster.ids();
            nodes.retain(|node| Some(*node) != left);
            match look(client, &nodes).await {
                Err(_) if Instant::now() < end => sleep(POLL_INTERVAL).await,
                looked => return looked,
            }
        }
    }

    /// Follows the advice of `status` about a restored directory, and returns whether there was
    /// any.
    async fn obey(&mut self, client: &Client) -> bool {
        let Some(report) = client
            .admin()
            .cluster_status(COMMAND_TIMEOUT)
            .await
            .ok()
            .filter(|_| self.copy.is_some())
        else {
            return false;
        };
        let is_told = |said: &MemberReport| {
            let mut notices = said.notices.iter();
            notices.any(|notice| notice.detail.contains("with an empty --data directory"))
        };
        let mut members = report.members.into_iter();
        let told = members.find(|(_, said)| said.as_ref().is_ok_and(is_told));
        if let Some((node, _)) = &told {
            self.cluster.stop(*node).await;
            self.cluster.replace(*node).await;
        }
        told.is_some()
    }
}

/// Checks every member, and returns the first problem.
async fn look(client: &Client, nodes: &[NodeId]) -> Result<(), String> {
    let report = client
        .admin()
        .cluster_status(Duration::from_secs(5))
        .await
        .map_err(|error| error.to_string())?;
    let members: Vec<NodeId> = client.map().active_nodes().map(|node| node.id).collect();
    if members != nodes {
        return Err(format!("the map has {members:?}, those that run are {nodes:?}"));
    }
    let has_vote = |member: &&MemberReport| member.status.role != RaftRole::Learner;
    let voters = report.members.iter().flat_map(|(_, member)| member).filter(has_vote).count();
    let mut leaders = BTreeSet::new();
    for (node, member) in &report.members {
        let member = member.as_ref().map_err(|why| format!("node {node}: {why}"))?;
        leaders.insert(member.status.leader);
        let votes = client.map().node(*node).is_some_and(|node| node.state == NodeState::Active);
        // A leave that was refused can leave more members than votes.
        let free = voters < MetaConfig::default().max_voters as usize;
        if votes && free && member.status.role == RaftRole::Learner {
            return Err(format!("node {node} has no vote yet"));
        }
        // Other notices are only warnings, for example about shards with fewer copies after a
        // leave.
        if let Some(notice) = member.notices.iter().find(|notice| notice.stops) {
            return Err(format!("node {node}: {}", notice.detail));
        }
    }
    match leaders.first() {
        Some(Some(_)) if leaders.len() == 1 => Ok(()),
        _ => Err(format!("leaders {leaders:?}")),
    }
}

/// Starts two busy and two idle clients, the deleter, a client that resends, and for an odd seed a
/// client whose clock is fast.
async fn start_load(cluster: &mut Cluster, client: &Client, seed: u64) -> Workload {
    let mut writers = vec![
        Writer::busy(Route::Library(client.clone()), 400),
        Writer::busy(Route::Library(cluster.client().await), 400),
        Writer::idle(cluster.client().await, 2_000),
        Writer::idle(cluster.client().await, 6_000),
    ];
    if seed % 2 == 1 {
        let ahead_ms = [2_000, 10_000, 45_000][(seed / 2 % 3) as usize];
        let fast = cluster.client_ahead(ahead_ms).await;
        writers.push(Writer::fast(fast, Duration::from_millis(ahead_ms.cast_unsigned())));
    }
    let disks = match seed / 1_000_000 {
        COPIES => Disks::Stale,
        WIPES.. => Disks::Lossy,
        _ => Disks::Safe,
    };
    let backups = cluster.data(NodeId(1)).with_file_name("backups");
    let deleter = [cluster.client().await, client.clone()];
    let mut load = Workload::start(writers, deleter, backups, disks, seed);
    load.keep_resending(cluster.client().await, seed);
    load
}

impl World {
    async fn new(seed: u64) -> Self {
        let dice = Dice::new(seed);
        let part = seed / 1_000_000;
        let few_nodes = 3 + dice.below(if part >= DAMAGE { 3 } else { 2 });
        let nodes = if NINE_NODES.contains(&seed) { 9 } else { few_nodes };

        // Small segments make a crash fast, because it copies the node's files.
        let plan = Plan::of(nodes).configured(move |_, config| {
            config.journal.segment_bytes = 64 << 10;
            if part >= DAMAGE {
                damage::configure(config);
            }
        });
        let limits = SmallLimits::draw(seed);
        let mut story = Story::new(seed);
        story.tell(format!("{limits:?}"));

        let mut cluster = Cluster::simulated_with(limits.apply(plan), seed).await;
        let client = cluster.client().await;
        create_database(&client, DATABASE, 3).await;
        let load = start_load(&mut cluster, &client, seed).await;
        let first = [sample(0, 0)];
        let ledger = &load.checker.ledger;
        write(&client, DATABASE, &first, &WriteOptions::default(), ledger).await.unwrap();

        let mut copy = None;
        if part == COPIES
            && let Some(node) = dice.one(&cluster.ids())
        {
            cluster.stop(node).await;
            copy = Some((node, cluster.image(node)));
            cluster.restart(node).await;
        }

        let device =
            if seed % 4 == 2 { Some(Device::start(&mut cluster, seed).await) } else { None };
        Self {
            cluster,
            client,
            dice,
            limits,
            copy,
            left: None,
            wiped: false,
            moved: 0,
            losses: Losses::default(),
            visitors: Visitors::new(seed),
            device,
            load,
            story,
        }
    }

    /// Leaves some disks so little free space that the load fills them, if the seed has drawn that
    /// limit.
    fn limit_disks(&mut self, seed: u64) {
        let Some(bytes) = self.limits.free_bytes else { return };
        let nodes = Dice::new(seed ^ bytes).some(&self.cluster.ids());
        self.story.tell(format!("{nodes:?} have {bytes} bytes free"));
        for node in nodes {
            self.cluster.disk(node).set_room(Some(bytes));
        }
    }

    /// Lets the events of a sequence happen.
    async fn suffer(&mut self, part: u64) {
        // The first event may stop all writes for good, and a truncation succeeds only while all
        // members are up.
        let truncation = self.load.operator.draw_truncation();
        self.load.operator.begin(truncation, &self.client);
        sleep(WARM_UP).await;

        // Only one disk is lost or restored, because a write may have been on two disks alone.
        let losing = [WIPES, COPIES].contains(&part).then(|| self.dice.below(EVENTS));
        for at in 0..if part >= DAMAGE { 2 * EVENTS } else { EVENTS } {
            if part == SICKNESS {
                self.change_sickness().await;
                self.send_reader(at);
            }
            let loss = if losing == Some(at) { self.loss() } else { None };
            let event = match loss.filter(|_| self.can_lose_one()) {
                Some(loss) => loss,
                None if part >= DAMAGE => self.draw_damage(at).await,
                None => self.draw(),
            };

            self.send_operator(at);
            let chore = self.load.operator.draw(self.members().len());
            self.load.operator.begin(chore, &self.client);
            self.happen(event).await;

            // An old directory may run here while another owner is away. No read can make up for
            // both.
            if !(self.wiped && self.copy.is_some()) && (part >= DAMAGE || at % 2 == 1) {
                self.send_reader(at);
            }
            sleep(Duration::from_millis(self.dice.below(4_000))).await;
            self.load.check();
        }

        if part == SICKNESS {
            self.happen(Event::Cure).await;
        }
    }

    /// Repairs the disks, the clocks and the network, as `status` advises. Returns a client of the
    /// healthy cluster.
    async fn mend(&mut self) -> Client {
        self.heal();
        self.make_room();
        for node in self.members() {
            self.cluster.set_clock(node, 0);
        }
        let asked = self.left;
        self.start_all().await;
        if self.left.is_some_and(|node| !self.has_left(node)) {
            self.left = None;
            self.start_all().await;
        }
        // A new client gets the current addresses. The nodes may have left all addresses that the
        // first client knows.
        let client = self.cluster.client().await;
        let mut healthy = self.healthy(&client, asked).await;
        if healthy.is_err() && self.obey(&client).await {
            healthy = self.healthy(&client, asked).await;
        }
        assert_eq!(healthy, Ok(()), "not within {HEALTHY:?}");
        client
    }
}

/// Runs one sequence. A failure prints its events.
async fn sequence(seed: u64) {
    let mut world = World::new(seed).await;
    let pause = Duration::from_millis(300);
    let options = WriteOptions::default();
    let ledger = &world.load.checker.ledger;
    let writer = load::Writer::start(&world.client, DATABASE, 1, 2, pause, options, ledger);
    world.limit_disks(seed);
    world.suffer(seed / 1_000_000).await;
    world.hear_operators().await;
    let client = world.mend().await;
    world.wait_verified().await;
    writer.stop().await;
    if let Some(device) = world.device.take() {
        device.finish(&mut world.cluster, &client).await;
    }
    world.load.stop(&client).await;
    let end = Instant::now() + CONVERGENCE;
    assert!(world.client.settle(TIME_LIMIT).await, "writes do not end");
    world.hear_readers().await;
    wait_for("the end of all moves", end - Instant::now(), async || {
        settled_or_stopped(&client, |node| world.cluster.data(node.id).to_owned()).await
    })
    .await;
    wait_for("equal replicas", end - Instant::now(), async || equal(&client).await).await;
    eprintln!("seed {seed} has passed: {}", world.load.check_end(&client).await);
    world.cluster.finish().await;
}

/// Runs the sequences of one part of the seeds, and goes on after a failure.
fn sequences(part: u64) {
    let count = match part {
        SICKNESS | WIPES | COPIES => soak_or(4, 400),
        DAMAGE.. => soak_or(1, 75),
        _ => soak_or(4, 1_250),
    };
    let mut seeds: Vec<u64> = match numbers("QUORATE_SEED") {
        Some((first, last)) => (first..=last).collect(),
        None => {
            let first = part * 1_000_000;
            let large = NINE_NODES.take(soak_or(1, 40));
            (first..first + count).chain(TELLING).chain(large).collect()
        }
    };
    seeds.retain(|seed| seed / 1_000_000 == part);
    let fails = |seed: &u64| catch_unwind(|| simulated(sequence(*seed))).is_err();
    let failed: Vec<u64> = seeds.into_iter().filter(fails).collect();
    assert!(failed.is_empty(), "seeds {failed:?}; QUORATE_SEED=N runs one alone");
}

#[test]
#[ignore = "slow"]
fn whatever_happens_the_cluster_is_whole_afterwards_1() {
    sequences(1);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_the_cluster_is_whole_afterwards_2() {
    sequences(2);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_the_cluster_is_whole_afterwards_3() {
    sequences(3);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_the_cluster_is_whole_afterwards_4() {
    sequences(4);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_beside_sick_disks_and_links_the_cluster_is_whole_afterwards() {
    sequences(SICKNESS);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_beside_a_lost_disk_the_cluster_is_whole_afterwards() {
    sequences(WIPES);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_beside_an_old_directory_the_cluster_is_whole_afterwards() {
    sequences(COPIES);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_beside_damaged_and_restored_disks_nothing_is_lost_1() {
    sequences(DAMAGE);
}

#[test]
#[ignore = "slow"]
fn whatever_happens_beside_damaged_and_restored_disks_nothing_is_lost_2() {
    sequences(DAMAGE + 1);
}
