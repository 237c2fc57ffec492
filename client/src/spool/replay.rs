//! The background task that sends the records of a spool (a writer's queue on disk) to the cluster,
//! oldest first.
//!
//! Invariants: every record is sent with the version that its points got when they were pushed,
//! unless a clock correction has replaced it. A record is removed only when its points have reached
//! their level, or were refused permanently and saved in `refused/`. The number and size of the
//! records in flight are bounded. Each open spool runs one such task; `send` delivers a single
//! record.

mod refused;
mod send;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::DropGuard;

use self::{
    refused::UnsavedRefusals,
    send::{RecordDelivery, SpoolRecordSender, send},
};
use super::{
    catalog::{SpoolCursor, StoredEntry},
    store::{RecoveredSpool, SpoolStore},
};
use crate::{config::WriteOptions, write::target::TargetDatabase};

/// Maximum number of records in flight.
const MAX_IN_FLIGHT: usize = 64;
/// No further record is sent once this many bytes of lines are in flight.
const MAX_BYTES: usize = 8 << 20;
/// Delay before a failed read of the disk is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The background task that sends a spool's records to the cluster.
pub(crate) struct SpoolReplay {
    sender: Arc<SpoolRecordSender>,
    cursor: SpoolCursor,
    ready: VecDeque<StoredEntry>,
    /// The sequence numbers of the records that were read from the spool, and whose delivery has
    /// not finished yet.
    open: BTreeSet<u64>,
    /// The sequence number of the oldest unfinished record, as last reported to the `SpoolStore`,
    /// which may remove all earlier records.
    oldest_unfinished: u64,
    in_flight: JoinSet<RecordDelivery>,
    /// For each record in flight, its position in the order of writes, and its sequence number in
    /// the spool.
    sending: BTreeSet<(u64, u64)>,
    /// Records whose points the cluster has refused while an earlier record is still in flight.
    /// They wait here for that record, so that refused lines are saved in their original order.
    refused_out_of_order: BTreeMap<(u64, u64), RecordDelivery>,
    /// Bytes of lines in flight and in `refused_out_of_order`.
    bytes: usize,
    refusals: UnsavedRefusals,
    /// Whether this task must stop sending, because a record could not be sent while the writer was
    /// closing.
    is_over: bool,
    /// Signals the end of this task when it is dropped, even after a panic.
    _drained: DropGuard,
}

impl SpoolReplay {
    pub(crate) fn new(
        target: Arc<TargetDatabase>,
        options: WriteOptions,
        store: Arc<SpoolStore>,
        recovered: RecoveredSpool,
    ) -> Self {
        let _drained = store.drained.clone().drop_guard();
        Self {
            sender: Arc::new(SpoolRecordSender::new(target, options, store)),
            cursor: recovered.cursor,
            open: recovered.first.iter().map(|stored| stored.sequence).collect(),
            ready: recovered.first.into(),
            oldest_unfinished: 0,
            in_flight: JoinSet::new(),
            sending: BTreeSet::new(),
            refused_out_of_order: BTreeMap::new(),
            bytes: 0,
            refusals: UnsavedRefusals::default(),
            is_over: false,
            _drained,
        }
    }

    /// Runs until the client or the writer is closed, or the writer is dropped.
    pub(crate) async fn run(mut self) {
        let sender = Arc::clone(&self.sender);
        let core = sender.core();
        let store = &sender.store;
        loop {
            // Only a read that begins after the closing is sure to see the writer's last records.
            let is_closing = store.closing.is_cancelled();
            self.send_more().await;
            let is_idle = self.in_flight.is_empty();
            if is_idle && is_closing {
                return self.keep_refused().await;
            }
            if self.open.is_empty() {
                sender.all_sent();
                self.end([]).await;
            }

            let due = self.refusals.due();
            tokio::select! {
                biased;
                () = store.stopped.cancelled() => return,
                () = core.cancel.cancelled() => return,
                Some(sent) = self.in_flight.join_next() => match sent {
                    Ok(sent) => self.handle_delivery(sent).await,
                    Err(error) => {
                        // Only a bug can make a send task fail. The next writer that opens the
                        // spool sends the remaining records.
                        tracing::error!(%error, "stopped sending a spool after an internal error; \
                            the next writer that opens it sends the remaining points");
                        return;
                    }
                },
                () = store.closing.cancelled(), if is_idle => {}
                () = store.catalog.records_available.notified(),
                    if self.has_room() && self.cursor.failures == 0 => {}
                () = sleep(RETRY_DELAY), if self.cursor.failures > 0 => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.keep_refused().await;
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        let bytes = self.bytes + self.refusals.bytes();
        !self.is_over && self.in_flight.len() < MAX_IN_FLIGHT && bytes < MAX_BYTES
    }

    /// Starts sending records until the limits on records in flight are reached.
    async fn send_more(&mut self) {
        while self.has_room() {
            if self.ready.is_empty() {
                let (cursor, stored) = self.sender.store.read(self.cursor).await;
                self.cursor = cursor;
                self.open.extend(stored.iter().map(|stored| stored.sequence));
                self.ready = stored.into();
            }
            let Some(next) = self.ready.pop_front() else { return };
            self.bytes += next.entry.lines.len();
            self.sending.insert((next.place, next.sequence));
            self.in_flight.spawn(send(Arc::clone(&self.sender), next));
        }
    }

    /// Handles the result of sending one record.
    async fn handle_delivery(&mut self, sent: RecordDelivery) {
        let key = (sent.place, sent.sequence);
        // A record that was given up stays in the spool, and so do the later ones. The next writer
        // saves their refused points, so they must keep waiting here, or they would be saved once
        // by every writer.
        if sent.has_ended {
            self.sending.remove(&key);
        }

        if sent.refused.points > 0 {
            self.refused_out_of_order.insert(key, sent);
        } else {
            self.bytes -= sent.bytes;
            if sent.has_ended {
                self.end([sent]).await;
            } else {
                self.is_over = true;
            }
        }
        while let Some(first) = self.refused_out_of_order.first_entry()
            && self.sending.first().is_none_or(|earliest| earliest > first.key())
        {
            let sent = first.remove();
            self.bytes -= sent.bytes;
            self.refusals.add(sent);
        }
    }

    /// Marks these records as finished, so that the store can remove them.
    async fn end(&mut self, records: impl IntoIterator<Item = RecordDelivery>) {
        for RecordDelivery { sequence, points, refused, .. } in records {
            self.open.remove(&sequence);
            self.sender.store.catalog.ended(points, refused.points);
            let sent = points.saturating_sub(refused.points);
            let refused = refused.points;
            metrics::counter!("quorate_client_spool_sent_points_total").increment(sent.into());
            metrics::counter!("quorate_client_spool_refused_points_total")
                .increment(refused.into());
        }
        let floor = self.open.first().copied().unwrap_or(self.cursor.sequence);
        if floor > self.oldest_unfinished {
            self.oldest_unfinished = floor;
            self.sender.store.ended(floor).await;
        }
    }

    /// Saves permanently refused points in a file, and then finishes their records.
    async fn keep_refused(&mut self) {
        if self.refusals.is_empty() {
            return;
        }
        match self.sender.store.keep_refused(self.refusals.lines()).await {
            Ok(()) => {
                let records = self.refusals.take();
                self.end(records).await;
            }
            Err(error) => {
                let error = format!("{:#}", error.explanation());
                tracing::warn!(%error, "cannot move refused points to the spool's 'refused' directory; they stay in the \
                    spool until that succeeds");
                self.refusals.wait();
            }
        }
    }
}
