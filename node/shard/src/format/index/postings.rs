//! Adds new series to the tag index, which has a posting list of series ids for each measurement,
//! tag and value.
//!
//! Invariant: postings are written in the order of the table, so that each fold writes each page
//! once, however many series are new, in transactions of bounded size. Ids only grow, so lists are
//! only appended to.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
    ops::Range,
};

use heed::RwTxn;
use quorate_protocol::point::key::{measurement_of, tags_of};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use quorate_protocol::point::key::unescaped_tag;

use super::{chunk, chunk_key, chunks, tag_prefix, value_prefix};
use crate::{
    format::{
        checksum::{TableChecksum, TableId},
        series::SeriesId,
        tables::ShardTables,
    },
    lmdb::Table,
};

/// The approximate bytes that a posting list adds to a transaction, in addition to its prefix.
const POSTING_BYTES: usize = 64;

/// A fast hasher for short names.
#[derive(Default)]
struct NameHasher(u64);

impl Hasher for NameHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }
}

type IndexByName<K> = HashMap<K, u32, BuildHasherDefault<NameHasher>>;

/// The series that have one value of a tag.
struct PostingList {
    /// The key of the list's chunks, without the first id.
    prefix: Vec<u8>,
    /// The range of its ids in [`NewPostings::ids`].
    ids: Range<usize>,
}

/// New series by measurement, tag and value.
#[derive(Default)]
pub(crate) struct NewPostings {
    /// The lists, ascending by prefix.
    lists: Vec<PostingList>,
    /// The ids of all lists. They ascend within each list.
    ids: Vec<SeriesId>,
}

/// Collects the posting lists. Most series have the same tags as the previous one, and often the
/// same values, so the collector compares with that series before it uses a hash map.
#[derive(Default)]
struct PostingCollector<'a> {
    tags: Vec<TagPostings<'a>>,
    /// Indices into `tags`, by escaped measurement and tag.
    by_name: IndexByName<(&'a [u8], &'a [u8])>,
    /// The measurement of the previous series.
    measurement: &'a [u8],
    /// The tags of the previous series in the order of its key, with their indices in `tags`.
    previous_tags: Vec<(&'a [u8], u32)>,
}

/// The posting lists of one tag of one measurement, while they are collected.
#[derive(Default)]
struct TagPostings<'a> {
    prefix: Vec<u8>,
    /// The value of each list, escaped.
    values: Vec<&'a [u8]>,
    by_value: IndexByName<&'a [u8]>,
    /// Each series that has the tag, with the index of its list, in the order of ids.
    series: Vec<(u32, SeriesId)>,
}

impl<'a> PostingCollector<'a> {
    fn add(&mut self, id: SeriesId, key: &'a [u8]) {
        let measurement = measurement_of(key);
        if measurement != self.measurement {
            self.measurement = measurement;
            self.previous_tags.clear();
        }

        // Every series also gets the empty tag with the empty value, which lists the whole
        // measurement.
        let all = (&b""[..], &b""[..]);
        for (at, (tag, value)) in std::iter::once(all).chain(tags_of(key)).enumerate() {
            let number = match self.previous_tags.get(at) {
                Some((known, number)) if *known == tag => *number,
                _ => {
                    let number = self.number(tag);
                    self.previous_tags.truncate(at);
                    self.previous_tags.push((tag, number));
                    number
                }
            };
            // `number` is always an index into `tags`.
            self.tags[number as usize].add(value, id);
        }
    }

    /// The index in `tags` of a tag of the current measurement, which is added if it is new.
    fn number(&mut self, tag: &'a [u8]) -> u32 {
        let next = self.tags.len() as u32;
        let number = *self.by_name.entry((self.measurement, tag)).or_insert(next);
        if number == next {
            let prefix = tag_prefix(self.measurement, &unescaped_tag(tag));
            self.tags.push(TagPostings { prefix, ..TagPostings::default() });
        }
        number
    }
}

impl<'a> TagPostings<'a> {
    fn add(&mut self, value: &'a [u8], id: SeriesId) {
        let last = self.series.last().map(|(list, _)| *list);
        let last = last.filter(|list| self.values.get(*list as usize) == Some(&value));
        let list = last.unwrap_or_else(|| {
            let next = self.values.len() as u32;
            let list = *self.by_value.entry(value).or_insert(next);
            if list == next {
                self.values.push(value);
            }
            list
        });
        self.series.push((list, id));
    }

    /// Appends the lists, and their ids to `ids`.
    fn finish(self, lists: &mut Vec<PostingList>, ids: &mut Vec<SeriesId>) {
        // A counting sort groups the ids by list, and keeps them ascending within each.
        let mut ends = vec![0; self.values.len()];
        for (list, _) in &self.series {
            ends[*list as usize] += 1;
        }
        let mut end = ids.len();
        for (value, len) in self.values.iter().zip(&mut ends) {
            let start = end;
            end += *len;
            let prefix = value_prefix(&self.prefix, &unescaped_tag(value));
            lists.push(PostingList { prefix, ids: start..end });
            // From here on, the entry is the position of the list's next id.
            *len = start;
        }
        ids.resize(end, 0);
        for (list, id) in self.series {
            let next = &mut ends[list as usize];
            ids[*next] = id;
            *next += 1;
        }
    }
}

impl NewPostings {
    /// Collects the postings of new series, which must ascend by id.
    pub(crate) fn of<'a>(series: impl Iterator<Item = (SeriesId, &'a [u8])>) -> Self {
        let mut all = PostingCollector::default();
        series.for_each(|(id, key)| all.add(id, key));
        let mut lists = Vec::new();
        let mut ids = Vec::new();
        for tag in all.tags {
            tag.finish(&mut lists, &mut ids);
        }
        lists.sort_unstable_by(|a, b| a.prefix.cmp(&b.prefix));
        // Two truncated names may have the same encoding, including the hash.
        lists.dedup_by(|next, kept| {
            let same = next.prefix == kept.prefix;
            if same {
                let mut both = [&ids[kept.ids.clone()], &ids[next.ids.clone()]].concat();
                both.sort_unstable();
                both.dedup();
                kept.ids = ids.len()..ids.len() + both.len();
                ids.append(&mut both);
            }
            same
        });
        Self { lists, ids }
    }

    /// The keys and values of all chunks, ascending, for an index that has none of these series'
    /// ids.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.lists.iter().flat_map(|list| chunks(&list.prefix, &self.ids[list.ids.clone()]))
    }

    /// The number of lists.
    pub(crate) fn len(&self) -> usize {
        self.lists.len()
    }

    /// The approximate bytes that all lists add to a transaction.
    pub(crate) fn bytes(&self) -> usize {
        self.lists.iter().map(PostingList::bytes).sum()
    }

    /// The end of the range of lists that starts at `from` and fits into a transaction of about
    /// `max` bytes.
    pub(crate) fn fitting_range_end(&self, from: usize, max: usize) -> usize {
        let mut end = from;
        let mut bytes = 0;
        for list in self.lists.get(from..).unwrap_or_default() {
            bytes += list.bytes();
            if end > from && bytes > max {
                break;
            }
            end += 1;
        }
        end
    }

    /// Writes the lists of a range to a shard's index.
    pub(crate) fn enter(
        &self,
        txn: &mut RwTxn<'_>,
        tables: &ShardTables,
        range: Range<usize>,
    ) -> heed::Result<()> {
        self.put(txn, &tables.index, range)?.record(txn, tables)
    }

    /// Writes the lists of a range, and returns the change of the checksum.
    pub(super) fn put(
        &self,
        txn: &mut RwTxn<'_>,
        index: &Table,
        range: Range<usize>,
    ) -> heed::Result<TableChecksum> {
        let mut change = TableChecksum::default();
        for list in self.lists.get(range).unwrap_or_default() {
            list.put(txn, index, &self.ids[list.ids.clone()], &mut change)?;
        }
        Ok(change)
    }
}

impl PostingList {
    fn bytes(&self) -> usize {
        // The last stored chunk of the list may be rewritten.
        let rewritten = if self.ids.len() > 1 { chunk::MAX_BYTES / 2 } else { 0 };
        POSTING_BYTES + self.prefix.len() + 2 * self.ids.len() + rewritten
    }

    /// Appends the ids to the stored list.
    fn put(
        &self,
        txn: &mut RwTxn<'_>,
        index: &Table,
        ids: &[SeriesId],
        change: &mut TableChecksum,
    ) -> heed::Result<()> {
        let end = chunk_key(&self.prefix, SeriesId::MAX);
        let last = index.get_lower_than_or_equal_to(txn, &end)?;
        let last = last.and_then(|(key, value)| {
            let first =
                SeriesId::from_be_bytes(key.strip_prefix(&self.prefix[..])?.try_into().ok()?);
            // A damaged chunk is left unchanged. Scans and verification report it.
            Some((chunk::decode(first, value)?, key, value))
        });

        let Some((mut known, key, value)) = last else {
            return put_all(txn, index, &self.prefix, ids, change);
        };

        // Skip the ids that the stored list has already.
        let behind = known.last().copied().unwrap_or(0);
        let new = &ids[ids.partition_point(|id| *id <= behind)..];
        if new.is_empty() {
            return Ok(());
        }

        // A small last chunk is rewritten with the new ids, so that the list does not become many
        // tiny chunks.
        if chunk::has_room(value) {
            change.remove(TableId::Index, key, value);
            known.extend(new);
            return put_all(txn, index, &self.prefix, &known, change);
        }
        put_all(txn, index, &self.prefix, new, change)
    }
}

fn put_all(
    txn: &mut RwTxn<'_>,
    index: &Table,
    prefix: &[u8],
    ids: &[SeriesId],
    change: &mut TableChecksum,
) -> heed::Result<()> {
    for (key, value) in chunks(prefix, ids) {
        index.put(txn, &key, &value)?;
        change.add(TableId::Index, &key, &value);
    }
    Ok(())
}
