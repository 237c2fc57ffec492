//! Verifies that the tables of series agree: `series`, `ids`, `keys` and `index`.
//!
//! `series` maps the hash of a series key to an id, `ids` maps the id to the key, and `keys` has
//! the keys in order. `index` is the tag index, in which a *posting* says that one series has one
//! measurement or tag value. Each call of a `page` method does a bounded amount of work, so that
//! read transactions stay short.
//!
//! Invariants: every id is found by its key and by its hash, and has an entry in `keys`, or is in a
//! compressed page of entries that has one. `ids` and `keys` have the same number of entries, so
//! neither has an extra one. Postings are compared by a sum of their hashes, which needs no
//! lookups. Hashes and postings that interrupted folds have left are not a problem.

use std::ops::Bound;

use heed::RoTxn;
use quorate_protocol::hash::series_hash;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    PAGE_BYTES,
    report::{ProblemKind, VerifyReport},
};
use crate::format::{
    index::{self, set::IdSet},
    packed::AllEntries,
    series::{self, SeriesId, SeriesLookup},
    tables::ShardTables,
};

/// The number of postings, and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PostingsDigest {
    count: u64,
    sum: u64,
}

impl PostingsDigest {
    fn add(&mut self, list: u64, id: SeriesId) {
        self.count += 1;
        let posting = [list.to_le_bytes(), id.to_le_bytes()].concat();
        self.sum = self.sum.wrapping_add(xxh3_64(&posting));
    }
}

/// Checks that each series in `ids` is also in `series` and `keys`.
#[derive(Default)]
pub(crate) struct IdsCheck {
    /// The last id that was checked.
    after: SeriesId,
    ids: IdSet,
    count: u64,
    postings: PostingsDigest,
}

impl IdsCheck {
    /// Checks some more ids. After the last one, it returns all ids and the postings that the index
    /// must have.
    pub(crate) fn page(
        &mut self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        report: &mut VerifyReport,
    ) -> heed::Result<Option<(IdSet, PostingsDigest)>> {
        let next = series::next_id(txn, tables)?;
        let mut read = 0;

        for entry in AllEntries::new(txn, &tables.ids, Bound::Excluded(&self.after.to_be_bytes()))?
        {
            let (id, found) = entry?;
            let key = &found[..];
            let Ok(id) = id[..].try_into().map(SeriesId::from_be_bytes) else {
                report.problem(ProblemKind::Series, || {
                    format!("{} is not a valid series id", id.escape_ascii())
                });
                continue;
            };

            self.after = id;
            self.count += 1;

            let mut bad = |why: &str| {
                report.problem(ProblemKind::Series, || {
                    format!("series {id}, {}: {why}", key.escape_ascii())
                });
            };
            if id >= next {
                bad("its id was never assigned");
            } else {
                self.ids.insert(id);
            }
            let mut lookup = [SeriesLookup { hash: series_hash(key), key, id: 0 }];
            series::find(txn, tables, &mut lookup)?;
            if lookup[0].id != id {
                bad("a lookup of its series key does not return its id");
            }
            if !series::is_in_order(txn, tables, &found, id)? {
                bad("it is missing from the sorted table of keys");
            }

            index::lists_of(key, |list| self.postings.add(xxh3_64(list), id));
            read += 4 * key.len();
            if read >= PAGE_BYTES {
                return Ok(None);
            }
        }

        // `ids` and `keys` both have one entry for each packed page, so the difference corrects for
        // those.
        let keys = (series::count(txn, tables)? + tables.keys.len(txn)?)
            .saturating_sub(tables.ids.len(txn)?);
        if keys != self.count {
            let count = self.count;
            report.problem(ProblemKind::Series, || {
                format!("{count} series have ids, but the sorted table has {keys} keys")
            });
        }

        report.series = self.count;
        Ok(Some((std::mem::take(&mut self.ids), self.postings)))
    }
}

/// Checks the table of hashes against `ids`.
#[derive(Default)]
pub(crate) struct SeriesCheck {
    after: Vec<u8>,
}

impl SeriesCheck {
    /// Checks some more entries. Returns whether they were the last.
    pub(crate) fn page(
        &mut self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        report: &mut VerifyReport,
    ) -> heed::Result<bool> {
        let mut read = 0;
        loop {
            let found = if self.after.is_empty() {
                tables.series.first(txn)?
            } else {
                tables.series.get_greater_than(txn, &self.after)?
            };
            let Some((entry, id)) = found else {
                return Ok(true);
            };
            self.after = entry.to_vec();

            let parsed = entry.split_first_chunk().zip(id.try_into().ok());
            let Some(((hash, ordinal), id)) = parsed else {
                report.problem(ProblemKind::Series, || {
                    format!(
                        "{} is not a valid entry of the series hash table",
                        entry.escape_ascii()
                    )
                });
                continue;
            };

            let hash = u64::from_be_bytes(*hash);
            let id = SeriesId::from_le_bytes(id);
            if let Some(key) = series::key_of(txn, tables, id)?
                && series_hash(&key) != hash
            {
                report.problem(ProblemKind::Series, || {
                    format!("hash {hash:016x} points to series {id}, whose key has another hash")
                });
            }

            // The entries of one hash must be numbered without gaps.
            let ordinal = ordinal.try_into().map(u32::from_be_bytes).unwrap_or(u32::MAX);
            if let Some(before) = ordinal.checked_sub(1) {
                let before = [&hash.to_be_bytes()[..], &before.to_be_bytes()].concat();
                if tables.series.get(txn, &before)?.is_none() {
                    report.problem(ProblemKind::Series, || {
                        format!("hash {hash:016x} has an entry {ordinal} and none before it")
                    });
                }
            }

            read += 256;
            if read >= PAGE_BYTES {
                return Ok(false);
            }
        }
    }
}

/// Checks the tag index against `ids`.
pub(crate) struct IndexCheck {
    after: Vec<u8>,
    ids: IdSet,
    expected: PostingsDigest,
    found: PostingsDigest,
    /// The list of the previous chunk, and the last id in that chunk.
    last: (Vec<u8>, SeriesId),
}

impl IndexCheck {
    pub(crate) fn new(ids: IdSet, expected: PostingsDigest) -> Self {
        Self {
            after: Vec::new(),
            ids,
            expected,
            found: PostingsDigest::default(),
            last: (Vec::new(), 0),
        }
    }

    /// Checks some more chunks. Returns whether they were the last.
    pub(crate) fn page(
        &mut self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        report: &mut VerifyReport,
    ) -> heed::Result<bool> {
        let mut read = 0;
        let after = std::mem::take(&mut self.after);

        for entry in AllEntries::new(txn, &tables.index, Bound::Excluded(&after))? {
            let (key, value) = &entry?;
            key[..].clone_into(&mut self.after);
            read += 256 + value.len();

            match index::read_chunk(key, value) {
                None => report.problem(ProblemKind::Index, || {
                    format!("{} cannot be read", key.escape_ascii())
                }),
                Some((list, ids)) => {
                    if self.last.0 == list && ids.first().is_some_and(|id| *id <= self.last.1) {
                        report.problem(ProblemKind::Index, || {
                            format!("{} overlaps the chunk before", key.escape_ascii())
                        });
                    }
                    let hash = xxh3_64(list);

                    // Ignore the ids without a series, which an interrupted fold may have left.
                    let there = ids.iter().filter(|id| self.ids.contains(**id));
                    there.for_each(|id| self.found.add(hash, *id));
                    self.last = (list.to_vec(), ids.last().copied().unwrap_or(0));
                }
            }

            if read >= PAGE_BYTES {
                return Ok(false);
            }
        }

        if self.found != self.expected {
            let found = self.found.count;
            let expected = self.expected.count;
            report.problem(ProblemKind::Index, || {
                format!(
                    "the tag index does not match the series: it has {found} entries, and their \
                     tags make {expected}"
                )
            });
        }

        Ok(true)
    }
}
