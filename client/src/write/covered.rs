//! Reports the rows of a write as failed if a deletion covers them. A deletion covers the matching
//! values up to its own version, so it can also cover a write that arrives later with an older
//! version.
//!
//! An owner stores a part without the values that a deletion covers, and reports the rows that had
//! them. Its copy counts towards the level, so the other rows succeed.
//!
//! Invariants:
//!
//! - A row is not acknowledged if any answer has reported it as covered. A quorum of the owners
//!   knows every completed deletion, so a write at quorum learns of each one.
//! - A covered row never gets another version.
//! - A covered row fails definitely only if no node can have stored it. A deletion may arrive
//!   during the write, after an owner has stored the row and a read has returned it.
//! - If a covered row has a field that was dropped after the row was encoded, the row is sent again
//!   with the field's new id. Dropping a field deletes all values with its old id, so only this
//!   second attempt shows whether the row's version is too old.

use std::{
    collections::{BTreeSet, HashSet},
    mem,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{DecodedBatch, DecodedMeasurement, EncodedBatch},
    code::Code,
    deletion::CoveredRows,
    id::MetaIndex,
    map::ClusterMap,
};

use super::{
    WriteCoordinator, outcomes::AcknowledgedPart, part::OutgoingPart, route::RowSelection,
    rows::row_ids,
};
use crate::{
    error::{Certainty, Explanation, FailedRows, RowId},
    receipt::{CopyState, OwnerCopy, PartReceipt},
};

/// The explanation for rows that fail with [`Code::Deleted`].
pub(super) fn explanation() -> Explanation {
    Explanation::with_remedy(
        "the write is older than the deletion, so the values that it covers are not stored",
        "write them again as a new write if they are still needed",
    )
}

/// Collects the rows of one part that nodes report as covered by a deletion.
#[derive(Debug, Default)]
pub(crate) struct CoveredRowsCollector {
    rows: CoveredRows,
    index: MetaIndex,
    /// The rows that are covered in the map by which the part is addressed. A node waits for that
    /// map before it takes the part, so no node stores them.
    known_to_all: CoveredRows,
    do_reports_differ: bool,
}

/// A part in which a deletion covers some rows.
#[derive(Clone, Debug)]
pub(crate) struct CoveredPart {
    part: Bytes,
    rows: CoveredRows,
    /// The index of a map that has the deletions.
    index: MetaIndex,
    /// Whether a node may have stored these rows before it knew the deletions.
    may_be_stored: bool,
}

/// The rows of a batch that nodes have reported as covered by a deletion.
#[derive(Default)]
struct CoveredBatchRows {
    deleted: BTreeSet<RowId>,
    /// Rows that must be sent again, because their measurement was encoded with the id of a field
    /// that has since been dropped. The deletion may cover only that old id, so the rows may
    /// succeed with a new one.
    retired: BTreeSet<RowId>,
}

impl CoveredRowsCollector {
    /// Records the payload of a node's answer to `part`, and the index of that node's map.
    pub(super) fn add(&mut self, part: &OutgoingPart, payload: &[u8], index: MetaIndex) {
        if payload.is_empty() {
            return self.note_unreported();
        }

        let mut reported = CoveredRows::default();
        reported.add(payload);
        self.do_reports_differ |= !self.rows.is_empty() && self.rows != reported;

        self.rows.add(payload);
        self.index = self.index.max(index);
        if index <= part.meta_index {
            self.known_to_all.add(payload);
        }
    }

    /// Records that a node may have the part, and has not reported any row as covered.
    pub(super) const fn note_unreported(&mut self) {
        self.do_reports_differ = true;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Takes the covered rows that nodes have reported so far for a part with these `copies`.
    /// Returns `None` if there are none.
    pub(super) fn take(
        &mut self,
        part: &OutgoingPart,
        copies: &[OwnerCopy],
    ) -> Option<CoveredPart> {
        let Self { rows, index, known_to_all, do_reports_differ } = mem::take(self);
        if rows.is_empty() {
            return None;
        }

        let is_unanimous = !do_reports_differ && copies.iter().all(|copy| copy.state.held());
        let may_be_stored = part.is_repeated || !(is_unanimous || known_to_all == rows);
        Some(CoveredPart { part: part.bytes.clone(), rows, index, may_be_stored })
    }
}

impl CoveredPart {
    /// The series hash and the time of each covered row.
    pub(super) fn places(&self) -> Option<HashSet<(u64, i64)>> {
        let part = EncodedBatch::parse(self.part.clone()).ok()?.decode().ok()?;
        Some(self.rows.rows(&part).map(|(series, time)| (series.hash, time)).collect())
    }
}

impl WriteCoordinator<'_> {
    /// Records the results of parts that have reached the level although a deletion covers some
    /// rows. Returns the rows that must be sent again, because one of their fields was dropped or
    /// because they need a new version.
    pub(super) async fn settle_covered(&mut self) -> Vec<RowId> {
        let mut again = Vec::new();
        for part in mem::take(&mut self.outcomes.covered) {
            let covered_rows = match &part.covered {
                Some(covered) => self.named_rows(&part.rows, covered).await,
                None => Some(CoveredBatchRows::default()),
            };
            let Some(CoveredBatchRows { mut deleted, mut retired }) = covered_rows else {
                self.outcomes.doubt(part, self.ticket.as_deref());
                continue;
            };

            let AcknowledgedPart { mut receipt, rows, dropped, covered, needs_version } = part;
            if covered.is_some_and(|covered| covered.may_be_stored) {
                self.pending.note_stored(&deleted);
            }
            deleted.extend(dropped.into_iter().filter(|row| !retired.contains(row)));
            if needs_version {
                retired.extend(row_ids(&rows).into_iter().filter(|row| !deleted.contains(row)));
            }
            receipt.rows = receipt.rows.saturating_sub(deleted.len() + retired.len());

            let failed = (!deleted.is_empty()).then(|| {
                let rows = deleted.into_iter().collect();
                let shard = Some(receipt.shard);
                FailedRows::new(rows, shard, Code::Deleted, Certainty::Definite, explanation())
            });
            self.outcomes.failed.extend(failed);
            if has_values(&receipt) {
                self.outcomes.parts.push((receipt, None));
            }
            again.extend(retired);
        }

        // The other fields of these rows are already stored, so a later failure must not be
        // reported as definite.
        self.pending.note_stored(&again);
        again
    }

    /// Finds which of a part's `rows` the nodes have reported as covered. Returns `None` if the map
    /// with the deletions does not arrive in time.
    async fn named_rows(
        &self,
        rows: &RowSelection,
        covered: &CoveredPart,
    ) -> Option<CoveredBatchRows> {
        let map = self.core.topology.reach(covered.index, self.requirements.deadline).await?;
        let part = EncodedBatch::parse(covered.part.clone()).ok()?.decode().ok()?;
        let places: HashSet<(&[u8], i64)> =
            covered.rows.rows(&part).map(|(series, time)| (&series.key[..], time)).collect();
        let stale = part
            .measurements
            .iter()
            .filter(|measurement| has_retired_field(measurement, &part, &map));
        let stale: BTreeSet<&[u8]> = stale.map(|measurement| &measurement.name[..]).collect();
        let mut covered_rows = CoveredBatchRows::default();
        let mut sent = row_ids(rows).into_iter().peekable();
        for (at, measurement) in (0_u32..).zip(self.batch.measurements()) {
            let is_stale = stale.contains(&measurement.name()[..]);
            let found =
                if is_stale { &mut covered_rows.retired } else { &mut covered_rows.deleted };
            for (row, series, time) in measurement.rows() {
                let row = sent.next_if_eq(&RowId { measurement: at, row: row.index() });
                found.extend(
                    row.filter(|_| places.contains(&(measurement.series_key(series), time))),
                );
            }
        }
        Some(covered_rows)
    }
}

/// Whether any value of a part is stored. A node answers with sequence 0 if a deletion has left it
/// nothing to store.
fn has_values(part: &PartReceipt) -> bool {
    let is_stored = |copy: &OwnerCopy| match copy.state {
        CopyState::Stored { sequence }
        | CopyState::Buffered { sequence }
        | CopyState::Hinted { sequence, .. } => sequence.0 > 0,
        _ => false,
    };
    part.rows > 0 || part.copies.iter().any(is_stored)
}

/// Whether a measurement in a part uses a field id that this map no longer has, because the field
/// was dropped.
fn has_retired_field(
    measurement: &DecodedMeasurement,
    part: &DecodedBatch,
    map: &ClusterMap,
) -> bool {
    map.database(part.header.part.database).is_some_and(|database| {
        let schema = map.schema(database, part.header.part.policy);
        let id_now = |name: &[u8]| schema.field(&measurement.name, name).map(|field| field.id);
        measurement.columns.iter().any(|column| id_now(&column.name) != Some(column.field))
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::id::{BatchId, Epoch, NodeId, Sequence, ShardId, Version};

    use super::*;
    use crate::history::HistoryRecorder;

    const PART_MAP: MetaIndex = MetaIndex(5);
    const LATER_MAP: MetaIndex = MetaIndex(6);

    fn part(is_repeated: bool) -> OutgoingPart {
        OutgoingPart {
            batch: BatchId(1),
            version: Version(1),
            is_ahead: false,
            shard: ShardId(1),
            epoch: Epoch(1),
            meta_index: PART_MAP,
            owners: (0..3).map(NodeId).collect(),
            bytes: Bytes::new(),
            rows: 2,
            from: 0,
            to: 0,
            is_repeated,
            recorder: HistoryRecorder::default(),
        }
    }

    /// Whether the covered rows may be stored, after the first of three owners have stored a part
    /// with these bitmaps of covered rows, by these maps.
    fn may_be_stored(part: &OutgoingPart, answers: &[(&[u8], MetaIndex)]) -> bool {
        let mut collector = CoveredRowsCollector::default();
        let outstanding =
            |owner: &NodeId| OwnerCopy { owner: *owner, state: CopyState::Outstanding };
        let mut copies: Vec<_> = part.owners.iter().map(outstanding).collect();
        for (copy, (payload, index)) in copies.iter_mut().zip(answers) {
            collector.add(part, payload, *index);
            copy.state = CopyState::Stored { sequence: Sequence(1) };
        }
        collector.take(part, &copies).unwrap().may_be_stored
    }

    #[test]
    fn a_row_that_a_node_may_have_stored_before_its_deletion_is_in_doubt() {
        let first = part(false);
        assert!(may_be_stored(&first, &[(&[], PART_MAP), (&[], PART_MAP), (&[1], LATER_MAP)]));
        assert!(may_be_stored(&first, &[(&[1], LATER_MAP), (&[1], LATER_MAP), (&[], PART_MAP)]));
        assert!(may_be_stored(&first, &[(&[1], PART_MAP), (&[3], LATER_MAP), (&[3], LATER_MAP)]));
        // The third owner has not answered, and may not know the deletion.
        assert!(may_be_stored(&first, &[(&[1], LATER_MAP), (&[1], LATER_MAP)]));
        assert!(may_be_stored(&part(true), &[(&[1][..], PART_MAP); 3]));
    }

    #[test]
    fn a_row_that_every_node_leaves_out_fails_definitely() {
        let first = part(false);
        assert!(!may_be_stored(&first, &[(&[1][..], LATER_MAP); 3]));
        assert!(!may_be_stored(&first, &[(&[1], PART_MAP), (&[1], LATER_MAP)]));
    }
}
