//! Gives long shard groups to a small history that arrives in the order of time. The cluster lets a
//! group grow only beside one whose size it knows, and a history passes its weeks too fast for
//! that.
//!
//! Invariants: a batch counts as a sample of a whole history only if it has many series side by
//! side, which share no tag value. A backfill that goes series by series therefore keeps ordinary
//! groups, and so does one that goes by the values of a tag. A failure here fails no write.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::{Batch, Client, admin::Policy};
use quorate_protocol::{
    batch::{MeasurementBuilder, SeriesRef},
    growth::{GrownGroup, History, MOST_SERIES, MOST_WEEKS, WEEK},
    id::PolicyId,
    point::key::tags_of,
};
use tokio::time::{Instant, timeout};

use super::WriteDestination;

const HOUR: u64 = WEEK / (7 * 24);
/// A batch that covers less time says too little about the density of its history.
const MIN_SPAN: u64 = HOUR;
/// Fewer series than this are more likely those of one source than of a whole history.
const MIN_SERIES: usize = 10;
/// Rows are in the order of time if none lies further than this before an earlier one.
const MAX_DISORDER: u64 = 24 * HOUR;
/// The groups are planned for a history that is this many times as dense as the batch.
const DENSITY_MARGIN: f64 = 4.0;

/// The groups to create before a batch is written.
pub(crate) struct PlannedGroups {
    policy: PolicyId,
    groups: Vec<GrownGroup>,
}

impl PlannedGroups {
    /// Plans long groups for the past times of a batch that have no group.
    pub(crate) fn of(client: &Client, to: &WriteDestination, batch: &Batch) -> Option<Self> {
        let now = client.env().clock.wall_ns().cast_signed();
        let map = client.map();
        let policy = map.database_named(&to.database)?.policy_named(to.policy.as_deref())?;

        let groups = plan(batch, policy, now)?;
        (!groups.is_empty()).then_some(Self { policy: policy.id, groups })
    }

    /// Creates the groups if their policy allows that. It leaves most of the time to the write.
    pub(crate) async fn create(self, client: &Client, deadline: Instant) {
        let creating = async {
            if client.admin().growth().await.get(&self.policy) == Some(&true) {
                client.admin().create_grown_groups(self.policy, &self.groups).await;
            }
        };
        let _ = timeout(deadline.saturating_duration_since(Instant::now()) / 4, creating).await;
    }
}

fn plan(batch: &Batch, policy: &Policy, now: i64) -> Option<Vec<GrownGroup>> {
    let is_missing =
        |time: &i64| *time < now.saturating_sub_unsigned(WEEK) && policy.group_at(*time).is_none();

    // Every batch passes here, so at first only the two ends of each measurement are looked at.
    let has_missing_end = |measurement: &MeasurementBuilder| {
        let mut times = measurement.rows().map(|(.., time)| time);
        let ends = [times.next(), times.last()];
        ends.iter().flatten().any(is_missing)
    };
    if policy.group_duration != WEEK || !batch.measurements().iter().any(has_missing_end) {
        return None;
    }

    let sample = HistorySample::of(batch)?;
    let start = batch.rows_iter().map(|(.., time)| time).filter(is_missing).min()?;
    let end = sample.last.saturating_add_unsigned(MOST_WEEKS * WEEK).min(now);
    if start > end {
        return None;
    }

    let values = sample.values_per_week * DENSITY_MARGIN * weeks(end.abs_diff(start));
    let mut history = History::default();
    history.add(start, end, values as u64);

    // The history may end with this batch, so the groups after its own are left to later batches.
    let mut groups = history.plan(policy, now);
    groups.retain(|group| group.time <= sample.last);
    Some(groups)
}

fn weeks(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / WEEK as f64
}

/// What a batch says about the history that it belongs to.
struct HistorySample {
    last: i64,
    values_per_week: f64,
}

impl HistorySample {
    /// Returns `None` unless the batch looks like a period of a whole history with few series.
    fn of(batch: &Batch) -> Option<Self> {
        let measurements = batch.measurements().iter();
        let orders: Vec<RowOrder> = measurements.map(RowOrder::of).collect::<Option<_>>()?;
        let series: usize = orders.iter().map(|order| order.first_times.len()).sum();
        let is_interleaved = orders.iter().any(RowOrder::is_interleaved);
        if series < MIN_SERIES || !is_interleaved || has_common_tag(batch, &orders) {
            return None;
        }

        let first = batch.rows_iter().map(|(.., time)| time).min()?;
        let last = batch.rows_iter().map(|(.., time)| time).max()?;
        let span = last.abs_diff(first);
        if span < MIN_SPAN {
            return None;
        }

        // Series that come and go could fill a long group up to the limit on series.
        let beginnings = orders.iter().flat_map(|order| order.first_times.values());
        let late_series = beginnings.filter(|time| time.abs_diff(first) > span / 2).count();
        let new_per_week = late_series as f64 / weeks(span / 2);
        if new_per_week * MOST_WEEKS as f64 > MOST_SERIES as f64 {
            return None;
        }

        let columns = batch.measurements().iter().flat_map(MeasurementBuilder::columns);
        let values: usize = columns.map(|column| column.len()).sum();
        Some(Self { last, values_per_week: values as f64 / weeks(span) })
    }
}

/// How the rows of one measurement follow each other.
struct RowOrder {
    /// The time of the first row of each series.
    first_times: BTreeMap<SeriesRef, i64>,
    /// The number of runs of consecutive rows with the same series.
    runs: usize,
}

impl RowOrder {
    /// Returns `None` if the rows are not in the order of time.
    fn of(measurement: &MeasurementBuilder) -> Option<Self> {
        let mut order = Self { first_times: BTreeMap::new(), runs: 0 };
        let mut latest = i64::MIN;
        let mut previous = None;
        for (_, series, time) in measurement.rows() {
            if time < latest.saturating_sub_unsigned(MAX_DISORDER) {
                return None;
            }
            latest = latest.max(time);

            if previous.replace(series) != Some(series) {
                order.first_times.entry(series).or_insert(time);
                order.runs += 1;
            }
        }
        Some(order)
    }

    /// Whether the series take turns, instead of each having its rows together.
    fn is_interleaved(&self) -> bool {
        self.runs > 2 * self.first_times.len()
    }
}

/// Whether all series have the same value for some tag, as those of one host do.
fn has_common_tag(batch: &Batch, orders: &[RowOrder]) -> bool {
    let keys = batch.measurements().iter().zip(orders).flat_map(|(measurement, order)| {
        order.first_times.keys().map(|series| measurement.series_key(*series))
    });

    let tags = keys.map(|key| tags_of(key).collect::<BTreeSet<_>>());
    tags.reduce(|common, own| &common & &own).is_some_and(|common| !common.is_empty())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use quorate_protocol::{
        line::{Options, parse_into},
        placement::group_bounds,
    };

    use super::*;

    const DAY: u64 = 24 * HOUR;
    const NOW: u64 = 2_000 * WEEK;
    const START: u64 = 1_900 * WEEK;

    /// The weeks of each group that is planned for these rows, which have tags and a time.
    fn planned_weeks(rows: impl Iterator<Item = (String, u64)>) -> Vec<u64> {
        let start = group_bounds(START.cast_signed(), WEEK).0.cast_unsigned();
        let text: String =
            rows.map(|(tags, at)| format!("m,{tags} v=1 {}\n", start + at)).collect();
        let mut batch = Batch::new();
        assert!(parse_into(&mut batch, text.as_bytes(), Options::default()).errors.is_empty());

        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: WEEK,
            replication: 1,
            groups: Vec::new(),
            deleted: Vec::new(),
        };
        let groups = plan(&batch, &policy, NOW.cast_signed()).unwrap_or_default();
        groups.iter().map(|group| group.weeks_after + 1).collect()
    }

    /// A row of each of ten sensors in each of these steps of time.
    fn side_by_side(steps: Range<u64>, step: u64) -> impl Iterator<Item = (String, u64)> {
        steps.flat_map(move |at| (0..10).map(move |id| (format!("id={id}"), at * step)))
    }

    #[test]
    fn a_sparse_history_gets_groups_up_to_its_last_row() {
        assert_eq!(planned_weeks(side_by_side(0..21, DAY)), [13]);
        assert_eq!(planned_weeks(side_by_side(0..200, DAY)), [13, 13, 13]);
    }

    #[test]
    fn a_denser_history_gets_shorter_groups() {
        let second = HOUR / 3_600;
        assert_eq!(planned_weeks(side_by_side(0..500, 10 * second)), [3]);
        assert_eq!(planned_weeks(side_by_side(0..5_000, second)), [0; 0]);
    }

    #[test]
    fn parts_of_a_larger_backfill_get_no_long_groups() {
        let rows: Vec<_> = side_by_side(0..21, DAY).collect();

        let mut by_series = rows.clone();
        by_series.sort();
        assert_eq!(planned_weeks(by_series.into_iter()), [0; 0]);

        let mut by_day_and_series: Vec<_> = side_by_side(0..12, HOUR).collect();
        by_day_and_series.sort();
        assert_eq!(planned_weeks(by_day_and_series.into_iter()), [0; 0]);

        let of_one_host = rows.iter().map(|(tags, at)| (format!("host=a,{tags}"), *at));
        assert_eq!(planned_weeks(of_one_host), [0; 0]);

        let of_three_sensors = rows.iter().filter(|(tags, _)| tags.as_str() < "id=3").cloned();
        assert_eq!(planned_weeks(of_three_sensors), [0; 0]);

        let shuffled = (0..rows.len()).map(|at| rows[at * 101 % rows.len()].clone());
        assert_eq!(planned_weeks(shuffled), [0; 0]);
    }

    #[test]
    fn series_that_come_and_go_get_no_long_groups() {
        let rows = |replaced_hourly: u64| {
            let hosts = move |hour| (0..10).map(move |id| (id + hour * replaced_hourly, hour));
            let reports = (0..100).flat_map(move |hour| (0..3).flat_map(move |_| hosts(hour)));
            reports.map(|(id, hour)| (format!("id={id}"), hour * HOUR))
        };
        assert_eq!(planned_weeks(rows(1)), [13]);
        assert_eq!(planned_weeks(rows(5)), [0; 0]);
    }
}
