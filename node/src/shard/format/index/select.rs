//! Selects series by their tags.
//!
//! Invariants: the selection has every series with an id that the filter wants. It may have others, so the reader must
//! check their keys. One read transaction covers some thousand chunks, and the selection continues in the next one.
//! Series that are added meanwhile may or may not be selected.

use std::ops::Bound;

use heed::{MdbError, RoTxn};

use super::{chunk, is_exact, set::IdSet, tag_prefix, take_name, value_prefix};
use crate::{
    lmdb::Table,
    shard::{
        format::series::SeriesId,
        read::filter::{ScanFilter, TagTest},
    },
};

/// The number of chunks that one read transaction visits. This takes some milliseconds.
const VISITS: usize = 4096;
/// With at most this many series left, checking their keys is cheaper than reading more of the index.
const FEW_SERIES: usize = 1024;

/// One tag condition, translated for the index.
struct Condition {
    /// The key prefixes of the chunks to visit.
    prefixes: Vec<Vec<u8>>,
    /// The test for each value, if all values of the tag are visited.
    test: Option<TagTest>,
    /// Whether the ids that are found are removed from the selection.
    exclude: bool,
    /// The estimated number of chunks. Conditions that visit all values have the highest numbers.
    chunks: usize,
}

/// A selection in progress.
pub(in crate::shard) struct Selection {
    /// The remaining conditions, with the next one last.
    conditions: Vec<Condition>,
    /// While chunks are being counted, the next condition and its next prefix.
    counted: Option<(usize, usize)>,
    /// The last key that the current condition has visited.
    after: Vec<u8>,
    /// The ids that the current condition has found so far.
    found: IdSet,
    /// The result of all finished conditions.
    selected: Option<IdSet>,
}

impl Selection {
    /// Returns `None` if the index cannot help with the filter. The caller must then check all keys.
    pub(in crate::shard) fn new(filter: &ScanFilter) -> Option<Self> {
        let measurement = filter.escaped_measurement()?;
        let mut conditions = Vec::new();
        for tag in &filter.tags {
            let prefix = tag_prefix(&measurement, &tag.key);
            let without = tag.test.matches(b"");
            if without {
                if !is_exact(&measurement) || !is_exact(&tag.key) {
                    continue;
                }
                // The test accepts series without the tag, so take all series except those with a value that fails.
                let (prefixes, test) = (vec![prefix], Some(tag.test.clone()));
                conditions.push(Condition { prefixes, test, exclude: true, chunks: usize::MAX });
                continue;
            }
            conditions.push(match &tag.test {
                TagTest::In(values) => {
                    let mut prefixes: Vec<_> =
                        values.iter().map(|value| value_prefix(&prefix, value)).collect();
                    prefixes.sort_unstable();
                    prefixes.dedup();
                    Condition { prefixes, test: None, exclude: false, chunks: 0 }
                }
                TagTest::Matches(_) => {
                    let (prefixes, test) = (vec![prefix], Some(tag.test.clone()));
                    Condition { prefixes, test, exclude: false, chunks: usize::MAX - 1 }
                }
            });
        }
        if conditions.is_empty() {
            return None;
        }
        if conditions.iter().all(|condition| condition.exclude) {
            let all = value_prefix(&tag_prefix(&measurement, b""), b"");
            let (prefixes, test) = (vec![all], None);
            conditions.push(Condition { prefixes, test, exclude: false, chunks: 0 });
        }
        let after = Vec::new();
        let (counted, found, selected) = (Some((0, 0)), IdSet::default(), None);
        Some(Self { conditions, counted, after, found, selected })
    }

    /// Visits some more chunks. Returns the selected ids when it is done.
    pub(in crate::shard) fn advance(
        &mut self,
        txn: &RoTxn<'_>,
        index: &Table,
    ) -> heed::Result<Option<IdSet>> {
        let mut visits = VISITS;
        if !self.count(txn, index, &mut visits)? {
            return Ok(None);
        }
        while let Some(condition) = self.conditions.last() {
            let few = self.selected.as_ref().is_some_and(|selected| selected.len() <= FEW_SERIES);
            if few {
                break;
            }
            let whole = condition.test.is_some();
            let Some(prefix) = condition.prefixes.last() else {
                self.close();
                continue;
            };
            let from = if self.after.is_empty() { prefix } else { &self.after };
            let range = (Bound::Excluded(&from[..]), Bound::Unbounded);
            let mut passes = (Vec::new(), false);
            for entry in index.range(txn, &range)? {
                let (key, value) = entry?;
                let Some(rest) = key.strip_prefix(&prefix[..]) else { break };
                if visits == 0 {
                    return Ok(None);
                }
                visits -= 1;
                self.after = key.to_vec();
                let (form, id) = rest.split_last_chunk().ok_or(MdbError::Corrupted)?;
                if whole && passes.0 != form {
                    passes = (form.to_vec(), self.passes(form));
                }
                if whole && !passes.1 {
                    continue;
                }
                let first = SeriesId::from_be_bytes(*id);
                let ids = chunk::decode(first, value).ok_or(MdbError::Corrupted)?;
                ids.into_iter().for_each(|id| self.found.insert(id));
            }
            self.after.clear();
            if let Some(condition) = self.conditions.last_mut() {
                condition.prefixes.pop();
            }
        }
        Ok(Some(self.selected.take().unwrap_or_default()))
    }

    /// Whether the current condition collects the ids of this encoded tag value.
    fn passes(&self, form: &[u8]) -> bool {
        let Some(condition) = self.conditions.last() else { return false };
        let (Some(test), Some((name, _))) = (&condition.test, take_name(form)) else {
            return false;
        };
        match name {
            Some(value) => test.matches(&value) != condition.exclude,
            // A truncated value cannot be tested, so its series stay selected.
            None => !condition.exclude,
        }
    }

    /// Finishes the current condition, and applies it to the selection.
    fn close(&mut self) {
        let found = std::mem::take(&mut self.found);
        let Some(condition) = self.conditions.pop() else { return };
        match &mut self.selected {
            Some(selected) if condition.exclude => selected.subtract(&found),
            Some(selected) => selected.intersect(&found),
            None => self.selected = Some(found),
        }
    }

    /// Estimates the number of chunks of each condition, and sorts the conditions so that the cheapest runs first.
    /// Returns whether that is done.
    fn count(&mut self, txn: &RoTxn<'_>, index: &Table, visits: &mut usize) -> heed::Result<bool> {
        let Some((mut at, mut done)) = self.counted else {
            return Ok(true);
        };
        while let Some(condition) = self.conditions.get_mut(at) {
            let prefixes = if condition.test.is_some() { &[][..] } else { &condition.prefixes };
            for prefix in prefixes.get(done..).unwrap_or_default() {
                if *visits == 0 {
                    self.counted = Some((at, done));
                    return Ok(false);
                }
                done += 1;
                // Counting up to 64 chunks for each prefix is enough to tell small lists from large ones.
                let range = (Bound::Excluded(&prefix[..]), Bound::Unbounded);
                let mut entries = index.range(txn, &range)?;
                for _ in 0..64 {
                    *visits = visits.saturating_sub(1);
                    match entries.next().transpose()? {
                        Some((key, _)) if key.starts_with(prefix) => condition.chunks += 1,
                        _ => break,
                    }
                }
            }
            (at, done) = (at + 1, 0);
        }
        self.counted = None;
        // Excluding conditions sort to the front, so they run last.
        self.conditions.sort_by_key(|condition| std::cmp::Reverse(condition.chunks));
        Ok(true)
    }
}
