//! Removes damaged blocks from their runs, so that the other owners can supply the rows again.
//!
//! A damaged block fails every read, digest and merge that meets it, even after repair has fetched
//! its rows.
//!
//! Invariants: before a block is removed, a copy of it is in quarantine, and the shard is durably
//! marked as *lacking* data that repair must fetch ([`super::reset`]). Intact blocks stay. The
//! caller must know that other owners have the shard.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::{boxed, id::ShardId};

use crate::{
    ShardStore, StoreState,
    build::work::WriteJob,
    error::ShardError,
    fault::Step,
    format::{
        block::{BlockView, VersionTable},
        markers,
        run::{self, BlockKey, KEY_LEN},
        state::{self, SortedRun},
    },
    losses::Owner,
    read::access::report_damage,
    store::slot::ShardStateSlot,
};

/// The damaged blocks of a run, and the description of the run without them.
struct DamagedBlocks {
    /// The keys of its damaged blocks, and of its version table if that is damaged.
    damaged: BTreeSet<[u8; KEY_LEN]>,
    /// The run without them.
    intact_run: SortedRun,
    has_oversized: bool,
}

impl ShardStore {
    /// The shards in which damaged blocks were found, and whose other data is usable.
    pub fn with_damaged_blocks(&self) -> Vec<ShardId> {
        let slots = self.inner.slots_snapshot();
        let has_some = |slot: &&Arc<ShardStateSlot>| {
            slot.health.has_damaged_blocks() && slot.health.poisoned().is_none()
        };
        slots.iter().filter(has_some).map(|slot| slot.id).collect()
    }

    /// Removes all damaged blocks of a shard, and returns their number. It reads the whole shard.
    ///
    /// # Errors
    /// The shard cannot be read or written. The runs that were not processed yet are unchanged.
    #[boxed]
    pub async fn excise(&self, shard: ShardId) -> Result<usize, ShardError> {
        let inner = Arc::clone(&self.inner);
        let slot = inner.slot(shard).ok_or(ShardError::Gone(shard))?;
        let job = move || inner.excise(&slot).map_err(|error| inner.stop_if_damaged(&slot, error));
        self.run_as_fold(job).await?
    }
}

impl StoreState {
    fn excise(&self, slot: &ShardStateSlot) -> Result<usize, ShardError> {
        let mut removed = 0;
        if let Some(shard) = self.open.pin(slot.id)? {
            // A block also looks damaged if its key is, and then the tables cannot be trusted.
            shard.check_again()?;
            let job = WriteJob::new(self, slot, &shard);
            for run in shard.state()?.runs {
                let found = examine(job, run)?;
                // An earlier release mistook oversized blocks for damaged ones. A run that it
                // marked for that reason has lost nothing.
                if !found.damaged.is_empty() || (run.damaged && !found.has_oversized) {
                    removed += remove(job, &found)?;
                }
                if found.has_oversized {
                    self.note_oversized(slot);
                }
            }
            self.note_stored(slot, &shard)?;
        }
        slot.health.set_damaged_blocks(false);
        slot.backlog.set_unmerged();
        Ok(removed)
    }
}

/// Reads all blocks of a run, puts copies of the damaged ones into quarantine, and counts the
/// others.
fn examine(job: WriteJob<'_>, run: SortedRun) -> Result<DamagedBlocks, ShardError> {
    let WriteJob { store, slot, shard, .. } = job;
    let env = &shard.env;
    let mut damaged = BTreeSet::new();
    let mut note = |key: BlockKey, bytes: &[u8]| {
        damaged.insert(key.encode());
        report_damage(store, slot.id, &shard.path, key, bytes)
    };

    let key = BlockKey::versions(run.id);
    let mut after = BlockKey::before_blocks(run.id);
    let table = env.read(|txn, tables| {
        let table = tables.runs.get(txn, &key.encode());
        table.map(|table| table.map(<[u8]>::to_vec)).map_err(|error| env.wrap(error))
    })?;
    let versions = table.as_deref().and_then(|table| VersionTable::decode(table).ok());
    if let (Some(table), None) = (&table, &versions) {
        note(key, table)?;
    }

    let mut rest = SortedRun {
        damaged: false,
        blocks: 0,
        rows: 0,
        bytes: 0,
        min_time: i64::MAX,
        max_time: i64::MIN,
        ..run
    };
    let mut has_oversized = false;

    while let Some((key, bytes)) =
        env.read(|txn, tables| run::block_after(txn, &tables.runs, after).map_err(|e| env.wrap(e)))?
    {
        job.check_cancelled()?;
        after = key;
        let is_intact = shard.decode(key, &bytes, versions.as_ref())?.is_some();
        let Some(view) = BlockView::parse(&bytes).ok().filter(|_| is_intact) else {
            note(key, &bytes)?;
            continue;
        };

        has_oversized |= view.is_oversized();
        rest.blocks += 1;
        rest.rows += view.rows() as u64;
        rest.bytes += bytes.len() as u64;
        rest.min_time = rest.min_time.min(view.time_range().0);
        rest.max_time = rest.max_time.max(view.time_range().1);
    }

    Ok(DamagedBlocks { damaged, intact_run: rest, has_oversized })
}

/// Removes the damaged blocks from a run, and returns their number.
fn remove(
    job: WriteJob<'_>,
    DamagedBlocks { damaged, intact_run: rest, .. }: &DamagedBlocks,
) -> Result<usize, ShardError> {
    let WriteJob { store, slot, shard, .. } = job;

    // LMDB trusts the headers of the pages that it frees, so check them before the deletion.
    shard.env.audit(|key| damaged.contains(key))?;

    let _writer = slot.lock_writes()?;
    let mut state = shard.state()?;
    if !state.is_live(rest.id) {
        return Ok(0);
    }
    state.runs.retain(|run| run.id != rest.id);
    state.add(Some(*rest).filter(|rest| rest.blocks > 0));
    let record = state.encode();

    // Record the loss durably before the blocks are gone, so that a crash cannot hide it.
    markers::note_lacking(&store.open.marker(slot.id))?;
    store.note_lacking(slot);
    job.urgently().commit(Step::Flip, |txn, tables| {
        run::delete(txn, tables, damaged.iter().copied())?;
        tables.state.put(txn, state::KEY, &record)
    })?;

    // Count the loss again, because reads and repairs that began during the commit have seen the
    // old state.
    store.note_lacking(slot);
    store.losses.note(Owner::Here, Some(slot.id), None);
    Ok(damaged.len())
}
