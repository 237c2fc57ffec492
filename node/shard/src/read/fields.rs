//! Finds the fields that a shard stores, from the headers of its blocks and from its batches in
//! memory. Also tells a caller whether the shard has received rows since, or may be missing some.
//!
//! Invariant: the search ends only when it has read every run that is live, so no merge can hide a
//! block from it.

use std::{collections::BTreeSet, ops::Bound, sync::atomic::Ordering, time::Duration};

use quorate_protocol::{
    boxed,
    id::{FieldId, Sequence, ShardId},
};

use super::access::{Access, ShardSnapshot};
use crate::{
    ShardStore,
    error::ShardError,
    format::{block::BlockView, run::BlockKey, state::SortedRun},
};

/// The bytes that one transaction reads.
const STEP_BYTES: usize = 2 << 20;
/// The pause between two transactions, which keeps the search below 200 MB/s.
const TXN_PAUSE: Duration = Duration::from_millis(10);

impl ShardStore {
    /// Records that an ingest or a file may have added rows to a shard.
    pub fn note_arrival(&self, shard: ShardId) {
        if let Some(slot) = self.inner.slot(shard) {
            slot.arrivals.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// A value that changes whenever the shard receives rows. It is `None` for a shard that never
    /// had any on this node.
    pub fn arrivals(&self, shard: ShardId) -> Option<(Sequence, u64)> {
        Some((self.last_record(shard), self.inner.slot(shard)?.arrivals.load(Ordering::Acquire)))
    }

    /// Whether a read of the shard may miss rows that it has accepted.
    pub fn is_impaired(&self, shard: ShardId) -> bool {
        self.inner.slot(shard).is_some_and(|slot| {
            slot.health.is_unread()
                || slot.health.is_lacking()
                || slot.health.has_damaged_blocks()
                || slot.health.poisoned().is_some()
        })
    }

    /// The fields of all rows that the shard had before the call. A damaged block is left out, and
    /// reported for repair.
    #[boxed]
    pub async fn stored_fields(&self, shard: ShardId) -> Result<BTreeSet<FieldId>, ShardError> {
        let mut search = StoredFieldSearch::default();
        let Some(slot) = self.inner.slot(shard) else { return Ok(search.fields) };

        // The fresh batches come first, because a fold moves them into the runs.
        let fresh = slot.fresh().behind(Sequence(0));
        let batches: Vec<_> = fresh.iter().map(|entry| entry.batch.clone()).collect();
        drop(fresh);
        let read = move || {
            let mut fields = BTreeSet::new();
            // A batch that cannot be read goes to quarantine, and never into a run.
            fields.extend(batches.iter().flat_map(|batch| batch.field_ids().unwrap_or_default()));
            fields
        };
        search.fields = self.inner.executor.run(read).await?;

        loop {
            let mut access = Access::new(&self.inner, shard)?;
            let step = move || (access.read(|at| search.advance(at)), search);
            let has_ended;
            (has_ended, search) = self.inner.run_read(step).await?;
            if has_ended? != Some(false) {
                break;
            }
            tokio::time::sleep(TXN_PAUSE).await;
        }

        if search.has_damaged_blocks {
            self.inner.note_damaged_blocks(shard);
        }
        if search.has_missed_blocks {
            return Err(ShardError::LostRows(shard));
        }
        if slot.backlog.is_over() {
            self.close_unwritten(shard).await?;
        }

        Ok(search.fields)
    }
}

/// A search through the blocks of all live runs.
#[derive(Default)]
struct StoredFieldSearch {
    fields: BTreeSet<FieldId>,
    /// The runs that were read completely.
    finished_runs: Vec<SortedRun>,
    /// The run that is being read, the last block that was read from it, and the number of its
    /// blocks so far.
    current: Option<(SortedRun, BlockKey, u64)>,
    has_damaged_blocks: bool,
    /// A run had fewer blocks than it should, which a damaged key can cause.
    has_missed_blocks: bool,
}

impl StoredFieldSearch {
    /// Reads some more blocks, and returns whether the search is over.
    fn advance(&mut self, at: ShardSnapshot<'_>) -> heed::Result<bool> {
        self.finished_runs.retain(|run| at.runs.contains(run));
        let mut bytes = 0;

        loop {
            // Continue the current run if it is still live, or else begin one that was not read
            // yet.
            let next = at.runs.iter().find(|run| !self.finished_runs.contains(run));
            let current = self.current.take().filter(|(run, ..)| at.runs.contains(run));
            let Some((run, after, mut blocks)) =
                current.or_else(|| next.map(|run| (*run, BlockKey::before_blocks(run.id), 0)))
            else {
                return Ok(true);
            };

            let after = after.encode();
            for entry in
                at.tables.runs.range(at.txn, &(Bound::Excluded(&after[..]), Bound::Unbounded))?
            {
                let (key, block) = entry?;
                let Some(key) = BlockKey::decode(key).filter(|key| key.run == run.id) else {
                    break;
                };
                if let Ok(view) = BlockView::parse(block) {
                    self.fields.extend(view.heads().iter().map(|head| head.field));
                } else {
                    self.has_damaged_blocks = true;
                }
                blocks += 1;
                bytes += block.len();
                if bytes >= STEP_BYTES {
                    self.current = Some((run, key, blocks));
                    return Ok(false);
                }
            }

            self.has_missed_blocks |= blocks < run.blocks;
            self.finished_runs.push(run);
        }
    }
}
