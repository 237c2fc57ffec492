//! Sends the results of a read in pages, as they come from the store.
//!
//! Invariants: memory is bounded by one page of the store, and the window of the stream slows the read down if
//! the asker is slow. A page ends between two series, never within one, so that the next page can continue after
//! a key. The exception is an asker that wants no more rows.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::frame::Message;

use crate::{
    repair::compressed::compress,
    service::Core,
    session::ReplySink,
    shard::{ScanError, ShardError, ShardStore},
};

/// Payload bytes after which a frame is sent.
const FRAME_BYTES: usize = 256 << 10;

/// The fewest bytes that are read from a shard at a time.
const LEAST_BYTES: usize = 4 << 10;
/// The estimated memory of a row with one or two fields.
const ROW_BYTES: usize = 64;

/// The limit of a request, where 0 means no limit.
const fn most(limit: u32) -> usize {
    if limit == 0 { usize::MAX } else { limit as usize }
}

/// The bytes to read from a shard at a time for an answer with these limits. Reading more than the answer takes would
/// be wasted.
pub(super) fn at_a_time(limit: u32, rows: u32) -> usize {
    most(limit).min(most(rows).saturating_mul(ROW_BYTES)).max(LEAST_BYTES)
}

/// An entry of a page, which belongs to one series.
pub(super) trait PageEntry {
    /// The header of a frame, which counts the entries.
    type Answer: Message;

    /// The key of its series.
    fn key(&self) -> &Bytes;

    /// Appends its pieces.
    fn put(&self, page: &mut Page);

    /// Keeps at most the first `most` rows, if this kind of entry can be cut. Returns the number kept. Rows of one time
    /// count once.
    fn cut(&mut self, most: usize) -> usize;

    /// Builds the header of a frame. `complete` says that the read has reached its end.
    fn answer(entries: u32, complete: bool) -> Self::Answer;
}

/// The rest of a read, and its next entries.
type Next<R> = Result<(R, Vec<Result<<R as Reading>::Entry, ScanError>>), ShardError>;

/// A read that the store performs page by page.
pub(super) trait Reading: Sized {
    type Entry: PageEntry;

    /// The next entries; none at the end.
    fn next(self, store: &ShardStore) -> impl Future<Output = Next<Self>> + Send;

    /// Whether the asker takes compressed frames.
    fn compresses(&self) -> bool {
        false
    }
}

/// The entries of the next frame, and the room that is left in the requested page.
pub(super) struct Page {
    entries: u32,
    payload: BytesMut,
    scratch: Vec<u8>,
    left: usize,
    /// Rows that are still wanted.
    rows: usize,
    last: Bytes,
    compresses: bool,
}

impl Page {
    /// A page of about `limit` payload bytes and `rows` rows at most; 0 for no end.
    fn new(limit: u32, rows: u32) -> Self {
        Self {
            entries: 0,
            payload: BytesMut::new(),
            scratch: Vec::new(),
            left: most(limit),
            rows: most(rows),
            last: Bytes::new(),
            compresses: false,
        }
    }

    /// Whether an entry of this series belongs to the page.
    fn enters(&mut self, key: &Bytes) -> bool {
        if self.last == *key {
            return true;
        }
        let enters = self.left > 0;
        if enters {
            self.last = key.clone();
        }
        enters
    }

    /// Appends a piece behind its length.
    pub(super) fn piece(&mut self, piece: &[u8]) {
        // Keys, blocks and windows are far below 4 GiB: a key is limited, the others are cut.
        self.payload.put_u32_le(piece.len() as u32);
        self.payload.put_slice(piece);
        self.left = self.left.saturating_sub(4 + piece.len());
    }

    /// Appends a piece that is still to be encoded.
    pub(super) fn encoded(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = std::mem::take(&mut self.scratch);
        bytes.clear();
        encode(&mut bytes);
        self.piece(&bytes);
        self.scratch = bytes;
    }

    fn frame<E: PageEntry>(&mut self, complete: bool) -> (E::Answer, Bytes) {
        let entries = std::mem::take(&mut self.entries);
        let payload = self.payload.split().freeze();
        let payload = if self.compresses { compress(payload, entries) } else { payload };
        (E::answer(entries, complete), payload)
    }
}

impl Core {
    /// Streams one page of a read, within the limits on bytes and rows.
    pub(super) async fn stream<R: Reading>(
        &self,
        mut reading: R,
        (limit, rows): (u32, u32),
        mut reply: ReplySink,
    ) {
        let mut page = Page { compresses: reading.compresses(), ..Page::new(limit, rows) };
        loop {
            if page.rows == 0 {
                let (last, payload) = page.frame::<R::Entry>(false);
                return reply.send(&last, payload).await;
            }
            let (rest, entries) = match reading.next(&self.shards).await {
                Ok(next) => next,
                Err(error) => return reply.fail(self.replicas.shard_failure(&error)).await,
            };
            reading = rest;
            if entries.is_empty() {
                let (last, payload) = page.frame::<R::Entry>(true);
                return reply.send(&last, payload).await;
            }
            for entry in entries {
                let mut entry = match entry {
                    Ok(entry) => entry,
                    Err(error) => return reply.fail(self.replicas.scan_failure(&error)).await,
                };
                if page.rows == 0 || !page.enters(entry.key()) {
                    let (last, payload) = page.frame::<R::Entry>(false);
                    return reply.send(&last, payload).await;
                }
                page.rows -= entry.cut(page.rows);
                entry.put(&mut page);
                page.entries += 1;
                if page.payload.len() >= FRAME_BYTES {
                    let (some, payload) = page.frame::<R::Entry>(false);
                    if reply.more(&some, payload).await.is_err() {
                        return;
                    }
                }
            }
        }
    }
}
