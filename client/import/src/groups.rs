//! Creates long shard groups for a small history before it is copied, in the policies that allow
//! groups to grow.
//!
//! A history with few values would otherwise get many nearly empty shards. The counts come from the
//! import's *portions*, each of which is the values of one measurement in a range of time.
//!
//! Invariant: the decision uses the counts of all measurements of a policy together, because they
//! share its groups.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::{
    growth::{History, MOST_SERIES},
    id::PolicyId,
};

use crate::{plan::MeasurementName, portions::TablePortion, tasks::ImportContext};

/// The number of values over time, and the number of series, that an import has for one policy.
#[derive(Default)]
struct PolicyVolume<'a> {
    history: History,
    measurements: BTreeSet<&'a str>,
    series: usize,
}

/// Creates the shard groups for these portions.
pub(crate) async fn create(context: &ImportContext, portions: &[TablePortion]) {
    let growth = context.client.admin().growth().await;
    let map = context.client.map();
    let mut policies = BTreeMap::<PolicyId, PolicyVolume<'_>>::new();
    for TablePortion { table, span, values, .. } in portions {
        let MeasurementName { database, policy, measurement } = &table.target;
        let known =
            map.database_named(database).and_then(|database| database.policy_named(Some(policy)));
        let Some(policy) = known.filter(|policy| growth.get(&policy.id) == Some(&true)) else {
            continue;
        };
        let volume = policies.entry(policy.id).or_default();
        volume.history.add(span.first, span.last, *values);
        if volume.measurements.insert(measurement) {
            volume.series += table.origin.series();
        }
    }

    // A policy with many series keeps the usual length of its groups.
    policies.retain(|_, volume| volume.series <= MOST_SERIES);
    let now = context.options.now();
    for (policy, volume) in &policies {
        context.client.admin().create_groups_for(*policy, &volume.history, now).await;
    }
}
