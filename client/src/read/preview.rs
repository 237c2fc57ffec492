//! Counts the values that a deletion would remove, without deleting them.
//!
//! Invariant: the values are counted by a read at quorum that selects the same values as the
//! deletion. So the count is complete, or the call fails. The nodes count the values, and memory
//! grows only with the number of measurements.

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    point::key::{measurement_of, unescape_measurement},
    select::Grid,
};

use super::{
    Query,
    run::{TimeLimit, WAIT_FOR_MAJORITY},
};
use crate::{
    admin::DeleteQuery,
    core::{ClientCore, cluster::current::current_map},
    error::Error,
    lookup,
};

/// The values that a deletion would remove from one measurement in one retention policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Affected {
    /// The name of the policy.
    pub policy: String,
    /// The unescaped name of the measurement.
    pub measurement: Bytes,
    /// The number of series that would lose values.
    pub series: u64,
    /// The number of values. Each field of a point is one value.
    pub values: u64,
}

pub(crate) async fn preview_delete(
    core: &Arc<ClientCore>,
    deletion: &DeleteQuery,
    time: &TimeLimit,
) -> Result<Vec<Affected>, Error> {
    let time = time.shared();
    let read_context = time.begin_quietly();
    let confirming = read_context.wait(|| WAIT_FOR_MAJORITY.to_owned());
    let reads = read_context.bound(pin!(queries(core, deletion))).await?;
    drop(confirming);
    let mut affected = Vec::new();
    for query in reads {
        for (measurement, (series, values)) in count(core, &query, &time).await? {
            let policy = query.policy.clone().unwrap_or_default();
            affected.push(Affected { policy, measurement, series, values });
        }
    }
    Ok(affected)
}

/// The reads that select the values of a deletion, one for each policy.
pub(super) async fn queries(
    core: &Arc<ClientCore>,
    deletion: &DeleteQuery,
) -> Result<Vec<Query>, Error> {
    let predicate = deletion.predicate()?;
    let map = current_map(core, core.config.connect_timeout).await?;
    let database = lookup::database(&map, &deletion.database)?;
    let policies = match deletion.policy.as_deref() {
        Some(name) => vec![lookup::policy(database, Some(name))?.name.clone()],
        None => database.policies.iter().map(|policy| policy.name.clone()).collect(),
    };
    let query = Query {
        measurement: predicate.measurement,
        fields: Vec::from_iter(predicate.field),
        condition: Some(predicate.tags),
        from: predicate.from,
        to: predicate.to,
        ..Query::all(&deletion.database)
    };
    Ok(policies.into_iter().map(|name| Query { policy: Some(name), ..query.clone() }).collect())
}

/// Counts the series and the values that a query selects, by measurement.
async fn count(
    core: &Arc<ClientCore>,
    query: &Query,
    time: &TimeLimit,
) -> Result<BTreeMap<Bytes, (u64, u64)>, Error> {
    let mut counts = BTreeMap::<Bytes, (u64, u64)>::new();
    let mut stream =
        super::aggregate(core, query, Grid::WHOLE, &super::ReadOptions::default(), time).await?;
    // The whole time range is a single window, so the stream yields each series exactly once.
    while let Some(found) = stream.next().await.transpose()? {
        let name = unescape_measurement(measurement_of(&found.key));
        let (series, values) = counts.entry(name.into()).or_default();
        let windows = found.fields.iter().flat_map(|field| &field.windows);
        *series += 1;
        *values += windows.map(|(_, partial)| partial.count).sum::<u64>();
    }
    Ok(counts)
}
