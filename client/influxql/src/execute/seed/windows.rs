//! Aggregates the window that contains each group's last point, using few requests.
//!
//! A request for several windows reads its groups from the oldest window to the newest. That is
//! cheap for sparse series, but expensive for series that were dense before they ended. The first
//! request therefore covers only the newest window, and later requests cover more time only as long
//! as they read few points.
//!
//! The *look-back* is the time before the range in which a seed may lie, such as 30 days. The
//! *area* of a request is its number of groups times the length of its time range.
//!
//! Invariant: a group has no point after its wanted window, so any read that covers this window
//! returns it as the group's last row.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use quorate_protocol::select::{Condition, Grid};

use super::last_rows;
use crate::{
    column::RowFrame,
    error::Error,
    execute::{
        piece::{GroupPiece, PeekablePieces, QueryExecution},
        scan::ScanOperator,
    },
    plan::tree::ScanNode,
};

/// The maximum size of the tag values in a request.
const REQUEST_BYTES: usize = 8 << 10;
/// The bytes that each tag value adds to a request, besides its text.
const VALUE_OVERHEAD: usize = 3;
/// The amount of work that costs about as much as one more request. A point counts as 1, and an
/// unwanted result as [`RESULT_WORK`].
const REQUEST_WORK: i64 = 1 << 15;
const RESULT_WORK: i64 = 8;
/// The largest factor by which the area of a request exceeds that of the previous one.
const MAX_AREA_GROWTH: i64 = 16;
/// If this many groups end in one window, they are worth a request of their own, which then takes
/// no older window.
const GROUPS_WORTH_A_REQUEST: usize = 128;
/// A measurement counts as quiet if the time since its newest point is at least the look-back
/// divided by this.
const QUIET_DIVISOR: u64 = 4_096;

/// One window result that a seed still needs. These sort by window.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MissingResult {
    window: (i64, i64),
    /// The index of the group in its batch.
    group: usize,
    /// The index of the reduction.
    reduction: usize,
}

/// Decides whether small measurements read their whole look-back. They then all make the same read,
/// and can share their requests. The value is the estimated work that this has saved in one
/// statement.
#[derive(Default)]
pub(in crate::execute) struct LookBackCredit(AtomicI64);

impl LookBackCredit {
    const MIN_TO_READ_WHOLE: i64 = 4 * REQUEST_WORK;
    const MAX_CREDIT: i64 = 16 * REQUEST_WORK;

    /// Records one more measurement, and returns whether its whole look-back should be read. A
    /// quiet measurement earns credit, and a busy one loses some.
    fn allows(&self, is_quiet: bool) -> bool {
        let credit = self.0.load(Relaxed);
        let next = if is_quiet { credit + REQUEST_WORK / 2 } else { credit - REQUEST_WORK };
        self.0.store(next.clamp(credit.min(0), Self::MAX_CREDIT), Relaxed);
        is_quiet && credit >= Self::MIN_TO_READ_WHOLE
    }

    /// Subtracts the work that reading a whole look-back has taken.
    fn charge_work(&self, work: i64) {
        self.0.fetch_sub(work, Relaxed);
    }
}

/// Replaces the last point of each group in `batch` with the aggregate of that point's window. The
/// groups must ascend.
pub(super) async fn reduce(
    batch: &mut [GroupPiece],
    scan: &ScanNode,
    grid: &Grid,
    execution: &Arc<QueryExecution>,
) -> Result<(), Error> {
    let mut wanted = BTreeSet::new();
    let mut newest = i64::MIN;
    for (group, piece) in batch.iter_mut().enumerate() {
        for (reduction, frame) in piece.frames.iter_mut().enumerate() {
            if let Some(time) = std::mem::take(frame).times.pop() {
                wanted.insert(MissingResult { window: grid.bounds(time), group, reduction });
                newest = newest.max(time);
            }
        }
    }
    let wanted: Vec<_> = wanted.into_iter().rev().collect();

    // A quiet measurement probably has few points. Reading its whole look-back may then cost less
    // than requests of its own, because other measurements can share that read.
    let query = &scan.query;
    let is_quiet =
        query.to.abs_diff(newest).saturating_mul(QUIET_DIVISOR) >= query.to.abs_diff(query.from);
    if !wanted.is_empty()
        && execution.read_ahead.shares(query)
        && execution.look_back_credit.allows(is_quiet)
    {
        execution
            .look_back_credit
            .charge_work(read(batch, &wanted, Box::new(scan.clone()), execution).await?);
        return Ok(());
    }

    let mut rest = &wanted[..];
    let mut max_area = 0_u128;
    while !rest.is_empty() {
        let SeedWindowRequest { count, times, area, is_area_limited } =
            SeedWindowRequest::first_of(rest, batch, max_area);
        let some;
        (some, rest) = rest.split_at(count);
        let groups: Vec<_> = some.iter().map(|result| &batch[result.group].group[..]).collect();
        let (start, end) = times;
        let narrow = narrowed_scan(scan, start, end, &groups);
        let work = read(batch, some, narrow, execution).await?;

        // Shrink the area after an expensive request. Grow it after a cheap one that it has
        // limited.
        if work > REQUEST_WORK {
            max_area = max_area.min(area) / 4;
        } else if is_area_limited {
            let factor = (REQUEST_WORK / work.max(1)).min(MAX_AREA_GROWTH);
            max_area = max_area.max(area).saturating_mul(factor.unsigned_abs().into());
        }
    }
    Ok(())
}

/// Some missing results that are read with one request.
struct SeedWindowRequest {
    count: usize,
    times: (i64, i64),
    /// The number of groups, multiplied by the length of the time range in ns.
    area: u128,
    /// Whether the limit on the area kept the request from taking more results.
    is_area_limited: bool,
}

impl SeedWindowRequest {
    /// Builds one request for the newest missing results, which come first in `wanted`. It adds
    /// older windows while groups times duration stays within `max_area`.
    fn first_of(wanted: &[MissingResult], batch: &[GroupPiece], max_area: u128) -> Self {
        let times = wanted.first().map_or((0, 0), |result| result.window);
        let mut request = Self { count: 0, times, area: 0, is_area_limited: false };
        let mut in_window = 0;
        let mut bytes = 0;
        let by_group =
            wanted.chunk_by(|one, other| (one.window, one.group) == (other.window, other.group));
        for (groups, same) in (1_u128..).zip(by_group) {
            let MissingResult { window: (start, _), group, .. } = same[0];
            let area = groups * u128::from(times.1.abs_diff(start));
            let is_older = start < request.times.0;
            if bytes >= REQUEST_BYTES || (is_older && in_window >= GROUPS_WORTH_A_REQUEST) {
                break;
            }
            if start < times.0 && area > max_area {
                request.is_area_limited = true;
                break;
            }
            bytes +=
                batch[group].group.iter().map(|value| value.len() + VALUE_OVERHEAD).sum::<usize>();
            in_window = if is_older { 1 } else { in_window + 1 };
            request.times.0 = start;
            request.area = area;
            request.count += same.len();
        }
        request
    }
}

/// Runs a scan, and puts the wanted results into their groups. Returns the work that the scan took.
async fn read(
    batch: &mut [GroupPiece],
    wanted: &[MissingResult],
    scan: Box<ScanNode>,
    execution: &Arc<QueryExecution>,
) -> Result<i64, Error> {
    let wanted: BTreeMap<_, _> =
        wanted.iter().map(|result| ((result.group, result.reduction), result.window.0)).collect();
    let reductions = batch.first().map_or(0, |piece| piece.frames.len());
    let mut results = 0_usize;
    let mut points = 0.0_f64;

    let mut seen = |frames: &[RowFrame]| {
        results += frames.iter().take(reductions).map(RowFrame::len).sum::<usize>();
        // The frame after the reductions counts the points of each window.
        if let Some(counts) = frames.get(reductions).and_then(|frame| frame.columns.first()) {
            points += (0..counts.len()).filter_map(|row| counts.value(row)?.as_f64()).sum::<f64>();
        }
    };

    let mut groups = PeekablePieces::new(ScanOperator::new(scan, None, execution));
    while let Some(result) = last_rows(&mut groups, execution, &mut seen).await? {
        let Ok(at) = batch.binary_search_by(|piece| piece.group.cmp(&result.group)) else {
            continue;
        };
        let seed = &mut batch[at];
        for (number, (kept, frame)) in seed.frames.iter_mut().zip(result.frames).enumerate() {
            // Take only the wanted window. It may have too few points for a percentile, and an
            // older window must not stand in just because it was read too.
            if wanted.get(&(at, number)).is_some_and(|start| frame.times.last() >= Some(start)) {
                *kept = frame;
            }
        }

        let bytes = seed.frames.iter().map(RowFrame::bytes).sum();
        seed.held.reserve(bytes).await?;
    }

    Ok(points as i64 + RESULT_WORK * results.saturating_sub(wanted.len()) as i64)
}

/// Returns the scan restricted to a time range and to some groups. It also reads the other
/// combinations of their tag values.
fn narrowed_scan(scan: &ScanNode, start: i64, end: i64, groups: &[&[Bytes]]) -> Box<ScanNode> {
    let mut narrow = Box::new(scan.clone());
    let query = &mut narrow.query;
    query.from = query.from.max(start);
    query.to = query.to.min(end);
    let tests = scan.dimensions.iter().enumerate().map(|(at, key)| {
        let values: BTreeSet<_> = groups.iter().filter_map(|group| group.get(at)).collect();
        Condition::TagIn { key: key.clone().into(), values: values.into_iter().cloned().collect() }
    });
    query.condition = query.condition.take().into_iter().chain(tests).reduce(Condition::and);
    narrow
}
