//! Decides what is stored for the streams of a request that share a series.
//!
//! Sums and histograms of one unit and temporality are added up. Each time at which one of them has
//! a point gets one row. A row of deltas has the points of that time. A cumulative row has the
//! latest point of every stream, because resources export at different times, and alternating
//! totals would look like resets. Other streams, such as gauges, collide only at equal times, and
//! the one with the lowest hash is stored. That is the same stream in every request.
//!
//! Invariants: a point that is repeated in its stream counts once, and the later copy wins. A point
//! is refused only if a different value takes its row. Memory is reserved before it is kept.

use std::cmp::Reverse;

use quorate_client::write::Value;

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

/// What becomes of a data point whose series has several streams.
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

/// Gives verdicts on all points of the series that have several streams.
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
    let streams = || series.chunk_by(|one, next| one.stream == next.stream);
    for (stream, points) in streams().enumerate() {
        for &StreamPoint { position, metric, message, .. } in points {
            let is_read = point.read(&metric, message).is_ok();
            let is_storable = point.empty || (point.has_value() && point.has_valid_buckets());
            if is_read && is_storable && point.time != 0 {
                share.grow(point.memory())?;
                members.push(Member { stream, position, metric, point: point.clone() });
            }
        }
    }

    // The tree of sums has two nodes for each stream, none larger than the largest point. Counting
    // every member at that size also lets the budget bound the work of adding.
    let largest = members.iter().map(|member| member.point.memory()).max().unwrap_or(0);
    let points = members.len() + 2 * streams().count();
    share.set(series.len() * size_of::<Member<'_>>() + points * largest)?;
    Ok(members)
}

fn resolve_series(
    mut members: Vec<Member<'_>>,
    verdicts: &mut CollisionVerdicts,
) -> Result<(), HttpRefusal> {
    members.sort_unstable_by_key(|member| {
        (member.point.time, member.stream, Reverse(member.position))
    });
    members.dedup_by(|earlier, later| {
        let is_repeated = earlier.point.time == later.point.time && earlier.stream == later.stream;
        if is_repeated {
            verdicts.pending.push((earlier.position, CollisionVerdict::Included));
        }
        is_repeated
    });

    // If the streams differ in their unit or kind, those of one sort are added up.
    let summable = members.iter().filter(|member| is_summable(&member.metric));
    let leader = summable.min_by_key(|member| member.stream).map(|member| member.metric);
    let is_term = |member: &&Member<'_>| leader == Some(member.metric);
    let is_delta = leader.is_some_and(|metric| metric.is_delta);

    // A stream that has begun counts with its first point also in the rows before that point.
    let mut sums = SumTree::new(members.iter().filter(is_term).map(|member| member.stream));
    if !is_delta {
        let first_time = members.first().map_or(0, |member| member.point.time);
        for member in members.iter().rev().filter(is_term) {
            let has_begun = member.point.start <= first_time;
            sums.set(member.stream, has_begun.then_some(&member.point));
        }
    }

    for row in members.chunk_by(|one, next| one.point.time == next.point.time) {
        let terms = row.iter().filter(is_term);
        for term in terms.clone() {
            sums.set(term.stream, Some(&term.point));
        }

        let total = terms.clone().next().zip(sums.total());
        let stored = if let Some((carrier, total)) = total {
            verdicts.share.grow(total.memory())?;
            let total = DataPoint { time: carrier.point.time, ..total.clone() };
            verdicts.pending.push((carrier.position, CollisionVerdict::Total(Box::new(total))));
            carrier
        } else {
            row.iter().find(|member| !member.point.empty).unwrap_or(&row[0])
        };

        for other in row.iter().filter(|other| other.position != stored.position) {
            let is_equal = total.is_none() && has_same_values(other, stored);
            let verdict = if is_term(&other) || other.point.empty || is_equal {
                CollisionVerdict::Included
            } else {
                CollisionVerdict::Refused
            };
            verdicts.pending.push((other.position, verdict));
        }

        for term in terms.filter(|_| is_delta) {
            sums.set(term.stream, None);
        }
    }
    Ok(())
}

const fn is_summable(metric: &OtlpMetric<'_>) -> bool {
    !matches!(metric.kind, OtlpMetricKind::Gauge | OtlpMetricKind::Summary)
}

fn has_same_values(one: &Member<'_>, other: &Member<'_>) -> bool {
    one.metric == other.metric
        && one.point.number == other.point.number
        && one.point.totals == other.point.totals
        && one.point.bounds == other.point.bounds
        && one.point.values == other.point.values
}

/// The sum of one point of each stream, as a segment tree. Replacing a point costs a logarithm of
/// the number of streams, and leaves no rounding error behind, as a subtraction would.
struct SumTree {
    /// The streams in ascending order. Their points are the second half of `nodes`.
    streams: Vec<usize>,
    /// Node `n` is the sum of the nodes `2n` and `2n + 1`.
    nodes: Vec<Option<DataPoint>>,
}

impl SumTree {
    fn new(streams: impl Iterator<Item = usize>) -> Self {
        let mut streams: Vec<_> = streams.collect();
        streams.sort_unstable();
        streams.dedup();
        Self { nodes: vec![None; 2 * streams.len()], streams }
    }

    /// Replaces the point of a stream. A point that ends its stream counts as none.
    fn set(&mut self, stream: usize, point: Option<&DataPoint>) {
        let mut at = self.streams.len() + self.streams.partition_point(|other| *other < stream);
        self.nodes[at] = point.filter(|point| !point.empty).cloned();
        while at > 1 {
            at /= 2;
            self.nodes[at] = match (&self.nodes[2 * at], &self.nodes[2 * at + 1]) {
                (Some(left), Some(right)) => Some(add(left, right)),
                (left, right) => left.as_ref().or(right.as_ref()).cloned(),
            };
        }
    }

    fn total(&self) -> Option<&DataPoint> {
        self.nodes.get(1)?.as_ref()
    }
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
