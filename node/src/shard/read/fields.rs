//! Finds the fields that a shard stores, from the headers of its blocks.
//!
//! Invariant: the search ends only when it has read every run that is live, so no merge can hide a block from it.

use std::{collections::BTreeSet, ops::Bound, time::Duration};

use quorate_protocol::id::{FieldId, ShardId};

use super::access::{Access, Snapshot};
use crate::shard::{
    ShardStore,
    error::ShardError,
    format::{block::View, run::BlockKey, state::Run},
};

/// The bytes that one transaction reads.
const STEP_BYTES: usize = 2 << 20;
/// The pause between two transactions, which keeps the search below 200 MB/s.
const PAUSE: Duration = Duration::from_millis(10);

impl ShardStore {
    /// The fields of all rows that the shard had before the call.
    pub(crate) async fn stored_fields(
        &self,
        shard: ShardId,
    ) -> Result<BTreeSet<FieldId>, ShardError> {
        self.flush(shard).await?;
        let mut search = Search::default();
        loop {
            let mut access = Access::new(&self.inner, shard)?;
            let step = move || (access.read(|at| search.advance(at)), search);
            let has_ended;
            (has_ended, search) = self.inner.run_read(step).await?;
            if has_ended? != Some(false) {
                return Ok(search.fields);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

#[derive(Default)]
struct Search {
    fields: BTreeSet<FieldId>,
    done: Vec<Run>,
    /// The run that is being read, and its last block so far.
    current: Option<(Run, BlockKey)>,
}

impl Search {
    /// Reads some more blocks, and returns whether the search is over.
    fn advance(&mut self, at: Snapshot<'_>) -> heed::Result<bool> {
        self.done.retain(|run| at.runs.contains(run));
        let ([table, ..], mut bytes) = (at.tables, 0);
        loop {
            let next = at.runs.iter().find(|run| !self.done.contains(run));
            let current = self.current.take().filter(|(run, _)| at.runs.contains(run));
            let Some((run, after)) =
                current.or_else(|| next.map(|run| (*run, BlockKey::versions(run.id))))
            else {
                return Ok(true);
            };
            let after = after.encode();
            for entry in table.range(at.txn, &(Bound::Excluded(&after[..]), Bound::Unbounded))? {
                let (key, block) = entry?;
                let Some(key) = BlockKey::decode(key).filter(|key| key.run == run.id) else {
                    break;
                };
                // The other owners have the rows of a damaged block.
                if let Ok(view) = View::parse(block) {
                    self.fields.extend(view.heads().iter().map(|head| head.field));
                }
                bytes += block.len();
                if bytes >= STEP_BYTES {
                    self.current = Some((run, key));
                    return Ok(false);
                }
            }
            self.done.push(run);
        }
    }
}
