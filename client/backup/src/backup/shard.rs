//! Brings the backup's copy of one shard up to date.
//!
//! If a quorum of the owners agrees on a finished shard, the shard's file is downloaded from one of
//! them. Any other shard is copied as rows that are read at quorum. An index is written after each
//! file, so that the next attempt or run can build on it.
//!
//! Invariant: earlier files are reused only for the values that a quorum of the owners has
//! confirmed in this run. The exception is a shard that is known to be lost or cannot be read: it
//! may keep its earlier files.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_client::{
    Level, admin::ImageDownload, read::StoredRows, transport::backoff::TransferProgress,
};
use quorate_protocol::{
    aggregate::Windows,
    id::{NodeId, ShardId},
    rows::{Rows, digest::Sum},
};

use super::{owners::ShardReplicas, plan};
use crate::{
    directory::{BackupDirectory, DraftFile, blocking},
    error::{Error, or_damage},
    format::{
        DataFileKind, FileFingerprint, FileName, RowsFileEntry, ShardEntry, ShardFileIndex,
        rows::RowsFileEncoder,
    },
    transfer::TransferRun,
};

/// Rows are handed to another thread when they take this much memory.
const BATCH_BYTES: usize = 2 << 20;

/// The directory that a run writes to.
pub(super) struct BackupTarget {
    pub(super) directory: Arc<BackupDirectory>,
    /// The number of the new snapshot.
    pub(super) number: u64,
    /// The newest index of each shard when the run began. An interrupted run may have written it.
    newest_indexes: BTreeMap<ShardId, ShardEntry>,
}

impl BackupTarget {
    pub(super) fn new(directory: Arc<BackupDirectory>) -> Result<Self, Error> {
        let next = directory.snapshots()?.last().map_or(1, |last| last.saturating_add(1));
        let mut newest = BTreeMap::new();
        // The indexes of a shard come in the order of their numbers.
        for FileName { shard, kind, checksum } in directory.files()? {
            if let DataFileKind::Index(number) = kind {
                newest.insert(shard, ShardEntry { shard, number, checksum, is_exact: true });
            }
        }
        // If manifests were removed by hand, a snapshot must still never name an index with a
        // higher number than its own.
        let number = newest.values().map(|entry| entry.number).fold(next, u64::max);
        Ok(Self { directory, number, newest_indexes: newest })
    }
}

/// A shard whose copy is as up to date as this run can make it.
pub(super) struct CopiedShard {
    pub(super) entry: ShardEntry,
    pub(super) values: u64,
    pub(super) bytes: u64,
    /// Whether the copy may lack values, because the cluster has lost them or the shard could not
    /// be read.
    pub(super) is_lost: bool,
    /// The last failure, if the run has given up reading the shard.
    pub(super) read_failure: Option<quorate_client::Error>,
}

/// Copies the changes of a shard. `earlier` is the result of an earlier pass. Returns `None` if the
/// shard is gone.
pub(super) async fn copy(
    run: &TransferRun,
    target: &BackupTarget,
    shard: ShardId,
    earlier: Option<CopiedShard>,
) -> Result<Option<CopiedShard>, Error> {
    let entry =
        earlier.map(|copied| copied.entry).or_else(|| target.newest_indexes.get(&shard).copied());
    let (saved, index) = target.directory.run(move |directory| load(directory, entry)).await?;
    let before = index.clone();
    let mut retries = run.retries_of_shard();
    let mut copy = ShardCopy { run, target, shard, saved, index, progress: Default::default() };

    while let Some(replicas) = ShardReplicas::of(&run.client, shard) {
        let (is_lost, unread) = match copy.attempt(&replicas).await {
            Ok(is_lost) => (is_lost, None),
            Err(Error::Cluster(_)) if ShardReplicas::of(&run.client, shard).is_none() => break,
            // Waiting would not help, and the other shards must still be saved.
            Err(Error::Cluster(_)) if replicas.are_too_few_sound().await => {
                copy.copy_remains(replicas).await?;
                (true, None)
            }
            Err(error) => match run.wait(&mut retries, &copy.progress, error).await {
                Ok(()) => continue,
                Err(Error::Cluster(error)) => (true, Some(error)),
                Err(other) => return Err(other),
            },
        };

        if unread.is_some() {
            run.halve_shard_patience();
            // An attempt drops the files of changed times before it has their replacements, so fall
            // back to the earlier index.
            if copy.index.sum().values < before.sum().values {
                copy.index = before;
            }
        }

        let bytes = copy.index.files(shard).iter().map(|(_, bytes)| bytes).sum();
        let entry = copy.save().await?;
        let values = copy.index.sum().values;
        return Ok(Some(CopiedShard { entry, values, bytes, is_lost, read_failure: unread }));
    }
    Ok(None)
}

/// The index that the directory has on disk for a shard, with its entry, if there is one.
type SavedShardIndex = Option<(ShardEntry, ShardFileIndex)>;

/// Reads an index, and also returns that index without the files that are missing. Damaged or
/// missing data is copied again.
fn load(
    directory: &BackupDirectory,
    entry: Option<ShardEntry>,
) -> Result<(SavedShardIndex, ShardFileIndex), Error> {
    let empty = ShardFileIndex::Rows(Vec::new());
    let Some(entry) = entry else { return Ok((None, empty)) };
    let Ok(index) = or_damage(directory.index(entry.index()))? else { return Ok((None, empty)) };
    let is_there = |file: &FileFingerprint, kind| {
        directory.check_length(file.name(entry.shard, kind), file.bytes).is_ok()
    };
    let usable = match index.clone() {
        ShardFileIndex::Image { file, .. } if !is_there(&file, DataFileKind::Image) => empty,
        ShardFileIndex::Rows(pieces) => ShardFileIndex::Rows(
            pieces.into_iter().filter(|piece| is_there(&piece.file, DataFileKind::Rows)).collect(),
        ),
        image => image,
    };
    Ok((Some((entry, index)), usable))
}

struct ShardCopy<'a> {
    run: &'a TransferRun,
    target: &'a BackupTarget,
    shard: ShardId,
    saved: SavedShardIndex,
    /// The files that the directory has for the shard.
    index: ShardFileIndex,
    /// Its position is the bytes of the shard's files, with the one that is being written.
    progress: TransferProgress,
}

impl ShardCopy<'_> {
    /// Updates the index, and returns whether the shard is lost. The loss is checked last, because
    /// reading may reveal damage.
    async fn attempt(&mut self, replicas: &ShardReplicas<'_>) -> Result<bool, Error> {
        let earlier = self.index.clone();
        self.update(replicas).await?;

        // An empty copy replaces the earlier files only if the shard is certainly not lost.
        let is_lost = replicas.answers_despite_loss().await;
        if self.index.sum().values == 0 && !matches!(is_lost, Ok(false)) {
            self.index = earlier;
        }
        Ok(is_lost?)
    }

    /// Copies what is left of a lost shard that has a single owner, because it still takes writes.
    /// The earlier files stay if that owner has nothing, or cannot be read.
    async fn copy_remains(&mut self, replicas: ShardReplicas<'_>) -> Result<(), Error> {
        let Some(only_copy) = replicas.only_copy() else { return Ok(()) };
        let earlier = self.index.clone();
        match self.update(&only_copy).await {
            Ok(()) if self.index.sum().values > 0 => {}
            Ok(()) | Err(Error::Cluster(_)) => self.index = earlier,
            Err(other) => return Err(other),
        }
        Ok(())
    }

    async fn update(&mut self, replicas: &ShardReplicas<'_>) -> Result<(), Error> {
        // Nodes store the digest of a finished shard. For any other one it would cost a further
        // read of all values.
        let has_ended = replicas.times.end <= self.run.now_ns().cast_signed();
        if (has_ended || matches!(self.index, ShardFileIndex::Image { .. }))
            && let Some((sum, holders)) = replicas.agreed_digest().await?
            && (sum == self.index.sum() || self.copy_image(sum, holders).await?)
        {
            return Ok(());
        }
        self.copy_rows(replicas).await
    }

    /// Downloads the *image*, which is a node's file of the finished shard. Returns whether one of
    /// the `holders` has supplied a file with this digest.
    async fn copy_image(&mut self, sum: Sum, mut holders: Vec<NodeId>) -> Result<bool, Error> {
        // Different shards begin with different owners, so that all nodes share the work.
        let first = (self.shard.0 as usize).checked_rem(holders.len()).unwrap_or(0);
        holders.rotate_left(first);
        let client = self.run.client.clone();
        client.admin().sort_for_reading(&mut holders);
        let has_choice = holders.len() > 1;

        for node in holders {
            let downloaded = tokio::select! {
                biased;
                _ = client.admin().stalled(node), if has_choice => continue,
                downloaded = self.download(node, sum) => downloaded,
            };
            match downloaded {
                Ok(Some(image)) => {
                    self.index = image;
                    return Ok(true);
                }
                // If the failure persists, the fallback of reading rows reports it.
                Ok(None) | Err(Error::Cluster(_)) => {}
                Err(other) => return Err(other),
            }
        }
        Ok(false)
    }

    async fn download(&self, node: NodeId, sum: Sum) -> Result<Option<ShardFileIndex>, Error> {
        let shard = self.shard;
        let download = self.run.client.admin().download_image(shard, node).await?;
        let has_sum = |download: &ImageDownload| {
            Sum { values: download.image().values, digest: download.image().digest } == sum
        };
        let Some(mut download) = download.filter(has_sum) else { return Ok(None) };

        let mut draft = self.target.directory.run(BackupDirectory::draft).await?;
        let mut position = 0;
        while let Some(chunk) = download.next().await? {
            let bytes = chunk.len();
            draft = blocking(move || draft.write(&chunk).map(|()| draft)).await?;
            self.run.count_and_throttle(bytes).await;
            position += bytes as u64;
            self.progress.reach(position);
        }
        let file = blocking(move || draft.publish(shard, DataFileKind::Image)).await?;
        Ok(Some(ShardFileIndex::Image { file, sum, format: download.format() }))
    }

    /// Copies the changed time ranges as rows files, and saves the index after each file.
    async fn copy_rows(&mut self, replicas: &ShardReplicas<'_>) -> Result<(), Error> {
        let mut pieces = match &self.index {
            ShardFileIndex::Rows(pieces) => pieces.clone(),
            ShardFileIndex::Image { .. } => Vec::new(),
        };
        let grid = plan::bucket_grid(&replicas.span().await?, &pieces);
        let digests: Vec<_> =
            replicas.digests(grid).await?.into_iter().map(|(_, buckets)| buckets).collect();
        for times in plan::plan(&mut pieces, grid, &digests, replicas.quorum()) {
            let position = pieces.iter().map(|piece| piece.file.bytes).sum();
            pieces.extend(self.copy_piece(times, replicas.level, grid, position).await?);
            self.index = ShardFileIndex::Rows(pieces.clone());
            self.save().await?;
        }
        self.index = ShardFileIndex::Rows(pieces);
        Ok(())
    }

    /// Writes the rows of these times to a file, unless there are none. `position` is the bytes of
    /// the shard's other files.
    async fn copy_piece(
        &self,
        times: Range<i64>,
        level: Level,
        grid: Windows,
        mut position: u64,
    ) -> Result<Option<RowsFileEntry>, Error> {
        let shard = self.shard;
        let mut rows = self.run.client.stored_rows(shard, times, level)?.in_bundles();
        let mut file = RowsFile {
            draft: self.target.directory.run(BackupDirectory::draft).await?,
            encoder: RowsFileEncoder::new(grid),
        };
        while let Some(batch) = next_batch(&mut rows).await? {
            let bytes;
            (bytes, file) = blocking(move || Ok((file.append(&batch)?, file))).await?;
            self.run.count_and_throttle(bytes).await;
            position += bytes as u64;
            self.progress.reach(position);
        }
        blocking(move || file.publish(shard)).await
    }

    /// Writes the index if it has changed.
    async fn save(&mut self) -> Result<ShardEntry, Error> {
        let shard = self.shard;
        let number = self.target.number;
        let index = self.index.clone();
        let superseded = match &self.saved {
            Some((entry, saved)) if *saved == index => return Ok(*entry),
            // No snapshot can name an index that was written for the one that is being made.
            Some((entry, _)) if entry.number == number => Some(entry.index()),
            _ => None,
        };
        let write = move |directory: &Arc<BackupDirectory>| {
            let checksum = directory.write_index(shard, number, &index)?;
            superseded.map_or(Ok(()), |name| directory.remove(name))?;
            Ok((ShardEntry { shard, number, checksum, is_exact: true }, index))
        };
        Ok(self.saved.insert(self.target.directory.run(write).await?).0)
    }
}

/// The next few series, or `None` after the last.
async fn next_batch(rows: &mut StoredRows) -> Result<Option<Vec<(Bytes, Rows)>>, Error> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while bytes < BATCH_BYTES
        && let Some((key, series)) = rows.next().await?
    {
        bytes += key.len() + series.approximate_bytes();
        batch.push((key, series));
    }
    Ok((!batch.is_empty()).then_some(batch))
}

/// A rows file that is being written. Its methods block.
struct RowsFile {
    draft: DraftFile,
    encoder: RowsFileEncoder,
}

impl RowsFile {
    /// Returns the number of bytes that were written.
    fn append(&mut self, batch: &[(Bytes, Rows)]) -> Result<usize, Error> {
        let mut entries = Vec::new();
        for (key, rows) in batch {
            self.encoder.add(key, rows, &mut entries);
        }
        self.draft.write(&entries).map(|()| entries.len())
    }

    fn publish(self, shard: ShardId) -> Result<Option<RowsFileEntry>, Error> {
        if self.encoder.is_empty() {
            return Ok(None);
        }
        Ok(Some(self.encoder.finish(self.draft.publish(shard, DataFileKind::Rows)?)))
    }
}
