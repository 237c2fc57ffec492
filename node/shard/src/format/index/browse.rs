//! Visits the posting lists of the tag index in order, to list its measurements, tag keys and tag
//! values. Each list has the series ids for one tag value, and is stored in *chunks*.
//!
//! Invariant: a transaction ends only between two lists, and the position has no series id. So it
//! stays valid when a dense pass numbers the series anew.

use std::ops::Bound;

use heed::{MdbError, RoTxn};

use super::{IndexedName, TRUNCATED_NAME_END, chunk, put_name, take_name};
use crate::{
    format::{
        packed::AllEntries,
        series::{self, SeriesId},
        tables::ShardTables,
    },
    lmdb::Table,
};

/// The number of chunks that one read transaction visits. This takes some milliseconds.
const CHUNKS_PER_TXN: usize = 16_384;

/// A chunk of a posting list.
pub(crate) struct PostingChunk<'a> {
    /// The measurement, escaped.
    pub(crate) measurement: IndexedName<'a>,
    /// The tag, unescaped. It is empty in the list of all series of the measurement.
    pub(crate) tag: IndexedName<'a>,
    /// The tag's value, unescaped.
    pub(crate) value: IndexedName<'a>,
    /// The first id, from the chunk's key.
    first: SeriesId,
    /// The other ids, still encoded.
    encoded_other_ids: &'a [u8],
    /// Whether the chunk comes from a packed page.
    is_from_page: bool,
}

impl PostingChunk<'_> {
    /// The series in the chunk.
    pub(crate) fn ids(&self) -> heed::Result<Vec<SeriesId>> {
        Ok(chunk::decode(self.first, self.encoded_other_ids).ok_or(MdbError::Corrupted)?)
    }

    /// Whether a series has the names of the chunk. An unfinished fold may have left a chunk whose
    /// ids no series ever gets.
    pub(crate) fn has_series(&self, txn: &RoTxn<'_>, tables: &ShardTables) -> heed::Result<bool> {
        // A page is made only of series that exist. Otherwise the first series nearly always does,
        // and then the others need not be decoded.
        if self.is_from_page || series::key_of(txn, tables, self.first)?.is_some() {
            return Ok(true);
        }
        for id in self.ids()? {
            if series::key_of(txn, tables, id)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Where to continue after a chunk. A caller must not skip past a name that is truncated.
pub(crate) enum BrowseStep {
    /// At the next chunk.
    Chunk,
    /// At the first value of the same tag that does not sort before these bytes. They must sort
    /// after the current value, contain no zero byte, and be too short to be truncated.
    Value(Vec<u8>),
    /// At the next tag.
    Tag,
    /// At the next measurement.
    Measurement,
    /// Nowhere: the pass is over.
    End,
}

/// A pass over the index.
pub(crate) struct IndexBrowser {
    /// The prefix of all keys to visit, or `None` for the whole index.
    key_prefix: Option<Vec<u8>>,
    /// The first key that was not visited yet.
    from: Vec<u8>,
}

impl IndexBrowser {
    /// Begins a pass over one escaped measurement, or over all. It skips the measurements that sort
    /// before `least`, which must contain no zero byte, and be too short to be truncated.
    pub(crate) fn new(measurement: Option<&[u8]>, least: &[u8]) -> Self {
        let within = measurement.map(|name| {
            let mut prefix = Vec::new();
            put_name(&mut prefix, name);
            prefix
        });
        // LMDB does not accept an empty key.
        let from = within.as_deref().unwrap_or(&[0]).max(least).to_vec();
        Self { key_prefix: within, from }
    }

    /// Visits some more chunks, or fewer if `should_pause` says so, and returns whether the pass is
    /// over.
    pub(crate) fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        index: &Table,
        should_pause: impl Fn() -> bool,
        mut visit: impl FnMut(&PostingChunk<'_>) -> heed::Result<BrowseStep>,
    ) -> heed::Result<bool> {
        let mut visits = 0;
        let mut previous = Vec::new();

        'seek: loop {
            let mut entries = AllEntries::new(txn, index, Bound::Included(&self.from))?;
            while let Some(entry) = entries.next() {
                let (key, rest) = &entry?;
                if self.key_prefix.as_ref().is_some_and(|prefix| !key.starts_with(prefix)) {
                    break;
                }

                let (list, first) = key.split_last_chunk().ok_or(MdbError::Corrupted)?;
                if list != previous && (visits >= CHUNKS_PER_TXN || (visits > 0 && should_pause()))
                {
                    self.from = list.to_vec();
                    return Ok(false);
                }

                visits += 1;
                list.clone_into(&mut previous);

                let (measurement, tags) = take_name(list).ok_or(MdbError::Corrupted)?;
                let (tag, values) = take_name(tags).ok_or(MdbError::Corrupted)?;
                let (value, _) = take_name(values).ok_or(MdbError::Corrupted)?;
                let first = SeriesId::from_be_bytes(*first);
                let before = |rest: &[u8], cut: usize| &list[..list.len() - rest.len() - cut];
                let is_from_page = entries.is_from_page();
                let chunk = PostingChunk {
                    measurement,
                    tag,
                    value,
                    first,
                    encoded_other_ids: rest,
                    is_from_page,
                };

                // To skip all lists of a name, replace its end mark with `TRUNCATED_NAME_END`,
                // which is the next mark in sort order.
                self.from = match visit(&chunk)? {
                    BrowseStep::Chunk => continue,
                    BrowseStep::End => return Ok(true),
                    BrowseStep::Value(value) => [before(values, 0), &value[..]].concat(),
                    BrowseStep::Tag => {
                        [before(values, TRUNCATED_NAME_END.len()), &TRUNCATED_NAME_END[..]].concat()
                    }
                    BrowseStep::Measurement => {
                        [before(tags, TRUNCATED_NAME_END.len()), &TRUNCATED_NAME_END[..]].concat()
                    }
                };
                continue 'seek;
            }
            return Ok(true);
        }
    }
}
