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
    send::{Sent, Way, send},
};
use super::{
    shelf::{Cursor, Handed},
    store::{Found, Store},
};
use crate::{config::WriteOptions, write::target::Target};

/// Records that may be under way at once.
const MOST: usize = 64;
/// Bytes of lines that may be under way at once, the last record apart.
const MOST_BYTES: usize = 8 << 20;
/// The wait after the disk could not be read.
const REST: Duration = Duration::from_secs(1);

/// The task of a spool.
pub(crate) struct Drain {
    way: Arc<Way>,
    cursor: Cursor,
    ready: VecDeque<Handed>,
    /// Records that were read and have not ended.
    open: BTreeSet<u64>,
    /// What the folder was told last.
    floor: u64,
    under_way: JoinSet<Sent>,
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
            way: Arc::new(Way::new(target, options, store)),
            cursor: found.cursor,
            open: found.first.iter().map(|handed| handed.sequence).collect(),
            ready: found.first.into(),
            floor: 0,
            under_way: JoinSet::new(),
            bytes: 0,
            refusals: Refusals::default(),
            is_over: false,
            _drained,
        }
    }

    /// Ends when the client or the writer is closed, or nobody has the writer any more.
    pub(crate) async fn run(mut self) {
        let way = Arc::clone(&self.way);
        let (core, store) = (way.core(), &way.store);
        loop {
            self.send_more().await;
            let is_idle = self.under_way.is_empty();
            if is_idle && store.closing.is_cancelled() {
                return self.keep_refused().await;
            }
            if self.open.is_empty() {
                way.all_sent();
                self.end([]).await;
            }
            let due = self.refusals.due();
            tokio::select! {
                biased;
                () = store.stopped.cancelled() => return,
                () = core.cancel.cancelled() => return,
                Some(sent) = self.under_way.join_next() => match sent {
                    Ok(sent) => self.note(sent).await,
                    Err(error) => {
                        // A defect. Whoever opens the folder next goes on.
                        tracing::error!(%error, "a spool is not sent any more");
                        return;
                    }
                },
                () = store.closing.cancelled(), if is_idle => {}
                () = store.shelf.more.notified(), if self.has_room() && self.cursor.failures == 0 => {}
                () = sleep(REST), if self.cursor.failures > 0 => {}
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                    self.keep_refused().await;
                }
            }
        }
    }

    fn has_room(&self) -> bool {
        let bytes = self.bytes + self.refusals.bytes();
        !self.is_over && self.under_way.len() < MOST && bytes < MOST_BYTES
    }

    /// Begins with as many records as may be under way.
    async fn send_more(&mut self) {
        while self.has_room() {
            if self.ready.is_empty() {
                let (cursor, handed) = self.way.store.read(self.cursor).await;
                self.cursor = cursor;
                self.open.extend(handed.iter().map(|handed| handed.sequence));
                self.ready = handed.into();
            }
            let Some(next) = self.ready.pop_front() else { return };
            self.bytes += next.entry.lines.len();
            self.under_way.spawn(send(Arc::clone(&self.way), next));
        }
    }

    /// Takes note of what has become of a record.
    async fn note(&mut self, sent: Sent) {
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
    async fn end(&mut self, records: impl IntoIterator<Item = Sent>) {
        for Sent { sequence, points, refused, .. } in records {
            self.open.remove(&sequence);
            self.way.store.shelf.ended(points, refused.points);
            let (sent, refused) = (points.saturating_sub(refused.points), refused.points);
            metrics::counter!("quorate_client_spool_sent_points_total").increment(sent.into());
            metrics::counter!("quorate_client_spool_refused_points_total")
                .increment(refused.into());
        }
        let floor = self.open.first().copied().unwrap_or(self.cursor.sequence);
        if floor > self.floor {
            self.floor = floor;
            self.way.store.ended(floor).await;
        }
    }

    /// Puts what was refused for good into a file, and its records out of the folder.
    async fn keep_refused(&mut self) {
        if self.refusals.is_empty() {
            return;
        }
        match self.way.store.keep_refused(self.refusals.lines()).await {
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
