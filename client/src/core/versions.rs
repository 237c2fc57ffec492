//! Assigns versions to writes, from the client's clock and from the versions that nodes report.
//!
//! Invariants:
//!
//! - A new version is higher than every plausible version that a node has reported. The client records a node's
//!   `Welcome` before it sends that node a write. So a write wins over everything that a quorum of its owners had when
//!   the client connected to them, whichever clock is wrong.
//! - A write that is acknowledged while its version is ahead of the client's clock has declared that to its owners. A
//!   later write of any client hears of it from a quorum, and takes a higher version before it is acknowledged.
//! - Of two writes of one client to one shard, the write that began later has the higher version. If this conflicts with
//!   the other rules, it wins.
//! - A version that no node can have accepted binds nobody. Once the clock is set back, the writes that still have such a
//!   version get new ones, in their order, above all versions that may have been accepted and below those of later writes.
//! - While the cluster's floor of versions is ahead of the clock, versions follow the floor.
//!
//! [`order`] keeps the writes in order, and `tests/writes/order_model.rs` checks the rules exhaustively.

mod leaps;
mod order;
mod reading;
mod renewal;
mod resends;

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_memory::MutexExt;
use quorate_protocol::{
    code::{Class, Code},
    id::{ShardId, Version},
    message::{ReadClock, ReadTimes},
};
use quorate_transport::{connection::Connection, env::Clock};
use tokio::time::Instant;

use self::{order::Order, reading::Reading};
pub(crate) use self::{
    order::ShardVersions,
    renewal::Renewal,
    resends::{ResendVersions, Resends},
};
use crate::error::WriteError;

/// A version that is at most this many ns ahead of the clock is not declared as ahead. Its acknowledgement waits for the
/// clock instead, so that the usual differences between clocks make no client send anything twice.
const SLIGHTLY_AHEAD: u64 = 5_000_000;
/// For so many ns, a reading of the cluster's time is good enough to take versions back by it.
const READING_LASTS: u64 = 10_000_000_000;

/// The version source of one client.
pub(crate) struct Versions {
    wall: Arc<dyn Clock>,
    order: Mutex<Order>,
    /// How far a version may be ahead of the cluster's time, in ns.
    skew: u64,
    reading: Mutex<Option<Reading>>,
    /// The floor when the steady clock showed 0, or 0 unless the floor has led at the last reading.
    floor_origin: AtomicU64,
    /// Whether a write has failed for a version far ahead of the wall clock, since the floor was last read.
    was_refused: AtomicBool,
    pub(crate) resends: Resends,
}

/// What the nodes that have answered a part say about the versions of other writes.
#[derive(Debug, Default)]
pub(crate) struct Reported {
    ahead: AtomicU64,
    /// The highest version of any node that does not tell which versions were ahead.
    highest: AtomicU64,
}

impl Reported {
    /// Records an answer. A node before minor 4 reports no `ahead`.
    pub(crate) fn add(&self, highest: Version, ahead: Option<Version>) {
        match ahead {
            Some(ahead) => self.ahead.fetch_max(ahead.0, Ordering::Relaxed),
            None => self.highest.fetch_max(highest.0, Ordering::Relaxed),
        };
    }
}

/// The position of a live write in the order of its client's writes, from its start until its caller has the result.
pub(crate) struct Ticket {
    versions: Arc<Versions>,
    number: u64,
    /// Whether a deletion covers rows of the write that an attempt has not told from the others.
    has_covered_rows: AtomicBool,
}

impl Ticket {
    /// The tickets of a client ascend with their versions.
    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    /// The version that the write gets if it is sent now.
    pub(crate) fn version(&self) -> Version {
        self.versions.order.locked().version(self.number, None)
    }

    /// Returns the version with which the write is sent.
    pub(crate) fn send(&self) -> Version {
        self.versions.order.locked().send(self.number)
    }

    /// Whether a writer's batch may take another point. It may not once a write outside the writers has begun, because
    /// that write belongs between the two points.
    pub(crate) fn takes_more(&self) -> bool {
        self.versions.order.locked().takes_more(self.number)
    }

    /// Moves a writer's batch to the end of the order, because it takes a point that must win over all earlier writes.
    pub(crate) fn refresh(&mut self) {
        let wall = self.versions.at(self.versions.wall.wall_ns());
        self.number = self.versions.order.locked().refresh(self.number, wall);
    }

    /// Returns the final version of the rows in one shard, which have reached their level with the version `sent`. If it
    /// is higher, they must be sent again with it.
    pub(crate) fn settle(&self, shard: ShardId, sent: Version, reported: &Reported) -> Version {
        let versions = &self.versions;
        let mut earlier = Version(reported.ahead.load(Ordering::Relaxed));
        let highest = Version(reported.highest.load(Ordering::Relaxed));
        let is_ahead = versions.is_ahead(highest);
        let limit = versions.cluster_time();
        let mut order = versions.order.locked();
        // Nothing tells whether such a node's highest version is of an earlier write or of a concurrent one. A client
        // that hears from the nodes all the time has adopted the earlier ones, and must not send everything twice.
        if is_ahead || highest > sent && order.was_idle(self.number) {
            earlier = earlier.max(highest);
        }
        order.settle(self.number, shard, earlier, limit)
    }

    /// Returns the final version of rows that leave the live write, for a spool or a resend. `None` stands for rows whose
    /// shard is not known.
    pub(crate) fn hand_over(&self, shard: Option<ShardId>) -> Version {
        self.versions.order.locked().finish(self.number, shard)
    }

    /// Records that a deletion covers some of the failed rows, and that nobody knows which.
    pub(crate) fn note_covered_rows(&self) {
        self.has_covered_rows.store(true, Ordering::Relaxed);
    }

    /// Whether a higher version could bring a failed row past a deletion that the error does not name.
    pub(crate) fn has_covered_rows(&self) -> bool {
        self.has_covered_rows.load(Ordering::Relaxed)
    }

    /// The version with which the failed rows of a write may be sent again, if it can differ from the first one. Covered
    /// rows must keep the first one.
    pub(crate) fn version_for_resend(&self, error: &WriteError) -> Option<Version> {
        let retryable = error.failed.iter().filter(|failed| failed.code.class() != Class::Never);
        let lowest = retryable.map(|failed| self.hand_over(failed.shard)).min();
        lowest.filter(|_| may_rise(error) && !self.has_covered_rows())
    }

    /// The versions for a resend, if one version does not do. The lowest one would lose against the earlier writes that
    /// were raised in the other shards, and so would the first one that covered rows keep.
    pub(crate) fn versions_for_resend(&self, error: &WriteError) -> Option<ResendVersions> {
        let order = self.versions.order.locked();
        if self.has_covered_rows() {
            return order.versions(self.number).map(ResendVersions::IfUncovered);
        }
        order.split(self.number).filter(|_| may_rise(error)).map(ResendVersions::AtOnce)
    }
}

fn may_rise(error: &WriteError) -> bool {
    error.failed.iter().all(|failed| failed.code != Code::Deleted)
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.versions.order.locked().end(self.number);
    }
}

impl Versions {
    pub(crate) fn new(wall: Arc<dyn Clock>, max_clock_skew: Duration) -> Self {
        let skew = u64::try_from(max_clock_skew.as_nanos()).unwrap_or(u64::MAX);
        Self {
            wall,
            order: Mutex::new(Order::new(skew)),
            skew,
            reading: Mutex::new(None),
            floor_origin: AtomicU64::new(0),
            was_refused: AtomicBool::new(false),
            resends: Resends::default(),
        }
    }

    /// The last reading with its age in ns.
    fn last_reading(&self) -> Option<(Reading, u64)> {
        let reading = (*self.reading.locked())?;
        Some((reading, self.wall.steady_ns().saturating_sub(reading.asked)))
    }

    /// The time by which the cluster judges versions, unless its last reading is more than `max_age` ns old.
    fn read_time(&self, max_age: u64) -> Option<u64> {
        self.last_reading()
            .filter(|(_, age)| *age <= max_age)
            .map(|(reading, age)| reading.time(age))
    }

    /// The wall clock, or the time that the cluster vouches for if that is later.
    fn cluster_time(&self) -> u64 {
        self.wall.wall_ns().max(
            self.last_reading().map_or(0, |(reading, age)| reading.vouched.saturating_add(age)),
        )
    }

    /// The later of a time and the floor.
    pub(crate) fn at(&self, time: u64) -> u64 {
        match self.floor_origin.load(Ordering::Relaxed) {
            0 => time,
            origin => time.max(origin.saturating_add(self.wall.steady_ns() / 2)),
        }
    }

    /// Asks a node for its times, and returns its median.
    pub(super) async fn read(&self, connection: &Connection, deadline: Instant) -> Option<u64> {
        let reading = Reading::ask(connection, &*self.wall, deadline).await?;
        let Reading { median, floor, asked, .. } = reading;
        let wall = self.wall.wall_ns();
        *self.reading.locked() = Some(reading);
        let origin = if floor > wall.min(median) { floor.saturating_sub(asked / 2) } else { 0 };
        self.floor_origin.store(origin, Ordering::Relaxed);
        if self.was_refused.swap(false, Ordering::Relaxed) && floor > 0 {
            self.order.locked().unbind(wall.max(reading.time(0)));
        }
        Some(median)
    }

    /// Records that a write has failed because its version was too far ahead.
    pub(crate) fn note_refused(&self, version: Version) {
        self.was_refused.store(self.is_far_ahead(version), Ordering::Relaxed);
    }

    /// Whether this machine's clock alone does not explain a version.
    fn is_far_ahead(&self, version: Version) -> bool {
        version.0 > self.wall.wall_ns().saturating_add(self.skew)
    }

    pub(super) fn knows_cluster_time(&self) -> bool {
        self.read_time(READING_LASTS).is_some()
    }

    /// Whether the last version is too far ahead of the wall clock, and no recent reading of the cluster's time explains it.
    pub(super) fn is_in_doubt(&self) -> bool {
        let wall = self.wall.wall_ns();
        let is_beyond = |time| self.order.locked().is_out_of_reach(time);
        (is_beyond(wall) || self.was_refused.load(Ordering::Relaxed))
            && self.read_time(READING_LASTS).is_none_or(is_beyond)
    }

    /// Takes back the versions that are too far ahead of both the wall clock and the cluster's time.
    pub(super) fn renew(&self) -> Option<Renewal> {
        let wall = self.wall.wall_ns();
        let cluster = self.read_time(u64::MAX)?;
        self.order.locked().renew(wall.max(cluster), self.at(wall.min(cluster)))
    }

    /// Counts the `count` places of a spool as writes that have just begun. Returns the ticket of the first place.
    pub(super) fn inherit(&self, versions: RangeInclusive<Version>, count: u64) -> u64 {
        self.order.locked().inherit(versions, count)
    }

    /// Registers a write that begins now.
    pub(crate) fn begin(self: &Arc<Self>) -> Ticket {
        self.ticket(false)
    }

    /// Registers a writer's batch, which goes on taking points.
    pub(crate) fn begin_batch(self: &Arc<Self>) -> Ticket {
        self.ticket(true)
    }

    fn ticket(self: &Arc<Self>, is_batch: bool) -> Ticket {
        let wall = self.at(self.wall.wall_ns());
        let number = self.order.locked().begin(wall, is_batch);
        Ticket { versions: Arc::clone(self), number, has_covered_rows: AtomicBool::new(false) }
    }

    /// How long it takes the clock to reach a version.
    pub(crate) fn lead(&self, version: Version) -> Duration {
        Duration::from_nanos(version.0.saturating_sub(self.wall.wall_ns()))
    }

    /// Whether a write with this version must declare it as ahead.
    pub(crate) fn is_ahead(&self, version: Version) -> bool {
        self.lead(version) > Duration::from_nanos(SLIGHTLY_AHEAD)
    }

    /// Records a version that was written elsewhere. Returns whether later versions will be higher.
    pub(crate) fn observe(&self, version: Version) -> bool {
        let wall = self.cluster_time();
        self.order.locked().observe(version, wall)
    }

    /// Records a version from the answer to a write. If it is far ahead, the client must know the floor before it settles
    /// the write, and goes on reading it while it leads.
    pub(crate) async fn hear(&self, version: Version, connection: &Connection, deadline: Instant) {
        if self.is_far_ahead(version)
            && connection.welcome().minor >= ReadTimes::MINOR
            && !(self.observe(version) && self.knows_cluster_time())
        {
            // The box keeps the future of every copy small.
            Box::pin(self.read(connection, deadline)).await;
            self.observe(version);
        }
    }

    /// Records the highest version that a node has accepted, or that of a deletion, and raises the writes that are not
    /// sent yet above it. If it is too far ahead, the node's times decide whether it counts, because the floor may lead
    /// or this machine's clock may be behind.
    pub(crate) async fn move_past(
        &self,
        accepted: Version,
        connection: &Connection,
        timeout: Duration,
    ) {
        if self.is_far_ahead(accepted) && connection.welcome().minor >= ReadClock::MINOR {
            let was_known = self.observe(accepted);
            let median =
                Version(self.read(connection, Instant::now() + timeout).await.unwrap_or(0));
            if !was_known && self.is_far_ahead(median) {
                tracing::warn!(
                    behind = ?self.lead(median),
                    "this machine's clock is behind the cluster's; set it, for example with 'chronyc makestep'"
                );
            }
        }
        let wall = self.cluster_time();
        self.order.locked().raise_unsent(accepted, wall);
    }
}
