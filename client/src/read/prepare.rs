//! Brings the map up to date before a read.
//!
//! Invariant: a read at quorum or all misses no shard group. It uses a map that a majority has
//! confirmed. Without a majority, it uses the cached map only if that map's groups cover the
//! query's whole time range. Groups never overlap, so no unknown group can then hold points of the
//! query.
//!
//! To save time, the read starts while the map is still being confirmed. It is restarted if the map
//! or the connections have changed by then.

use std::{pin::pin, sync::Arc};

use quorate_protocol::{
    consistency::Level,
    map::{ClusterMap, Group},
};
use tokio::time::Instant;
use tracing::Instrument;

use super::{
    plan::is_connected,
    query::Query,
    run::{ReadContext, TimeLimit, WAIT_FOR_CONNECTION, WAIT_FOR_MAJORITY},
};
use crate::{
    core::{
        ClientCore,
        cluster::{self, current::confirm},
    },
    error::Error,
};

/// The state with which a read starts.
pub(super) struct ReadPreparation {
    pub(super) read_context: ReadContext,
    /// The error with which the read must fail. It is set if no majority has confirmed the client's
    /// map, and that map may lack shards of the query.
    pub(super) unconfirmed: Option<Error>,
}

impl ReadPreparation {
    /// Prepares one of the smaller reads that the read with this context consists of. That read has
    /// brought the map up to date.
    pub(super) fn step_of(whole: &ReadContext) -> Self {
        Self { read_context: whole.step(), unconfirmed: None }
    }
}

/// Starts a read with an up-to-date map. `start` plans the read with the current map, and may be
/// called twice.
pub(super) async fn prepared<S>(
    core: &ClientCore,
    query: &Query,
    kind: &'static str,
    time: &TimeLimit,
    bytes: Option<usize>,
    start: impl Fn(ReadPreparation) -> Result<S, Error>,
) -> Result<S, Error> {
    let read_context = time.begin(query, kind, bytes);
    let outset = |unconfirmed| ReadPreparation { read_context: read_context.clone(), unconfirmed };
    let map = core.topology.map();
    let mut connections = core.pool.changes();
    connections.mark_unchanged();
    // Start the read before the map is confirmed, but only if all owners are connected. Otherwise
    // the read could fail for lack of a node that is still being dialled.
    let early = if is_connected(core, &map, query) { start(outset(None)).ok() } else { None };
    let preparing = pin!(prepare(core, query, &read_context).instrument(read_context.span()));
    let unconfirmed =
        read_context.bound(preparing).await.inspect_err(|error| read_context.end(Some(error)))?;
    metrics::counter!("quorate_client_queries_total", "kind" => kind).increment(1);
    let holds = unconfirmed.is_none()
        && Arc::ptr_eq(&map, &core.topology.map())
        && connections.has_changed().is_ok_and(|has_changed| !has_changed);
    let started = early.filter(|_| holds).map_or_else(|| start(outset(unconfirmed)), Ok);
    started.inspect_err(|error| read_context.end(Some(error)))
}

/// Brings the map up to date for a read. Returns `Some(error)` if the map may lack shards of the
/// query; the read must then end with that error.
async fn prepare(
    core: &ClientCore,
    query: &Query,
    read_context: &ReadContext,
) -> Result<Option<Error>, Error> {
    let timeout = core.config.connect_timeout;
    let deadline = Instant::now() + timeout;
    let connecting = read_context.wait(|| WAIT_FOR_CONNECTION.to_owned());
    core.reached(deadline).await?;
    if query.node.is_some() || matches!(query.level, Level::Any | Level::One) {
        cluster::refresh(core, deadline).await;
        core.first_dials(deadline).await;
        return Ok(None);
    }
    drop(connecting);
    let _confirming = read_context.wait(|| WAIT_FOR_MAJORITY.to_owned());
    let confirmed =
        confirm(core, timeout, core.config.meta_timeout, |map| covers(map, query)).await;
    match confirmed.err().map(|unconfirmed| unconfirmed.read_error()) {
        // The cached map lacks the database or policy, but it may be out of date. So report that no
        // majority has confirmed the map, instead of "not found".
        Some(error) if groups(&core.topology.map(), query).is_none() => Err(error),
        unconfirmed => Ok(unconfirmed),
    }
}

/// The groups of a query's policy, in order of time. `None` if the map lacks the policy.
fn groups<'m>(map: &'m ClusterMap, query: &Query) -> Option<&'m [Arc<Group>]> {
    Some(&map.database_named(&query.database)?.policy_named(query.policy.as_deref())?.groups)
}

/// Whether every time of a query lies in a group of this map, so that no newer group can have any
/// of its points.
fn covers(map: &ClusterMap, query: &Query) -> bool {
    let mut covered = query.from;
    for group in groups(map, query).unwrap_or_default() {
        // If the group is being ended early, use its new, earlier end. That change may be complete
        // by now, and the later times may belong to a new group that this map lacks.
        let end = group.closing().map_or(group.end, |truncation| truncation.at);
        if group.start <= covered {
            covered = covered.max(end);
        }
    }
    covered > query.from && covered >= query.to
}
