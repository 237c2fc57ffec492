//! Lists the hints of a queue for operators.
//!
//! Invariant: nothing is handed out, moved or written, so a delivery does not notice. A listed hint
//! was synced and pending when it was read. Memory is bounded by one page. A listing ends with the
//! last hint that was accepted when it began. [`Handoff::look`] begins a listing, and so does
//! [`super::Stopped`] for a stopped node.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::id::{NodeId, Sequence, ShardId};

use super::outcome::{QuarantineReason, Terminal};
use super::quarantine::{self, QuarantineCursor, QuarantineItem, Quarantined};
use super::queue::{ANY_ACK, Cursor, HintQueue, HintSegment};
use super::{Handoff, HandoffError};
use crate::disk::{Disk, Open};
use crate::executor::Executor;
use crate::segment::{Found, Reader, Record, RecordMeta, header};

/// The most hints and bytes of one step. A larger hint comes alone.
const PAGE_RECORDS: usize = 4096;
const PAGE_BYTES: usize = 1 << 20;

/// A listed hint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The hint's sequence, or 0 if that is unknown. For several hints that were lost together, it
    /// is the first.
    pub sequence: Sequence,
    /// The number of hints. It is more than one only if several were lost together.
    pub count: u64,
    /// The shard; 0 where it is not known.
    pub shard: ShardId,
    /// When it was appended, nanoseconds since the Unix epoch; 0 where it is not known.
    pub appended_at: u64,
    /// Whether it may be the only copy of a write at level `any`, as far as that is known.
    pub any_ack: bool,
    /// Why the hint is quarantined. It is `None` for a pending hint.
    pub reason: Option<Terminal>,
    /// Whether some or all of the hint's bytes are unreadable.
    pub damaged: bool,
    /// The batch, or the remains of a damaged batch in quarantine.
    pub bytes: Bytes,
}

/// A listing of one queue, page by page.
#[derive(Debug)]
pub struct Look {
    place: HintListPosition,
    disk: Arc<dyn Disk>,
    executor: Executor,
}

/// The position of a listing.
#[derive(Clone, Debug)]
enum HintListPosition {
    /// Among the pending hints. The listing ends before the sequence `until`.
    Pending { queue: Arc<HintQueue>, at: Cursor, until: u64 },
    /// In the quarantine of the queue in this directory. `files` has the numbers of the files that
    /// are left to read, once they have been listed.
    Quarantined { queue: PathBuf, files: Option<VecDeque<u64>>, at: QuarantineCursor },
}

/// The hints of one step.
#[derive(Debug, Default)]
struct HintPage {
    seen: Vec<Seen>,
    bytes: usize,
}

impl Handoff {
    /// Lists the pending or the quarantined hints for `target`, in the order in which they were
    /// accepted. Returns `None` if there is no queue.
    #[must_use]
    pub fn look(&self, target: NodeId, quarantined: bool) -> Option<Look> {
        let queue = self.shared.queue(target)?;
        Some(Look::new(queue, quarantined, Arc::clone(&self.disk), self.executor))
    }
}

impl Look {
    pub(super) fn new(
        queue: Arc<HintQueue>,
        quarantined: bool,
        disk: Arc<dyn Disk>,
        executor: Executor,
    ) -> Self {
        let place = if quarantined {
            let queue = queue.directory.clone();
            HintListPosition::Quarantined { queue, files: None, at: QuarantineCursor::default() }
        } else {
            let (floor, until) = {
                let state = queue.state();
                (state.accounts.floor(), state.accounts.next())
            };
            let at = Cursor { number: 0, offset: header::LENGTH, sequence: floor };
            HintListPosition::Pending { queue, at, until }
        };
        Self { place, disk, executor }
    }

    /// Lists the pending hints of one segment, whose sequences end before `until`.
    pub(super) fn of_segment(
        handoff: &Handoff,
        queue: Arc<HintQueue>,
        segment: &HintSegment,
        until: u64,
    ) -> Self {
        let number = segment.header.number;
        let at = Cursor { number, offset: header::LENGTH, sequence: segment.header.first_sequence };
        let place = HintListPosition::Pending { queue, at, until };
        Self { place, disk: Arc::clone(&handoff.disk), executor: handoff.executor }
    }

    /// Reads the next hints, and maps them with `each` on the thread that reads the disk. The
    /// result is empty at the end.
    ///
    /// # Errors
    /// I/O errors. Damage is no error, and appears in the list.
    pub async fn next<T: Send + 'static>(
        &mut self,
        each: impl Fn(Seen) -> T + Send + 'static,
    ) -> Result<Vec<T>, HandoffError> {
        let disk = Arc::clone(&self.disk);
        let mut place = self.place.clone();
        let step = move || -> io::Result<(HintListPosition, Vec<T>)> {
            let seen = place.step(&*disk)?;
            Ok((place, seen.into_iter().map(each).collect()))
        };
        let (place, made) = self.executor.run(step).await.map_err(io::Error::from)??;
        self.place = place;
        Ok(made)
    }
}

impl HintListPosition {
    fn step(&mut self, disk: &dyn Disk) -> io::Result<Vec<Seen>> {
        let mut page = HintPage::default();
        match self {
            Self::Pending { queue, at, until } => queue.look(disk, at, *until, &mut page)?,
            Self::Quarantined { queue, files, at } => {
                fill_quarantine_page(disk, queue, files, at, &mut page)?
            }
        }
        Ok(page.seen)
    }
}

impl HintPage {
    fn is_full(&self) -> bool {
        self.seen.len() >= PAGE_RECORDS || self.bytes >= PAGE_BYTES
    }

    fn add(&mut self, seen: Seen) {
        self.bytes += seen.bytes.len();
        self.seen.push(seen);
    }

    /// Adds a pending hint.
    fn record(&mut self, record: Record) {
        let meta = record.meta;
        self.add(Seen {
            sequence: Sequence(meta.sequence),
            count: 1,
            shard: ShardId(meta.shard),
            appended_at: meta.stamp,
            any_ack: meta.flags & ANY_ACK != 0,
            reason: None,
            damaged: false,
            bytes: record.payload,
        });
    }

    /// Adds hints whose bytes are lost, with the header of their record if that is known.
    fn add_lost(&mut self, pending: Vec<Range<u64>>, meta: RecordMeta) {
        for range in pending {
            self.add(Seen {
                sequence: Sequence(range.start),
                count: range.end - range.start,
                shard: ShardId(meta.shard),
                appended_at: meta.stamp,
                any_ack: meta.flags & ANY_ACK != 0,
                reason: None,
                damaged: true,
                bytes: Bytes::new(),
            });
        }
    }

    /// Adds a quarantined hint.
    fn add_quarantined(&mut self, hint: Quarantined) {
        let damaged = hint.reason == Terminal::Quarantined(QuarantineReason::Damaged);
        self.add(Seen {
            sequence: hint.sequence,
            count: 1,
            shard: hint.shard,
            appended_at: hint.appended_at,
            any_ack: hint.any_ack,
            reason: Some(hint.reason),
            damaged,
            bytes: hint.bytes,
        });
    }
}

impl HintQueue {
    /// Fills a page with the pending hints from `at` up to the sequence `until`, and advances `at`.
    fn look(
        &self,
        disk: &dyn Disk,
        at: &mut Cursor,
        until: u64,
        page: &mut HintPage,
    ) -> io::Result<()> {
        while !page.is_full()
            && let Some((segment, end)) = self.next_pending_segment(at, until, page)
        {
            let number = segment.header.number;
            let file = match self.open(disk, &segment, Open::Read) {
                Ok(file) => file,
                Err(error) if self.is_gone(number, &error) => {
                    *at = position_after(number, end);
                    continue;
                }
                Err(error) => return Err(error),
            };

            let Cursor { offset, sequence, .. } = *at;
            let mut reader = Reader::within(&*file, &segment.header, offset, segment.end, sequence);
            while !page.is_full() {
                match reader.next_found()? {
                    Found::Record(record) if record.meta.sequence < end => {
                        at.sequence = record.meta.sequence + 1;
                        if self.state().accounts.is_pending(record.meta.sequence) {
                            page.record(record);
                        }
                    }
                    Found::Damaged(damage) => {
                        at.sequence = damage.first_sequence + damage.records;
                        let lost = self.pending(damage.first_sequence..at.sequence.min(end));
                        page.add_lost(
                            lost,
                            damage.header.map_or_else(RecordMeta::default, |h| h.meta),
                        );
                    }
                    Found::Record(_) | Found::End { .. } => {
                        page.add_lost(self.pending(at.sequence..end), RecordMeta::default());
                        *at = position_after(number, end);
                        break;
                    }
                }
                at.offset = reader.position();
            }
        }
        Ok(())
    }

    fn pending(&self, sequences: Range<u64>) -> Vec<Range<u64>> {
        self.state().accounts.pending_in(sequences)
    }

    /// Advances `at` to the next segment that has pending hints. Returns that segment and the
    /// exclusive end of its sequences, or `None` at the end of the listing. Pending hints that no
    /// segment holds are added to the page as lost.
    fn next_pending_segment(
        &self,
        at: &mut Cursor,
        until: u64,
        page: &mut HintPage,
    ) -> Option<(HintSegment, u64)> {
        let state = self.state();
        let mut index = state.segments.partition_point(|s| s.header.number < at.number);
        loop {
            let segment = state.segments.get(index);
            let first = segment.map_or(until, |segment| segment.header.first_sequence.min(until));
            if segment.is_none_or(|segment| segment.header.number > at.number) {
                // No segment holds the sequences in between.
                page.add_lost(state.accounts.pending_in(at.sequence..first), RecordMeta::default());
            }
            let Some(segment) = segment else {
                at.sequence = at.sequence.max(until);
                return None;
            };
            let number = segment.header.number;
            let end = state.sequences_end(index).min(until);
            if number > at.number {
                let sequence = segment.header.first_sequence;
                *at = Cursor { number, offset: header::LENGTH, sequence };
            }
            if !state.accounts.pending_in(at.sequence..end).is_empty() {
                return Some((segment.clone(), end));
            }
            *at = position_after(number, at.sequence.max(end));
            index += 1;
        }
    }
}

/// The position after a segment.
const fn position_after(number: u64, sequence: u64) -> Cursor {
    Cursor { number: number.saturating_add(1), offset: header::LENGTH, sequence }
}

/// Fills a page with the next hints of a quarantine.
fn fill_quarantine_page(
    disk: &dyn Disk,
    queue: &Path,
    files: &mut Option<VecDeque<u64>>,
    at: &mut QuarantineCursor,
    page: &mut HintPage,
) -> io::Result<()> {
    let files = match files {
        Some(files) => files,
        None => files.insert(quarantine::numbers(disk, queue)?.into()),
    };

    while !page.is_full()
        && let Some(number) = files.front()
    {
        let ended = quarantine::read_file(disk, queue, *number, at, &mut |kept| {
            match kept {
                QuarantineItem::Hint(hint) => page.add_quarantined(hint),
                QuarantineItem::Damaged { records, bytes } => page.add(Seen {
                    sequence: Sequence(0),
                    count: records,
                    shard: ShardId(0),
                    appended_at: 0,
                    any_ack: false,
                    reason: Some(Terminal::Quarantined(QuarantineReason::Damaged)),
                    damaged: true,
                    bytes,
                }),
                QuarantineItem::Newer => {}
            }
            !page.is_full()
        })?;
        if ended {
            files.pop_front();
            *at = QuarantineCursor::default();
        }
    }
    Ok(())
}
