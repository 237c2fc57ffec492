//! An open spool, which a writer appends to and its replay reads from.
//!
//! Invariants: points that [`Store::keep`] has accepted are sent by this process, or by the next process that opens the
//! spool. The directory is unlocked once [`Store::finish`] has returned.

use std::{sync::Arc, time::Duration};

use quorate_protocol::id::Version;
use quorate_segment::commit::{Committer, Limits};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    Spool, SpoolError, SpoolStats,
    catalog::{Catalog, Cursor, StoredEntry, Written},
    directory::{Directory, Owner},
    entry::Entry,
    log::{Item, KeepError, SpoolLog},
};

/// Bytes per sync, which the last record of a group may exceed, and bytes that may queue for a sync.
const LIMITS: Limits = Limits { group_bytes: 4 << 20, queue_bytes: 16 << 20 };
/// Bytes of lines that are read at once.
const READ_BYTES: usize = 1 << 20;

/// An open spool.
pub(crate) struct Store {
    directory: Arc<Directory>,
    pub(super) catalog: Arc<Catalog>,
    committer: Committer<SpoolLog>,
    /// How long the cluster may take before points go to the disk.
    pub(crate) cluster_timeout: Duration,
    close_timeout: Duration,
    /// Cancelled when the writer closes. The replay then sends what it can, without retries.
    pub(super) closing: CancellationToken,
    /// Cancelled when the replay must stop sending.
    pub(super) stopped: CancellationToken,
    /// The replay has ended.
    pub(super) drained: CancellationToken,
}

/// The state of a spool at the time of opening.
pub(crate) struct Found {
    /// The highest version of its points.
    pub(crate) highest: Version,
    pub(super) cursor: Cursor,
    pub(super) first: Vec<StoredEntry>,
}

impl Store {
    /// Opens and locks the directory, and reads its last segment.
    pub(crate) fn open(
        spool: &Spool,
        owner: &Owner,
        salt: u64,
    ) -> Result<(Self, Found), SpoolError> {
        let directory = Arc::new(Directory {
            path: spool.directory.clone(),
            database: owner.database.clone(),
            disk: Arc::clone(&spool.disk),
            executor: spool.executor,
            is_system_disk: spool.is_system_disk,
        });
        let mut opened = directory.open(owner)?;
        let segments = std::mem::take(&mut opened.segments);
        let catalog = Catalog::new(segments, opened.next_sequence, opened.sum.points, opened.aside);
        let (catalog, highest) = (Arc::new(catalog), opened.sum.highest);
        // The first record tells how many points wait.
        let mut cursor = Cursor::new(opened.floor);
        let first = catalog.read(&directory, &mut cursor, 1);
        let max_bytes = spool.max_bytes;
        let log =
            SpoolLog::new(Arc::clone(&directory), Arc::clone(&catalog), opened, max_bytes, salt);
        let committer = Committer::start(log, spool.executor, "quorate-spool", LIMITS);
        let committer = committer
            .map_err(|source| SpoolError::Io { folder: spool.directory.clone(), source })?;
        let store = Self {
            directory,
            catalog,
            committer,
            cluster_timeout: spool.cluster_timeout,
            close_timeout: spool.close_timeout,
            closing: CancellationToken::new(),
            stopped: CancellationToken::new(),
            drained: CancellationToken::new(),
        };
        store.publish();
        Ok((store, Found { highest, cursor, first }))
    }

    /// Appends these points, and returns when they are synced. If the writer is also sending them directly, the spool
    /// sends them only if `in_flight` reports that this attempt failed.
    pub(crate) async fn keep(
        &self,
        entry: Entry,
        in_flight: Option<Written>,
    ) -> Result<(), KeepError> {
        let bytes = entry.encoded_len();
        self.submit(Item::Keep { entry, in_flight }, bytes).await
    }

    /// Nothing before this sequence is needed any more.
    pub(super) async fn ended(&self, floor: u64) {
        // If this fails, the next writer sends the records again, which is harmless.
        let _ = self.submit(Item::Ended(floor), 0).await;
    }

    /// Saves lines that the cluster has refused permanently.
    pub(super) async fn keep_refused(&self, text: Vec<u8>) -> Result<(), KeepError> {
        let bytes = text.len();
        self.submit(Item::Refused(text), bytes).await
    }

    async fn submit(&self, item: Item, bytes: usize) -> Result<(), KeepError> {
        let done = self.committer.submit(item, bytes).await;
        self.publish();
        done.unwrap_or(Err(KeepError::Closed))
    }

    /// Reads the next records. The result is empty if none are available yet.
    pub(super) async fn read(&self, mut cursor: Cursor) -> (Cursor, Vec<StoredEntry>) {
        let (catalog, directory) = (Arc::clone(&self.catalog), Arc::clone(&self.directory));
        let before = cursor;
        let read = self.directory.executor.run(move || {
            let stored = catalog.read(&directory, &mut cursor, READ_BYTES);
            (cursor, stored)
        });
        // The task has no result only if the runtime is shutting down.
        read.await.unwrap_or((before, Vec::new()))
    }

    /// Sends what can be sent, for at most the spool's `close_timeout`.
    pub(crate) async fn send_rest(&self) {
        self.closing.cancel();
        // Points that are not sent in time stay in the spool.
        let _ = timeout(self.close_timeout, self.drained.cancelled()).await;
    }

    /// Stops sending and unlocks the directory. Unsent points stay in the spool.
    pub(crate) async fn finish(&self) {
        let is_first = !self.stopped.is_cancelled();
        self.stopped.cancel();
        self.drained.cancelled().await;
        self.committer.close().await;
        let SpoolStats { points, .. } = self.stats();
        if points > 0 && is_first {
            let directory = self.directory.path.display();
            tracing::warn!(points, %directory, "points stay in the spool; the next writer that opens it sends them");
        }
    }

    /// Stops sending. Points that are appended from now on stay in the spool.
    pub(crate) fn stop(&self) {
        self.stopped.cancel();
    }

    pub(crate) fn stats(&self) -> SpoolStats {
        self.catalog.stats()
    }

    fn publish(&self) {
        let SpoolStats { points, bytes, .. } = self.stats();
        let directory = || self.directory.path.display().to_string();
        metrics::gauge!("quorate_client_spool_points", "folder" => directory()).set(points as f64);
        metrics::gauge!("quorate_client_spool_bytes", "folder" => directory()).set(bytes as f64);
    }
}
