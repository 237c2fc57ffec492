//! Finds the block of a sorted run that has the rows of a series from a given time on.
//!
//! Invariant: the time in a block's key has no checksum, so it decides nothing until the block's
//! header has confirmed it.

use heed::{MdbError, RoTxn};

use crate::format::{block::BlockView, run::BlockKey, series::SeriesId, tables::ShardTables};

/// A block in LMDB.
pub(super) struct LocatedBlock<'txn> {
    pub(super) key: BlockKey,
    pub(super) bytes: &'txn [u8],
    /// The time of the first row of the run's next block that begins with the same series.
    pub(super) end: Option<i64>,
    /// The first series of the run's next block.
    pub(super) until: SeriesId,
    /// The key and the bytes of the block from which `end` comes.
    next: Option<(BlockKey, &'txn [u8])>,
}

impl LocatedBlock<'_> {
    /// Checks the time in the next block's key, because the read may end at that time and never
    /// open the block.
    pub(super) fn confirm_end(&self) -> heed::Result<()> {
        if let Some((next, bytes)) = self.next
            && BlockView::claimed_start(bytes) != Some(next.start)
            && let Ok(view) = BlockView::parse(bytes)
            && view.spans().len() == 1
        {
            confirm_start(next, view.time_range().0)?;
        }
        Ok(())
    }
}

/// Finds the block of a run that may have the series' rows from time `from` on. That is the block
/// that covers `from`, or else the next one. It reads no block, so the caller must call
/// [`LocatedBlock::confirm_end`].
pub(super) fn seek<'txn>(
    txn: &'txn RoTxn<'_>,
    tables: &ShardTables,
    run: u32,
    series: SeriesId,
    from: i64,
) -> heed::Result<Option<LocatedBlock<'txn>>> {
    // Accept only blocks of this run that begin with this series or an earlier one. Series id 0
    // holds the run's shared entries, which are not blocks.
    let ours = |found: Option<(&[u8], &'txn [u8])>| {
        let (key, bytes) = found?;
        let key = BlockKey::decode(key)?;
        (key.run == run && key.series > 0 && key.series <= series).then_some((key, bytes))
    };

    // Prefer the series' block that begins at or before `from`, and then its next block. Failing
    // both, the preceding block may hold this series together with earlier ones.
    let at = BlockKey { run, series, start: from }.encode();
    let before = ours(tables.runs.get_lower_than_or_equal_to(txn, &at)?);
    let found = match before {
        Some((key, _)) if key.series == series => before,
        _ => ours(tables.runs.get_greater_than(txn, &at)?).or(before),
    };
    let Some((key, bytes)) = found else {
        return Ok(None);
    };

    let next = tables.runs.get_greater_than(txn, &key.encode())?;
    let next = next.and_then(|(key, bytes)| Some((BlockKey::decode(key)?, bytes)));
    let next = next.filter(|(next, _)| next.run == run);
    let until = next.map_or(SeriesId::MAX, |(next, _)| next.series);
    let next = next.filter(|(next, _)| next.series == key.series);

    Ok(Some(LocatedBlock { key, bytes, end: next.map(|(next, _)| next.start), until, next }))
}

/// Fails unless the key of an intact block has the time of its first row. A wrong key also misleads
/// the search for other blocks, so the whole table counts as damaged.
pub(super) fn confirm_start(key: BlockKey, first: i64) -> heed::Result<()> {
    if key.start == first { Ok(()) } else { Err(MdbError::Corrupted.into()) }
}

/// Whether the previous block of the run begins with the same series.
pub(super) fn follows(txn: &RoTxn<'_>, tables: &ShardTables, key: BlockKey) -> heed::Result<bool> {
    let before = tables.runs.get_lower_than(txn, &key.encode())?;
    let before = before.and_then(|(key, _)| BlockKey::decode(key));
    Ok(before.is_some_and(|before| (before.run, before.series) == (key.run, key.series)))
}
