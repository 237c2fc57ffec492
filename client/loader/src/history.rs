//! Scans a file before it is loaded, and creates its shard groups in advance. A file with few
//! values over a long time gets long groups instead of many nearly empty ones, in the policies that
//! allow groups to grow.
//!
//! Invariants: the scan changes only the bounds of new groups, and leaves every error for the load
//! to report. It stops as soon as the lines turn out to be dense or to have many series, so it
//! hardly delays a large load.

use std::collections::{BTreeMap, HashSet};

use quorate_client::{Client, admin::Database};
use quorate_protocol::{
    batch::Batch,
    growth::{History, MOST_SERIES, WEEK},
    id::PolicyId,
    line::Options,
    placement::group_bounds,
};

use crate::{
    input::OpenInput,
    read::{self, BatchSize},
};

/// The number of values over time, and the series, that a file has for one policy.
#[derive(Default)]
struct PolicyScan {
    history: History,
    series: HashSet<u64>,
    /// Whether the values are too dense, or the series too many, for longer groups.
    is_large: bool,
}

impl PolicyScan {
    fn add(&mut self, batch: &Batch) {
        for measurement in batch.measurements() {
            let values: usize = measurement.columns().iter().map(|column| column.len()).sum();
            let values_per_row = values.div_ceil(measurement.len().max(1)) as u64;
            // The first time, the last time and the values of consecutive rows within one week.
            let mut run = None::<(i64, i64, u64)>;
            let mut week = 0..0;
            for (_, series, time) in measurement.rows() {
                self.series.insert(measurement.series_hash(series));
                match run {
                    Some((first, last, values)) if week.contains(&time) => {
                        run = Some((first.min(time), last.max(time), values + values_per_row));
                    }
                    _ => {
                        self.add_run(run.replace((time, time, values_per_row)));
                        let (start, end) = group_bounds(time, WEEK);
                        week = start..end;
                    }
                }
            }
            self.add_run(run);
        }
        self.is_large = self.series.len() > MOST_SERIES || self.history.is_dense();
    }

    fn add_run(&mut self, run: Option<(i64, i64, u64)>) {
        if let Some((first, last, values)) = run {
            self.history.add(first, last, values);
        }
    }
}

/// Creates the shard groups for all points of `input`. Its lines go to the policy `named`, unless
/// the input names a policy.
pub(crate) async fn create_groups(
    client: &Client,
    database: &Database,
    named: Option<&str>,
    input: OpenInput,
    parsing: Options,
) {
    if database.policies.iter().all(|policy| policy.group_duration != WEEK) {
        return;
    }

    let mut policies: BTreeMap<PolicyId, PolicyScan> = BTreeMap::new();
    for (policy, grows) in client.admin().growth().await {
        if grows && database.policy(policy).is_some() {
            policies.insert(policy, PolicyScan::default());
        }
    }
    if policies.is_empty() {
        return;
    }

    let Ok(mut batches) = read::start(input, BatchSize::new(None), parsing) else { return };
    while let Some(Ok(parsed)) = batches.recv().await {
        let policy = database.policy_named(parsed.policy.as_deref().or(named));
        let seen = policy.and_then(|policy| policies.get_mut(&policy.id));
        let is_still_small = seen.filter(|seen| !seen.is_large).is_some_and(|seen| {
            seen.add(&parsed.batch);
            !seen.is_large
        });

        // Only an export has lines of other policies, which may still be small.
        let has_single_policy = parsed.policy.is_none() && parsed.points > 0;
        if !is_still_small && (has_single_policy || policies.values().all(|seen| seen.is_large)) {
            break;
        }
    }
    drop(batches);

    let now = client.env().clock.wall_ns().cast_signed();
    policies.retain(|_, seen| !seen.is_large);
    for (policy, seen) in &policies {
        client.admin().create_groups_for(*policy, &seen.history, now).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::line::parse_into;

    use super::*;

    fn is_large(lines: impl Iterator<Item = String>) -> bool {
        let mut batch = Batch::new();
        let mut seen = PolicyScan::default();
        parse_into(&mut batch, lines.collect::<String>().as_bytes(), Options::default());
        seen.add(&batch);
        seen.is_large
    }

    #[test]
    fn many_series_or_dense_values_make_a_load_large() {
        let series = |count| (0..count).map(|id: usize| format!("m,id={id} v=1 1\n"));
        assert!(!is_large(series(MOST_SERIES)) && is_large(series(MOST_SERIES + 1)));
        let fields = (0..100).map(|number| format!("f{number}=1")).collect::<Vec<_>>().join(",");
        let every = |seconds: u64| {
            is_large((0..1_300).map(|row| format!("m {fields} {}000000000\n", row * seconds)))
        };
        assert!(every(10) && !every(60));
    }
}
