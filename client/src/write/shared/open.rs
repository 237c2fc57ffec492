//! Decides which calls may share a write, and collects their rows.
//!
//! Invariants: the calls of one open write have the same options, and deadlines that are
//! [`DEADLINE_SPREAD`] apart at most. Each row of its batch belongs to one call.

use std::{collections::BTreeSet, time::Duration};

use quorate_protocol::{
    batch::Batch,
    consistency::Level,
    id::{DatabaseId, PolicyId, ShardId},
};
use quorate_transport::lane::SMALL_BYTES;
use tokio::{
    sync::{OwnedRwLockReadGuard, oneshot},
    time::Instant,
};

use super::member::SharedResult;
use crate::{
    config::WriteOptions,
    core::{ClientCore, versions::WriteOrderTicket},
    error::RowId,
    write::{
        call::find_policy,
        dropped_fields::DroppedNames,
        retry::WriteRetries,
        route::{FieldRules, route},
    },
};

/// The largest call that may share. A larger one spreads the cost of a part over its own rows, and
/// would only pay for the copy.
pub const MAX_CALL_ROWS: usize = 256;
/// The same limit for [`Batch::row_bytes`].
pub const MAX_CALL_BYTES: usize = 64 << 10;
/// An open write leaves when it has this many rows or bytes.
const FULL_ROWS: usize = 4_096;
const FULL_BYTES: usize = 256 << 10;
/// The same limit beside a bulk load. The transport lets only small parts pass that load, and a
/// part also has a header and the names of its fields.
const FULL_BYTES_BESIDE_BULK: usize = SMALL_BYTES / 2;
/// How far apart the deadlines of the calls in one write may be. The write has the latest of them.
const DEADLINE_SPREAD: Duration = Duration::from_millis(5);
/// A call with less time goes alone, because the wait and the spread would be much of it.
const MIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The destination and the options that the calls of a shared write have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SharingKey {
    pub(super) database: DatabaseId,
    pub(super) policy: PolicyId,
    level: Level,
    hint_copies: usize,
    convert_integers: bool,
    /// The times are rounded, because a caller may pass the time that it has left.
    timeout_s: u64,
    /// A call that gives up makes the version of the whole write final, so the others must not go
    /// on for much longer.
    retry_s: Option<u64>,
}

/// The policy, series and time of a row. Two series with one hash only cost a further part.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct RowPlace {
    database: DatabaseId,
    policy: PolicyId,
    series_hash: u64,
    time: i64,
}

impl SharingKey {
    pub(super) fn options(self) -> WriteOptions {
        let Self { level, hint_copies, convert_integers, .. } = self;
        WriteOptions { hint_copies, convert_integers, ..WriteOptions::at(level) }
    }

    fn places(self, batch: &Batch) -> impl Iterator<Item = RowPlace> {
        let Self { database, policy, .. } = self;
        batch.rows_iter().map(move |(_, _, series_hash, time)| RowPlace {
            database,
            policy,
            series_hash,
            time,
        })
    }
}

/// A call that may share a write.
pub(super) struct SmallCall<'a> {
    pub(super) key: SharingKey,
    pub(super) shards: Vec<ShardId>,
    pub(super) begun: Instant,
    deadline: Instant,
    batch: &'a Batch,
    bytes: usize,
    /// The most bytes of a write with this call and others.
    full_bytes: usize,
}

impl<'a> SmallCall<'a> {
    /// Returns `None` unless the call is small and plain, and the map has a shard for each row.
    pub(super) fn check(
        core: &ClientCore,
        database: &str,
        batch: &'a Batch,
        options: &WriteOptions,
    ) -> Option<Self> {
        let is_plain = options.version.is_none() && options.history_bytes == 0;
        let rows = batch.rows();
        if !is_plain || !(1..=MAX_CALL_ROWS).contains(&rows) {
            return None;
        }

        let bytes = batch.row_bytes();
        let begun = Instant::now();
        let deadline = WriteRetries::new(options, begun, None).deadline(begun);
        let timeout = deadline - begun;
        if bytes > MAX_CALL_BYTES || timeout < MIN_TIMEOUT {
            return None;
        }

        let map = core.topology.map();
        let (database, policy) =
            find_policy(&map, database, options.retention_policy.as_deref()).ok()?;
        let convert_integers = options.convert_integers;
        let rules = FieldRules { drops: &DroppedNames::default(), convert_integers };
        let schema = map.schema(database, policy.id);
        let routed = route(database, schema, policy, batch, core.env.clock.wall_ns(), rules, None);
        let selections = routed.shards.iter().flat_map(|shard| &shard.selection);
        if selections.map(Vec::len).sum::<usize>() < rows {
            return None;
        }

        // At `any`, an owner on trial gets one part at a time, and hints take the others. If that
        // owner goes silent again, only one call must have to wait for it.
        if options.consistency == Level::Any
            && routed.shards.iter().any(|shard| core.are_on_trial(&shard.owners))
        {
            return None;
        }

        let key = SharingKey {
            database: database.id,
            policy: policy.id,
            level: options.consistency,
            hint_copies: options.hint_copies,
            convert_integers,
            timeout_s: whole_seconds(timeout),
            retry_s: (!options.retry_for.is_zero()).then(|| whole_seconds(options.retry_for)),
        };
        let shards = routed.shards.iter().map(|shard| shard.shard).collect();
        let full_bytes =
            if core.bulk_parts.is_empty() { FULL_BYTES } else { FULL_BYTES_BESIDE_BULK };
        Some(Self { key, shards, begun, deadline, batch, bytes, full_bytes })
    }

    pub(super) fn places(&self) -> impl Iterator<Item = RowPlace> {
        self.key.places(self.batch)
    }
}

fn whole_seconds(time: Duration) -> u64 {
    time.saturating_add(Duration::from_millis(500)).as_secs()
}

/// A call in a shared write.
pub(super) struct JoinedCall {
    pub(super) answer: oneshot::Sender<SharedResult>,
    /// The number of measurements in the call's own batch.
    pub(super) measurements: usize,
}

/// The position of a shared row in the batch of its call.
#[derive(Clone, Copy)]
pub(super) struct RowOrigin {
    /// The call's index in its write.
    pub(super) call: usize,
    pub(super) row: RowId,
}

/// The calls that will be sent together.
pub(super) struct OpenWrite {
    pub(super) key: SharingKey,
    pub(super) opened_at: Instant,
    pub(super) ticket: WriteOrderTicket,
    pub(super) batch: Batch,
    /// For each measurement and row of `batch`, where it came from.
    pub(super) origins: Vec<Vec<RowOrigin>>,
    pub(super) calls: Vec<JoinedCall>,
    pub(super) shards: BTreeSet<ShardId>,
    earliest_deadline: Instant,
    pub(super) deadline: Instant,
    rows: usize,
    bytes: usize,
    pub(super) unsent: OwnedRwLockReadGuard<()>,
}

impl OpenWrite {
    /// An empty write, to which `first` can be added.
    pub(super) fn new(
        first: &SmallCall<'_>,
        ticket: WriteOrderTicket,
        unsent: OwnedRwLockReadGuard<()>,
    ) -> Self {
        Self {
            key: first.key,
            opened_at: first.begun,
            ticket,
            batch: Batch::new(),
            origins: Vec::new(),
            calls: Vec::new(),
            shards: BTreeSet::new(),
            earliest_deadline: first.deadline,
            deadline: first.deadline,
            rows: 0,
            bytes: 0,
            unsent,
        }
    }

    /// Gives the write the version of a call that begins now, if it can take that call.
    pub(super) fn try_advance(&mut self, call: &SmallCall<'_>) -> bool {
        let spread = self.deadline.max(call.deadline) - self.earliest_deadline.min(call.deadline);
        let fits = self.bytes + call.bytes <= call.full_bytes;
        fits && spread <= DEADLINE_SPREAD && self.ticket.try_advance()
    }

    pub(super) fn add(&mut self, call: &SmallCall<'_>) -> oneshot::Receiver<SharedResult> {
        let index = self.calls.len();
        let measurements = call.batch.measurements();
        for (measurement, own) in (0..).zip(measurements).filter(|(_, own)| !own.is_empty()) {
            let shared = self.batch.append(own);
            if shared == self.origins.len() {
                self.origins.push(Vec::new());
            }
            let rows = own.rows().map(|(row, ..)| RowId { measurement, row: row.index() });
            self.origins[shared].extend(rows.map(|row| RowOrigin { call: index, row }));
            self.rows += own.len();
        }

        self.bytes += call.bytes;
        self.shards.extend(&call.shards);
        self.earliest_deadline = self.earliest_deadline.min(call.deadline);
        self.deadline = self.deadline.max(call.deadline);

        let (answer, result) = oneshot::channel();
        self.calls.push(JoinedCall { answer, measurements: measurements.len() });
        result
    }

    pub(super) const fn is_full(&self, last: &SmallCall<'_>) -> bool {
        self.rows >= FULL_ROWS || self.bytes >= last.full_bytes
    }

    pub(super) fn places(&self) -> impl Iterator<Item = RowPlace> {
        self.key.places(&self.batch)
    }
}
