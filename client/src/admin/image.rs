//! Copies one node's data of a shard out of the cluster or into it: as the file of a finished
//! shard, or as rows.
//!
//! Invariant: rows keep their versions, so later writes win over them. These calls change only the
//! copy of the node that they name.

use std::{sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::{
    boxed,
    code::Code,
    frame::MAX_PAYLOAD,
    id::{NodeId, ShardId},
    message::{Image, Ingest},
};
use quorate_transport::{
    connection::Connection,
    image::{Download, Upload, exchange_patiently},
};
use tokio::time::Instant;

use super::{Admin, node_error};
use crate::error::Error;

/// How long a node may take to store one frame of uploaded rows. This includes the time that it
/// waits for its compaction to catch up.
const INGEST_TIMEOUT: Duration = Duration::from_secs(300);

/// A download of a shard's file from a node; see [`Admin::download_image`].
#[derive(Debug)]
pub struct ImageDownload {
    node: String,
    download: Download,
}

impl ImageDownload {
    /// The length and the checksum of the file, and the digest of its values.
    #[must_use]
    pub const fn image(&self) -> &Image {
        self.download.image()
    }

    /// The format of the file. Before you upload it, pass this to [`Admin::check_shard_format`].
    #[must_use]
    pub const fn format(&self) -> u32 {
        self.download.format()
    }

    /// Returns the next piece of the file, or `None` after the last. The last piece comes only if
    /// the whole file matches its checksum.
    ///
    /// # Errors
    /// [`Code::NotReady`] if the file has changed since the download began. [`Error::Unreachable`]
    /// if the node is lost.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        self.download.next().await.map_err(|error| node_error(&self.node, error))
    }
}

/// An upload of a shard's file to a node; see [`Admin::upload_image`].
#[derive(Debug)]
pub struct ImageUpload {
    node: String,
    upload: Upload,
}

impl ImageUpload {
    /// Sends the next bytes of the file. Pieces of 1 MiB are the cheapest.
    ///
    /// # Errors
    /// The node is lost, or has refused an earlier piece. The upload must begin again.
    ///
    /// # Cancel safety
    /// Not cancel safe. A cancelled call may have sent a part of the bytes, so begin the upload
    /// again.
    #[boxed]
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        self.upload.write(bytes).await.map_err(|error| node_error(&self.node, error))
    }

    /// Has the node verify the file, and install it as its copy of the shard. Without this call,
    /// the shard does not change.
    ///
    /// # Errors
    /// [`Code::Corrupt`] if the file is damaged or does not belong into the shard,
    /// [`Code::ClockSkew`] if it has versions from the future, and [`Code::AlreadyExists`] if the
    /// shard has stored rows meanwhile.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may still install the file. It installs all of it or
    /// nothing.
    #[boxed]
    pub async fn finish(self) -> Result<(), Error> {
        self.upload.finish().await.map_err(|error| node_error(&self.node, error))
    }
}

#[doc(hidden)]
impl Admin<'_> {
    /// Begins to download one node's file of a shard. The node first reads and verifies the whole
    /// file. Returns `None` if the node has not yet rewritten the shard into its final, compact
    /// file. The shard must then be read as rows.
    ///
    /// # Errors
    /// As [`Self::shard_digest`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn download_image(
        self,
        shard: ShardId,
        node: NodeId,
    ) -> Result<Option<ImageDownload>, Error> {
        let deadline = Instant::now() + self.core.config.connect_timeout;
        let connection = self.core.dialled_connection(node, deadline).await?;
        let begun = Download::begin(connection, shard, self.core.topology.map().index).await;
        let node = self.core.name_of(node);
        let download = begun.map_err(|error| node_error(&node, error))?;
        Ok(download.map(|download| ImageDownload { node, download }))
    }

    /// Begins to upload a file of `bytes` into one node's copy of a shard. Returns `None` if that
    /// copy has stored rows, for example from an earlier upload. The node must
    /// [take the file's format](Self::check_shard_format).
    ///
    /// # Errors
    /// As [`Self::shard_digest`], and [`Code::DiskFull`] if the node has too little disk space for
    /// the file.
    ///
    /// # Cancel safety
    /// Cancel safe. The shard does not change before the upload is finished.
    #[boxed]
    pub async fn upload_image(
        self,
        shard: ShardId,
        node: NodeId,
        bytes: u64,
    ) -> Result<Option<ImageUpload>, Error> {
        let connection = self.connection_for_backups(node).await?;
        let begun = Upload::begin(connection, shard, self.core.topology.map().index, bytes).await;
        let node = self.core.name_of(node);
        let upload = begun.map_err(|error| node_error(&node, error))?;
        Ok(upload.map(|upload| ImageUpload { node, upload }))
    }

    /// Adds rows to one node's copy of a shard, durably. Each entry is a series key and an encoded
    /// [`Rows`](quorate_protocol::rows::Rows) that fits into a frame. The call can be repeated
    /// after a failure.
    ///
    /// # Errors
    /// As [`Self::shard_digest`], or the rows do not belong into the shard.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    #[boxed]
    pub async fn ingest_rows(
        self,
        shard: ShardId,
        node: NodeId,
        mut entries: &[(Bytes, Bytes)],
    ) -> Result<(), Error> {
        let connection = self.connection_for_backups(node).await?;
        let request = Ingest { shard, meta_index: self.core.topology.map().index };
        while !entries.is_empty() {
            let payload = take_frame(&mut entries)?;
            let done = exchange_patiently(&connection, &request, payload, INGEST_TIMEOUT).await;
            done.map_err(|error| node_error(&self.core.name_of(node), error))?;
        }
        Ok(())
    }

    /// Returns the connection to a node, which is dialled if necessary.
    pub(super) async fn connection_for_backups(
        self,
        node: NodeId,
    ) -> Result<Arc<Connection>, Error> {
        let deadline = Instant::now() + self.core.config.connect_timeout;
        self.core.dialled_connection(node, deadline).await
    }
}

/// Encodes as many of the first entries as fit into a frame, and removes them from the list.
fn take_frame(entries: &mut &[(Bytes, Bytes)]) -> Result<Bytes, Error> {
    let mut payload = BytesMut::new();
    while let [(key, block), rest @ ..] = *entries
        && payload.len() + 8 + key.len() + block.len() <= MAX_PAYLOAD
    {
        for piece in [key, block] {
            payload.put_u32_le(piece.len() as u32);
            payload.put_slice(piece);
        }
        *entries = rest;
    }
    if payload.is_empty() {
        let detail =
            format!("a block of rows exceeds the limit of {MAX_PAYLOAD} bytes for one block");
        return Err(Error::refused(Code::TooLarge, detail));
    }
    Ok(payload.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_fill_frames_and_one_that_fits_none_is_refused() {
        let entry = |bytes| (Bytes::from_static(b"m"), Bytes::from(vec![0; bytes]));
        let all = [entry(MAX_PAYLOAD - 19), entry(1), entry(1), entry(MAX_PAYLOAD)];
        let mut left = &all[..];
        assert_eq!(take_frame(&mut left).unwrap().len(), MAX_PAYLOAD);
        assert_eq!(take_frame(&mut left).unwrap(), b"\x01\0\0\0m\x01\0\0\0\0"[..]);
        assert_eq!(take_frame(&mut left).unwrap_err().code(), Code::TooLarge);
    }
}
