//! A disk watchdog, like CockroachDB's detection of disk stalls: takes this node out of service
//! while its disk fails or stalls, and brings it back. The node then fails fast, so that callers go
//! to other nodes instead of waiting.
//!
//! A sick node *resigns*, which means that it does not lead Raft, if a majority of the voters is
//! healthy without it. It is *withdrawn*, and refuses requests that need the disk, if each of its
//! shards also has a quorum of healthy owners. `diagnosis` says whether the disk is sick, `probe`
//! tests a disk that gets no writes, and `slow_leader` hands over from a leader that is merely
//! slow. `slow_reads` turns clients away from a disk whose reads are merely slow.
//!
//! Invariants:
//!
//! - The node refuses only requests that the others can serve, and keeps checking that they can.
//! - It refuses only while its disk fails or keeps a call waiting. Only the resignation lasts for a
//!   while longer. Apart from that, a node with a quick disk sends and writes nothing for this
//!   module.
//! - Every answer here comes from memory, so it cannot hang on the disk.

mod diagnosis;
pub(crate) mod probe;
pub(crate) mod slow_leader;
pub(crate) mod slow_reads;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::join_all;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    frame::Message,
    id::NodeId,
    message::{
        CheckPassword, Compare, Deliver, Digest, Failure, Gather, Ingest, List, ListDefinitions,
        ListUnion, Locate, Mark, Measure, Notice, Pull, ReadImage, Scan, Select, Span, Tokens,
        Vitals, Write,
    },
};
use tokio::time::{Instant, sleep};

use self::{
    diagnosis::{DiskDiagnosis, DiskSymptoms},
    probe::DiskSyncProbe,
    slow_reads::ReadLatency,
};
use crate::{
    context::NodeContext, disk_watch::SUSPECT, notice::notice, replica::LocalReplicas,
    routing::quorums::meets_every_quorum,
};

/// The pause between two rounds while the disk is healthy, and otherwise.
const HEALTHY_INTERVAL: Duration = Duration::from_secs(1);
const SICK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a member may take to report its vitals.
const VITALS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a member must have been healthy before this node relies on it. If both use the same
/// slow storage, that member's probe shows it by then.
const MIN_HEALTHY_TIME: Duration = Duration::from_millis(1_500);
/// The same for a member that was seen to be unhealthy, so that an unstable member does not make
/// this node flap.
const MIN_HEALTHY_TIME_AFTER_FAULT: Duration = Duration::from_secs(5);
/// The pause after which a caller that needs this node should ask again.
const RETRY_MS: u32 = 200;
const DATA_GONE: &str = "the data directory of this node was renamed or emptied";

/// This node's findings about its disk.
pub(crate) struct DiskHealthMonitor {
    cx: Arc<NodeContext>,
    replicas: Arc<LocalReplicas>,
    verdict: Mutex<DiskVerdict>,
    probe: DiskSyncProbe,
    reads: ReadLatency,
}

#[derive(Clone, Copy, Default)]
struct DiskVerdict {
    symptoms: DiskSymptoms,
    is_withdrawn: bool,
}

impl DiskHealthMonitor {
    pub(crate) fn new(replicas: &Arc<LocalReplicas>) -> Self {
        Self {
            cx: Arc::clone(&replicas.cx),
            replicas: Arc::clone(replicas),
            verdict: Mutex::default(),
            probe: DiskSyncProbe::default(),
            reads: ReadLatency::default(),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.verdict.locked().is_withdrawn
    }

    /// Whether the disk fails or stalls now.
    pub(crate) fn is_sick(&self) -> bool {
        self.verdict.locked().symptoms.cause().is_some()
    }

    /// Answers `ReadVitals`.
    pub(crate) fn vitals(&self, asker: NodeId) -> Vitals {
        // An idle node knows nothing about its disk, so a member's request makes it measure.
        if asker != NodeId(0) {
            self.probe.request_for_peer();
            self.reads.request_for_peer();
        }

        let times = self.cx.disk.times();
        let vitals = Vitals {
            meta_index: self.cx.routing.index(),
            is_withdrawn: self.is_on()
                || self.has_failed()
                || self.cx.meta.is_stuck()
                || self.replicas.data.was_gone(),
            sync_ms: millis(times.sync),
            blocked_read_ms: millis(times.blocked_read),
            ..Vitals::default()
        };
        self.reads.add_to(vitals)
    }

    /// Refuses a request that this node's disk would block, if the other nodes can serve it.
    /// Without its data directory, the node refuses all reads and writes of points in any case.
    pub(crate) fn refused_by_disk(&self, op: u16) -> Option<Failure> {
        if self.replicas.data.was_gone()
            && (stores_points(op) || reads_points(op) || op == ReadImage::OP)
        {
            let failure = self.cx.failure(Code::Io, DATA_GONE);
            return Some(Failure { retry_after_ms: RETRY_MS, ..failure });
        }

        let DiskVerdict { symptoms, is_withdrawn } = *self.verdict.locked();
        let cause = symptoms.cause()?;
        // The verdict may be a round old, and the disk may have recovered since.
        let times = self.cx.disk.times();
        let cannot_sync = self.has_failed() || (symptoms.syncs_stall && times.small >= SUSPECT);
        let cannot_read = symptoms.reads_stall && times.read >= SUSPECT;
        let is_refused = match op {
            op if stores_points(op) => is_withdrawn && cannot_sync,
            op if reads_points(op) => is_withdrawn && cannot_read,
            // A gateway that polls an old map would never hear of a revocation.
            Tokens::OP | ListDefinitions::OP | CheckPassword::OP => {
                self.cx.meta.has_resigned() && (cannot_sync || cannot_read)
            }
            _ => false,
        };

        let is_poisoned = self.replicas.journal.poison().is_set();
        let (code, retry_after_ms) =
            if is_poisoned { (Code::Poisoned, 0) } else { (Code::Io, RETRY_MS) };
        is_refused.then(|| {
            let failure = self.cx.failure(code, format!("{cause}; help: see 'quorate status'"));
            Failure { retry_after_ms, ..failure }
        })
    }

    /// Reports a missing data directory, a withdrawal, or a stall during which the node keeps
    /// serving. A failed disk also causes a notice of the affected store.
    pub(crate) fn notice(&self) -> Option<Notice> {
        let DiskVerdict { symptoms, is_withdrawn } = *self.verdict.locked();
        let path = self.cx.config.data.display();
        if self.replicas.data.was_gone() {
            let detail = format!(
                "{DATA_GONE}, so the node stores and reads no points. Move it back to {path}, or \
                 restart the node with its new path or an empty directory (see \"A data directory \
                 is gone\" in the manual)"
            );
            return Some(notice("data_gone", true, detail));
        }

        let Some(cause) = symptoms.cause() else {
            return self.cx.meta.has_resigned().then(|| {
                let detail = format!(
                    "the disk of this node has just recovered, so the node serves again, but \
                     cannot be the leader yet: check the disk of {path}"
                );
                notice("disk_slow", false, detail)
            });
        };

        if is_withdrawn {
            let next = if self.replicas.journal.poison().is_set() {
                "then restart the node"
            } else {
                "and the node returns by itself"
            };
            let detail = format!(
                "{cause}, so it leaves its work to the other nodes: fix the disk of {path}, {next}"
            );
            return Some(notice("withdrawn", true, detail));
        }

        let detail = format!(
            "{cause}, but it keeps serving, because no other nodes can stand in for it: check \
             the disk of {path}"
        );
        (!symptoms.has_failed).then(|| notice("disk_slow", false, detail))
    }

    /// The cause for which this node is withdrawn, if it is.
    pub(crate) fn withdrawn_for(&self) -> Option<&'static str> {
        if self.replicas.data.was_gone() {
            return Some(DATA_GONE);
        }
        let verdict = *self.verdict.locked();
        verdict.symptoms.cause().filter(|_| verdict.is_withdrawn)
    }

    /// Whether the journal or the metadata has stopped because of the disk. A full disk does not
    /// count for the metadata.
    fn has_failed(&self) -> bool {
        self.replicas.journal.poison().is_set()
            || self.cx.meta.trouble().is_some_and(|trouble| trouble.stops && !trouble.full)
    }

    /// Resigns or withdraws as far as the members in `well` can take over this node's work, or
    /// returns to service.
    fn update_verdict(&self, symptoms: DiskSymptoms, stays_resigned: bool, well: BTreeSet<NodeId>) {
        let cx = Arc::clone(&self.cx);
        let map = self.cx.meta.map();
        let is_dispensable = symptoms.cause().is_some() && is_majority(&cx, &well);
        let resigns = is_dispensable || stays_resigned;

        let with_room = well.iter().copied().filter(|node| !map.is_nearly_full(*node)).collect();
        let mut own =
            map.shards().map(|place| place.shard).filter(|shard| shard.owners.contains(&cx.node));
        let is_withdrawn =
            is_dispensable && own.all(|shard| meets_every_quorum(&map, shard, &with_room));
        *self.verdict.locked() = DiskVerdict { symptoms, is_withdrawn };

        let has_led = cx.meta.leads().is_some();
        cx.meta.set_resigned(resigns, is_withdrawn);
        if resigns && has_led {
            // If this fails, the others miss the heartbeats and hold an election.
            self.cx.spawn(async move {
                cx.meta.hand_over_to(&well).await;
            });
        }
    }
}

/// Judges the disk for as long as the node runs.
pub(crate) async fn run(disk_health: Arc<DiskHealthMonitor>) {
    let mut diagnosis = DiskDiagnosis::default();
    // From when on this node may rely on each member.
    let mut trusted_from: BTreeMap<NodeId, Instant> = BTreeMap::new();
    loop {
        let times = disk_health.cx.disk.times();
        let symptoms = diagnosis.update(&times, disk_health.has_failed(), Instant::now());
        // A small sync distinguishes a long compaction from a hung disk, and shows when a stall is
        // over.
        if symptoms.syncs_stall || times.bulk >= 2 * SUSPECT {
            disk_health.probe.request();
        }

        let is_well = symptoms.cause().is_none();
        let is_cooling_down =
            is_well && diagnosis.is_shaky(Instant::now()) && disk_health.cx.meta.has_resigned();
        if is_well && !is_cooling_down && times.small.max(times.read) < SUSPECT {
            trusted_from.clear();
            disk_health.update_verdict(symptoms, false, BTreeSet::new());
            disk_health.cx.ticks().next(HEALTHY_INTERVAL).await;
            continue;
        }

        // The disk is sick, suspect or cooling down, so find the members that could stand in.
        let answers = vitals_of_others(&disk_health.cx, VITALS_TIMEOUT).await;
        let mut well = BTreeSet::new();
        let now = Instant::now();
        let others = answers.len();
        let needs_reads = symptoms.reads_stall || is_cooling_down;
        for (node, vitals) in answers {
            let from = trusted_from.entry(node).or_insert(now + MIN_HEALTHY_TIME);
            if !vitals.is_some_and(|vitals| can_stand_in(&vitals, needs_reads)) {
                *from = now + MIN_HEALTHY_TIME_AFTER_FAULT;
            }
            if *from <= now {
                well.insert(node);
            }
        }

        // A fault of any other member ends the resignation early. Otherwise disks that stall in
        // turn could leave no node that may lead.
        let stays_resigned = is_cooling_down && well.len() == others;
        disk_health.update_verdict(symptoms, stays_resigned, well);
        sleep(SICK_INTERVAL).await;
    }
}

fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

const fn stores_points(op: u16) -> bool {
    matches!(op, Write::OP | Deliver::OP | Mark::OP | Ingest::OP)
}

const fn reads_points(op: u16) -> bool {
    matches!(
        op,
        Scan::OP
            | Select::OP
            | List::OP
            | ListUnion::OP
            | Locate::OP
            | Gather::OP
            | Measure::OP
            | Digest::OP
            | Compare::OP
            | Pull::OP
            | Span::OP
    )
}

/// Whether another member is healthy enough to take over this node's work. Its reads count only
/// with `needs_reads`.
fn can_stand_in(other: &Vitals, needs_reads: bool) -> bool {
    let read_ms = if needs_reads { other.blocked_read_ms } else { 0 };
    !other.is_withdrawn && Duration::from_millis(other.sync_ms.max(read_ms).into()) < SUSPECT
}

fn is_majority(cx: &NodeContext, nodes: &BTreeSet<NodeId>) -> bool {
    cx.meta.position().is_ok_and(|position| position.is_majority(nodes.iter().copied()))
}

/// All other members, each with its vitals if it answers within `limit`.
async fn vitals_of_others(cx: &NodeContext, limit: Duration) -> Vec<(NodeId, Option<Vitals>)> {
    let map = cx.meta.map();
    let deadline = Instant::now() + limit;
    let others: Vec<_> =
        map.active_nodes().map(|node| node.id).filter(|id| *id != cx.node).collect();
    let ask = |node| async move { (node, cx.read_vitals(node, deadline).await) };
    join_all(others.into_iter().map(ask)).await
}
