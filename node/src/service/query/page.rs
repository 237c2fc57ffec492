//! Encodes the results of a read into the frames of one page.
//!
//! Invariant: a page ends between two series, never within one, so that the next page can continue
//! after a key. The exception is a reader that wants no more rows. No frame exceeds the protocol's
//! limit: rows are split into blocks that fit, and joined entries may continue in the next frame.

use std::mem::take;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_protocol::frame::{MAX_PAYLOAD, Message};

use crate::{repair::compressed::compress, shard::ScanError};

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
    type Answer: Message + Send + Sync;

    /// Whether a series has only one entry, and the asker joins the payloads of all frames. A page can then end after
    /// any entry, and a frame anywhere.
    const IS_JOINED: bool = false;

    /// The key of its series.
    fn key(&self) -> &Bytes;

    /// The key after which a read continues, given what [`Self::key`] has returned for a joined entry.
    fn series(key: &Bytes) -> Bytes {
        Bytes::copy_from_slice(key)
    }

    /// The time of its last row, if a read can continue there.
    fn last_time(&self) -> Option<i64> {
        None
    }

    /// Removes the rows up to a time, and returns whether some are left.
    fn skip(&mut self, _through: i64) -> bool {
        true
    }

    /// Appends its pieces, and calls [`Page::end_entry`] wherever a frame may end.
    fn put(&self, page: &mut Page);

    /// Keeps at most the first `most` rows, if this kind of entry can be cut. Returns the number kept. Rows of one time
    /// count once. Entries of a read without a limit on rows count none.
    fn cut(&mut self, _most: usize) -> usize {
        0
    }

    /// Builds the header of a frame. `complete` says that the read has reached its end.
    fn answer(entries: u32, complete: bool) -> Self::Answer;
}

/// The frames that are not sent yet, and the room that is left in the requested page.
pub(super) struct Page {
    /// The full frames, each with the number of its entries.
    full: Vec<(u32, Bytes)>,
    /// The entries and the payload of the next frame.
    entries: u32,
    payload: BytesMut,
    scratch: Vec<u8>,
    left: usize,
    /// Rows that are still wanted.
    rows: usize,
    /// The key of the last entry, and the time of its last row.
    last: Bytes,
    last_time: Option<i64>,
    /// All series up to this key are complete. For joined entries, only [`Self::rewind`] updates it.
    after: Option<Bytes>,
    /// Whether the entries may repeat what the page has of its last series.
    is_rewound: bool,
    compresses: bool,
}

impl Page {
    /// A page of the series after `after`, with about `limit` payload bytes and `rows` rows at most; 0 for no end.
    pub(super) fn new(after: Option<Bytes>, limit: u32, rows: u32) -> Self {
        Self {
            full: Vec::new(),
            entries: 0,
            payload: BytesMut::new(),
            scratch: Vec::new(),
            left: most(limit),
            rows: most(rows),
            last: Bytes::new(),
            last_time: None,
            after,
            is_rewound: false,
            compresses: false,
        }
    }

    /// Makes the frames compressed, or not.
    pub(super) fn compressed(self, compresses: bool) -> Self {
        Self { compresses, ..self }
    }

    /// The key after which the read begins.
    pub(super) fn after(&self) -> Option<Bytes> {
        self.after.clone()
    }

    /// Prepares for a read that begins again, and frees what memory it can.
    pub(super) fn rewind<E: PageEntry>(&mut self) {
        if E::IS_JOINED && !self.last.is_empty() {
            self.after = Some(E::series(&take(&mut self.last)));
        }
        self.is_rewound = !self.last.is_empty();
        self.scratch = Vec::new();
        if self.payload.is_empty() {
            self.payload = BytesMut::new();
        }
    }

    /// Adds the next entries of a read, which `is_over` if they are its last. If the page has ended, this returns whether
    /// the read is complete.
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
            if self.rows == 0 || !self.enters::<E>(entry.key()) {
                return Ok(Some(false));
            }
            self.rows -= entry.cut(self.rows);
            self.last_time = entry.last_time();
            entry.put(self);
        }
        // The last entry may have been cut.
        if self.rows == 0 {
            return Ok(Some(false));
        }
        Ok((is_over || E::IS_JOINED && self.left == 0).then_some(is_over))
    }

    /// Counts what was put as one entry of the answer, after which a frame may end.
    pub(super) fn end_entry(&mut self) {
        self.entries += 1;
        if self.payload.len() >= FRAME_BYTES {
            let frame = self.seal();
            self.full.push(frame);
        }
    }

    /// Removes what the page has already from an entry of a read that has begun again. Returns whether anything is left.
    fn is_new(&self, entry: &mut impl PageEntry) -> bool {
        match self.last_time.filter(|_| *entry.key() == self.last) {
            Some(through) => entry.skip(through),
            None => *entry.key() > self.last,
        }
    }

    /// Whether an entry of this series belongs to the page.
    fn enters<E: PageEntry>(&mut self, key: &Bytes) -> bool {
        if self.last == *key {
            return true;
        }
        let enters = self.left > 0;
        if enters {
            let before = std::mem::replace(&mut self.last, key.clone());
            if !E::IS_JOINED && !before.is_empty() {
                self.after = Some(before);
            }
            self.is_rewound = false;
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
        let mut bytes = take(&mut self.scratch);
        bytes.clear();
        encode(&mut bytes);
        self.piece(&bytes);
        self.scratch = bytes;
    }

    fn seal(&mut self) -> (u32, Bytes) {
        let entries = take(&mut self.entries);
        let payload = self.payload.split().freeze();
        (entries, if self.compresses { compress(payload, entries) } else { payload })
    }

    /// Takes the full frames, and with `all` the entries after them too. Each has a payload.
    pub(super) fn frames<E: PageEntry>(&mut self, all: bool) -> Vec<(E::Answer, Bytes)> {
        let open = (all && !self.payload.is_empty()).then(|| self.seal());
        let mut frames = Vec::new();
        for (entries, mut payload) in take(&mut self.full).into_iter().chain(open) {
            while E::IS_JOINED && payload.len() > MAX_PAYLOAD {
                frames.push((E::answer(entries, false), payload.split_to(MAX_PAYLOAD)));
            }
            frames.push((E::answer(entries, false), payload));
        }
        frames
    }

    /// The bytes of the entries after the full frames.
    pub(super) fn bytes(&self) -> usize {
        self.payload.len()
    }

    /// The last frame, which has those entries.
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
        let mut page = Page::new(None, 0, 0);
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
        let mut whole = Page::new(None, 0, 0);
        let all = vec![rows("a", &[1]), rows("c", &[1, 2]), rows("c", &[3]), rows("d", &[1])];
        assert_eq!(whole.add(all, true).unwrap(), Some(true));

        let mut page = Page::new(None, 0, 0);
        assert_eq!(page.add(vec![rows("a", &[1]), rows("c", &[1, 2])], false).unwrap(), None);
        page.rewind::<SeriesParts>();
        assert_eq!(page.after(), Some("a".into()));
        // "b" was written meanwhile, and the blocks of "c" were merged.
        let again = vec![rows("b", &[1]), rows("c", &[1]), rows("c", &[2, 3]), rows("d", &[1])];
        assert_eq!(page.add(again, true).unwrap(), Some(true));
        assert_eq!(page.last::<SeriesParts>(true), whole.last::<SeriesParts>(true));
    }
}
