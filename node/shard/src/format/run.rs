//! Runs: sorted, immutable sets of blocks, like the SSTables of an LSM tree.
//!
//! Invariants: the key of a block is (run, its first series, time of its first row), so that runs
//! follow each other in the table `runs`. Blocks of one series in one run share no time. A series
//! that shares a block with others has no second block in the run. The entries under series id 0
//! hold the data that the blocks of the run share. A run that is not in the state record is
//! garbage, whatever its blocks say.

use std::ops::Bound;

use heed::{RoTxn, RwTxn};

use super::{
    block::{BlockView, RowGroup, SharedEntries, SharedRunParts},
    checksum::{TableChecksum, TableId},
    series::SeriesId,
    tables::ShardTables,
};
use crate::lmdb::{Prefetcher, Table};

pub(crate) const KEY_LEN: usize = 20;
/// Flipping this bit makes signed times sort correctly as unsigned bytes.
const SIGN_BIT: u64 = 1 << 63;

/// A larger block has pages of its own, which its deletion frees without writing them. Its size
/// is divided by the next constant then, so that a merge does not spend half of its syncs on
/// deleting.
const OWN_PAGES_BYTES: usize = 8 << 10;
const OWN_PAGES_DISCOUNT: usize = 16;

/// The key of a block in the table `runs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct BlockKey {
    pub(crate) run: u32,
    pub(crate) series: SeriesId,
    /// The time of the first row.
    pub(crate) start: i64,
}

impl BlockKey {
    /// The key of a run's version table, which sorts before its blocks.
    pub(crate) const fn versions(run: u32) -> Self {
        Self::shared(run, i64::MIN)
    }

    /// The key of an entry that the blocks of a run share.
    pub(crate) const fn shared(run: u32, slot: i64) -> Self {
        Self { run, series: 0, start: slot }
    }

    /// A key that sorts after the shared entries of a run, and before its first block.
    pub(crate) const fn before_blocks(run: u32) -> Self {
        Self::shared(run, i64::MAX)
    }

    pub(crate) fn encode(self) -> [u8; KEY_LEN] {
        let mut out = [0; KEY_LEN];
        out[..4].copy_from_slice(&self.run.to_be_bytes());
        out[4..12].copy_from_slice(&self.series.to_be_bytes());
        out[12..].copy_from_slice(&(self.start.cast_unsigned() ^ SIGN_BIT).to_be_bytes());
        out
    }

    /// Returns `None` if the bytes are not the key of a block.
    pub(crate) fn decode(key: &[u8]) -> Option<Self> {
        let (run, rest) = key.split_first_chunk()?;
        let (series, rest) = rest.split_first_chunk()?;
        let start = u64::from_be_bytes(rest.try_into().ok()?) ^ SIGN_BIT;
        Some(Self {
            run: u32::from_be_bytes(*run),
            series: SeriesId::from_be_bytes(*series),
            start: start.cast_signed(),
        })
    }
}

/// A stored block, copied out of its transaction.
#[derive(Clone, Debug)]
pub(crate) struct StoredBlock {
    pub(crate) key: BlockKey,
    pub(crate) bytes: Vec<u8>,
}

/// The shared entries of a run, as a transaction sees them.
pub(crate) struct RunEntries<'a> {
    pub(crate) txn: &'a RoTxn<'a>,
    pub(crate) runs: &'a Table,
    pub(crate) run: u32,
}

impl SharedEntries for RunEntries<'_> {
    fn get(&self, slot: i64) -> Option<&[u8]> {
        // LMDB fails here only on damaged pages, and then the block that asks counts as damaged.
        let entry = self.runs.get(self.txn, &BlockKey::shared(self.run, slot).encode()).ok()?;
        entry.inspect(|entry| Prefetcher::default().fetch(entry))
    }
}

/// Decodes all rows of a block, as one group or as bundles. Returns `None` if the block is damaged
/// or does not match its key.
pub(crate) fn decode(
    key: BlockKey,
    bytes: &[u8],
    shared: SharedRunParts<'_>,
) -> Option<Vec<RowGroup>> {
    let groups = BlockView::parse(bytes).ok()?.groups(shared).ok()?;
    (start_of(&groups)? == (key.series, key.start)).then_some(groups)
}

/// The series and the time in the key of the block with these groups.
pub(crate) fn start_of(groups: &[RowGroup]) -> Option<(SeriesId, i64)> {
    let start = groups.iter().filter_map(|group| group.times.first()).min()?;
    Some((groups.first()?.spans.first()?.series, *start))
}

/// The first block of a run that may have rows of a series. That is the first block that begins
/// with the series, or else the previous block, which may be a packed one that includes it.
pub(crate) fn block_of(
    txn: &RoTxn<'_>,
    runs: &Table,
    run: u32,
    series: SeriesId,
) -> heed::Result<Option<(BlockKey, Vec<u8>)>> {
    let ours = |found: Option<(&[u8], &[u8])>| {
        let (key, bytes) = found?;
        let key = BlockKey::decode(key)?;
        (key.run == run && key.series > 0 && key.series <= series).then(|| (key, bytes.to_vec()))
    };
    let at = BlockKey { run, series, start: i64::MIN }.encode();
    // No row has the time `i64::MIN`, so all blocks of the series sort after this key.
    match ours(runs.get_greater_than(txn, &at)?) {
        Some(found) => Ok(Some(found)),
        None => Ok(ours(runs.get_lower_than_or_equal_to(txn, &at)?)),
    }
}

/// The first block of the same run after a key.
pub(crate) fn block_after(
    txn: &RoTxn<'_>,
    runs: &Table,
    after: BlockKey,
) -> heed::Result<Option<(BlockKey, Vec<u8>)>> {
    let found = runs.get_greater_than(txn, &after.encode())?;
    Ok(found.and_then(|(key, bytes)| {
        let key = BlockKey::decode(key)?;
        (key.run == after.run).then(|| (key, bytes.to_vec()))
    }))
}

/// The first blocks of runs that are not kept. Deleting them costs about as much as writing
/// `max_bytes`.
pub(crate) fn dead_blocks<'txn>(
    txn: &'txn RoTxn<'_>,
    runs: &Table,
    is_kept: &dyn Fn(u32) -> bool,
    max_bytes: usize,
) -> heed::Result<Vec<(BlockKey, &'txn [u8])>> {
    let mut dead = Vec::new();
    let mut run = 0;
    let mut bytes = 0;

    // Seek from one run to the next, so that the blocks of kept runs are not visited.
    'runs: loop {
        let at = BlockKey { run, series: 0, start: i64::MIN }.encode();
        let found = runs.get_greater_than_or_equal_to(txn, &at)?.map(|(key, _)| key);
        let Some(found) = found.and_then(BlockKey::decode) else {
            break;
        };

        if !is_kept(found.run) {
            let from = found.encode();
            for entry in runs.range(txn, &(Bound::Included(&from[..]), Bound::Unbounded))? {
                let (key, block) = entry?;
                let Some(key) = BlockKey::decode(key).filter(|key| key.run == found.run) else {
                    break;
                };
                dead.push((key, block));
                let has_own_pages = block.len() > OWN_PAGES_BYTES;
                bytes += block.len() / if has_own_pages { OWN_PAGES_DISCOUNT } else { 1 };
                if bytes >= max_bytes {
                    break 'runs;
                }
            }
        }

        let Some(next) = found.run.checked_add(1) else {
            break;
        };
        run = next;
    }

    Ok(dead)
}

/// Deletes the blocks with these keys, as far as they exist. The headers of their pages must have
/// been checked.
pub(crate) fn delete(
    txn: &mut RwTxn<'_>,
    tables: &ShardTables,
    keys: impl Iterator<Item = [u8; KEY_LEN]>,
) -> heed::Result<()> {
    let mut change = TableChecksum::default();
    for key in keys {
        if let Some(block) = tables.runs.get(txn, &key)? {
            change.remove(TableId::Runs, &key, block);
            tables.runs.delete(txn, &key)?;
        }
    }
    change.record(txn, tables)
}

/// Whether any block belongs to a run that is not kept.
pub(crate) fn has_dead(
    txn: &RoTxn<'_>,
    runs: &Table,
    is_kept: &dyn Fn(u32) -> bool,
) -> heed::Result<bool> {
    let mut run = 0;
    loop {
        let at = BlockKey { run, series: 0, start: i64::MIN }.encode();
        let found = runs.get_greater_than_or_equal_to(txn, &at)?;
        let Some(found) = found.and_then(|(key, _)| BlockKey::decode(key)) else {
            return Ok(false);
        };
        if !is_kept(found.run) {
            return Ok(true);
        }
        let Some(next) = found.run.checked_add(1) else {
            return Ok(false);
        };
        run = next;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn block_keys_sort_as_they_compare(
            a: (u32, u64, i64), b: (u32, u64, i64), same: bool,
        ) {
            let key = |(run, series, start)| BlockKey { run, series, start };
            let b = key(if same { (a.0, a.1, b.2) } else { b });
            let a = key(a);
            prop_assert_eq!(a.encode().cmp(&b.encode()), a.cmp(&b));
            prop_assert_eq!(BlockKey::decode(&a.encode()), Some(a));
        }
    }
}
