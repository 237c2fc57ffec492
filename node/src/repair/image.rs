//! Fills an empty copy of a finished shard with the file of another owner, which is much faster
//! than pulling its rows.
//!
//! Invariants: this is only a head start for [`super::bulk`]. If there is no file, or its transfer
//! fails, the shard is unchanged and its rows are pulled. A transfer holds only a few pieces in
//! memory, so it does not count against the limit on concurrent repairs.
//!
//! A shard is *finished* once its dense pass has rewritten it into one compact file.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use quorate_protocol::{
    code::Code,
    hash::Slice,
    id::{NodeId, ShardId, Version},
    message::{Failure, Repaired},
};
use quorate_transport::image::Download;
use tokio::sync::watch;

use super::{
    RepairService,
    fetch::SourceReplica,
    narrow::ShardRegion,
    reconcile::{ReconcileError, ask, digests},
};
use crate::shard::Incoming;

/// Copies the file of the first of `others` that has one, unless this node already has stored rows.
/// Returns whether the shard is now finished on this node, with the same values as on all of
/// `others`.
pub(super) async fn fill(
    repairs: &Arc<RepairService>,
    shard: ShardId,
    others: &[NodeId],
    progress: &watch::Sender<Repaired>,
) -> Result<bool, ReconcileError> {
    let now = repairs.cx.clocks.now().cast_signed();
    if repairs.cx.routing.current().shard(shard).is_none_or(|place| place.end > now) {
        return Ok(false);
    }

    let sources = others.iter().map(|owner| SourceReplica::reach(repairs, *owner, shard, progress));
    let sources = &try_join_all(sources).await?;
    let Some(first) = sources.first() else { return Ok(false) };
    for source in sources {
        match copy(source).await {
            Ok(true) => return are_equal(first, sources).await,
            Ok(false) => {}
            // Pulling the rows instead would take even more space.
            Err(ReconcileError::Here(full)) if full.code == Code::DiskFull => {
                return Err(ReconcileError::Here(full));
            }
            Err(why) => tracing::info!(
                %shard,
                %why,
                "cannot copy the file of a shard from another replica"
            ),
        }
    }

    // No file was copied, but this node may already have a finished one.
    let stored = repairs.shards.stored_digests(vec![shard]).await.unwrap_or_default();
    Ok(matches!(stored[..], [Some(_)]) && are_equal(first, sources).await?)
}

/// Copies the source's file. Returns false if the source has no file in a format that this node can
/// read, or if this node already has stored rows.
async fn copy(source: &SourceReplica<'_>) -> Result<bool, ReconcileError> {
    let SourceReplica { repairs, shard, .. } = *source;
    if repairs.shards.has_runs(shard) {
        return Ok(false);
    }
    let connection = Arc::clone(&source.connection);
    let index = repairs.cx.routing.index();
    let download = Download::begin(connection, shard, index).await?;
    let is_readable = |download: &Download| download.format() <= crate::shard::FORMAT;
    let Some(mut download) = download.filter(is_readable) else { return Ok(false) };

    let image = *download.image();
    let replicas = &repairs.replicas;
    let incoming =
        replicas.receive_image(shard, image.bytes).await.map_err(ReconcileError::Here)?;
    let Some(incoming) = incoming else { return Ok(false) };

    let mut offset = 0;
    while let Some(piece) = download.next().await? {
        let bytes = piece.len() as u64;
        // The next piece is requested only after this one is stored, so throttling the writes also
        // throttles the download.
        repairs.store_piece(&incoming, offset, piece).await.map_err(ReconcileError::Here)?;
        source.progress.send_modify(|so_far| so_far.bytes += bytes);
        offset += bytes;
    }
    replicas.install_image(incoming, image.checksum).await.map_err(ReconcileError::Here)?;
    Ok(true)
}

impl RepairService {
    /// Writes a piece of a file that this node receives. The writes are throttled while clients
    /// write.
    pub(crate) async fn store_piece(
        &self,
        incoming: &Arc<Incoming>,
        mut offset: u64,
        piece: Bytes,
    ) -> Result<(), Failure> {
        let mut chunks = self.pacer.chunks(piece);
        loop {
            let (chunk, is_last) = chunks.next().await;
            let bytes = chunk.len() as u64;
            let sync = chunks.is_paced();
            let written = self.shards.write_image(Arc::clone(incoming), offset, chunk, sync).await;
            written.map_err(|error| self.replicas.shard_failure(&error))?;
            if is_last {
                return Ok(());
            }
            offset += bytes;
        }
    }
}

/// Compares the digests of whole copies, which finished shards have stored.
async fn are_equal(
    any: &SourceReplica<'_>,
    sources: &[SourceReplica<'_>],
) -> Result<bool, ReconcileError> {
    let region = ShardRegion { from: i64::MIN, to: i64::MAX, slice: Slice::ALL };
    let request = digests(any, region, 0, 1, Version(u64::MAX));
    let here = any.repairs.replicas.compare_of(request).await.map_err(ReconcileError::Here)?;
    for source in sources {
        if ask(source, request).await? != here {
            return Ok(false);
        }
    }
    Ok(true)
}
