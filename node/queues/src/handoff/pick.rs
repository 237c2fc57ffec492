//! Hands out the hints of certain shards from anywhere in a queue, so that they can end without
//! being delivered to their target. The delivery *picks* hints in this way for shards that the
//! target has stopped owning.
//!
//! Invariant: such a hint is in flight like any other, and the cursor passes it later. Of all other
//! hints only the headers are read, so memory does not grow with the queue. One segment is read at
//! a time, so that a delivery does not wait for long.

use std::{collections::BTreeSet, sync::Arc};

use quorate_protocol::{
    boxed,
    id::{NodeId, ShardId},
};

use super::{
    Handoff, HandoffError,
    queue::{ANY_ACK, Cursor, HintQueue, HintRecord, RecordLocation},
    reading::hint_of,
};
use crate::{
    disk::{Disk, Open},
    segment::{Found, Reader, RecordMeta, header},
};

/// The most hints and bytes that are handed out at once. The last hint may exceed the bytes.
const MAX_PICKED_HINTS: usize = 256;
const MAX_PICKED_BYTES: usize = 4 << 20;

/// Where the next pick continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Among the hints that were handed back, from this sequence on.
    Returned(u64),
    /// Ahead of the cursor.
    Ahead(Cursor),
}

/// Picked hints, which are now in flight.
#[derive(Debug, Default)]
pub struct Picked {
    pub records: Vec<HintRecord>,
    /// Where to look for more; `None` at the end of the queue.
    pub next: Option<Next>,
}

impl Handoff {
    /// The next hints for `target` of shards that are not in `kept`, first those that were handed
    /// back. They are in flight until they are completed or put back.
    ///
    /// # Errors
    /// I/O errors.
    #[boxed]
    pub async fn pick(
        &self,
        target: NodeId,
        kept: Arc<BTreeSet<ShardId>>,
        next: Option<Next>,
    ) -> Result<Picked, HandoffError> {
        let Some(queue) = self.shared.queue(target) else {
            return Ok(Picked::default());
        };
        let disk = Arc::clone(&self.disk);
        let picked = self.executor.run(move || queue.pick(&*disk, &kept, next)).await;
        picked.map_err(std::io::Error::from)?
    }
}

impl HintQueue {
    fn pick(
        &self,
        disk: &dyn Disk,
        kept: &BTreeSet<ShardId>,
        next: Option<Next>,
    ) -> Result<Picked, HandoffError> {
        let _reading = self.reading();
        let mut picked = Picked::default();
        let at = match next.unwrap_or(Next::Returned(0)) {
            Next::Ahead(at) => at,
            Next::Returned(from) => {
                picked.next = self.pick_returned(disk, kept, from, &mut picked.records)?;
                if picked.next.is_some() {
                    return Ok(picked);
                }
                self.state().cursor
            }
        };
        picked.next = self.pick_ahead(disk, kept, at, &mut picked.records)?.map(Next::Ahead);
        Ok(picked)
    }

    /// Picks among the hints that were handed back. Returns where to continue if they are too many
    /// for one answer.
    fn pick_returned(
        &self,
        disk: &dyn Disk,
        kept: &BTreeSet<ShardId>,
        from: u64,
        picked: &mut Vec<HintRecord>,
    ) -> Result<Option<Next>, HandoffError> {
        let found: Vec<(u64, RecordLocation)> = {
            let state = self.state();
            let returned = state.handed_back.range(from..);
            let others = returned.filter(|(_, location)| !kept.contains(&ShardId(location.shard)));
            others.map(|(sequence, place)| (*sequence, *place)).collect()
        };
        let mut bytes = 0;
        for (sequence, place) in found {
            if picked.len() >= MAX_PICKED_HINTS || bytes >= MAX_PICKED_BYTES {
                return Ok(Some(Next::Returned(sequence)));
            }
            // A damaged record is reported when the delivery reads it.
            let Some(record) = self.reread(disk, sequence, &place)? else { continue };
            let mut state = self.state();
            if state.handed_back.remove(&sequence).is_some() {
                state.in_flight.insert(sequence, place);
                bytes += record.payload.len();
                picked.push(hint_of(record));
            }
        }
        Ok(None)
    }

    /// Picks from the next segment with pending hints, from `at` on. Returns where to continue.
    fn pick_ahead(
        &self,
        disk: &dyn Disk,
        kept: &BTreeSet<ShardId>,
        at: Cursor,
        picked: &mut Vec<HintRecord>,
    ) -> Result<Option<Cursor>, HandoffError> {
        let (segment, sequences_end) = {
            let state = self.state();
            let before = |number: u64| {
                state.segments.partition_point(|segment| segment.header.number < number)
            };
            let index = before(at.number.max(state.cursor.number));
            let Some(segment) = state.segments.get(index).cloned() else {
                return Ok(None);
            };
            (segment, state.sequences_end(index))
        };

        let number = segment.header.number;

        // Start at the later of `at` and the queue's cursor, if either is in this segment.
        let start = {
            let state = self.state();
            let first = segment.header.first_sequence;
            let start = Cursor { number, offset: header::LENGTH, sequence: first };
            let ahead = [at, state.cursor].into_iter().filter(|cursor| cursor.number == number);
            ahead.max_by_key(|cursor| cursor.sequence).unwrap_or(start)
        };
        let behind = Cursor { number: number + 1, offset: header::LENGTH, sequence: sequences_end };

        let file = self.open(disk, &segment, Open::Existing)?;
        let Cursor { offset, sequence, .. } = start;
        let mut reader = Reader::within(&*file, &segment.header, offset, segment.end, sequence);
        let mut bytes = 0;
        loop {
            if picked.len() >= MAX_PICKED_HINTS || bytes >= MAX_PICKED_BYTES {
                let offset = reader.position();
                let sequence = reader.next_sequence();
                return Ok(Some(Cursor { number, offset, sequence }));
            }

            // Skip an unwanted record by its header, without reading its payload.
            let header = reader.header()?.filter(|header| header.meta.sequence < sequences_end);
            if header.is_some_and(|header| self.is_passed(kept, &header.meta)) && reader.skip()? {
                continue;
            }

            let offset = reader.position();
            match reader.next_found()? {
                Found::Record(record) if record.meta.sequence < sequences_end => {
                    if self.is_passed(kept, &record.meta) {
                        continue;
                    }
                    let place = RecordLocation {
                        number,
                        offset,
                        length: reader.position() - offset,
                        shard: record.meta.shard,
                        stamp: record.meta.stamp,
                        any_ack: record.meta.flags & ANY_ACK != 0,
                    };
                    self.state().in_flight.insert(record.meta.sequence, place);
                    bytes += record.payload.len();
                    picked.push(hint_of(record));
                }
                // The damage is reported and quarantined when the cursor gets there.
                Found::Damaged(_) => {}
                // This is the end of the segment, or the remains of a failed append after it.
                Found::Record(_) | Found::End { .. } => return Ok(Some(behind)),
            }
        }
    }

    /// Whether a record is skipped: its shard is kept, it has ended, or it was handed out.
    fn is_passed(&self, kept: &BTreeSet<ShardId>, meta: &RecordMeta) -> bool {
        let state = self.state();
        kept.contains(&ShardId(meta.shard))
            || !state.accounts.is_pending(meta.sequence)
            || state.place(meta.sequence).is_some()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{disk::MemoryDisk, executor::Executor, handoff::HandoffConfig, losses::Losses};
    use quorate_protocol::id::Sequence;

    const TARGET: NodeId = NodeId(3);

    fn open(disk: &MemoryDisk) -> Handoff {
        let config = HandoffConfig { segment_bytes: 1 << 10, ..HandoffConfig::default() };
        let disk = Arc::new(disk.clone());
        Handoff::open(config, "/handoff".into(), 7, disk, Executor::Inline, Losses::default())
            .unwrap()
            .0
    }

    async fn fill(handoff: &Handoff, hints: u64) {
        for n in 0..hints {
            let batch = Bytes::from(vec![n as u8; 100]);
            handoff.append(TARGET, ShardId(n % 3), batch, false, n).await.unwrap();
        }
    }

    async fn pick_all(handoff: &Handoff, kept: &[u64]) -> Vec<u64> {
        let kept = Arc::new(kept.iter().copied().map(ShardId).collect());
        let mut found = Vec::new();
        let mut next = None;
        loop {
            let picked = handoff.pick(TARGET, Arc::clone(&kept), next).await.unwrap();
            found.extend(picked.records.iter().map(|record| record.sequence.0));
            next = picked.next;
            if next.is_none() {
                return found;
            }
        }
    }

    async fn peek_all(handoff: &Handoff) -> Vec<u64> {
        let records = handoff.peek(TARGET, usize::MAX, usize::MAX).await.unwrap();
        records.iter().map(|record| record.sequence.0).collect()
    }

    #[tokio::test]
    async fn hints_of_some_shards_are_picked_and_the_others_keep_their_order() {
        let disk = MemoryDisk::new();
        let handoff = open(&disk);
        fill(&handoff, 90).await;
        // Some were handed out, and some of these handed back.
        assert_eq!(handoff.peek(TARGET, 9, 1 << 20).await.unwrap().len(), 9);
        handoff.put_back(TARGET, &[Sequence(4), Sequence(5), Sequence(6)]);
        let picked = pick_all(&handoff, &[0, 2]).await;
        // Shard 1 has sequences 2, 5, 8, ...; 2 and 8 are in flight.
        let wanted: Vec<u64> =
            (2..=90).step_by(3).filter(|sequence| *sequence != 2 && *sequence != 8).collect();
        assert_eq!(picked, wanted);
        assert!(pick_all(&handoff, &[0, 2]).await.is_empty(), "picked twice");
        assert_eq!(handoff.pending(TARGET), 90);

        // One is put back and is handed out again, in its place; the rest is not.
        handoff.put_back(TARGET, &[Sequence(50)]);
        let others = |sequence: &u64| sequence % 3 != 2 || *sequence == 50;
        let mut rest: Vec<u64> = [4, 6].into_iter().chain((10..=90).filter(others)).collect();
        let found = peek_all(&handoff).await;
        rest.sort_unstable();
        let mut sorted = found.clone();
        sorted.sort_unstable();
        assert_eq!(sorted, rest);
        // Picked ones can end; a restart finds the others in order.
        let ends = wanted
            .iter()
            .map(|sequence| (Sequence(*sequence), crate::handoff::Terminal::Delivered));
        handoff.complete_all(TARGET, ends.collect()).await.unwrap();
        handoff.close().await;
        let handoff = open(&disk);
        let left: Vec<u64> = (1..=90).filter(|sequence| !wanted.contains(sequence)).collect();
        assert_eq!(peek_all(&handoff).await, left);
    }

    #[tokio::test]
    async fn picking_one_of_many_thousand_hints_takes_no_memory_for_the_others() {
        let disk = MemoryDisk::new();
        let handoff = open(&disk);
        fill(&handoff, 3_000).await;
        assert_eq!(pick_all(&handoff, &[0, 1]).await.len(), 1_000);
        let queue = handoff.shared.queue(TARGET).unwrap();
        assert_eq!(queue.state().in_flight.len(), 1_000);
        assert!(pick_all(&handoff, &[0, 1, 2]).await.is_empty());
        assert_eq!(queue.state().in_flight.len(), 1_000);
    }
}
