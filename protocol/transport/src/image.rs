//! Downloads the file of a finished shard from a node, or uploads it to one, in pieces with a
//! sliding window.
//!
//! Invariants: a transfer has at most `PIECES_IN_FLIGHT` pieces in memory. Each piece is a request
//! of the lowest priority, and a task reads its answer at once, so that the node never mistakes a
//! slow caller for a stalled peer. A download yields its last piece only if the whole file matches
//! the checksum that the node has computed. Dropping a transfer ends it.

use std::{collections::VecDeque, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    boxed,
    code::Code,
    frame::MAX_PAYLOAD,
    id::{MetaIndex, ShardId},
    message::{
        BeginUpload, DescribeImage, Failure, IMAGE_PIECE, Image, InstallImage, ReadImage, Request,
        WriteImage,
    },
};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use xxhash_rust::xxh3::Xxh3Default;

use crate::{
    backoff::Backoff,
    connection::{Connection, Lost, Reply, RequestError},
};

/// The number of pieces that are on their way at once. By default, a connection has room for four
/// such uploads.
const PIECES_IN_FLIGHT: usize = 4;
/// How long one piece may take, including its wait behind the others on a slow link.
const PIECE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a node may take to verify a file at low priority. A node that has died is noticed much
/// sooner.
const VERIFY_TIMEOUT: Duration = Duration::from_hours(1);
/// The first and the longest pause before a busy node is asked again. It grows, because each
/// attempt sends the payload.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The requests that are on their way, oldest first.
#[derive(Default)]
struct TransferWindow(VecDeque<AbortOnDropHandle<Result<Bytes, RequestError>>>);

impl TransferWindow {
    fn is_full(&self) -> bool {
        self.0.len() >= PIECES_IN_FLIGHT
    }

    fn send<R>(&mut self, connection: &Arc<Connection>, request: R, payload: Bytes)
    where
        R: Request<Reply: Send> + Send + Sync + 'static,
    {
        let connection = Arc::clone(connection);
        self.0.push_back(AbortOnDropHandle::new(tokio::spawn(async move {
            let reply = exchange_patiently(&connection, &request, payload, PIECE_TIMEOUT).await;
            reply.map(|(_, payload)| payload)
        })));
    }

    /// The payload of the oldest request's answer, or `None` if no request is left. This method is
    /// cancel safe.
    async fn next(&mut self) -> Result<Option<Bytes>, RequestError> {
        let Some(oldest) = self.0.front_mut() else { return Ok(None) };
        let answer = oldest.await;
        self.0.pop_front();
        answer.map_err(|_| RequestError::Lost(Lost::Local))?.map(Some)
    }
}

/// Sends a request on a stream of its own, and repeats it while the node answers that it is busy.
///
/// # Errors
/// As [`Connection::exchange`], for an answer of one frame.
pub async fn exchange_patiently<R: Request>(
    connection: &Arc<Connection>,
    request: &R,
    payload: Bytes,
    timeout: Duration,
) -> Result<Reply<R>, RequestError> {
    let deadline = Instant::now() + timeout;
    let mut pauses = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
    loop {
        match connection.exchange(request, payload.clone(), deadline, MAX_PAYLOAD).await {
            Err(RequestError::Failure(Failure { code: Code::Busy, .. }))
                if Instant::now() + pauses.peek() < deadline => {}
            answer => return answer,
        }
        sleep(pauses.step()).await;
    }
}

/// An image on its way out of a node.
pub struct Download {
    connection: Arc<Connection>,
    shard: ShardId,
    image: Image,
    format: u32,
    /// The bytes that were asked for, and those that were handed to the caller.
    requested_bytes: u64,
    received: u64,
    window: TransferWindow,
    hasher: Box<Xxh3Default>,
}

impl Download {
    /// Has the node verify its file of a shard. Returns `None` if the shard is not finished there.
    /// No piece is asked for before [`Self::next`] is called.
    ///
    /// # Errors
    /// The failure of the request; `Io` means that the file is damaged.
    #[boxed]
    pub async fn begin(
        connection: Arc<Connection>,
        shard: ShardId,
        meta_index: MetaIndex,
    ) -> Result<Option<Self>, RequestError> {
        let request = DescribeImage { shard, meta_index };
        let (answer, payload) =
            exchange_patiently(&connection, &request, Bytes::new(), VERIFY_TIMEOUT).await?;
        let format = payload.first_chunk().copied().map_or(1, u32::from_le_bytes);
        let window = TransferWindow::default();
        let hasher = Box::new(Xxh3Default::new());
        let begin = |image| Self {
            connection,
            shard,
            image,
            format,
            requested_bytes: 0,
            received: 0,
            window,
            hasher,
        };
        Ok(answer.image.map(begin))
    }

    /// The description of the file.
    #[must_use]
    pub const fn image(&self) -> &Image {
        &self.image
    }

    /// The format of the file. A node must know that format to install it.
    #[must_use]
    pub const fn format(&self) -> u32 {
        self.format
    }

    /// Returns the next piece of the file, or `None` after the last. This method is cancel safe.
    ///
    /// # Errors
    /// `NotReady` if the file has changed, and `Corrupt` if it does not match its checksum. The
    /// download cannot continue after an error.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Bytes>, RequestError> {
        let Image { stamp, bytes, checksum, .. } = self.image;
        while self.requested_bytes < bytes && !self.window.is_full() {
            let length = (bytes - self.requested_bytes).min(IMAGE_PIECE.into()) as u32;
            let request =
                ReadImage { shard: self.shard, stamp, offset: self.requested_bytes, length };
            self.window.send(&self.connection, request, Bytes::new());
            self.requested_bytes += u64::from(length);
        }
        let piece = self.window.next().await?;
        if let Some(piece) = &piece {
            self.hasher.update(piece);
            self.received += piece.len() as u64;
        }
        let has_ended = piece.is_none() || self.received >= bytes;
        if has_ended && (self.received, self.hasher.digest128()) != (bytes, checksum) {
            return Err(RequestError::Failure(Failure {
                code: Code::Corrupt,
                retry_after_ms: 0,
                meta_index: MetaIndex(0),
                detail: format!("the file of shard {} does not match its checksum", self.shard),
            }));
        }
        Ok(piece)
    }
}

/// An image on its way into a node.
pub struct Upload {
    connection: Arc<Connection>,
    shard: ShardId,
    upload: u64,
    sent: u64,
    window: TransferWindow,
    hasher: Box<Xxh3Default>,
}

impl Upload {
    /// Has the node reserve room for a file of `bytes`. Returns `None` if its copy of the shard has
    /// stored rows.
    ///
    /// # Errors
    /// The failure of the request, such as `DiskFull`.
    #[boxed]
    pub async fn begin(
        connection: Arc<Connection>,
        shard: ShardId,
        meta_index: MetaIndex,
        bytes: u64,
    ) -> Result<Option<Self>, RequestError> {
        let request = BeginUpload { shard, meta_index, bytes };
        let (answer, _) =
            exchange_patiently(&connection, &request, Bytes::new(), PIECE_TIMEOUT).await?;
        let window = TransferWindow::default();
        let hasher = Box::new(Xxh3Default::new());
        Ok(answer.upload.map(|upload| Self { connection, shard, upload, sent: 0, window, hasher }))
    }

    /// Sends the next bytes of the file. Calls with a multiple of [`IMAGE_PIECE`] bytes are the
    /// cheapest.
    ///
    /// # Errors
    /// The failure of an earlier piece. The upload cannot continue after an error.
    #[boxed]
    pub async fn write(&mut self, mut bytes: Bytes) -> Result<(), RequestError> {
        while !bytes.is_empty() {
            if self.window.is_full() {
                self.window.next().await?;
            }
            let piece = bytes.split_to(bytes.len().min(IMAGE_PIECE as usize));
            let request = WriteImage { shard: self.shard, upload: self.upload, offset: self.sent };
            self.hasher.update(&piece);
            self.sent += piece.len() as u64;
            self.window.send(&self.connection, request, piece);
        }
        Ok(())
    }

    /// Has the node verify the file and install it.
    ///
    /// # Errors
    /// `Corrupt` if the file is damaged or does not belong into the shard, and `AlreadyExists` if
    /// the shard has stored rows meanwhile. The shard is unchanged then.
    #[boxed]
    pub async fn finish(mut self) -> Result<(), RequestError> {
        while self.window.next().await?.is_some() {}
        let checksum = self.hasher.digest128();
        let request = InstallImage { shard: self.shard, upload: self.upload, checksum };
        exchange_patiently(&self.connection, &request, Bytes::new(), VERIFY_TIMEOUT).await.map(drop)
    }
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").field("shard", &self.shard).finish_non_exhaustive()
    }
}

impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Upload").field("shard", &self.shard).finish_non_exhaustive()
    }
}
