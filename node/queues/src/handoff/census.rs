//! Counts the hints that are in quarantine now. The quarantine is a queue's dead-letter store, for
//! hints that are damaged or cannot be delivered. The queue's accounts only know how many were ever
//! put there.
//!
//! Invariants: the committer sets the count of each file that it writes.
//! [`Handoff::count_quarantines`] reads every other file once, in the background, because a large
//! quarantine must not delay the start. The committer's count has precedence over one that was read
//! meanwhile.

use std::{collections::BTreeMap, io, ops::AddAssign, sync::Arc};

use quorate_protocol::{boxed, id::NodeId};

use super::{
    Handoff,
    quarantine::{self, QuarantineCursor, QuarantineItem, Quarantined},
    queue::HintQueue,
};
use crate::disk::Disk;

/// A number of hints in quarantine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InQuarantine {
    /// All hints. A segment that cannot be read at all counts as one.
    pub hints: u64,
    /// The hints of writes at level `any`, each of which may be the only copy of its points.
    pub only_copies: u64,
}

impl InQuarantine {
    pub(super) fn of(hints: &[Quarantined]) -> Self {
        let only_copies = hints.iter().filter(|hint| hint.any_ack).count();
        Self { hints: hints.len() as u64, only_copies: only_copies as u64 }
    }
}

impl AddAssign for InQuarantine {
    fn add_assign(&mut self, other: Self) {
        self.hints += other.hints;
        self.only_copies += other.only_copies;
    }
}

/// The counts of one queue's quarantine.
#[derive(Debug, Default)]
pub(super) struct QuarantineCounts {
    /// The count of each file, by its number.
    files: BTreeMap<u64, InQuarantine>,
    /// The number of segments that cannot be read at all, or `None` until all files have been
    /// counted.
    unreadable: Option<u64>,
}

impl QuarantineCounts {
    /// The census of a queue that has no quarantine yet.
    pub(super) const fn of_new_queue() -> Self {
        Self { files: BTreeMap::new(), unreadable: Some(0) }
    }

    pub(super) fn set(&mut self, file: u64, count: InQuarantine) {
        self.files.insert(file, count);
    }

    fn total(&self) -> Option<InQuarantine> {
        let mut total = InQuarantine { hints: self.unreadable?, only_copies: 0 };
        for count in self.files.values() {
            total += *count;
        }
        Some(total)
    }
}

impl HintQueue {
    /// Counts the files that have no count yet, and forgets those that are gone. The call blocks on
    /// the disk.
    fn count_quarantine(&self, disk: &dyn Disk) -> io::Result<()> {
        let known = self.state().quarantine_counts.files.clone();
        let numbers = quarantine::numbers(disk, &self.directory)?;
        for number in numbers.iter().filter(|number| !known.contains_key(number)) {
            let count = self.count_file(disk, *number)?;
            self.state().quarantine_counts.files.entry(*number).or_insert(count);
        }
        let unreadable = quarantine::unreadable(disk, &self.directory)?.len() as u64;
        let quarantine_counts = &mut self.state().quarantine_counts;
        // A count that has changed meanwhile belongs to a file that the committer has written since
        // the listing.
        quarantine_counts
            .files
            .retain(|number, count| numbers.contains(number) || known.get(number) != Some(count));
        quarantine_counts.unreadable = Some(unreadable);
        Ok(())
    }

    fn count_file(&self, disk: &dyn Disk, number: u64) -> io::Result<InQuarantine> {
        let mut count = InQuarantine::default();
        quarantine::read_file(
            disk,
            &self.directory,
            number,
            &mut QuarantineCursor::default(),
            &mut |kept| {
                match kept {
                    QuarantineItem::Hint(hint) => count += InQuarantine::of(&[hint]),
                    QuarantineItem::Damaged { records, .. } => count.hints += records,
                    QuarantineItem::Newer => count.hints += 1,
                }
                true
            },
        )?;
        Ok(count)
    }
}

impl Handoff {
    /// Brings the counts of all quarantines up to date with their directories. A quarantine that
    /// cannot be read keeps its counts.
    #[doc(hidden)]
    #[boxed]
    pub async fn count_quarantines(&self) {
        for queue in self.shared.all() {
            let disk = Arc::clone(&self.disk);
            let target = queue.target;
            if let Ok(Err(error)) = self.executor.run(move || queue.count_quarantine(&*disk)).await
            {
                tracing::warn!(%error, target_node = %target, "cannot count the quarantined hints of a queue");
            }
        }
    }

    /// The hints in quarantine by their target, from memory. A queue is missing until its
    /// quarantine has been counted.
    #[doc(hidden)]
    #[must_use]
    pub fn in_quarantine(&self) -> BTreeMap<NodeId, InQuarantine> {
        let queues = self.shared.all();
        queues
            .iter()
            .filter_map(|queue| Some((queue.target, queue.state().quarantine_counts.total()?)))
            .collect()
    }
}
