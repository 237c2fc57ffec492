//! Sends the backup's files of one shard to the shard's first owner, during a restore. An *image*,
//! which is a node's file of a finished shard, is uploaded whole. A rows file is sent in batches of
//! rows.
//!
//! Invariant: the owner stores nothing of a file before that whole file has matched its checksum.
//! So a damaged file leaves no trace, and the restore can continue from an intact copy of the
//! backup.

use std::{io::BufReader, sync::Arc};

use quorate_client::{admin::RestoredShard, error::Code, transport::backoff::TransferProgress};
use quorate_protocol::id::ShardId;
use xxhash_rust::xxh3::Xxh3;

use crate::{
    directory::{BackupDirectory, CHUNK_BYTES},
    error::Error,
    format::{DataFileKind, FileFingerprint, RowsFileEntry, ShardFileIndex, rows::read_entries},
    transfer::TransferRun,
};

/// Rows are sent in batches of this size. The node writes a run for each frame, and a batch usually
/// fits into one.
const BATCH_BYTES: usize = 3 << 20;

/// Loads a shard, and returns its new id. Data that an earlier attempt has stored does no harm.
pub(super) async fn load(
    run: &TransferRun,
    directory: &Arc<BackupDirectory>,
    shard: RestoredShard,
    index: &ShardFileIndex,
) -> Result<ShardId, Error> {
    match index {
        ShardFileIndex::Image { file, format, .. } => {
            let progress = TransferProgress::default();
            let attempt = || upload(run, directory, shard, *file, *format, &progress);
            run.retry_transfer(&progress, attempt).await?;
        }
        ShardFileIndex::Rows(pieces) => {
            for piece in pieces {
                ingest(run, directory, shard, piece).await?;
            }
        }
    }
    Ok(shard.id)
}

/// Streams an image to the owner, and finishes the upload only if the checksum matches.
async fn upload(
    run: &TransferRun,
    directory: &Arc<BackupDirectory>,
    shard: RestoredShard,
    fingerprint: FileFingerprint,
    format: u32,
    progress: &TransferProgress,
) -> Result<(), Error> {
    // Only one node was asked when the restore was prepared.
    run.client.admin().check_shard_format(format, Some(shard.owner)).await?;
    let name = fingerprint.name(shard.source, DataFileKind::Image);
    let upload = run.client.admin().upload_image(shard.id, shard.owner, fingerprint.bytes).await?;
    let Some(mut upload) = upload else { return Ok(()) };

    let mut source =
        (directory.run(move |directory| directory.open(name)).await?, Box::new(Xxh3::new()));
    let mut position = 0;
    loop {
        let read = move |directory: &Arc<BackupDirectory>| {
            let (file, mut hash) = source;
            let chunk = directory.chunk(name, &file)?;
            hash.update(&chunk);
            Ok((chunk, (file, hash)))
        };
        let chunk;
        (chunk, source) = directory.run(read).await?;

        if chunk.is_empty() {
            directory.verify_checksum(name, source.1.digest128())?;
            return match upload.finish().await {
                // The node has meanwhile installed the upload of a run that was killed.
                Err(error) if error.code() == Code::AlreadyExists => Ok(()),
                other => Ok(other?),
            };
        }

        let bytes = chunk.len();
        upload.write(chunk.into()).await?;
        run.count_and_throttle(bytes).await;
        position += bytes as u64;
        progress.reach(position);
    }
}

/// Checks a whole rows file against its checksum, and then sends its current rows to the owner.
async fn ingest(
    run: &TransferRun,
    directory: &Arc<BackupDirectory>,
    shard: RestoredShard,
    piece: &RowsFileEntry,
) -> Result<(), Error> {
    let name = piece.file.name(shard.source, DataFileKind::Rows);
    let piece = piece.clone();
    let open = move |directory: &Arc<BackupDirectory>| {
        directory.check(name, |_| {})?;
        Ok((BufReader::with_capacity(CHUNK_BYTES, directory.open(name)?), piece))
    };
    let mut source = directory.run(open).await?;
    loop {
        let read = move |directory: &Arc<BackupDirectory>| {
            let (mut file, piece) = source;
            let entries = read_entries(&mut file, &piece, BATCH_BYTES);
            Ok((entries.map_err(Error::reading(&directory.path(name)))?, (file, piece)))
        };
        let entries;
        (entries, source) = directory.run(read).await?;
        if entries.is_empty() {
            return Ok(());
        }
        run.retry(|| run.client.admin().ingest_rows(shard.id, shard.owner, &entries)).await?;
        run.count_and_throttle(entries.iter().map(|(key, block)| key.len() + block.len()).sum())
            .await;
    }
}
