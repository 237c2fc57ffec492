//! Decides what is stored for the data points of a request that collide in a series.
//!
//! Sums and histograms of one unit and temporality are added up. Each time at which one of them has
//! a point gets one row. A row of deltas has the points of that time. A cumulative row has the
//! latest points of every stream, because some SDKs read the clock for each instrument, and
//! alternating totals would look like resets. Other streams, such as gauges, collide only at equal
//! times, and the one with the lowest hash is stored. That is the same stream in every request.
//!
//! Invariants: a point that is repeated with the same times and values counts once. A point is
//! refused only if a different value takes its row. Memory is reserved before it is kept.

use std::{cmp::Reverse, collections::BTreeMap};

use quorate_client::write::Value;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    point::DataPoint,
    walk::{OtlpMetric, OtlpMetricKind},
};
use crate::http::{
    memory_budget::{MemoryBudget, MemoryBudgetShare},
    refusal::HttpRefusal,
};

/// A data point that has not been parsed, with the hashes of its series and its stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamPoint<'a> {
    pub(super) series: u64,
    pub(super) stream: u64,
    /// The number of the data point within its request.
    pub(super) position: usize,
    pub(super) metric: OtlpMetric<'a>,
    pub(super) message: &'a [u8],
}

/// What becomes of a data point whose series has a collision.
#[derive(Debug)]
pub(super) enum CollisionVerdict {
    /// The point's row has these values instead of its own.
    Total(Box<DataPoint>),
    /// The row of another point stands for this one too.
    Included,
    Refused,
}

/// The verdicts of one request. A data point without a verdict is stored as it is.
#[derive(Debug)]
pub(super) struct CollisionVerdicts {
    /// The verdicts by the position of their points. The next one is last.
    pending: Vec<(usize, CollisionVerdict)>,
    position: usize,
    share: MemoryBudgetShare,
}

impl CollisionVerdicts {
    /// The verdict of the next data point of the request.
    pub(super) fn next_point(&mut self) -> Option<CollisionVerdict> {
        let current = self.position;
        self.position += 1;
        self.pending.pop_if(|(position, _)| *position == current).map(|(_, verdict)| verdict)
    }
}

/// Gives verdicts on all points of the series that have collisions.
pub(super) fn resolve(
    points: &mut [StreamPoint<'_>],
    memory_budget: &MemoryBudget,
) -> Result<CollisionVerdicts, HttpRefusal> {
    let mut share = memory_budget.share();
    share.set(points.len() * size_of::<(usize, CollisionVerdict)>())?;
    let pending = Vec::with_capacity(points.len());
    let mut verdicts = CollisionVerdicts { pending, position: 0, share };

    points.sort_unstable_by_key(|point| (point.series, point.stream));
    for series in points.chunk_by(|one, next| one.series == next.series) {
        let mut share = memory_budget.share();
        let members = read_members(series, &mut share)?;
        resolve_series(members, &mut verdicts)?;
    }
    verdicts.pending.sort_unstable_by_key(|(position, _)| Reverse(*position));
    Ok(verdicts)
}

/// A parsed data point of a shared series.
struct Member<'a> {
    /// The rank of its stream's hash within the series.
    stream: usize,
    position: usize,
    metric: OtlpMetric<'a>,
    point: DataPoint,
    /// The hash of the point's values.
    values: u64,
}

/// Parses the points of a series, which are sorted by stream. It skips those that `mapping` leaves
/// out or refuses anyway.
fn read_members<'a>(
    series: &[StreamPoint<'a>],
    share: &mut MemoryBudgetShare,
) -> Result<Vec<Member<'a>>, HttpRefusal> {
    share.grow(series.len() * size_of::<Member<'_>>())?;
    let mut members = Vec::with_capacity(series.len());
    let mut point = DataPoint::default();
    for (stream, points) in series.chunk_by(|one, next| one.stream == next.stream).enumerate() {
        for &StreamPoint { position, metric, message, .. } in points {
            let is_read = point.read(&metric, message).is_ok();
            let is_storable = point.empty || (point.has_value() && point.has_valid_buckets());
            if is_read && is_storable && point.time != 0 {
                share.grow(point.memory())?;
                let values = hash_values(&point);
                members.push(Member { stream, position, metric, point: point.clone(), values });
            }
        }
    }
    Ok(members)
}

/// Hashes the bits of a point's values, so that NaN equals itself.
fn hash_values(point: &DataPoint) -> u64 {
    // An integer equals the float of the same value, and only a large one differs from its float.
    let float = point.number.as_ref().and_then(Value::as_f64);
    let rounding = match point.number {
        Some(Value::Integer(integer)) => integer - integer as f64 as i64,
        _ => 0,
    };

    let scalars = point.totals.into_iter().chain([float]);
    let scalars = scalars.flat_map(|value| [value.is_some().into(), value.map_or(0, f64::to_bits)]);
    let counts = point.values.iter().map(|value| value.to_bits());
    let words = scalars.chain(counts).chain(point.bounds.iter().copied());
    let words = words.chain([rounding.cast_unsigned(), point.empty.into()]);
    words.fold(0, |hash, word| xxh3_64_with_seed(&word.to_le_bytes(), hash))
}

/// Sorts the members by time, stream and start, and removes those that a later copy replaces.
///
/// Deltas with other values come from replicas, and so do totals with another start. A total with
/// the same start may be one program's, exported twice within a tick of its clock, so adding it
/// could count everything twice.
fn remove_replaced(members: &mut Vec<Member<'_>>, verdicts: &mut CollisionVerdicts) {
    let writer = |member: &Member<'_>| {
        let delta = member.metric.is_delta.then_some(member.values);
        (member.point.time, member.stream, member.point.start, delta)
    };
    members.sort_unstable_by_key(|member| {
        (writer(member), member.point.empty, Reverse(member.position))
    });

    members.dedup_by(|earlier, later| {
        let is_replaced = writer(earlier) == writer(later);
        if is_replaced {
            verdicts.pending.push((earlier.position, verdict_beside(earlier, later)));
        }
        is_replaced
    });
}

/// The verdict on a point whose row has the values of `stored`.
fn verdict_beside(other: &Member<'_>, stored: &Member<'_>) -> CollisionVerdict {
    let is_equal = other.metric == stored.metric && other.values == stored.values;
    if is_equal || other.point.empty {
        CollisionVerdict::Included
    } else {
        CollisionVerdict::Refused
    }
}

fn resolve_series(
    mut members: Vec<Member<'_>>,
    verdicts: &mut CollisionVerdicts,
) -> Result<(), HttpRefusal> {
    remove_replaced(&mut members, verdicts);

    // If the streams differ in their unit or kind, those of one sort are added up.
    let summable = members.iter().filter(|member| is_summable(&member.metric));
    let leader = summable.min_by_key(|member| member.stream).map(|member| member.metric);
    let is_term = |member: &Member<'_>| leader == Some(member.metric);
    let is_delta = leader.is_some_and(|metric| metric.is_delta);
    let is_same_export = |one: &Member<'_>, next: &Member<'_>| {
        one.point.time == next.point.time && one.stream == next.stream
    };

    // A stream that has begun counts with its first points also in the rows before them.
    let mut latest = BTreeMap::new();
    if !is_delta {
        let first_time = members.first().map_or(0, |member| member.point.time);
        for export in members.chunk_by(is_same_export).rev().filter(|export| is_term(&export[0])) {
            match export.partition_point(|member| member.point.start <= first_time) {
                0 => latest.remove(&export[0].stream),
                begun => latest.insert(export[0].stream, &export[..begun]),
            };
        }
    }

    for row in members.chunk_by(|one, next| one.point.time == next.point.time) {
        if is_delta {
            latest.clear();
        }
        for export in row.chunk_by(is_same_export).filter(|export| is_term(&export[0])) {
            latest.insert(export[0].stream, export);
        }

        let carrier = row.iter().find(|member| is_term(member));
        let mut total = None;
        if carrier.is_some() {
            // A total is no larger than its terms, whose size also lets the budget bound the work.
            let terms = latest.values().copied().flatten().map(|member| &member.point);
            verdicts.share.grow(terms.clone().map(DataPoint::memory).sum())?;
            total = terms.filter(|term| !term.empty).cloned().reduce(|sum, term| add(&sum, &term));
        }

        let has_total = total.is_some();
        let stored = if let Some((carrier, total)) = carrier.zip(total) {
            let total = DataPoint { time: carrier.point.time, ..total };
            verdicts.pending.push((carrier.position, CollisionVerdict::Total(Box::new(total))));
            carrier
        } else {
            row.iter().find(|member| !member.point.empty).unwrap_or(&row[0])
        };

        for other in row.iter().filter(|other| other.position != stored.position) {
            let is_added = has_total && is_term(other);
            let verdict =
                if is_added { CollisionVerdict::Included } else { verdict_beside(other, stored) };
            verdicts.pending.push((other.position, verdict));
        }
    }
    Ok(())
}

const fn is_summable(metric: &OtlpMetric<'_>) -> bool {
    !matches!(metric.kind, OtlpMetricKind::Gauge | OtlpMetricKind::Summary)
}

/// Adds two points of sums, or of histograms. The result has no time.
fn add(one: &DataPoint, other: &DataPoint) -> DataPoint {
    let starts = [one.start, other.start].into_iter().filter(|start| *start > 0);
    let numbers = one.number.as_ref().zip(other.number.as_ref());
    let mut sum = DataPoint {
        start: starts.min().unwrap_or(0),
        number: numbers.and_then(|(one, other)| add_numbers(one, other)),
        ..DataPoint::default()
    };

    // A total that one histogram lacks is unknown, unless that histogram has no values.
    let is_unused = |point: &DataPoint| point.totals[0] == Some(0.0);
    let plus = |one: f64, other: f64| one + other;
    let operations: [fn(f64, f64) -> f64; 4] = [plus, plus, f64::min, f64::max];
    for (at, operation) in operations.into_iter().enumerate() {
        sum.totals[at] = match (one.totals[at], other.totals[at]) {
            (total, _) if is_unused(other) => total,
            (_, total) if is_unused(one) => total,
            (one, other) => one.zip(other).map(|(one, other)| operation(one, other)),
        };
    }

    let finer = if one.bounds.len() < other.bounds.len() { other } else { one };
    sum.bounds.reserve_exact(finer.bounds.len());
    sum.values.reserve_exact(finer.bounds.len());
    for bound in finer.bounds.iter().copied().map(f64::from_bits) {
        if let Some((one, other)) = count_up_to(one, bound).zip(count_up_to(other, bound)) {
            sum.bounds.push(bound.to_bits());
            sum.values.push(one + other);
        }
    }
    sum
}

/// Adds two numbers, exactly if they are integers and their sum is one.
fn add_numbers(one: &Value, other: &Value) -> Option<Value> {
    if let (Value::Integer(one), Value::Integer(other)) = (one, other)
        && let Some(sum) = one.checked_add(*other)
    {
        return Some(Value::Integer(sum));
    }
    Some(Value::Float(one.as_f64()? + other.as_f64()?))
}

/// How many values of a histogram are at most `bound`. That is unknown if the bound lies inside a
/// bucket that has values.
fn count_up_to(point: &DataPoint, bound: f64) -> Option<f64> {
    let at = point.bounds.partition_point(|bits| f64::from_bits(*bits) < bound);
    let below = if at == 0 { 0.0 } else { point.values[at - 1] };
    let above = point.values.get(at).copied().or(point.totals[0])?;
    let is_own = point.bounds.get(at).is_some_and(|bits| f64::from_bits(*bits) == bound);
    (is_own || bound == f64::INFINITY || below == above).then_some(above)
}
