//! Answers writes, deliveries of hints, and marks. This node's own copy goes to
//! [`crate::replica::store`], and hints go to their queues.
//!
//! Invariants: nothing is acknowledged as stored before it is synced, unless the answer says that
//! it is only buffered. Hints are always synced, and truncations take them into account like stored
//! copies ([`crate::replica::latest_times`]). A live write is stored in its epoch, or before a
//! fence of the next epoch is answered ([`crate::replica::fence`]). A row that a deletion covers is
//! never acknowledged, and the other values of its write are stored. A write whose version is too
//! far ahead is not kept as a hint either, so its client may take that version back.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt;
use quorate_protocol::{
    batch::EncodedBatch,
    code::Code,
    frame::Frame,
    id::{NodeId, Sequence, ShardId, Version},
    message::{
        Answer, Deliver, Delivered, Failure, HintAnswer, HintFate, HintFated, Mark, Marked,
        OrderedWrite, OrderedWritten, RefusedRows, Write, Written,
    },
};
use quorate_transport::pool::PeerState;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{
    NodeServices,
    dispatch::{DispatchResult, encode},
    malformed,
    uncancelled::Uncancelled,
};
use crate::{
    marks::{self, MarkReason},
    meta::unfinished_restore,
    replica::{
        check::{CheckedPart, PartCheckOutcome},
        forgotten_fields::ROUTE_AGAIN,
        store::{BatchOrigin, BatchRefusal, check_time_range, missing_shard_code},
    },
    routing::RoutingSnapshot,
    session::Peer,
};

/// The most records in one [`Deliver`].
const MAX_DELIVER_RECORDS: usize = 1024;

/// How long a write to the successor of a lost disk waits for its first connections to the other
/// owners.
const FIRST_DIAL_TIMEOUT: Duration = Duration::from_millis(250);

const COPIES_METRIC: &str = "quorate_write_copies_total";
const HINTS_METRIC: &str = "quorate_write_hints_total";
const DELIVERIES_METRIC: &str = "quorate_write_deliveries_total";
const MARKS_METRIC: &str = "quorate_write_marks_total";

/// Builds the answer to one copy, hint or mark, and counts its outcome under `metric`.
fn answer(metric: &'static str, result: Result<Sequence, BatchRefusal>) -> Answer {
    let outcome = result.as_ref().map_or_else(|refusal| refusal.code.text(), |_| "ok");
    metrics::counter!(metric, "outcome" => outcome).increment(1);
    match result {
        Ok(sequence) => Answer { error: None, sequence, retry_after_ms: 0 },
        Err(refusal) => Answer {
            error: Some(refusal.code),
            sequence: Sequence(0),
            retry_after_ms: refusal.retry_after_ms,
        },
    }
}

impl NodeServices {
    /// Answers a `Write`. The work continues if the client disconnects. Hints then stop waiting for
    /// space in their queue, because no budget counts their bytes any more.
    pub(super) async fn live_write(self: &Arc<Self>, peer: &Peer, frame: Frame) -> DispatchResult {
        // The client may say whether it knows its version to be ahead of the clock.
        let (request, is_ahead) =
            frame.message_with_more::<Write, bool>().map_err(|error| malformed(self, &error))?;
        if let Some(why) = self.membership.superseded().or_else(|| self.membership.replaced()) {
            return Err(self.cx.failure(Code::Unavailable, why));
        }

        let services = Arc::clone(self);
        let session = peer.session;
        let payload = frame.payload;
        let gone = CancellationToken::new();
        let _waiting = gone.clone().drop_guard();
        let write = async move { services.write(session, request, is_ahead, payload, &gone).await };
        let written = Uncancelled::new(&self.cx.tasks, write.boxed()).await;

        match is_ahead {
            Some(_) => encode::<OrderedWrite>(written),
            None => encode::<Write>(written.map(|(answer, covered)| (answer.written, covered))),
        }
    }

    /// Checks a live write, tracks its version, and stores its copy and hints. The answer has the
    /// version that the session's writes must exceed, and the payload lists the deleted and refused
    /// rows.
    async fn write(
        &self,
        session: u64,
        request: Write,
        is_ahead: Option<bool>,
        payload: Bytes,
        gone: &CancellationToken,
    ) -> Result<(OrderedWritten, Bytes), Failure> {
        // Register the write before it reads any map. It checks the epoch only once, so a fence of
        // a later epoch must wait for it.
        let _under_way = self.replicas.fences.enter();

        let batch = EncodedBatch::parse(payload)
            .map_err(|error| self.cx.failure(Code::Corrupt, error.to_string()))?;
        if batch.header().part.shard != request.shard {
            return Err(self
                .cx
                .failure(Code::Corrupt, "the batch and the write request name different shards"));
        }
        let unique: BTreeSet<NodeId> = request.hint_for.iter().copied().collect();
        if unique.len() != request.hint_for.len() {
            return Err(self
                .cx
                .failure(Code::Malformed, "the write asks for two hints for the same node"));
        }

        // A directory that was restored from a copy may have forgotten a deletion that it had
        // confirmed.
        let index = request.meta_index.max(self.membership.forgotten_index());
        let snapshot = self.cx.snapshot_for(index).await;
        let snapshot = snapshot.map_err(|code| self.cx.failure(code, ""))?;
        let database = snapshot.shard(request.shard).map(|place| place.database);
        if let Some(why) = database.and_then(|database| unfinished_restore(&snapshot.map, database))
        {
            return Err(self.cx.failure(Code::Invalid, why));
        }

        self.learn_versions_of_owners(&snapshot, request.shard).await;
        let version = batch.header().part.version;
        self.cx.learn_floor_for(version.max(self.replicas.highest_version())).await;
        let ahead = self.replicas.ahead_for(session);
        if self.is_ahead(version, is_ahead) {
            self.replicas.saw_ahead(version, Some(session));
        } else {
            self.replicas.saw_on_time(version);
        }

        let checked = self.replicas.check_part(&snapshot, batch.clone()).await;
        if checked.as_ref().is_err_and(|violation| violation.code == ROUTE_AGAIN) {
            // A client takes the index of the newer map only from an answer, and not from a
            // failure.
            let written = self.uniform_answer(&request, Some(ROUTE_AGAIN));
            return Ok((OrderedWritten { written, ahead }, Bytes::new()));
        }
        let PartCheckOutcome { kept, covered } =
            checked.map_err(|violation| self.cx.failure(violation.code, violation.rule))?;
        let written = match kept {
            Some(batch) => self.write_checked(&request, &snapshot, batch, gone).await,
            None => self.uniform_answer(&request, None),
        };

        let mut named = covered.into_payload();
        if RefusedRows::belong_to(&written) {
            let rows = batch.header().rows;
            named = self.replicas.refused_rows(&snapshot, batch).await.to_payload(&named, rows);
        }
        Ok((OrderedWritten { written, ahead }, named))
    }

    /// Whether the version of a live write is ahead, so that later writes must be told of it. A
    /// client cannot know that its own clock is wrong, and may declare nothing, so the cluster's
    /// clock is checked too.
    fn is_ahead(&self, version: Version, declared: Option<bool>) -> bool {
        let lead = Duration::from_nanos(version.0.saturating_sub(self.cx.clocks.now()));
        match declared {
            Some(is_ahead) => is_ahead || lead > self.cx.config.clock_tolerance(),
            None => !lead.is_zero(),
        }
    }

    /// Adopts the other owners' highest versions while this node lacks the shard. The successor of
    /// a lost disk counts for writes before it has the shard. Together with an owner that missed a
    /// write, it would form a quorum that does not know that write's version.
    async fn learn_versions_of_owners(&self, snapshot: &RoutingSnapshot, shard: ShardId) {
        let is_lacking = snapshot.map.is_lacking(shard, self.cx.node);
        let Some(place) = is_lacking.then(|| snapshot.shard(shard)).flatten() else { return };
        let deadline = Instant::now() + FIRST_DIAL_TIMEOUT;
        for peer in place.owners.iter().filter_map(|owner| self.cx.pool.peer(*owner)) {
            let mut state = peer.watch();
            let dialled = state.wait_for(|state| !matches!(state, PeerState::Connecting));
            // An owner that stays silent is a second fault, and must not stop the writes.
            let _ = timeout_at(deadline, dialled).await;
            if let Some(connection) = peer.connection() {
                let highest = connection.welcome().highest_version;
                self.cx.learn_floor_for(highest).await;
                self.replicas.saw_ahead(highest, None);
            }
        }
    }

    /// Stores this node's copy and the hints for other owners, at the same time.
    async fn write_checked(
        &self,
        request: &Write,
        snapshot: &RoutingSnapshot,
        batch: CheckedPart,
        gone: &CancellationToken,
    ) -> Written {
        let refused = self.replicas.refuses_series(snapshot, &batch).await;
        let copy = async {
            if !request.store {
                return (None, false);
            }
            self.hint_admission.live();
            let origin = BatchOrigin::Live { refused, epoch: request.epoch };
            let stored = self.replicas.store(snapshot, batch.clone(), origin).await;
            let buffered = stored.as_ref().is_ok_and(|appended| appended.buffered);
            (Some(answer(COPIES_METRIC, stored.map(|appended| appended.sequence))), buffered)
        };

        // If this node stores its own copy too, a hint is not the only copy, so a repair mark may
        // replace it.
        let is_only_copy = request.any && !request.store;
        let hints = async {
            let mut answers = Vec::with_capacity(request.hint_for.len());
            for target in &request.hint_for {
                let result = match refused {
                    // A batch that this owner refuses must not reach another owner as a hint.
                    Some(code) => Err(code.into()),
                    None => self.append_hint(snapshot, *target, &batch, is_only_copy, gone).await,
                };
                answers.push(HintAnswer { target: *target, answer: answer(HINTS_METRIC, result) });
            }
            if request.store {
                // The mark is synced in parallel with the copy, as the hint would have been.
                self.mark_refused(&batch, &answers).await;
            }
            answers
        };

        let (mut hints, (copy, buffered)) = tokio::join!(hints, copy);
        if copy.as_ref().is_some_and(|copy| copy.error.is_none()) {
            // Mark again, because a comparison may have ended the mark before the copy was stored.
            // If the mark still exists, this writes nothing.
            self.mark_refused(&batch, &hints).await;
        } else if request.any && request.store && refused.is_none() {
            self.hint_as_only_copies(snapshot, &batch, &mut hints, gone).await;
        }
        self.write_response(copy, hints, buffered)
    }

    /// Stores the hints of a write at level `any` again, as only copies, because this node's own
    /// copy has failed. The acknowledgement may now rest on a hint alone, and the hints that were
    /// stored before may expire.
    async fn hint_as_only_copies(
        &self,
        snapshot: &RoutingSnapshot,
        batch: &CheckedPart,
        hints: &mut [HintAnswer],
        gone: &CancellationToken,
    ) {
        for hint in hints {
            let may_be_on_disk = matches!(hint.answer.error, None | Some(Code::Io));
            let mut result = self.append_hint(snapshot, hint.target, batch, true, gone).await;
            if result.is_err() && may_be_on_disk {
                // The client must not treat the failure as definite, because the earlier hint can
                // still be delivered.
                result = Err(Code::Io.into());
            }
            hint.answer = answer(HINTS_METRIC, result);
        }
    }

    /// The answer to a write of which nothing is stored.
    fn uniform_answer(&self, request: &Write, error: Option<Code>) -> Written {
        let answer = Answer { error, sequence: Sequence(0), retry_after_ms: 0 };
        let hints = request.hint_for.iter().map(|&target| HintAnswer { target, answer });
        self.write_response(request.store.then_some(answer), hints.collect(), false)
    }

    fn write_response(
        &self,
        copy: Option<Answer>,
        hints: Vec<HintAnswer>,
        buffered: bool,
    ) -> Written {
        let highest_version = self.replicas.highest_version();
        let meta_index = self.cx.routing.index();
        Written { copy, hints, highest_version, meta_index, buffered }
    }

    /// Stores the hints that a holder delivers to this node.
    pub(crate) async fn deliver(
        self: &Arc<Self>,
        holder: NodeId,
        request: Deliver,
        mut payload: Bytes,
    ) -> Result<Delivered, Code> {
        let total: u64 = request.items.iter().map(|item| u64::from(item.length)).sum();
        if request.items.len() > MAX_DELIVER_RECORDS || total != payload.len() as u64 {
            return Err(Code::Malformed);
        }

        // No frame has 4 GiB.
        let total = u32::try_from(total).map_err(|_| Code::Malformed)?;
        let Some(_received) = self.hint_admission.receive(total) else {
            let busy = BatchRefusal {
                code: Code::Busy,
                retry_after_ms: self.cx.config.shard.busy_retry_ms,
            };
            let answers =
                request.items.iter().map(|_| answer(DELIVERIES_METRIC, Err(busy))).collect();
            return Ok(Delivered { answers });
        };

        self.cx.snapshot_for(request.meta_index).await?;
        let stored = self.hint_admission.store(total).await;
        // All records are appended before the first is awaited, so that they share a sync.
        let mut stores = Vec::with_capacity(request.items.len());
        for item in &request.items {
            let bytes = payload.split_to(item.length as usize);
            let services = Arc::clone(self);
            let shard = item.shard;
            stores.push(self.cx.tasks.spawn(async move {
                let batch =
                    EncodedBatch::parse(bytes).map_err(|_| BatchRefusal::from(Code::Corrupt))?;
                if batch.header().part.shard != shard {
                    return Err(BatchRefusal::from(Code::Corrupt));
                }
                services.replicas.take_hint(batch).await
            }));
        }

        let mut answers = Vec::with_capacity(stores.len());
        for store in stores {
            answers
                .push(answer(DELIVERIES_METRIC, store.await.unwrap_or(Err(Code::Internal.into()))));
        }

        if answers.iter().any(|answer| answer.error.is_none()) {
            self.hint_admission.note_delivery(holder, total);
        }
        if let Some(stored) = stored {
            self.hint_admission.done(stored);
        }
        Ok(Delivered { answers })
    }

    /// Stores a mark that says that an owner may lack points.
    pub(crate) async fn mark(&self, request: Mark) -> Marked {
        // Marks are kept by shard and owner, so refusing unknown pairs bounds their number.
        let snapshot = self.cx.routing.current();
        let place = snapshot.shard(request.shard);
        if !place.is_some_and(|place| place.owners.contains(&request.owner)) {
            let code = match place {
                Some(_) => Code::NotOwner,
                None if request.shard.0 >= snapshot.map.next.shard => Code::StaleMeta,
                None => Code::ShardGone,
            };
            return Marked { answer: answer(MARKS_METRIC, Err(code.into())) };
        }
        // The request names no reason. After a refused hint, this node's own mark usually covers
        // the times already.
        let is_full =
            self.marks.get((request.shard, request.owner, MarkReason::HintRefused)).is_some();
        let mark = marks::Mark {
            shard: request.shard,
            owner: request.owner,
            reason: if is_full { MarkReason::HintRefused } else { MarkReason::CopyDropped },
            from: request.from,
            to: request.to,
        };
        self.cx.disk.simulate_sync().await;
        let added = self.marks.add(mark).await;
        let added = added.map(|()| Sequence(0)).map_err(|error| error.code().into());
        Marked { answer: answer(MARKS_METRIC, added) }
    }

    /// Adds repair marks for the targets whose hints were refused for lack of space, because the
    /// client may send none. Comparisons would deliver the rows too, but only the mark shows the
    /// target as behind until then. If another node accepts the hint, or this node refuses its
    /// copy, the mark costs one needless comparison.
    async fn mark_refused(&self, batch: &EncodedBatch, hints: &[HintAnswer]) {
        let from = batch.header().min_time;
        let to = batch.header().max_time;
        for hint in hints {
            let Some(Code::QueueFull | Code::DiskFull | Code::TooLarge) = hint.answer.error else {
                continue;
            };
            let shard = batch.header().part.shard;
            let owner = hint.target;
            let reason = MarkReason::HintRefused;
            let mark = marks::Mark { shard, owner, reason, from, to };
            if let Err(error) = self.marks.add(mark).await {
                tracing::warn!(
                    %shard,
                    %owner,
                    %error,
                    "cannot write a repair mark for a hint that was refused"
                );
            }
        }
    }

    /// Reports the state of a hint that this node has accepted.
    pub(crate) fn hint_fate(&self, request: HintFate) -> HintFated {
        HintFated { fate: self.handoff.fate(request.target, request.sequence) }
    }

    /// Appends the batch to the hint queue for `target`, and returns its sequence number there.
    async fn append_hint(
        &self,
        snapshot: &RoutingSnapshot,
        target: NodeId,
        batch: &CheckedPart,
        is_only_copy: bool,
        gone: &CancellationToken,
    ) -> Result<Sequence, BatchRefusal> {
        let shard = batch.header().part.shard;
        self.may_hint(snapshot, target, batch)?;
        // The target accepts a hint with any version, and the client relies on no node having a
        // version from the future, so check it here. A node with a strict limit for its own copies
        // still keeps hints for other owners.
        if batch.header().part.version > self.cx.highest_credible_elsewhere() {
            return Err(Code::ClockSkew.into());
        }

        let note = self.replicas.accepted.accept(shard, batch.header().max_time, || {
            self.may_hint(&self.cx.routing.current(), target, batch)
        })?;
        self.replicas.saw_version(batch.header().part.version);

        let now = self.cx.clocks.now();
        self.cx.disk.simulate_sync().await;
        let bytes = batch.bytes().clone();
        let appended =
            self.handoff.append_unless(target, shard, bytes, is_only_copy, now, gone.cancelled());
        let appended = appended.await.map_err(|error| error.code());
        // After any other error the hint may be on disk, so its time stays noted.
        if matches!(appended, Ok(_) | Err(Code::QueueFull | Code::DiskFull | Code::TooLarge)) {
            note.end();
        }
        appended.map_err(BatchRefusal::from)
    }

    /// Checks that this node may keep a batch as a hint for `target`.
    fn may_hint(
        &self,
        snapshot: &RoutingSnapshot,
        target: NodeId,
        batch: &EncodedBatch,
    ) -> Result<(), BatchRefusal> {
        let shard = batch.header().part.shard;
        let resolved = batch.header().part.meta_index;
        let place = snapshot.shard(shard).ok_or_else(|| missing_shard_code(snapshot, resolved))?;
        let part = batch.header().part;

        // The grants were checked for the shard's database.
        if place.database != part.database {
            return Err(Code::Corrupt.into());
        }
        // A map from before this node joined may predate a truncation that did not wait for this
        // node.
        if snapshot.map.node(self.cx.node).is_none() {
            return Err(Code::StaleMeta.into());
        }

        if target == self.cx.node || snapshot.map.node(target).is_none() {
            return Err(Code::NodeNotFound.into());
        }
        // A node that has left would have to hand the hint on at once.
        if self.cx.has_left(self.cx.node) {
            return Err(Code::ShuttingDown.into());
        }
        // A target that would refuse the hint for ever must not get a queue for it.
        if !place.owners.contains(&target) {
            return Err(Code::NotOwner.into());
        }
        check_time_range(place, batch.header().min_time, batch.header().max_time)
    }
}
