//! Counts the pending hints of a queue by shard.
//!
//! Invariants: nothing is handed out, moved or written. Only the headers of records are read, up to
//! a limit of bytes. A hint beyond the limit counts for shard 0, so that the sum is never too low.
//! `quorate status` shows these counts.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use quorate_protocol::{
    boxed,
    id::{NodeId, ShardId},
};

use super::Handoff;
use super::queue::{HintQueue, HintSegment};
use crate::disk::{Disk, Open};
use crate::segment::{Reader, header};

/// The numbers of pending hints by target and shard. Hints of an unknown shard count for shard 0.
pub(crate) type PendingHintCounts = BTreeMap<(NodeId, ShardId), u64>;

impl Handoff {
    /// Counts the pending hints of each queue without reading the disk. All of them count for shard
    /// 0, the unknown shard.
    pub fn rough_tally(&self) -> PendingHintCounts {
        let all = self
            .shared
            .all()
            .into_iter()
            .map(|queue| ((queue.target, ShardId(0)), queue.with_pending().0));
        all.filter(|(_, hints)| *hints > 0).collect()
    }

    /// Counts the pending hints of all queues by shard. Unreadable hints count for shard 0.
    #[boxed]
    pub async fn tally(&self) -> PendingHintCounts {
        let queues = self.shared.all();
        let disk = Arc::clone(&self.disk);
        let mut left = self.config.tally_bytes;
        let work = move || {
            let mut all = PendingHintCounts::new();
            for queue in queues {
                let counts = queue.tally(&*disk, &mut left);
                all.extend(counts.into_iter().map(|(shard, count)| ((queue.target, shard), count)));
            }
            all
        };
        self.executor.run(work).await.unwrap_or_default()
    }
}

impl HintQueue {
    /// Counts this queue's pending hints by shard. `left` is the remaining budget of segment bytes,
    /// which all queues share.
    fn tally(&self, disk: &dyn Disk, left: &mut u64) -> BTreeMap<ShardId, u64> {
        let (pending, segments) = self.with_pending();
        let mut counts = BTreeMap::new();
        for segment in segments {
            let bytes = segment.end.saturating_sub(header::LENGTH);
            if bytes > *left {
                break;
            }
            *left -= bytes;
            // The counts so far stay, and the rest of the segment counts for shard 0.
            if let Err(error) = self.count(disk, &segment, &mut counts) {
                tracing::debug!(%error, target_node = %self.target, "hints were not counted");
            }
        }
        let known: u64 = counts.values().sum();
        if known < pending {
            counts.insert(ShardId(0), pending - known);
        }
        counts
    }

    /// How many hints are pending, and the segments that have some.
    fn with_pending(&self) -> (u64, Vec<HintSegment>) {
        let state = self.state();
        let has_pending = |(index, segment): &(usize, &HintSegment)| {
            let range = segment.header.first_sequence..state.sequences_end(*index);
            !state.accounts.pending_in(range).is_empty()
        };
        let segments = state.segments.iter().enumerate().filter(has_pending);
        let segments = segments.map(|(_, segment)| segment.clone()).collect();
        (state.accounts.pending(), segments)
    }

    fn count(
        &self,
        disk: &dyn Disk,
        segment: &HintSegment,
        counts: &mut BTreeMap<ShardId, u64>,
    ) -> io::Result<()> {
        let file = self.open(disk, segment, Open::Read)?;
        let first = segment.header.first_sequence;
        let mut reader =
            Reader::within(&*file, &segment.header, header::LENGTH, segment.end, first);
        while let Some(found) = reader.header()? {
            if !reader.skip()? {
                break;
            }
            if self.state().accounts.is_pending(found.meta.sequence) {
                *counts.entry(ShardId(found.meta.shard)).or_default() += 1;
            }
        }
        Ok(())
    }
}
