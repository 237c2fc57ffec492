//! Sends what waits in a spool, from its first record on.
//!
//! Invariants: every record is sent with the version that its points were given when they were pushed; it leaves the
//! folder when the cluster has its points at their level, or has refused them for good and they are kept aside; what
//! is under way is bounded in records and bytes. One task for each open spool; `send` brings a record to its end.

mod refused;
mod send;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::DropGuard;

use self::{
    refused::Refusals,
    send::{Delivery, Sender, send},
};
use super::{
    catalog::{Cursor, StoredEntry},
    store::{Found, Store},
};
use crate::{config::WriteOptions, write::target::Target};

/// Records that may be under way at once.
const MAX_IN_FLIGHT: usize = 64;
/// Bytes of lines that may be under way at once, the last record apart.
const MAX_BYTES: usize = 8 << 20;
/// The wait after the disk could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The task of a spool.
pub(crate) struct Drain {
    sender: Arc<Sender>,
    cursor: Cursor,
    ready: VecDeque<StoredEntry>,
    /// Records that were read and have not ended.
    open: BTreeSet<u64>,
    /// What the folder was told last.
    floor: u64,
    in_flight: JoinSet<Delivery>,
    /// Of lines under way.
    bytes: usize,
    refusals: Refusals,
    /// Something could not be sent while the writer was being closed.
    is_over: bool,
    /// Tells that there is no such task any more, however it has ended.
    _drained: DropGuard,
}

impl Drain {
    pub(crate) fn new(
        target: Arc<Target>,
        options: WriteOptions,
        store: Arc<Store>,
        found: Found,
    ) -> Self {
        let _drained = store.drained.clone().drop_guard();
        Self {
            sender: Arc::new(Sender::new(target, options, store)),
            cursor: found.cursor,
            open: found.first.iter().map(|stored| stored.sequence).collect(),
            ready: found.first.into(),
            floor: 0,
            in_flight: JoinSet::new(),
            bytes: 0,
            refusals: Refusals::default(),
            is_over: false,
            _drained,
        }
    }

    /// Ends when the client or the writer is closed, or nobody has the writer any more.
    pub(crate) async fn run(mut self) {
        let sender = Arc::clone(&self.sender);
        let (core, store) = (sender.core(), &sender.store);
        loop {
            self.send_more().await;
            let is_idle = self.in_flight.is_empty();
            if is_idle && store.closing.is_cancelled() {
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
                    Ok(sent) => self.note(sent).await,
                    Err(error) => {
                        // A defect. Whoever opens the folder next goes on.
                        tracing::error!(%error, "a spool is not sent any more");
                        return;
                    }
                },
                () = store.closing.cancelled(), if is_idle => {}
                () = store.catalog.more.notified(), if self.has_room() && self.cursor.failures == 0 => {}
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

    /// Begins with as many records as may be under way.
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
            self.in_flight.spawn(send(Arc::clone(&self.sender), next));
        }
    }

    /// Takes note of what has become of a record.
    async fn note(&mut self, sent: Delivery) {
        self.bytes -= sent.bytes;
        if !sent.has_ended {
            self.is_over = true;
        } else if sent.refused.points > 0 {
            self.refusals.add(sent);
        } else {
            self.end([sent]).await;
        }
    }

    /// These records leave the folder.
    async fn end(&mut self, records: impl IntoIterator<Item = Delivery>) {
        for Delivery { sequence, points, refused, .. } in records {
            self.open.remove(&sequence);
            self.sender.store.catalog.ended(points, refused.points);
            let (sent, refused) = (points.saturating_sub(refused.points), refused.points);
            metrics::counter!("quorate_client_spool_sent_points_total").increment(sent.into());
            metrics::counter!("quorate_client_spool_refused_points_total")
                .increment(refused.into());
        }
        let floor = self.open.first().copied().unwrap_or(self.cursor.sequence);
        if floor > self.floor {
            self.floor = floor;
            self.sender.store.ended(floor).await;
        }
    }

    /// Puts what was refused for good into a file, and its records out of the folder.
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
                tracing::warn!(%error, "refused points stay in a spool until there is room");
                self.refusals.wait();
            }
        }
    }
}
