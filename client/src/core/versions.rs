//! Assigns versions to writes with a hybrid logical clock, which combines the client's clock with
//! the versions that nodes report.
//!
//! Invariants:
//!
//! - A new version is higher than every plausible version that a node has reported. Each node
//!   reports its highest version in the handshake, before the client sends it a write. So a write
//!   wins over everything that a quorum of its owners had when the client connected to them,
//!   whichever clock is wrong.
//! - If a write's version is ahead of the client's clock, the write tells its owners so before it
//!   is acknowledged. A later write of any client learns that version from a quorum, and takes a
//!   higher one before it is acknowledged.
//! - Of two writes of one client to one shard, the write that began later has the higher version.
//!   A write that has collected rows counts as beginning with its last ones.
//!   If this conflicts with the other rules, this rule takes precedence.
//! - A version may be replaced if it is so far in the future that no node can have accepted it.
//!   Once the clock is set back, the unfinished writes with such versions get new ones, in their
//!   original order. The new versions lie above all versions that may have been accepted, and below
//!   the versions of later writes.
//! - While the cluster's floor (its high-water mark of versions) is ahead of the clock, versions
//!   follow the floor.
//!
//! [`order`] keeps the writes in order, and `tests/writes/order_model.rs` checks the rules
//! exhaustively.

mod leaps;
mod order;
mod reading;
mod renewal;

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
};
use quorate_transport::{connection::Connection, env::Clock};
use tokio::time::Instant;

pub(crate) use self::renewal::VersionRenewal;
use self::{
    order::{DatabaseHash, WriteOrder, WriteOrigin, WriteSource},
    reading::ClusterTimeReading,
};
use crate::{error::FailedRows, shard_versions::ResendVersions};

/// How far a version may be ahead of the clock, in ns, without the write telling its owners so.
/// Telling them can force later writes to be sent again with a higher version. Within this limit,
/// the client instead delays the acknowledgement until the clock has caught up. Normal clock skew
/// thus never makes a client send a write twice.
const SLIGHTLY_AHEAD_NS: u64 = 5_000_000;
/// How long a reading of the cluster's time is recent enough to justify replacing versions, in ns.
const READING_LIFETIME_NS: u64 = 10_000_000_000;

/// The version source of one client.
pub(crate) struct VersionAssigner {
    wall_clock: Arc<dyn Clock>,
    order: Mutex<WriteOrder>,
    /// How far a version may be ahead of the cluster's time, in ns.
    max_skew_ns: u64,
    reading: Mutex<Option<ClusterTimeReading>>,
    /// The cluster's floor (its high-water mark of versions), extrapolated back to the moment when
    /// the monotonic clock showed 0. The value is 0 if the floor was not ahead of the clocks when
    /// it was last read.
    floor_origin: AtomicU64,
    /// Whether a write has failed because its version was far ahead of the wall clock, since the
    /// client last asked a node for the cluster's time.
    was_refused: AtomicBool,
}

/// A write's position in the order of its client's writes. The ticket lives from the start of the
/// write until its caller has the result.
pub(crate) struct WriteOrderTicket {
    versions: Arc<VersionAssigner>,
    number: u64,
    source: WriteSource,
    /// Whether a deletion covers some rows of the write, and an attempt could not find out which.
    has_covered_rows: AtomicBool,
}

impl WriteOrderTicket {
    /// The ticket's number. Within one client, a higher number means a higher version.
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

    /// Gives an unsent write the version and the position of a write that begins now. Call this
    /// before you add rows to it, because they must win over all earlier writes.
    ///
    /// Returns false if the rows need a write of their own, because another kind of write to the
    /// same database has begun. That write's version must lie between the earlier and later rows.
    pub(crate) fn try_advance(&mut self) -> bool {
        let wall = self.versions.at(self.versions.wall_clock.wall_ns());
        let advanced = self.versions.order.locked().advance(self.number, self.source, wall);
        self.number = advanced.unwrap_or(self.number);
        advanced.is_some()
    }

    /// Returns the final version of the write's rows in one shard, after they have reached their
    /// level. If it is higher than the version that was sent, they must be sent again with it.
    /// `earlier` is the highest version of other writes that the owners have reported.
    pub(crate) fn settle(&self, shard: ShardId, earlier: Version) -> Version {
        let limit = self.versions.cluster_time();
        self.versions.order.locked().settle(self.number, shard, earlier, limit)
    }

    /// Records that a deletion covers some of the failed rows, but that it is unknown which.
    pub(crate) fn note_covered_rows(&self) {
        self.has_covered_rows.store(true, Ordering::Relaxed);
    }

    /// Decides the versions of rows that will be sent later, from a spool on disk or by the
    /// application, and makes them final in the rows' `shards`. A shard of `None` is not known.
    ///
    /// The rows get the version to which the write was raised, because earlier writes of this
    /// client may have been raised above the version with which it was `sent`. But if a deletion
    /// covers any of the rows, or may cover them, all keep the version that was sent, because a
    /// higher one would bring them back.
    pub(crate) fn hand_over(
        &self,
        sent: Version,
        shards: impl IntoIterator<Item = Option<ShardId>>,
        has_deleted_rows: bool,
    ) -> HandedOverVersions {
        let mut order = self.versions.order.locked();
        let raised = shards.into_iter().map(|shard| order.finish(self.number, shard)).min();
        // A correction of the clock may have replaced the version with a lower one.
        let sent = sent.min(order.version(self.number, None));

        if self.has_covered_rows.load(Ordering::Relaxed) {
            let by_shard = order.versions(self.number).map(ResendVersions::IfUncovered);
            return HandedOverVersions { lowest: sent, by_shard };
        }
        if has_deleted_rows {
            return HandedOverVersions { lowest: sent, by_shard: None };
        }

        let by_shard = order.split(self.number).map(ResendVersions::AtOnce);
        HandedOverVersions { lowest: raised.unwrap_or(sent), by_shard }
    }

    /// [Hands over](Self::hand_over) the failed rows of an attempt. The version of rows that are
    /// refused permanently does not become final, unless they lie in one of the shards `also`.
    pub(crate) fn hand_over_failed(
        &self,
        sent: Version,
        failed: &[FailedRows],
        also: impl IntoIterator<Item = ShardId>,
    ) -> HandedOverVersions {
        let retryable = failed.iter().filter(|failed| failed.code.class() != Class::Never);
        let shards = retryable.map(|failed| failed.shard).chain(also.into_iter().map(Some));
        let has_deleted_rows = failed.iter().any(|failed| failed.code == Code::Deleted);
        self.hand_over(sent, shards, has_deleted_rows)
    }
}

/// The versions with which the rows of a failed write are sent later.
pub(crate) struct HandedOverVersions {
    /// The version for a spool's record, a push or a receipt, which can hold only one.
    pub(crate) lowest: Version,
    /// The versions for a resend, if `lowest` could lose against earlier writes that were raised.
    pub(crate) by_shard: Option<ResendVersions>,
}

impl Drop for WriteOrderTicket {
    fn drop(&mut self) {
        self.versions.order.locked().end(self.number);
    }
}

impl VersionAssigner {
    pub(crate) fn new(wall: Arc<dyn Clock>, max_clock_skew: Duration) -> Self {
        let skew = u64::try_from(max_clock_skew.as_nanos()).unwrap_or(u64::MAX);
        Self {
            wall_clock: wall,
            order: Mutex::new(WriteOrder::new(skew)),
            max_skew_ns: skew,
            reading: Mutex::new(None),
            floor_origin: AtomicU64::new(0),
            was_refused: AtomicBool::new(false),
        }
    }

    /// The last reading of the cluster's time, with its age in ns.
    fn last_reading(&self) -> Option<(ClusterTimeReading, u64)> {
        let reading = (*self.reading.locked())?;
        Some((reading, self.wall_clock.steady_ns().saturating_sub(reading.requested_at)))
    }

    /// The time against which the cluster checks versions, or `None` if the last reading is more
    /// than `max_age` ns old.
    fn read_time(&self, max_age: u64) -> Option<u64> {
        self.last_reading()
            .filter(|(_, age)| *age <= max_age)
            .map(|(reading, age)| reading.time(age))
    }

    /// The wall clock, or the time that a majority of the cluster has confirmed if that is later.
    fn cluster_time(&self) -> u64 {
        self.wall_clock.wall_ns().max(
            self.last_reading()
                .map_or(0, |(reading, age)| reading.majority_time.saturating_add(age)),
        )
    }

    /// Returns `time`, or the cluster's floor (its high-water mark of versions) if that is later.
    /// The floor advances at half the speed of the clock.
    pub(crate) fn at(&self, time: u64) -> u64 {
        match self.floor_origin.load(Ordering::Relaxed) {
            0 => time,
            origin => time.max(origin.saturating_add(self.wall_clock.steady_ns() / 2)),
        }
    }

    /// Reads and stores a node's view of the cluster's time. Returns the median of the nodes'
    /// clocks.
    pub(super) async fn read(&self, connection: &Connection, deadline: Instant) -> Option<u64> {
        let reading = ClusterTimeReading::ask(connection, &*self.wall_clock, deadline).await?;
        let ClusterTimeReading { median, floor, requested_at: asked, .. } = reading;
        let wall = self.wall_clock.wall_ns();
        *self.reading.locked() = Some(reading);
        let origin = if floor > wall.min(median) { floor.saturating_sub(asked / 2) } else { 0 };
        self.floor_origin.store(origin, Ordering::Relaxed);
        if self.was_refused.swap(false, Ordering::Relaxed) && floor > 0 {
            self.order.locked().forget_implausible_reports(wall.max(reading.time(0)));
        }
        Some(median)
    }

    /// Records that a write has failed because its version was too far ahead.
    pub(crate) fn note_refused(&self, version: Version) {
        self.was_refused.store(self.is_far_ahead(version), Ordering::Relaxed);
    }

    /// Whether a version is further ahead of this machine's clock than the allowed skew.
    fn is_far_ahead(&self, version: Version) -> bool {
        version.0 > self.wall_clock.wall_ns().saturating_add(self.max_skew_ns)
    }

    pub(super) fn knows_cluster_time(&self) -> bool {
        self.read_time(READING_LIFETIME_NS).is_some()
    }

    /// Whether this client's newest version may be invalid. That is so if the version is too far
    /// ahead of the wall clock, unless a node has recently reported a cluster time that is late
    /// enough for it.
    pub(super) fn is_in_doubt(&self) -> bool {
        let wall = self.wall_clock.wall_ns();
        let is_beyond = |time| self.order.locked().is_out_of_reach(time);
        (is_beyond(wall) || self.was_refused.load(Ordering::Relaxed))
            && self.read_time(READING_LIFETIME_NS).is_none_or(is_beyond)
    }

    /// Replaces the versions that are too far ahead of both the wall clock and the cluster's time.
    pub(super) fn renew(&self) -> Option<VersionRenewal> {
        let wall = self.wall_clock.wall_ns();
        let cluster = self.read_time(u64::MAX)?;
        self.order.locked().renew(wall.max(cluster), self.at(wall.min(cluster)))
    }

    /// Reserves `count` tickets (positions in the order of the client's writes) for the records
    /// that were found in a spool on disk. Later writes get higher versions than those records.
    /// Returns the first ticket.
    pub(super) fn inherit(&self, versions: RangeInclusive<Version>, count: u64) -> u64 {
        self.order.locked().inherit(versions, count)
    }

    /// Registers a write that begins now. Without a `database`, it may go to any.
    pub(crate) fn begin(self: &Arc<Self>, database: Option<&str>) -> WriteOrderTicket {
        self.ticket(WriteOrigin::Direct, database)
    }

    /// Registers a writer's batch, which can still receive more points.
    pub(crate) fn begin_batch(self: &Arc<Self>, database: &str) -> WriteOrderTicket {
        self.ticket(WriteOrigin::Writer, Some(database))
    }

    /// Registers a small call, which further calls may join.
    pub(crate) fn begin_small_call(self: &Arc<Self>, database: &str) -> WriteOrderTicket {
        self.ticket(WriteOrigin::SmallCall, Some(database))
    }

    fn ticket(self: &Arc<Self>, origin: WriteOrigin, database: Option<&str>) -> WriteOrderTicket {
        let source = WriteSource { origin, database: database.map(DatabaseHash::of) };
        let wall = self.at(self.wall_clock.wall_ns());
        let number = self.order.locked().begin(wall, source);
        WriteOrderTicket {
            versions: Arc::clone(self),
            number,
            source,
            has_covered_rows: AtomicBool::new(false),
        }
    }

    /// How long it takes the clock to reach a version.
    pub(crate) fn lead(&self, version: Version) -> Duration {
        Duration::from_nanos(version.0.saturating_sub(self.wall_clock.wall_ns()))
    }

    /// Whether a write with this version must be flagged as ahead of the clock.
    pub(crate) fn is_ahead(&self, version: Version) -> bool {
        self.lead(version) > Duration::from_nanos(SLIGHTLY_AHEAD_NS)
    }

    /// Records a version that was written elsewhere. Returns whether later versions will be higher.
    pub(crate) fn observe(&self, version: Version) -> bool {
        let wall = self.cluster_time();
        self.order.locked().observe(version, wall)
    }

    /// Handles a version that a node has reported in its answer to a write. A version far ahead of
    /// the clock may still be valid, if the cluster's floor (its high-water mark of versions) is
    /// ahead too. For such a version, this method asks the node for the floor, which the write
    /// needs to choose its final version. Later calls ask again from time to time, for as long as
    /// the floor stays ahead of the clock.
    pub(crate) async fn observe_reported(
        &self,
        version: Version,
        connection: &Connection,
        deadline: Instant,
    ) {
        if self.is_far_ahead(version) && !(self.observe(version) && self.knows_cluster_time()) {
            // Box this rare path, so that the future of every copy stays small.
            Box::pin(self.read(connection, deadline)).await;
            self.observe(version);
        }
    }

    /// Makes all unsent and later writes get a higher version than `accepted`, which is a node's
    /// highest version or the version of a deletion. If `accepted` is far ahead of the clock, first
    /// reads the node's time to decide whether it is plausible. This machine's clock may be behind,
    /// or the nodes' clocks may have been set back.
    pub(crate) async fn move_past(
        &self,
        accepted: Version,
        connection: &Connection,
        timeout: Duration,
    ) {
        if self.is_far_ahead(accepted) {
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
