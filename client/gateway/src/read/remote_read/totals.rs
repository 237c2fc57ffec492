//! Turns the OTLP deltas of one series into the samples that a cumulative sender would have
//! exported.
//!
//! A sender of deltas exports nothing for an idle interval. PromQL, however, needs a sample before
//! an increase to see it, and extrapolates by the spacing of the samples. So the earlier total gets
//! a sample at the start time of a delta, and for a range selector the idle exports around each
//! delta get theirs too.
//!
//! Invariants: every delta is exactly one increase between two samples. An added sample only
//! repeats a total, lies within the read and not in the future, and never passes a stored sample. A
//! gap gets a bounded number of them, however long it is.

use std::ops::RangeInclusive;

use super::message::{PromSample, ReadHints};

/// The most idle exports that are restored within one range of the selector. Prometheus
/// extrapolates by at most one spacing at each end, so further ones would change a rate by less
/// than 4 %.
const MAX_IDLE_EXPORTS_PER_RANGE: i64 = 50;
/// The interval at which OpenTelemetry's SDKs export by default, in ms.
const DEFAULT_EXPORT_INTERVAL_MS: i64 = 60_000;
/// The longest time that an export is assumed to be in transit, in ms.
const MAX_DELIVERY_DELAY_MS: i64 = 10_000;

/// A subquery such as `rate(m[1h:1m])` does not reveal its range, and sees a sample for five
/// minutes. So its totals are repeated at the spacing `SUBQUERY_STEP_MS`, which may be stretched by
/// half, within `SUBQUERY_REACH_MS` of a delta.
const SUBQUERY_STEP_MS: i64 = 180_000;
const SUBQUERY_REACH_MS: i64 = 86_400_000;

/// The increase during the interval that ends at `time`. Times are in ms.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeltaSample {
    pub(super) increase: f64,
    pub(super) time: i64,
    /// The length of the interval, or 0 if the point has no start time.
    pub(super) interval: i64,
}

impl DeltaSample {
    const fn start(&self) -> i64 {
        self.time - self.interval
    }
}

/// Describes how the reader evaluates totals. Times are in ms.
#[derive(Clone, Debug)]
pub(super) struct DeltaEvaluation {
    times: RangeInclusive<i64>,
    now: i64,
    /// The range of the selector, or 0. Idle exports further than this from a delta share no range
    /// with it.
    selector_range: i64,
    /// Whether the reader extrapolates the totals as counters.
    is_extrapolated: bool,
    /// Whether it does so over a subquery.
    is_subquery: bool,
}

impl DeltaEvaluation {
    pub(super) fn new(times: RangeInclusive<i64>, now: i64, hints: &ReadHints) -> Self {
        let is_extrapolated = matches!(&hints.function[..], b"rate" | b"increase");
        let is_subquery = is_extrapolated && hints.range == 0;
        // No range is longer than all times that a point can have, so sums of times do not
        // overflow.
        let selector_range =
            if is_subquery { SUBQUERY_REACH_MS } else { hints.range.clamp(0, 1 << 45) };
        Self { times, now, selector_range, is_extrapolated, is_subquery }
    }

    /// Sorts deltas by time, and assigns an interval to those without a start time, such as
    /// downsampled ones. That interval is the smallest distance between the deltas, unless a range
    /// would then have too few samples.
    pub(super) fn prepare(&self, deltas: &mut [DeltaSample]) {
        deltas.sort_by_key(|delta| delta.time);
        let distances = deltas.windows(2).map(|pair| pair[1].time - pair[0].time);
        let most = if self.is_subquery { SUBQUERY_STEP_MS } else { self.selector_range / 2 };
        let least = distances.filter(|distance| (1..=most).contains(distance)).min();
        let guess = least.unwrap_or(DEFAULT_EXPORT_INTERVAL_MS.min(most));
        for delta in deltas.iter_mut().filter(|delta| delta.interval == 0) {
            delta.interval = guess;
        }
    }

    /// Calls `each` for the samples that [prepared](Self::prepare) deltas give. `stored` are the
    /// other samples of their series, in order of time.
    ///
    /// A total continues from the last stored value. PromQL then sees exactly the delta as the next
    /// increase, also where a sender has changed its temporality, or an earlier version has stored
    /// deltas without their annotation.
    pub(super) fn add_up(
        &self,
        deltas: &[DeltaSample],
        stored: &[PromSample],
        mut each: impl FnMut(PromSample),
    ) {
        let mut emit = |time, total: f64| each(PromSample { bits: total.to_bits(), time });
        let mut total = self.first_total(deltas);
        let mut stored = stored.iter().peekable();
        // The time of the latest sample that has a value, and the earliest time that a further
        // sample may have.
        let mut latest = i64::MIN;
        let mut floor = *self.times.start();

        for (at, delta) in deltas.iter().enumerate() {
            // Continue from the last stored value up to this delta. A staleness marker is not
            // finite, and leaves the total unchanged.
            while let Some(earlier) = stored.next_if(|sample| sample.time <= delta.time) {
                let value = f64::from_bits(earlier.bits);
                if value.is_finite() {
                    total = value;
                    latest = earlier.time;
                }
                floor = earlier.time;
            }

            // If no sample is near the start of this delta, repeat the old total there, and at the
            // idle exports before it.
            let start = delta.start();
            if delta.interval > 0 && start >= floor && start - delta.interval / 2 > latest {
                let step = self.idle_spacing(deltas, at);
                let earliest = (start - self.selector_range).max(floor).max(latest + step / 2 + 1);
                for count in (0..=((start - earliest) / step).max(0)).rev() {
                    emit(start - count * step, total);
                }
            }

            total += delta.increase;
            latest = delta.time;
            emit(latest, total);

            // Repeat the new total at the idle exports that follow.
            let next = [
                deltas.get(at + 1).map(DeltaSample::start),
                stored.peek().map(|sample| sample.time),
            ];
            for time in self.idle_after(deltas, at, next.into_iter().flatten().min()) {
                latest = time;
                emit(latest, total);
            }
        }
    }

    /// The total before the first delta. Prometheus cuts its extrapolation where a counter would
    /// fall below zero. It extrapolates by less than twice an increase, so starting at twice the
    /// sum of all deltas avoids that cut.
    fn first_total(&self, deltas: &[DeltaSample]) -> f64 {
        let sizes = deltas.iter().map(|delta| delta.increase.abs());
        if self.is_extrapolated { 2.0 * sizes.sum::<f64>() } else { 0.0 }
    }

    /// The spacing of the idle exports around a delta. A sender's first export and a flush have
    /// shorter intervals than the others, so this is the median of the neighbours.
    fn idle_spacing(&self, deltas: &[DeltaSample], at: usize) -> i64 {
        if self.is_subquery {
            return SUBQUERY_STEP_MS;
        }
        let near = &deltas[at.saturating_sub(2)..deltas.len().min(at + 3)];
        let mut intervals: Vec<_> = near.iter().map(|delta| delta.interval).collect();
        intervals.sort_unstable();
        intervals[intervals.len() / 2].max(self.selector_range / MAX_IDLE_EXPORTS_PER_RANGE).max(1)
    }

    /// The times of the idle exports between a delta and the `next` sample.
    fn idle_after(
        &self,
        deltas: &[DeltaSample],
        at: usize,
        next: Option<i64>,
    ) -> impl Iterator<Item = i64> {
        let DeltaSample { time, interval, .. } = deltas[at];
        let is_idle = self.selector_range > 0 && next.is_none_or(|next| next > time + interval);
        let step = if is_idle { self.idle_spacing(deltas, at) } else { i64::MAX };
        let (count, step) = match next {
            _ if !is_idle => (0, step),
            // Intervals jitter, so the exports are spread evenly over a gap whose end is known.
            Some(next) => {
                let steps = ((next - time + step / 2) / step).max(1);
                (steps - 1, (next - time) / steps)
            }
            // A busy sender must not look idle only because its next export has not arrived yet.
            None if self.now < time + step + MAX_DELIVERY_DELAY_MS.min(step / 2) => (0, step),
            None => ((self.now.min(*self.times.end()) - time) / step, step),
        };
        (1..=count.min(self.selector_range / step)).map(move |number| time + number * step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_that_was_just_due_is_not_taken_for_idle() {
        let deltas = [DeltaSample { increase: 1.0, time: 60_000, interval: 60_000 }];
        let hints = ReadHints { range: 300_000, ..ReadHints::default() };
        for (now, last) in [(129_999, 60_000), (130_000, 120_000), (180_000, 180_000)] {
            let mut times = Vec::new();
            DeltaEvaluation::new(0..=i64::MAX, now, &hints)
                .add_up(&deltas, &[], |sample| times.push(sample.time));
            assert_eq!(times.last(), Some(&last), "{now}");
        }
    }
}
