//! Sends the good rows of a part again, after nodes have refused the part because of some rows.
//! Those rows exceed the limit on series, or have a time too far in the future.
//!
//! A node refuses such a part as a whole, and reports the rows that are at fault. If the reports
//! neither divide the rows nor decide them, for example because a node could not look up the part's
//! series, the part is bisected. Each subset of rows that is sent again is called a *piece*.
//!
//! Invariants:
//!
//! - A row is refused permanently only because of its own series or time. A row that is still
//!   undecided at the deadline fails with a retryable code.
//! - The pieces belong to the same write, so they keep its position among the client's writes.
//! - Rows of one series and time stay in one piece.
//! - Each piece is smaller than its part, so the splitting terminates.

use std::{
    collections::{BTreeMap, HashSet},
    mem,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{EncodedBatch, MeasurementBuilder},
    code::Code,
    consistency::Level,
    id::{DatabaseId, NodeId, PolicyId},
    map::ClusterMap,
    message::{RefusedRows, Written},
};
use tokio::time::Instant;

use super::{
    WriteCoordinator,
    part::{OutgoingPart, refusal_detail},
    selection,
};
use crate::{
    error::{FailedRows, RowId},
    receipt::PartReceipt,
};

/// The maximum number of pieces of refused parts that one write resends at a time. Bisecting a part
/// to find its invalid rows can make one piece for each row.
const PIECES_AT_ONCE: usize = 64;

/// The hash of a row's series, and its time.
type SeriesHashAndTime = (u64, i64);

/// The reason why a node refuses a row.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RowRefusalCause {
    Time,
    Series,
}

/// Collects the nodes that refuse one part because of some of its rows, and the rows that each node
/// reports.
#[derive(Debug, Default)]
pub(crate) struct RefusedRowsCollector(BTreeMap<NodeId, Option<RefusedRows>>);

/// A part that has missed its level because of some of its rows.
#[derive(Clone, Debug)]
pub(crate) struct RefusedPart {
    part: Bytes,
    refusals_by_node: Vec<(NodeId, RefusedRows)>,
    /// The number of nodes that must refuse a row before that row is known to be at fault. With
    /// that many refusals, the row would miss the consistency level even if it were sent alone.
    refusals_needed: usize,
}

impl RefusedRowsCollector {
    /// Records the rows that a node's answer to the encoded `part` reports as refused. Returns the
    /// rest of the payload, which names the rows that a deletion covers.
    pub(super) fn add<'p>(
        &mut self,
        node: NodeId,
        part: &Bytes,
        written: &Written,
        payload: &'p [u8],
    ) -> &'p [u8] {
        if RefusedRows::belong_to(written)
            && let Ok(part) = EncodedBatch::parse_verified(part.clone())
        {
            let (covered, named) = RefusedRows::from_payload(payload, part.header().rows);
            self.0.insert(node, named);
            return covered;
        }
        payload
    }

    /// Takes the nodes' refusals, if the part has failed with a code that may apply to only some of
    /// its rows.
    pub(super) fn take(
        &mut self,
        part: &OutgoingPart,
        code: Code,
        level: Level,
    ) -> Option<Box<RefusedPart>> {
        if !RefusedRows::explain(code) {
            return None;
        }
        let nodes = mem::take(&mut self.0);
        let spare = part.owners.len().saturating_sub(level.required(part.owners.len()));
        let decisive = nodes.len().clamp(1, spare + 1);
        let named = nodes.into_iter().filter_map(|(node, rows)| Some((node, rows?))).collect();
        Some(Box::new(RefusedPart {
            part: part.bytes.clone(),
            refusals_by_node: named,
            refusals_needed: decisive,
        }))
    }
}

impl RefusedPart {
    /// Groups rows by which nodes refuse them, and why. Each owner enforces the limit on series
    /// separately, so different owners may refuse different rows. Two such rows may each reach the
    /// level alone, but not together in one part.
    fn by_verdicts(
        &self,
        rows: Vec<RowId>,
        place: impl Fn(&RowId) -> SeriesHashAndTime,
    ) -> BTreeMap<Vec<(NodeId, RowRefusalCause)>, Vec<RowId>> {
        let part = EncodedBatch::parse_verified(self.part.clone()).and_then(|part| part.decode());
        let mut new_series = HashSet::new();
        let series = part
            .iter()
            .flat_map(|part| &part.measurements)
            .flat_map(|measurement| &measurement.series);
        for (at, series) in series.enumerate() {
            let nodes = self.refusals_by_node.iter().filter(|(_, named)| named.has_series(at));
            new_series.extend(nodes.map(|(node, _)| (*node, series.hash)));
        }
        let mut groups: BTreeMap<Vec<_>, Vec<_>> = BTreeMap::new();
        for row in rows {
            let (series, time) = place(&row);
            let verdicts = self.refusals_by_node.iter().filter_map(|(node, named)| {
                if time > named.latest_time {
                    return Some((*node, RowRefusalCause::Time));
                }
                new_series.contains(&(*node, series)).then_some((*node, RowRefusalCause::Series))
            });
            groups.entry(verdicts.collect()).or_default().push(row);
        }
        groups
    }
}

impl WriteCoordinator<'_> {
    /// Splits the refused parts into pieces, and sends the next pieces. Returns whether there was
    /// any piece to send.
    pub(super) async fn send_pieces(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
    ) -> bool {
        if !self.outcomes.refused.is_empty() {
            let of = |measurement: &MeasurementBuilder| -> Vec<SeriesHashAndTime> {
                measurement
                    .rows()
                    .map(|(_, series, time)| (measurement.series_hash(series), time))
                    .collect()
            };
            let places: Vec<_> = self.batch.measurements().iter().map(of).collect();
            for (receipt, failed, refused) in mem::take(&mut self.outcomes.refused) {
                self.divide(receipt, failed, &refused, &places);
            }
        }

        let waiting = &mut self.outcomes.pieces;
        if waiting.is_empty() {
            return false;
        }
        if Instant::now() >= self.requirements.deadline {
            let rows = mem::take(waiting).concat();
            let detail = "nodes have refused some rows, and the write timed out before the remaining rows could be resent";
            self.fail(rows, Code::DeadlineExceeded, detail);
            return false;
        }

        for piece in waiting.split_off(waiting.len().saturating_sub(PIECES_AT_ONCE)) {
            let rows = selection(self.batch, piece.iter());
            self.send_all(map, database, policy, Some(&rows)).await;
        }
        true
    }

    /// Fails the rows of a part that are known to be invalid, and queues the other rows in pieces
    /// to be sent again.
    fn divide(
        &mut self,
        receipt: PartReceipt,
        mut failed: FailedRows,
        refused: &RefusedPart,
        places: &[Vec<SeriesHashAndTime>],
    ) {
        let place = |row: &RowId| places[row.measurement as usize][row.row as usize];
        self.pending.note_failure(&failed);
        let groups = refused.by_verdicts(mem::take(&mut failed.rows), place);

        let is_divided = groups.len() > 1;
        let mut at_fault = Vec::new();
        for (verdicts, rows) in groups {
            if let Some(&(node, fault)) = verdicts.get(refused.refusals_needed - 1) {
                let code = if fault == RowRefusalCause::Time {
                    Code::FutureTime
                } else {
                    Code::SeriesLimit
                };
                let detail = refusal_detail(&format!("node {}", self.core.name_of(node)), code);
                at_fault.push(FailedRows::new(rows, failed.shard, code, failed.certainty, detail));
            } else if is_divided {
                self.outcomes.pieces.push(rows);
            } else if let Some(halves) = split_in_half(&rows, failed.code, place) {
                self.outcomes.pieces.extend(halves);
            } else {
                at_fault.push(FailedRows { rows, ..failed.clone() });
            }
        }

        let rows = at_fault.iter().map(|failed| failed.rows.len()).sum();
        if let Some(last) = at_fault.pop() {
            self.outcomes.parts.push((PartReceipt { rows, ..receipt }, Some(last)));
            self.outcomes.failed.extend(at_fault);
        }
    }
}

/// Splits rows in half by series or by time, whichever `code` is about. Returns `None` if they all
/// have the same series or time.
fn split_in_half(
    rows: &[RowId],
    code: Code,
    place: impl Fn(&RowId) -> SeriesHashAndTime,
) -> Option<[Vec<RowId>; 2]> {
    let key = |row: &RowId| match place(row) {
        (series, _) if code == Code::SeriesLimit => series.cast_signed(),
        (_, time) => time,
    };
    let mut keys: Vec<i64> = rows.iter().map(key).collect();
    keys.sort_unstable();
    keys.dedup();
    let middle = *keys.get(keys.len() / 2)?;
    let (low, high): (Vec<_>, Vec<_>) = rows.iter().copied().partition(|row| key(row) < middle);
    (!low.is_empty()).then_some([high, low])
}
