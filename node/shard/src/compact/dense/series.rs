//! Gives the series new ids during a dense pass, and writes the tables of series into the *draft*,
//! the shard's new file.
//!
//! Invariant: every table is only appended to. The keys come in their order. The tag index and the
//! table of hashes have other orders, so their entries go through an external merge sort. Its input
//! is sorted in *stretches*, each of which fits into memory.

use quorate_protocol::hash::series_hash;

use super::sort::{ExternalSorter, SortEntry};
use crate::{
    build::{append::TableAppender, work::WriteJob},
    error::ShardError,
    format::{
        checksum::TableId,
        index::{self, NewPostings},
        packed::PagePacker,
        series::{self, KeyPacker, SeriesId},
    },
    write::identify::new_series_bytes,
};

/// The maximum number of ids of one posting list (the series that have one tag value) that wait to
/// be cut into chunks, which are the entries of the tag index.
const WAITING_IDS: usize = 1 << 16;

/// The series of a draft.
pub(super) struct DraftSeries<'a> {
    tables: TableAppender<'a>,
    /// The number of series so far, which is also the last id.
    count: u64,
    /// `None` in format 1.
    packer: Option<KeyPacker>,
    /// The series that were added since the sorters were last given entries. The next field is the
    /// memory that their postings will take.
    unsorted_series: Vec<(SeriesId, Vec<u8>)>,
    bytes: usize,
    /// The value of `bytes` at which the recent series go to the sorters.
    spill_threshold_bytes: usize,
    postings: ExternalSorter,
    hashes: ExternalSorter,
}

impl<'a> DraftSeries<'a> {
    /// `memory` is the approximate number of bytes that building the tables may take.
    pub(super) fn new(job: WriteJob<'a>, is_format_2: bool, memory: usize) -> Self {
        let [postings, hashes] =
            ["postings", "hashes"].map(|name| ExternalSorter::new(job.shard.path.join(name)));
        let tables = TableAppender::new(job);
        let packer = is_format_2.then(KeyPacker::default);
        Self {
            tables,
            count: 0,
            packer,
            unsorted_series: Vec::new(),
            bytes: 0,
            spill_threshold_bytes: memory,
            postings,
            hashes,
        }
    }

    /// The id of the next series.
    pub(super) const fn next(&self) -> SeriesId {
        self.count + 1
    }

    /// Adds a series under the next id. Keys must come in ascending order.
    pub(super) fn add(&mut self, key: &[u8]) -> Result<(), ShardError> {
        self.count += 1;
        if let Some(packer) = &mut self.packer {
            packer.add(self.count, key);
            self.write_pages(false)?;
        } else {
            let (ordered, value) = series::ordered_entry(key, self.count);
            self.tables.add(TableId::Ids, self.count.to_be_bytes().to_vec(), key.to_vec())?;
            self.tables.add(TableId::Keys, ordered, value.to_vec())?;
        }
        self.unsorted_series.push((self.count, key.to_vec()));
        self.bytes += new_series_bytes(key);
        if self.bytes >= self.spill_threshold_bytes {
            let (postings, hashes) = self.end_stretch();
            self.postings.add(postings.entries())?;
            self.hashes.add(hashes)?;
        }
        Ok(())
    }

    /// Writes the full pages of compressed keys. With `is_over`, it writes the last page too.
    fn write_pages(&mut self, is_over: bool) -> Result<(), ShardError> {
        let mut entries = std::iter::from_fn(|| self.packer.as_mut()?.take(is_over)).flatten();
        entries.try_for_each(|(table, key, value)| self.tables.add(table, key, value))
    }

    /// Takes the recent series, and returns their postings and their entries for the table of
    /// hashes.
    fn end_stretch(&mut self) -> (NewPostings, impl Iterator<Item = SortEntry> + use<>) {
        let recent = std::mem::take(&mut self.unsorted_series);
        self.bytes = 0;
        let mut hashes: Vec<_> = recent.iter().map(|(id, key)| (series_hash(key), *id)).collect();
        hashes.sort_unstable();
        let entry =
            |(hash, id): (u64, u64)| (hash.to_be_bytes().to_vec(), id.to_le_bytes().to_vec());
        (
            NewPostings::of(recent.iter().map(|(id, key)| (*id, &key[..]))),
            hashes.into_iter().map(entry),
        )
    }

    /// Writes the rest of all tables. Returns the entries that are left for the last transaction,
    /// and the last id.
    pub(super) fn finish(mut self) -> Result<(TableAppender<'a>, SeriesId), ShardError> {
        self.write_pages(true)?;
        let (last_postings, last_hashes) = self.end_stretch();
        let Self {
            mut tables, count, packer, spill_threshold_bytes: memory, postings, hashes, ..
        } = self;

        // Series with the same hash are told apart by an ordinal, counted from 0. `next` has the
        // previous hash and its next ordinal.
        let mut next = (Vec::new(), 0_u32);
        hashes.finish(last_hashes, memory / 2, |(hash, id)| {
            let ordinal = if next.0 == hash { next.1 } else { 0 };
            let key = [&hash[..], &ordinal.to_be_bytes()].concat();
            next = (hash, ordinal + 1);
            tables.add(TableId::Series, key, id)
        })?;

        let packer = packer.map(|_| PagePacker::default());
        let mut index = DraftIndex { tables, packer, list: Vec::new(), ids: Vec::new() };
        postings
            .finish(last_postings.entries(), memory / 2, |(key, value)| index.add(&key, &value))?;
        index.write_list(true)?;
        Ok((index.tables, count))
    }
}

/// Joins the chunks of each posting list, which come from several sorted stretches, and appends
/// them to the index.
struct DraftIndex<'a> {
    tables: TableAppender<'a>,
    /// `None` in format 1.
    packer: Option<PagePacker>,
    /// The key of the current posting list.
    list: Vec<u8>,
    /// The ids of that list that are not written yet.
    ids: Vec<SeriesId>,
}

impl DraftIndex<'_> {
    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), ShardError> {
        // Decoding cannot fail: the chunk was encoded a moment ago, and a checksum has covered it
        // since.
        let (list, mut ids) = index::read_chunk(key, value).unwrap_or_default();
        if list != self.list || self.ids.len() >= WAITING_IDS {
            self.write_list(false)?;
            list.clone_into(&mut self.list);
        }
        self.ids.append(&mut ids);
        Ok(())
    }

    fn write_list(&mut self, is_last: bool) -> Result<(), ShardError> {
        for (key, value) in index::chunks(&self.list, &std::mem::take(&mut self.ids)) {
            match &mut self.packer {
                Some(packer) => packer.add(key, value),
                None => self.tables.add(TableId::Index, key, value)?,
            }
        }
        let mut pages = std::iter::from_fn(|| self.packer.as_mut()?.take(is_last));
        pages.try_for_each(|page| self.tables.add(TableId::Index, page.key, page.value))
    }
}
