//! Fills an empty copy of a restored shard with the file of another owner, which is much faster than pulling its rows.
//!
//! Invariant: this is only a head start for [`super::bulk`]. If there is no file, or anything fails, the shard is
//! unchanged and its rows are pulled.

use std::sync::Arc;

use quorate_protocol::{hash::Slice, id::Version, restore::is_restoring};
use quorate_transport::image::Download;

use super::{
    agree::{AgreeError, ask, digests},
    fetch::Source,
    narrow::Region,
};

/// Copies the file of the first source that has one. Returns whether this node and all sources now have equal copies.
pub(super) async fn fill(sources: &[Source<'_>]) -> bool {
    let Some(Source { repairs, shard, .. }) = sources.first() else { return false };
    let snapshot = repairs.cx.routing.current();
    if !snapshot.shard(*shard).is_some_and(|place| is_restoring(&snapshot.map, place.database)) {
        return false;
    }
    for source in sources {
        match copy(source).await {
            Ok(true) => return are_equal(source, sources).await.unwrap_or(false),
            Ok(false) => {}
            Err(why) => tracing::info!(%shard, %why, "the file of a shard could not be copied"),
        }
    }
    false
}

/// Returns false if the source has no file, or this node has stored rows.
async fn copy(source: &Source<'_>) -> Result<bool, AgreeError> {
    let Source { repairs, shard, .. } = *source;
    if repairs.shards.has_runs(shard) {
        return Ok(false);
    }
    let (connection, index) = (Arc::clone(&source.connection), repairs.cx.routing.index());
    let Some(mut download) = Download::begin(connection, shard, index).await? else {
        return Ok(false);
    };
    let (image, replicas) = (*download.image(), &repairs.replicas);
    let incoming = replicas.receive_image(shard, image.bytes).await.map_err(AgreeError::Here)?;
    let Some(incoming) = incoming else { return Ok(false) };
    let mut offset = 0;
    while let Some(piece) = download.next().await? {
        let bytes = piece.len() as u64;
        let written = repairs.shards.write_image(Arc::clone(&incoming), offset, piece).await;
        written.map_err(|error| AgreeError::Here(replicas.shard_failure(&error)))?;
        source.progress.send_modify(|so_far| so_far.bytes += bytes);
        offset += bytes;
    }
    replicas.install_image(incoming, image.checksum).await.map_err(AgreeError::Here)?;
    Ok(true)
}

/// Compares the digests of whole copies, which finished shards have stored.
async fn are_equal(any: &Source<'_>, sources: &[Source<'_>]) -> Result<bool, AgreeError> {
    let region = Region { from: i64::MIN, to: i64::MAX, slice: Slice::ALL };
    let request = digests(any, region, (0, 1), Version(u64::MAX));
    let here = any.repairs.replicas.compare_of(request).await.map_err(AgreeError::Here)?;
    for source in sources {
        if ask(source, request).await? != here {
            return Ok(false);
        }
    }
    Ok(true)
}
