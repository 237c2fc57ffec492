//! Answers the ops of backups and restores: images of shards, rows with their versions, and the
//! export of the metadata.
//!
//! Invariants: a node has at most [`MAX_UPLOADS`] unfinished uploads, one for each shard, and
//! deletes those that get no more pieces. While clients write, pieces are throttled by
//! [`crate::replica::pace`]. A peer is offered no image of a format that it does not know.
//!
//! An *image* is the file of a finished shard, and travels in *pieces*. A backup describes an image
//! and then reads its pieces. A restore begins an upload, writes the pieces, and installs the
//! image.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    encoding,
    id::ShardId,
    message::{
        BeginUpload, DescribeImage, Failure, IMAGE_PIECE, ImageDescribed, ImageInstalled,
        ImageRead, ImageWritten, Ingest, Ingested, InstallImage, MetaExport, MetaExported, Notice,
        RaftRole, ReadImage, UploadBegun, WriteImage,
    },
    restore::Metadata,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use super::NodeServices;
use crate::{meta::unfinished_restore, notice::notice, session::ReplySink, shard::Incoming};

/// The most uploads that hold disk space at once.
const MAX_UPLOADS: usize = 64;
/// An upload that gets no piece for this long is deleted. An upload whose shard was dropped is
/// deleted within a tenth of that time.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a request for an image waits for the purge of its shard. Most purges only find that
/// there is nothing to do.
const PURGE_WAIT: Duration = Duration::from_secs(10);

const BYTES_COUNTER: &str = "quorate_image_bytes_total";

/// The transfers of images in which this node takes part.
pub(crate) struct ImageTransfers {
    /// Limits the pieces that were read and are not handed to their connections yet.
    pieces: Semaphore,
    uploads: Mutex<BTreeMap<ShardId, RunningUpload>>,
}

struct RunningUpload {
    number: u64,
    incoming: Arc<Incoming>,
    used: Instant,
}

impl ImageTransfers {
    pub(crate) fn new(pieces: usize) -> Self {
        Self { pieces: Semaphore::new(pieces), uploads: Mutex::default() }
    }

    /// The file of an upload, which counts as used now.
    fn find(&self, shard: ShardId, number: u64) -> Option<Arc<Incoming>> {
        let mut uploads = self.uploads.locked();
        let upload = uploads.get_mut(&shard).filter(|upload| upload.number == number)?;
        upload.used = Instant::now();
        Some(Arc::clone(&upload.incoming))
    }

    /// Forgets an upload if `is_over` holds for it. Returns whether it remains.
    fn end_if(
        &self,
        shard: ShardId,
        number: u64,
        is_over: impl Fn(&RunningUpload) -> bool,
    ) -> bool {
        let mut uploads = self.uploads.locked();
        match uploads.get(&shard).filter(|upload| upload.number == number).map(is_over) {
            Some(true) => uploads.remove(&shard).is_none(),
            Some(false) => true,
            None => false,
        }
    }
}

type ImageOpResult<R> = Result<(R, Bytes), Failure>;

impl NodeServices {
    /// Describes the shard's image, if it has one. A format after the first is named in the
    /// payload.
    pub(super) async fn describe_image(
        &self,
        request: DescribeImage,
    ) -> ImageOpResult<ImageDescribed> {
        self.cx.held(request.shard, request.meta_index).await?;

        let until = Instant::now() + PURGE_WAIT;
        while self.shards.unpurged(request.shard).is_some() && Instant::now() < until {
            sleep(PURGE_WAIT / 100).await;
        }

        let image = self.shards.describe_image(request.shard).await;
        let image = image.map_err(|error| self.replicas.scan_failure(&error))?;
        let format = self.shards.format(request.shard).await;
        match image.map(|_| format) {
            None | Some(1) => Ok((ImageDescribed { image }, Bytes::new())),
            Some(later) => Ok((ImageDescribed { image }, later.to_le_bytes().to_vec().into())),
        }
    }

    pub(super) async fn read_image(&self, request: ReadImage, mut reply: ReplySink) {
        let ReadImage { shard, stamp, offset, length } = request;
        if length > IMAGE_PIECE {
            let detail = format!("a chunk of an upload has at most {IMAGE_PIECE} bytes");
            return reply.fail(self.cx.failure(Code::TooLarge, detail)).await;
        }
        // The semaphore is never closed.
        let _permit = self.transfers.pieces.acquire().await;
        let mut chunks = match self.shards.read_image(shard, stamp, (offset, length)).await {
            Ok(piece) => self.repairs.pacer.chunks(piece),
            Err(error) => return reply.fail(self.replicas.shard_failure(&error)).await,
        };
        metrics::counter!(BYTES_COUNTER, "way" => "out").increment(length.into());
        loop {
            let (chunk, is_last) = chunks.next().await;
            if is_last {
                return reply.send(&ImageRead {}, chunk).await;
            }
            if reply.more(&ImageRead {}, chunk).await.is_err() {
                return;
            }
        }
    }

    /// Reserves space for an image, and returns the number of the upload. There is none if the
    /// shard already has stored rows.
    pub(super) async fn begin_upload(
        self: &Arc<Self>,
        request: BeginUpload,
    ) -> ImageOpResult<UploadBegun> {
        let BeginUpload { shard, meta_index, bytes } = request;
        self.cx.owned(shard, meta_index).await?;
        // Delete the file of an interrupted upload first, because the new one needs its space.
        self.transfers.uploads.locked().remove(&shard);
        let Some(incoming) = self.replicas.receive_image(shard, bytes).await? else {
            return Ok((UploadBegun { upload: None }, Bytes::new()));
        };

        // Using the time as the number keeps it distinct from those of uploads before a restart.
        let number = self.cx.env.clock.wall_ns();
        let mut uploads = self.transfers.uploads.locked();
        if uploads.len() >= MAX_UPLOADS {
            return Err(self.cx.failure(
                Code::Busy,
                format!("the limit of {MAX_UPLOADS} open uploads is reached"),
            ));
        }
        uploads.insert(shard, RunningUpload { number, incoming, used: Instant::now() });

        // This task deletes the upload if it is abandoned, or its shard is dropped.
        let services = Arc::clone(self);
        self.cx.spawn(async move {
            let is_over = |upload: &RunningUpload| {
                upload.used.elapsed() >= UPLOAD_IDLE_TIMEOUT
                    || services.cx.routing.current().shard(shard).is_none()
            };
            while services.transfers.end_if(shard, number, is_over) {
                sleep(UPLOAD_IDLE_TIMEOUT / 10).await;
            }
        });
        Ok((UploadBegun { upload: Some(number) }, Bytes::new()))
    }

    pub(super) async fn write_image(
        &self,
        request: WriteImage,
        piece: Bytes,
    ) -> ImageOpResult<ImageWritten> {
        let incoming = self.upload(request.shard, request.upload)?;
        let bytes = piece.len();
        self.repairs.store_piece(&incoming, request.offset, piece).await?;
        metrics::counter!(BYTES_COUNTER, "way" => "in").increment(bytes as u64);
        Ok((ImageWritten {}, Bytes::new()))
    }

    pub(super) async fn install_image(
        &self,
        request: InstallImage,
    ) -> ImageOpResult<ImageInstalled> {
        let incoming = self.upload(request.shard, request.upload)?;
        self.transfers.end_if(request.shard, request.upload, |_| true);
        self.replicas.install_image(incoming, request.checksum).await?;
        Ok((ImageInstalled {}, Bytes::new()))
    }

    /// The file of an open upload, or the failure that tells the client to begin again.
    fn upload(&self, shard: ShardId, number: u64) -> Result<Arc<Incoming>, Failure> {
        self.transfers.find(shard, number).ok_or_else(|| {
            let detail = format!(
                "the upload to shard {shard} has ended, because the node has restarted or another upload has begun; \
                 help: begin again"
            );
            self.cx.failure(Code::NotReady, detail)
        })
    }

    pub(super) async fn ingest(&self, request: Ingest, rows: Bytes) -> ImageOpResult<Ingested> {
        self.cx.owned(request.shard, request.meta_index).await?;
        self.repairs.ingest(request.shard, rows).await?;
        Ok((Ingested {}, Bytes::new()))
    }

    pub(super) async fn meta_export(&self, request: MetaExport) -> ImageOpResult<MetaExported> {
        let snapshot = self.cx.snapshot_for(request.meta_index).await;
        snapshot.map_err(|code| self.cx.failure(code, ""))?;
        // The snapshot is replaced only when the map's index changes, which the progress of
        // continuous queries does not do. So use the newest map.
        let map = &self.map_with_renewals();

        let metadata = Metadata::of(map).with_query_states(map, self.cx.version_now().0);

        let payload = encoding::to_vec(&(
            &metadata,
            &map.not_whole,
            &metadata.schemas,
            &metadata.definitions,
            &metadata.query_states,
        ));
        let payload = payload.map_err(|why| self.cx.failure(Code::Internal, why.to_string()))?;
        Ok((MetaExported {}, payload.into()))
    }

    /// Reports an unfinished restore, which holds disk space and a database name. Only the leader
    /// reports it, so that the notice appears once.
    pub(crate) fn restore_notice(&self) -> Option<Notice> {
        let map = self.cx.meta.map();
        let detail =
            map.databases.iter().find_map(|database| unfinished_restore(&map, database.id))?;
        (self.cx.meta.role() == RaftRole::Leader).then(|| notice("restoring", false, detail))
    }
}
