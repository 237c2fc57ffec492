//! Suggests the commands that scale the values that live senders write after a scaling in place.
//!
//! A *sender* is an application that writes points. It may still write in the old unit during and
//! after `quorate rewrite --scale`.
//!
//! Invariant: for each series, such a command covers the time from just after the last value that
//! the run has saved until the present. So it scales neither a value of this run nor a value that a
//! corrected sender writes later.

use std::{collections::BTreeMap, ops::Range};

use quorate_client::Query;
use quorate_protocol::{message::TagMatch, point::key::SeriesName};

use super::{
    Mend, Result,
    selectors::select,
    senders::{EARLIEST_ROUNDED_WRITE, INTERVAL_LOOKBACK},
    survey::SurveyedSeries,
};

/// The maximum number of follow-up commands for one policy. If more are needed, a single command
/// with `--skip-scaled` replaces them.
const MAX_RERUNS: usize = 10;

/// A suggestion to repeat the command for another time range of one policy.
#[derive(Clone, Debug)]
pub struct Rerun {
    /// The name of the policy.
    pub policy: String,
    /// The times to select, in nanoseconds.
    pub times: Range<i64>,
    /// Further conditions on tags.
    pub tags: Vec<TagMatch>,
    /// Whether the times include scaled values, which the command must skip.
    pub skips_scaled: bool,
}

impl Mend<'_> {
    /// Returns the follow-up commands. There are none unless the job scales in place.
    pub(super) async fn follow_ups(&self) -> Result<Vec<Rerun>> {
        let job = self.job();
        let mut reruns = Vec::new();
        let Some(measurement) = job.measurement.as_ref().filter(|_| job.scales_in_place()) else {
            return Ok(reruns);
        };

        let queries = self.queries().await?;
        let now = self.now();
        let mut recent = BTreeMap::new();
        for policy in self.policies()? {
            let place = self.place(&policy);
            // A continuous query computes its new results from its source, so they need no
            // follow-up.
            if queries
                .iter()
                .any(|defined| defined.query.writes(&place, measurement, job.field.as_deref()))
            {
                continue;
            }

            let query = job.unfiltered_query(&policy);
            let series = self
                .series(Query { from: query.from.max(now - INTERVAL_LOOKBACK), ..query })
                .await?;
            if !series.is_empty() {
                recent.insert(policy, series);
            }
        }
        if recent.is_empty() {
            return Ok(reruns);
        }

        let footprints = self.footprints()?;
        for (policy, all) in recent {
            // `by_start` has the series that need a follow-up, by the time at which their unscaled
            // values begin. `settled` has the other series, which no command may select.
            let mut by_start = BTreeMap::<i64, Vec<SeriesName>>::new();
            let mut settled = Vec::new();
            let mut end = now;

            for SurveyedSeries { key, times, .. } in all {
                let saved = footprints.get(policy.as_str()).and_then(|own| own.series.get(&key));
                let saved_until =
                    saved.and_then(|saved| saved.as_slice().last()).map(|last| last.end);
                let start = saved_until.unwrap_or(times.start);

                // With `--where`, a later value may be unchanged only because the condition did not
                // select it.
                let has_left_values =
                    times.end > start && job.filter.is_none() && !self.choices.skip_scaled;
                let is_live = times.end > now + EARLIEST_ROUNDED_WRITE && job.times.end > now;

                if has_left_values || is_live {
                    by_start.entry(start).or_default().push(SeriesName::parse(&key));
                    end = end.max(times.end);
                } else {
                    settled.push(SeriesName::parse(&key));
                }
            }

            let end = end.min(job.times.end);
            reruns.extend(by_series(&policy, &by_start, &settled, end));
        }
        Ok(reruns)
    }
}

/// Builds the commands for each start time in `by_start`. Each command selects only the series
/// whose unscaled values begin at that time.
fn by_series(
    policy: &str,
    by_start: &BTreeMap<i64, Vec<SeriesName>>,
    settled: &[SeriesName],
    end: i64,
) -> Vec<Rerun> {
    let rerun = |start: i64, tags, skips_scaled| Rerun {
        policy: policy.to_owned(),
        times: start..end,
        tags,
        skips_scaled,
    };
    let mut reruns = Vec::new();
    for (&start, series) in by_start.range(..end) {
        let wanted: Vec<&SeriesName> = series.iter().collect();
        let others = by_start.iter().filter(|(other, _)| **other != start);
        let others: Vec<&SeriesName> =
            others.flat_map(|(_, series)| series).chain(settled).collect();
        let lists = if others.is_empty() { vec![Vec::new()] } else { select(&wanted, &others) };
        reruns.extend(lists.into_iter().map(|tags| rerun(start, tags, false)));
        if reruns.len() > MAX_RERUNS {
            return vec![rerun(reruns[0].times.start, Vec::new(), true)];
        }
    }
    reruns
}
