//! The story of the demo: three nodes, two writers, a killed leader, and nothing lost.
//!
//! Invariant: each line reports a fact: a node is dead when its process is gone, hints are what the
//! nodes report, and replicas are what each node reads from its own disk.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_client::{Client, Env, Query};
use quorate_protocol::{
    change::{Change, PolicySpec},
    consistency::Level,
    id::NodeId,
    message::{QueueStatus, RaftRole},
};
use quorate_status::Survey;
use rustls::crypto::{aws_lc_rs, hash};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    connect,
    fleet::Fleet,
    ledger::Ledger,
    report::DemoResults,
    screen::DemoScreen,
    verify::{Found, Verifier, hosts},
    writers::{self, DATABASE, DemoProgress, DemoWriterContext},
};
use crate::{
    children::ChildCluster, fail::Fail, fields::FieldNames, fleet::INTERVAL, piece, table::grouped,
};

/// The points to acknowledge before the leader is killed, while it is dead, and in total. The
/// numbers are for the default length, and shrink with a shorter demo.
const MIN_POINTS_PER_PHASE: [u64; 3] = [220_000, 160_000, 540_000];
/// How much longer than planned a part may take on a slow machine.
const MAX_SLOWDOWN: u32 = 6;
/// Timeout for a change of the cluster.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two surveys of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The length of the demo.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoryPlan {
    /// Seconds of writing in all.
    pub(super) seconds: u64,
}

/// Seconds of writing by default.
pub(super) const DEFAULT_SECONDS: u64 = 28;

impl StoryPlan {
    fn phase_duration(self, share: f64) -> Duration {
        Duration::from_secs_f64(self.seconds as f64 * share)
    }

    fn points(self, at: usize) -> u64 {
        let points = MIN_POINTS_PER_PHASE.get(at).copied().unwrap_or(0);
        points * self.seconds.min(DEFAULT_SECONDS) / DEFAULT_SECONDS
    }
}

/// The cluster, the screen and the plan of one demo.
pub(super) struct DemoScenario<'a> {
    pub(super) cluster: &'a mut ChildCluster,
    pub(super) screen: &'a mut DemoScreen,
    pub(super) env: Env,
    pub(super) plan: StoryPlan,
}

impl DemoScenario<'_> {
    /// Runs the scenario, from the creation of the database to the comparison of the replicas.
    pub(super) async fn run(&mut self) -> Result<(DemoResults, Arc<Ledger>), Fail> {
        let admin = connect(self.cluster, "admin", &self.env).await?;
        self.create_database(&admin).await?;
        let now = i64::try_from(self.env.clock.wall_ns()).unwrap_or(0);
        // The fleet's timestamps advance much faster than real time, and they should end before the
        // present.
        let begin =
            now - now % INTERVAL - INTERVAL * 60 * i64::try_from(self.plan.seconds).unwrap_or(0);
        let fleet = Fleet { seed: self.env.entropy.next_u64(), start: begin };
        let progress = Arc::new(DemoProgress::default());
        let stop = CancellationToken::new();
        // The guard stops the writers on every way out of this function.
        let _stop = stop.clone().drop_guard();
        let desk = |client: &Client| DemoWriterContext {
            client: client.clone(),
            progress: Arc::clone(&progress),
            stop: stop.clone(),
        };
        let live_client = connect(self.cluster, "live", &self.env).await?;
        let fleet_client = connect(self.cluster, "fleet", &self.env).await?;
        let live = tokio::spawn(writers::live(desk(&live_client), self.env.clone()));
        let generated = tokio::spawn(writers::fleet(desk(&fleet_client), fleet));
        let source = super::host::SOURCE;
        self.screen.say(&format!("writing the metrics of {source} and of 1,000 generated hosts"));

        let act = self.kill_and_restart_leader(&admin, &progress).await;
        stop.cancel();
        let live = live.await;
        let fleet = generated.await;
        let outage = act?;
        let (live, live_acks) = live.map_err(Fail::failed)??;
        let (fleet, fleet_acks) = fleet.map_err(Fail::failed)??;
        live_client.close().await;
        fleet_client.close().await;
        let ledger = Arc::new(Ledger { fleet, live });
        self.screen.say(&format!(
            "stopped writing after {} acknowledged points",
            grouped(ledger.points())
        ));
        let hints = self.wait_until_drained(&admin, &progress).await?;

        self.screen.say("comparing every acknowledged value with each node's own copy");
        let compared = Instant::now();
        let replicas = self.compare(&admin, &ledger).await?;
        admin.close().await;
        let acks = live_acks.merge(fleet_acks);
        let results = DemoResults {
            points_acked: ledger.points(),
            hints,
            replicas,
            compare_seconds: compared.elapsed().as_secs_f64(),
            acks,
            outage,
        };
        Ok((results, ledger))
    }

    async fn create_database(&self, admin: &Client) -> Result<(), Fail> {
        self.wait_for(admin, "three voting nodes and a leader", None, |survey| {
            let voting = |role| matches!(role, RaftRole::Leader | RaftRole::Follower);
            survey.leader().is_some()
                && survey.answers().filter(|node| voting(node.role)).count() == 3
        })
        .await?;
        let policy = PolicySpec {
            name: "autogen".to_owned(),
            duration: 0,
            group_duration: 0,
            replication: 3,
        };
        admin
            .admin()
            .change_metadata(Change::CreateDatabase { name: DATABASE.to_owned(), policy })
            .await?;
        self.screen.say("created the database 'demo', which keeps three copies of each point");
        Ok(())
    }

    /// Kills the leader, lets the writers continue, and starts the killed node again.
    async fn kill_and_restart_leader(
        &mut self,
        admin: &Client,
        progress: &DemoProgress,
    ) -> Result<OutageSummary, Fail> {
        self.wait_for_writes(admin, progress, self.plan.phase_duration(0.36), self.plan.points(0))
            .await?;
        let survey = Survey::take(admin).await;
        let victim = survey.leader().ok_or_else(|| Fail::failed("the nodes have no leader"))?;
        let pid = self.cluster.kill(victim).await?;
        // The flag is set right after the process has ended, so that no write to the healthy
        // cluster counts as one during the outage.
        progress.node_down.store(true, Ordering::Relaxed);
        let killed = Instant::now();
        let before = progress.points();
        let name = survey.name(victim);
        self.screen.say(&format!(
            "killed the leader {name} (process {pid}) with SIGKILL; writing goes on"
        ));

        let elected = self
            .wait_for(admin, "another leader", Some(victim), |survey| survey.leader().is_some());
        let survey = elected.await?;
        let leader = survey.leader().unwrap_or(victim);
        let election = killed.elapsed();
        let leader = survey.name(leader);
        self.screen
            .say(&format!("{leader} is the new leader, {:.1} s later", election.as_secs_f64()));
        let rest = self.plan.phase_duration(0.36).saturating_sub(killed.elapsed());
        self.wait_for_writes(admin, progress, rest, before + self.plan.points(1)).await?;
        let waiting = Survey::take(admin).await.hints().pending;
        self.screen.say(&format!(
            "the others keep {} writes for {name} as hints; starting it again",
            grouped(waiting)
        ));

        self.cluster.restart(victim).await?;
        progress.node_down.store(false, Ordering::Relaxed);
        let down = killed.elapsed();
        self.screen.say(&format!("{name} is back after {:.1} s", down.as_secs_f64()));
        let back = Instant::now();
        self.wait_until_drained(admin, progress).await?;
        let drain = back.elapsed();
        let seconds = drain.as_secs_f64();
        self.screen
            .say(&format!("{name} has received the writes that it missed, {seconds:.1} s later"));
        let rest = self.plan.phase_duration(0.28).saturating_sub(drain);
        self.wait_for_writes(admin, progress, rest, self.plan.points(2)).await?;
        Ok(OutageSummary { victim: name, new_leader: leader, election, down, drain, waiting })
    }

    /// Lets the writers write for this long and until this many points are acknowledged.
    async fn wait_for_writes(
        &mut self,
        admin: &Client,
        progress: &DemoProgress,
        time: Duration,
        points: u64,
    ) -> Result<(), Fail> {
        let began = Instant::now();
        while began.elapsed() < time || progress.points() < points {
            if began.elapsed() > time.max(Duration::from_secs(1)) * MAX_SLOWDOWN {
                return Err(Fail::failed(format!(
                    "only {} points were acknowledged in {:.0} s",
                    grouped(progress.points()),
                    began.elapsed().as_secs_f64()
                )));
            }
            self.poll_nodes(admin, progress).await;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Surveys the nodes and updates the progress lines.
    async fn poll_nodes(&mut self, admin: &Client, progress: &DemoProgress) -> Survey {
        let survey = Survey::take(admin).await;
        let QueueStatus { accepted, delivered, pending, .. } = survey.hints();
        let hints = format!(
            "{} pending, {} delivered of {} accepted",
            grouped(pending),
            grouped(delivered),
            grouped(accepted)
        );
        self.screen.update(progress, &hints);
        survey
    }

    /// Waits until all nodes answer and no hint is pending.
    async fn wait_until_drained(
        &mut self,
        admin: &Client,
        progress: &DemoProgress,
    ) -> Result<QueueStatus, Fail> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let survey = self.poll_nodes(admin, progress).await;
            let missing = survey.undrained();
            if missing.is_empty() {
                return Ok(survey.hints());
            }
            if Instant::now() > deadline {
                let missing = missing.join(", ");
                return Err(Fail::failed(format!("hints were not delivered in time: {missing}")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Polls the nodes other than `dead`, whose silence would delay each survey.
    async fn wait_for(
        &self,
        admin: &Client,
        what: &str,
        dead: Option<NodeId>,
        reached: impl Fn(&Survey) -> bool,
    ) -> Result<Survey, Fail> {
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let survey = Survey::of(admin, |node| Some(node) != dead).await;
            if reached(&survey) {
                return Ok(survey);
            }
            if Instant::now() > deadline {
                return Err(Fail::failed(format!("gave up waiting for {what}")));
            }
            sleep(POLL_INTERVAL / 2).await;
        }
    }

    /// Compares all replicas with the ledger concurrently.
    async fn compare(
        &self,
        admin: &Client,
        ledger: &Arc<Ledger>,
    ) -> Result<Vec<ReplicaContents>, Fail> {
        let hosts = Arc::new(hosts(ledger.fleet.fleet).map_err(Fail::failed)?);
        let mut tasks = JoinSet::new();
        let read = Arc::new(AtomicU64::new(0));
        for member in &self.cluster.members {
            let client = admin.clone();
            let ledger = Arc::clone(ledger);
            let hosts = Arc::clone(&hosts);
            let id = member.id;
            let name = member.name.clone();
            let read = Arc::clone(&read);
            tasks.spawn(
                async move { verify_replica(&client, id, name, &ledger, &hosts, &read).await },
            );
        }
        let points = ledger.points() * self.cluster.members.len() as u64;
        let replicas = self.screen.show_comparison(tasks.join_all(), &read, points).await;
        let mut replicas = replicas.into_iter().collect::<Result<Vec<_>, Fail>>()?;
        replicas.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(replicas)
    }
}

/// The events of the outage.
#[derive(Clone, Debug)]
pub(super) struct OutageSummary {
    pub(super) victim: String,
    pub(super) new_leader: String,
    pub(super) election: Duration,
    pub(super) down: Duration,
    pub(super) drain: Duration,
    /// Hints pending right before the restart.
    pub(super) waiting: u64,
}

/// The data that one node has on its own disk.
#[derive(Clone, Debug)]
pub(super) struct ReplicaContents {
    pub(super) name: String,
    pub(super) found: Found,
    /// SHA-256 of the bytes of its export.
    pub(super) sha256: String,
    /// The size of its export.
    pub(super) bytes: u64,
}

impl ReplicaContents {
    /// Whether all exports are the same, byte for byte.
    pub(super) fn identical(replicas: &[Self]) -> bool {
        let exports: BTreeSet<(&str, u64)> =
            replicas.iter().map(|replica| (replica.sha256.as_str(), replica.bytes)).collect();
        exports.len() == 1
    }
}

/// Compares the copy of one node with the ledger, and adds the points that it has read to `read`.
async fn verify_replica(
    client: &Client,
    id: NodeId,
    name: String,
    ledger: &Ledger,
    hosts: &HashMap<Vec<u8>, usize>,
    read: &AtomicU64,
) -> Result<ReplicaContents, Fail> {
    let query = Query { node: Some(id), level: Level::One, ..Query::all(DATABASE) };
    let mut names = FieldNames::new(client, DATABASE);
    let mut stream = client.query(query).await?;
    let mut verifier = Verifier::new(ledger, hosts);
    let mut digest = sha256()?;
    let mut bytes = 0;
    let mut lines = Vec::new();
    while let Some(piece) = piece::next(&mut stream, &mut names).await? {
        lines.clear();
        piece.write_lines(&mut lines);
        digest.update(&lines);
        bytes += lines.len() as u64;
        verifier.feed(&piece);
        read.fetch_add(piece.times.len() as u64, Ordering::Relaxed);
    }
    let sha256 = digest.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(ReplicaContents { name, found: verifier.finish(), sha256, bytes })
}

/// SHA-256, from the library that TLS has loaded anyway.
fn sha256() -> Result<Box<dyn hash::Context>, Fail> {
    let suites = aws_lc_rs::default_provider().cipher_suites;
    let mut hashes = suites.iter().filter_map(|suite| Some(suite.tls13()?.common.hash_provider));
    let sha256 = hashes.find(|hash| hash.algorithm() == hash::HashAlgorithm::SHA256);
    sha256.map(|hash| hash.start()).ok_or_else(|| Fail::failed("the TLS library has no SHA-256"))
}
