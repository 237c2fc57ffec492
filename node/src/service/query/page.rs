//! Encodes the results of a read as a *page*, which is the answer to one request for a shard. A
//! page has a size limit, and is sent as one or more frames. A client reads a large result page by
//! page.
//!
//! Invariants: a page ends between two series, never within one, so that the next page can continue
//! after a series key. The exception is a page that reaches the request's limit on rows. No frame
//! exceeds the protocol's size limit. Rows are split into blocks that fit. Other entries may
//! continue in the next frame if the client concatenates the frames (`Framing::Joined`).

use std::mem::take;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::frame::{MAX_PAYLOAD, Message};

use crate::{repair::compressed::compress, shard::ScanError};

/// A frame is sent once its payload has this many bytes.
const FRAME_BYTES: usize = 256 << 10;

/// The fewest bytes that are read from a shard at a time.
const MIN_READ_BYTES: usize = 4 << 10;
/// The estimated memory of a row with one or two fields.
const ROW_BYTES: usize = 64;

/// Converts a limit from a request to `usize`. A limit of 0 means no limit.
const fn or_unlimited(limit: u32) -> usize {
    if limit == 0 { usize::MAX } else { limit as usize }
}

/// Returns how many bytes to read from a shard at a time, for a request that allows `limit` bytes
/// and `rows` rows. Reading more than fits into the answer would be wasted.
pub(super) fn read_chunk_bytes(limit: u32, rows: u32) -> usize {
    or_unlimited(limit).min(or_unlimited(rows).saturating_mul(ROW_BYTES)).max(MIN_READ_BYTES)
}

/// How the entries of an answer relate to its series and its frames.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// The client decodes each frame on its own, so a frame holds whole entries. A series may have
    /// several entries.
    Separate,
    /// The client concatenates the payloads of all frames before it decodes them, so a frame can
    /// end in the middle of an entry. Each series has one entry, so the answer can end after any.
    Joined,
}

/// One item in the answer to a read, such as a block of rows. Each entry belongs to one series.
pub(super) trait PageEntry {
    /// The message type that heads each frame of the answer. It has the number of entries in the
    /// frame.
    type Answer: Message + Send + Sync;

    /// How the client reads the frames of the answer.
    const FRAMING: Framing = Framing::Separate;

    /// The key of the entry's series.
    fn key(&self) -> &Bytes;

    /// Converts a result of [`Self::key`] to the series key after which a read continues. It is
    /// used only with [`Framing::Joined`].
    fn series(key: &Bytes) -> Bytes {
        Bytes::copy_from_slice(key)
    }

    /// The time of the entry's last row, if a read can continue after that time within the series.
    fn last_time(&self) -> Option<i64> {
        None
    }

    /// Removes the entry's rows up to and including the time `through`. Returns whether any rows
    /// are left.
    fn skip(&mut self, _through: i64) -> bool {
        true
    }

    /// Encodes the entry into `page`, and calls [`PageBuilder::end_entry`] wherever a frame may
    /// end.
    fn put(&self, page: &mut PageBuilder);

    /// Truncates the entry to its first `max_rows` rows, if this kind of entry can be truncated.
    /// Returns the number of rows kept, where rows with the same time count as one. Returns 0 for
    /// the kinds of read that have no limit on rows.
    fn cut(&mut self, _max_rows: usize) -> usize {
        0
    }

    /// Builds the header of a frame. `complete` says that the read has reached its end.
    fn answer(entries: u32, complete: bool) -> Self::Answer;
}

/// Builds a page, which is the answer to one read request for a shard. It holds the frames that are
/// not sent yet, and tracks how many more bytes and rows the request allows.
pub(super) struct PageBuilder {
    /// The full frames, each with the number of its entries.
    full_frames: Vec<(u32, Bytes)>,
    /// The number of entries in the frame that is being filled. The next field is that frame's
    /// payload.
    entries: u32,
    payload: BytesMut,
    scratch: Vec<u8>,
    /// The payload bytes that may still be added before no new series may begin.
    bytes_left: usize,
    /// The number of rows that may still be added before the request's limit is reached.
    rows: usize,
    /// The series key of the last entry that was added. The next field is the time of that entry's
    /// last row.
    last: Bytes,
    last_time: Option<i64>,
    /// All series up to this key are complete, so a restarted read continues after it. For entries
    /// with [`Framing::Joined`], only [`Self::rewind`] updates it.
    after: Option<Bytes>,
    /// Whether the read has restarted, so that its next entries may repeat rows of the last series
    /// in the page.
    is_rewound: bool,
    compresses: bool,
}

impl PageBuilder {
    /// Creates an empty page for the series after the key `after`. The page takes about `limit`
    /// payload bytes, and at most `rows` rows. For both, 0 means no limit.
    pub(super) fn new(after: Option<Bytes>, limit: u32, rows: u32) -> Self {
        Self {
            full_frames: Vec::new(),
            entries: 0,
            payload: BytesMut::new(),
            scratch: Vec::new(),
            bytes_left: or_unlimited(limit),
            rows: or_unlimited(rows),
            last: Bytes::new(),
            last_time: None,
            after,
            is_rewound: false,
            compresses: false,
        }
    }

    /// Sets whether the payloads of the frames are compressed.
    pub(super) fn compressed(self, compresses: bool) -> Self {
        Self { compresses, ..self }
    }

    /// The key after which the read begins.
    pub(super) fn after(&self) -> Option<Bytes> {
        self.after.clone()
    }

    /// Prepares the page for a restart of the shard's read, which continues after the last complete
    /// series. Also frees the buffers that are not in use.
    pub(super) fn rewind<E: PageEntry>(&mut self) {
        if E::FRAMING == Framing::Joined && !self.last.is_empty() {
            self.after = Some(E::series(&take(&mut self.last)));
        }
        self.is_rewound = !self.last.is_empty();
        self.scratch = Vec::new();
        if self.payload.is_empty() {
            self.payload = BytesMut::new();
        }
    }

    /// Adds the next entries of a read to the page. `is_over` is true if the read has no more
    /// entries after these. Returns `None` if the page can take more. Otherwise the page has ended,
    /// and the `bool` says whether the read is complete.
    pub(super) fn add<E: PageEntry>(
        &mut self,
        entries: Vec<Result<E, ScanError>>,
        is_over: bool,
    ) -> Result<Option<bool>, ScanError> {
        for entry in entries {
            let mut entry = entry?;
            if self.is_rewound && !self.is_new(&mut entry) {
                continue;
            }
            if self.rows == 0 || !self.accepts_series::<E>(entry.key()) {
                return Ok(Some(false));
            }
            self.rows -= entry.cut(self.rows);
            self.last_time = entry.last_time();
            entry.put(self);
        }
        // The limit on rows is reached. Report the read as incomplete even if `is_over` is true,
        // because the limit may have cut rows off the last entry.
        if self.rows == 0 {
            return Ok(Some(false));
        }
        Ok((is_over || (E::FRAMING == Framing::Joined && self.bytes_left == 0)).then_some(is_over))
    }

    /// Ends an entry, which consists of the bytes appended since the last call. If the current
    /// frame is now large enough, it is closed.
    pub(super) fn end_entry(&mut self) {
        self.entries += 1;
        if self.payload.len() >= FRAME_BYTES {
            let frame = self.seal();
            self.full_frames.push(frame);
        }
    }

    /// After a read has restarted, removes the rows that are already in the page from `entry`.
    /// Returns whether the entry has anything left.
    fn is_new(&self, entry: &mut impl PageEntry) -> bool {
        match self.last_time.filter(|_| *entry.key() == self.last) {
            Some(through) => entry.skip(through),
            None => *entry.key() > self.last,
        }
    }

    /// Whether an entry of the series `key` may still be added. The current series is always
    /// continued, but a new series begins only if the page has bytes left.
    fn accepts_series<E: PageEntry>(&mut self, key: &Bytes) -> bool {
        if self.last == *key {
            return true;
        }
        let enters = self.bytes_left > 0;
        if enters {
            let before = std::mem::replace(&mut self.last, key.clone());
            if E::FRAMING == Framing::Separate && !before.is_empty() {
                self.after = Some(before);
            }
            self.is_rewound = false;
        }
        enters
    }

    /// Appends `piece` to the current frame, prefixed with its length as a `u32`.
    pub(super) fn piece(&mut self, piece: &[u8]) {
        // The length fits into a `u32`. A piece is a series key, whose length is limited, or a
        // block of rows or windows, which is split when it is large.
        self.payload.put_u32_le(piece.len() as u32);
        self.payload.put_slice(piece);
        self.charge(4 + piece.len());
    }

    /// Counts these bytes towards the size of the page.
    pub(super) const fn charge(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }

    /// Counts further bytes against the size of the page.
    pub(super) const fn spend(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }

    /// Appends the bytes that `encode` writes to the current frame, prefixed with their length.
    pub(super) fn encoded(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = take(&mut self.scratch);
        bytes.clear();
        encode(&mut bytes);
        self.piece(&bytes);
        self.scratch = bytes;
    }

    /// Closes the frame that is being filled, and returns its number of entries and its payload.
    fn seal(&mut self) -> (u32, Bytes) {
        let entries = take(&mut self.entries);
        let payload = self.payload.split().freeze();
        (entries, if self.compresses { compress(payload, entries) } else { payload })
    }

    /// Removes and returns the full frames. With `all`, it also returns the frame that is still
    /// being filled. No returned frame has an empty payload.
    pub(super) fn frames<E: PageEntry>(&mut self, all: bool) -> Vec<(E::Answer, Bytes)> {
        let open = (all && !self.payload.is_empty()).then(|| self.seal());
        let mut frames = Vec::new();
        for (entries, mut payload) in take(&mut self.full_frames).into_iter().chain(open) {
            while E::FRAMING == Framing::Joined && payload.len() > MAX_PAYLOAD {
                frames.push((E::answer(entries, false), payload.split_to(MAX_PAYLOAD)));
            }
            frames.push((E::answer(entries, false), payload));
        }
        frames
    }

    /// The payload size of the frame that is being filled, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.payload.len()
    }

    /// Closes the frame that is being filled, and returns it as the last frame of the page.
    pub(super) fn last<E: PageEntry>(&mut self, complete: bool) -> (E::Answer, Bytes) {
        let (entries, payload) = self.seal();
        (E::answer(entries, complete), payload)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{FieldId, Version},
        point::MAX_STRING_LEN,
        rows::{Column, Presence, Rows, Values},
    };

    use super::*;
    use crate::shard::SeriesParts;

    #[test]
    fn a_point_that_is_larger_than_a_frame_is_split() {
        let column = |field: u32| Column {
            field: FieldId(field),
            name: format!("f{field}").into(),
            present: Presence::all(1),
            values: Values::String(vec![vec![b'x'; MAX_STRING_LEN].into()]),
        };
        let columns = (1..=5).map(column).collect();
        let parts = vec![Rows { times: vec![1], versions: vec![Version(1)], columns }];
        let mut page = PageBuilder::new(None, 0, 0);
        page.add(vec![Ok(SeriesParts { key: "a".into(), parts })], true).unwrap();
        let frames = page.frames::<SeriesParts>(true);
        assert_eq!(frames.iter().map(|(head, _)| head.entries).sum::<u32>(), 5);
        assert!(frames.iter().all(|(_, payload)| payload.len() <= MAX_PAYLOAD));
    }

    #[test]
    fn a_scan_that_begins_again_repeats_no_row() {
        let rows = |key: &'static str, times: &[i64]| {
            let times = times.to_vec();
            let versions = vec![Version(1); times.len()];
            Ok(SeriesParts {
                key: key.into(),
                parts: vec![Rows { times, versions, columns: Vec::new() }],
            })
        };
        let mut whole = PageBuilder::new(None, 0, 0);
        let all = vec![rows("a", &[1]), rows("c", &[1, 2]), rows("c", &[3]), rows("d", &[1])];
        assert_eq!(whole.add(all, true).unwrap(), Some(true));

        let mut page = PageBuilder::new(None, 0, 0);
        assert_eq!(page.add(vec![rows("a", &[1]), rows("c", &[1, 2])], false).unwrap(), None);
        page.rewind::<SeriesParts>();
        assert_eq!(page.after(), Some("a".into()));
        // "b" was written meanwhile, and the blocks of "c" were merged.
        let again = vec![rows("b", &[1]), rows("c", &[1]), rows("c", &[2, 3]), rows("d", &[1])];
        assert_eq!(page.add(again, true).unwrap(), Some(true));
        assert_eq!(page.last::<SeriesParts>(true), whole.last::<SeriesParts>(true));
    }
}
