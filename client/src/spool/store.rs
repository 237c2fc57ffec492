//! An open spool, which is a writer's queue on disk. The writer appends points to it, and a
//! background task (the *replay*) reads them and sends them to the cluster.
//!
//! Invariants: points that [`SpoolStore::keep`] has accepted are sent by this process, or by the
//! next process that opens the spool. The directory is unlocked once [`SpoolStore::finish`] has
//! returned.

use std::{
    io,
    ops::{Range, RangeInclusive},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use quorate_memory::MutexExt;
use quorate_protocol::id::Version;
use quorate_segment::commit::{Committer, Limits, SubmitError};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    Spool, SpoolError, SpoolStats,
    catalog::{DirectWriteAck, SpoolCatalog, SpoolCursor, StoredEntry},
    directory::{SpoolDirectory, SpoolOwner},
    entry::SpoolEntry,
    log::{KeepError, SpoolLog, SpoolLogRequest},
    renewals::SpoolRenewals,
    room::SpoolDiskSpace,
};
use crate::core::{ClientCore, clock_check::StoredVersions, versions::VersionRenewal};

/// The limits of group commit. `group_bytes` is the amount that one sync covers, which the last
/// record may exceed. `queue_bytes` is the amount that may wait for a sync.
const GROUP_COMMIT_LIMITS: Limits = Limits { group_bytes: 4 << 20, queue_bytes: 16 << 20 };
/// Bytes of lines that are read at once.
const READ_BYTES: usize = 1 << 20;
/// The assumed maximum distance, in writes, by which a record can be appended out of order. Batches
/// that are in flight together are appended in any order. So the spool may hold a write that began
/// up to this many writes before the one in its first record.
const MAX_REORDERING: u64 = 1_000_000;

/// An open spool.
pub(crate) struct SpoolStore {
    directory: Arc<SpoolDirectory>,
    pub(super) catalog: Arc<SpoolCatalog>,
    committer: Committer<SpoolLog>,
    /// The offset between two numberings of writes, given as the two numbers of one write. The
    /// first is its number in this client (its ticket). The second is its number in the spool (its
    /// place), which survives restarts.
    numbering_origin: (u64, u64),
    renewals: Mutex<SpoolRenewals>,
    /// How long the cluster may take before points go to the disk.
    pub(crate) cluster_timeout: Duration,
    close_timeout: Duration,
    /// Cancelled when the writer closes. The background task then sends as many records as it can,
    /// without retries.
    pub(super) closing: CancellationToken,
    /// Cancelled when the background task must stop sending records.
    pub(super) stopped: CancellationToken,
    /// Cancelled when the background task that sends records has ended.
    pub(super) drained: CancellationToken,
}

/// The state of a spool at the time of opening.
pub(crate) struct RecoveredSpool {
    /// The range of the spooled points' versions, from the first record's version to the highest.
    pub(crate) versions: RangeInclusive<Version>,
    /// The range of positions that the spooled records may have in the order of the spool's writes.
    places: Range<u64>,
    pub(super) cursor: SpoolCursor,
    pub(super) first: Vec<StoredEntry>,
}

impl RecoveredSpool {
    /// How many write numbers the client must reserve for the records that are already in the
    /// spool, so that its new writes are ordered after them.
    pub(crate) const fn count(&self) -> u64 {
        self.places.end.saturating_sub(self.places.start)
    }
}

/// Checks that a newly opened spool has space for more points. Fails if the spool is empty and its
/// disk has too little free space. In all other cases, a lack of space only logs a warning.
fn check_room(
    spool: &Spool,
    directory: &SpoolDirectory,
    catalog: &SpoolCatalog,
) -> Result<(), SpoolError> {
    let max_bytes = spool.max_bytes;
    let free = directory.free();
    let SpoolStats { points, bytes, .. } = catalog.stats();
    let space = SpoolDiskSpace { max_bytes, free, used: catalog.used() };
    if points == 0 && free.saturating_add(space.used) < space.least() {
        let folder = spool.directory.clone();
        let needed = space.least();
        return Err(SpoolError::NoRoom { folder, free, needed });
    }
    if space.next_segment().is_none() || max_bytes.saturating_sub(bytes) < 1 << 10 {
        let directory = spool.directory.display();
        tracing::warn!(
            %directory, bytes, max_bytes, free,
            "a spool has no room for more points; raise max_bytes, or free disk space, for example in the spool's 'refused' directory"
        );
    }
    Ok(())
}

impl SpoolStore {
    /// Opens and locks the directory, and reads its last segment.
    pub(crate) fn open(
        spool: &Spool,
        owner: &SpoolOwner,
        salt: u64,
    ) -> Result<(Self, RecoveredSpool), SpoolError> {
        let directory = Arc::new(SpoolDirectory {
            path: spool.directory.clone(),
            database: owner.database.clone(),
            disk: Arc::clone(&spool.disk),
            executor: spool.executor,
            is_system_disk: spool.is_system_disk,
        });
        let mut opened = directory.open(owner, spool.max_bytes)?;
        let segments = std::mem::take(&mut opened.segments);
        let catalog = SpoolCatalog::new(
            segments,
            opened.next_sequence,
            opened.totals.points,
            opened.set_aside_bytes,
        );
        let catalog = Arc::new(catalog);

        // Read the first record now. It stores how many points came before it, which is needed to
        // count the points that are still in the spool.
        let mut cursor = SpoolCursor::new(opened.floor);
        let first = catalog.read(&directory, &mut cursor, 1);
        check_room(spool, &directory, &catalog)?;

        let renewals = std::mem::take(&mut opened.renewals);
        let last = opened.last;
        let highest =
            renewals.highest(opened.totals.highest, renewals.version(last.place, last.version));
        let lowest =
            first.first().map(|record| renewals.version(record.place, record.entry.version));
        let end = last.highest_place.max(renewals.last_place()).saturating_add(1);
        let start = first
            .first()
            .map_or(end, |record| record.place.saturating_sub(MAX_REORDERING).min(end));
        let versions = lowest.unwrap_or(highest).min(highest)..=highest;
        let places = start..end;

        let max_bytes = spool.max_bytes;
        let log =
            SpoolLog::new(Arc::clone(&directory), Arc::clone(&catalog), opened, max_bytes, salt);
        let committer = Committer::start(log, spool.executor, "quorate-spool", GROUP_COMMIT_LIMITS);
        let committer = committer
            .map_err(|source| SpoolError::Io { folder: spool.directory.clone(), source })?;

        let store = Self {
            directory,
            catalog,
            committer,
            numbering_origin: (0, places.end),
            renewals: Mutex::new(renewals),
            cluster_timeout: spool.cluster_timeout,
            close_timeout: spool.close_timeout,
            closing: CancellationToken::new(),
            stopped: CancellationToken::new(),
            drained: CancellationToken::new(),
        };
        store.publish();
        Ok((store, RecoveredSpool { versions, places, cursor, first }))
    }

    /// Registers the spool with its client, whose later writes then win over the records in
    /// `recovered`.
    pub(crate) fn attach(mut self, core: &ClientCore, recovered: &RecoveredSpool) -> Arc<Self> {
        core.attach_spool(recovered.versions.clone(), recovered.count(), |ticket| {
            self.number_from(ticket, recovered);
            self
        })
    }

    /// Aligns the client's numbering of writes (tickets) with the spool's numbering (places).
    /// `ticket` is the first of the numbers that the client has reserved for the records in
    /// `recovered`.
    pub(super) const fn number_from(&mut self, ticket: u64, recovered: &RecoveredSpool) {
        self.numbering_origin = (ticket, recovered.places.start);
    }

    /// Converts a write's number in this client to its number in the spool, which survives
    /// restarts. The write must have begun after the spool was opened.
    const fn place(&self, ticket: u64) -> u64 {
        self.numbering_origin.1.saturating_add(ticket.saturating_sub(self.numbering_origin.0))
    }

    /// The version with which a record is sent now.
    pub(super) fn version(&self, stored: &StoredEntry) -> Version {
        self.renewals.locked().version(stored.place, stored.entry.version)
    }

    /// Replaces the versions of the spooled records after a clock correction, as the client has
    /// done for its other writes. Returns when the replacement is synced to disk.
    pub(super) async fn renew(&self, renewal: VersionRenewal) {
        let is_empty = self.stats().points == 0;
        let all = {
            let mut all = self.renewals.locked();
            all.add(VersionRenewal { end: self.place(renewal.end), ..renewal }, is_empty);
            all.clone()
        };
        match self.submit(SpoolLogRequest::Renewed(all), 0).await {
            Ok(()) | Err(KeepError::Closed) => {}
            Err(error) => {
                let error = format!("{:#}", error.explanation());
                tracing::warn!(%error, "cannot save the new versions of spooled points; after a \
                    restart, they may overwrite newer values");
            }
        }
    }

    /// Appends the points of the write with this ticket, and returns when they are synced. The
    /// spool does not send them if `in_flight` reports that the writer's own attempt has stored
    /// them, or if the entry is marked as refused.
    pub(crate) async fn keep(
        &self,
        entry: SpoolEntry,
        ticket: u64,
        in_flight: Option<DirectWriteAck>,
    ) -> Result<(), KeepError> {
        let bytes = entry.encoded_len();
        self.submit(SpoolLogRequest::Keep { entry, place: self.place(ticket), in_flight }, bytes)
            .await
    }

    /// Reports that all records before this sequence are finished, so that their segments can be
    /// removed.
    pub(super) async fn ended(&self, floor: u64) {
        // If this fails, the next writer sends the records again, which is harmless.
        let _ = self.submit(SpoolLogRequest::Ended(floor), 0).await;
    }

    /// Saves lines that the cluster has refused permanently.
    pub(super) async fn keep_refused(&self, text: Vec<u8>) -> Result<(), KeepError> {
        let bytes = text.len();
        self.submit(SpoolLogRequest::Refused(text), bytes).await
    }

    async fn submit(&self, item: SpoolLogRequest, bytes: usize) -> Result<(), KeepError> {
        let done = self.committer.submit(item, bytes).await;
        self.publish();

        match done {
            Ok(output) => output,
            Err(SubmitError::Closed) => Err(KeepError::Closed),
            // The item may have reached the disk.
            Err(died) => {
                Err(KeepError::Io(self.directory.path.clone(), Arc::new(io::Error::other(died))))
            }
        }
    }

    /// Reads the next records. The result is empty if none are available yet.
    pub(super) async fn read(&self, mut cursor: SpoolCursor) -> (SpoolCursor, Vec<StoredEntry>) {
        let catalog = Arc::clone(&self.catalog);
        let directory = Arc::clone(&self.directory);
        let before = cursor;
        let read = self.directory.executor.run(move || {
            let stored = catalog.read(&directory, &mut cursor, READ_BYTES);
            (cursor, stored)
        });
        // The task has no result only if the runtime is shutting down.
        read.await.unwrap_or((before, Vec::new()))
    }

    /// Lets the background task send the remaining records, for at most the spool's
    /// `close_timeout`.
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

        if is_first {
            self.warn_of_rest("");
        }
    }

    /// Stops sending, because the writer was dropped.
    pub(crate) fn stop(&self) {
        if !self.stopped.is_cancelled() {
            self.stopped.cancel();
            self.warn_of_rest(" of a writer that was dropped without 'close'");
        }
    }

    fn warn_of_rest(&self, cause: &str) {
        let SpoolStats { points, .. } = self.stats();
        if points > 0 {
            let directory = self.directory.path.display();
            tracing::warn!(points, %directory, "points stay in the spool{cause}; the next writer that opens it sends them");
        }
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

impl StoredVersions for SpoolStore {
    fn renew(&self, renewal: VersionRenewal) -> BoxFuture<'_, ()> {
        Box::pin(Self::renew(self, renewal))
    }
}
