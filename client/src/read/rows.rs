//! Reads the rows of many shards as one stream, in order of series key and time.
//!
//! Every shard is read from as many owners as the level requires, and their rows are merged by version. The shards are
//! read concurrently and merged by series key (`series.rs`).
//!
//! Invariants: a stream that ends without an error is complete. If an owner fails, another owner continues at the
//! series that failed. At quorum and all, the merged answers come from owners of the same epoch of the shard. Memory is
//! bounded, whether the application takes the rows or not: by `query_bytes` (`scan/budget.rs`), by the largest series
//! of a shard times the number of owners read, and by `read_ahead_bytes`. No owner is asked for more rows than the
//! query's limit.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{Epoch, MetaIndex, NodeId, ShardId},
    map::{ClusterMap, Node},
    message::Scan,
    rows::Rows,
};
use tokio::time::Instant;

use super::{
    query::Query,
    scan::{OwnerFailure, OwnerRetries, Source, budget::Budget, pages::Pages, scan_request},
    series::{Items, Reader, merged},
};
use crate::{core::Core, error::Error};

/// The result of a query, in columns. Each item is a series key with the rows of that series in one shard group, one
/// row per time. It is a [`Stream`]. [`Row::split`](super::Row::split) turns an item into single rows, and
/// [`Tags`](super::Tags) parses its key.
#[derive(Debug)]
pub struct RowStream {
    items: Items<Rows>,
}

impl RowStream {
    /// Returns the next series key with its rows, or `None` at the end. A series that spans several groups comes once
    /// per group, in order of time. An error ends the stream.
    pub async fn next(&mut self) -> Option<Result<(Bytes, Rows), Error>> {
        poll_fn(|context| self.items.poll_next(context)).await
    }

    /// Yields to the runtime if the application has been reading for a long time.
    pub(super) fn poll_yield(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.items.poll_yield(context)
    }

    /// Stops reading.
    pub(crate) fn close(&mut self) {
        self.items.close();
    }
}

impl Stream for RowStream {
    type Item = Result<(Bytes, Rows), Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.items.poll_next(context)
    }
}

/// Starts a query. `windows` is the limit of the aggregate that consumes the rows, if there is one. `unconfirmed` says
/// why the map may lack shards of the query; the query then fails.
pub(crate) fn start(
    core: &Arc<Core>,
    query: &Query,
    windows: Option<usize>,
    unconfirmed: Option<Error>,
) -> Result<RowStream, Error> {
    metrics::counter!("quorate_client_queries_total", "kind" => "rows").increment(1);
    let map = core.topology.map();
    let plans = plan(&map, query)?;
    let owners = plans.iter().map(|plan| plan.required).sum();
    let budget = Budget::new(core.config.query_bytes, owners);
    let budget = match windows {
        Some(windows) => budget.for_windows(windows),
        None => budget,
    };
    let readers = plans.into_iter().map(|plan| ShardReader {
        core: Arc::clone(core),
        budget: budget.clone(),
        shard: plan.shard,
        request: scan_request(query, plan.shard, map.index),
        unused: plan.owners,
        required: plan.required,
        level: query.level,
        // A read from a single owner needs no common epoch.
        epoch: (query.node.is_none() && matches!(query.level, Level::Quorum | Level::All))
            .then_some(plan.epoch),
        sources: Vec::new(),
        last_key: None,
        retries: OwnerRetries::default(),
    });
    Ok(RowStream { items: merged(core, readers.collect(), query.limit, windows, unconfirmed) })
}

/// A shard that may hold rows of a query, and the owners that can be asked for them.
pub(crate) struct Plan {
    pub(crate) shard: ShardId,
    pub(crate) owners: Vec<NodeId>,
    /// The number of owners that must answer.
    pub(crate) required: usize,
    /// The epoch in which the shard has these owners.
    pub(crate) epoch: Epoch,
}

/// The shards of a query, in order of time.
pub(crate) fn plan(map: &ClusterMap, query: &Query) -> Result<Vec<Plan>, Error> {
    query.check()?;
    let database = map.database_named(&query.database).ok_or_else(|| {
        let detail = format!("{:?}; 'quorate db ls' lists what there is", query.database);
        Error::refused(Code::DatabaseNotFound, detail)
    })?;
    let policy = database.policy_named(query.policy.as_deref()).ok_or_else(|| {
        let detail = format!("{:?} in database {:?}", query.policy, query.database);
        Error::refused(Code::PolicyNotFound, detail)
    })?;
    // Such a node owns nothing, and its empty answer would look like a complete one.
    if let Some(node) = query.node
        && !map.node(node).is_some_and(Node::is_member)
    {
        let node = map.name_of(node);
        let detail = format!("node {node} is no member; 'quorate node-ctl ls' lists the nodes");
        return Err(Error::refused(Code::NodeNotFound, detail));
    }
    let groups = policy.groups.iter().filter(|g| g.start < query.to && query.from < g.end);
    let shards = groups.flat_map(|group| &group.shards);
    let plans = shards.filter_map(|shard| {
        let (owners, required) = match query.node {
            Some(node) if !shard.owners.contains(&node) => return None,
            Some(node) => (vec![node], 1),
            None => (shard.owners.clone(), query.level.required(shard.owners.len())),
        };
        Some(Plan { shard: shard.id, owners, required, epoch: shard.epoch })
    });
    Ok(plans.collect())
}

/// Reads one shard from as many owners as the level requires.
struct ShardReader {
    core: Arc<Core>,
    budget: Budget,
    shard: ShardId,
    request: Scan,
    /// Owners that were not tried yet.
    unused: Vec<NodeId>,
    required: usize,
    level: Level,
    /// The epoch in which every answering node must be an owner; `None` accepts any epoch.
    epoch: Option<Epoch>,
    sources: Vec<Source>,
    last_key: Option<Bytes>,
    retries: OwnerRetries,
}

impl Reader for ShardReader {
    type Item = Rows;

    fn ask(&mut self) {
        self.choose();
        self.sources.iter_mut().for_each(Source::ask);
    }

    fn ask_ahead(&mut self) -> bool {
        self.sources.iter_mut().all(Source::ask_ahead)
    }

    fn runs_out(&mut self) -> Option<Bytes> {
        self.sources.iter_mut().filter_map(Source::runs_out).min()
    }

    /// The next series, merged over the owners that are read.
    async fn next(&mut self) -> Result<Option<(Bytes, Rows)>, Error> {
        let mut last = OwnerFailure::no_owner();
        loop {
            self.choose();
            while self.sources.len() < self.required
                && let Some(node) = self.retries.next(&self.core).await
            {
                self.unused.push(node);
                self.choose();
            }
            if self.sources.len() < self.required {
                return Err(Error::ReadLevel {
                    shard: self.shard,
                    answered: self.sources.len(),
                    required: self.required,
                    code: last.code,
                    reason: last.reason,
                });
            }
            match self.advance().await {
                Ok(series) => {
                    self.retries.progressed();
                    return Ok(series);
                }
                Err(why) if why.code == Code::StaleEpoch && self.renew(why.index).await => {}
                // This owner has failed. Another owner continues after the last delivered series.
                Err(mut why) => {
                    why.count();
                    self.retries.note(&self.core, &why);
                    // An owner that is down must not hide the reason why another owner has refused.
                    if why.code == Code::Unavailable
                        && matches!(last.code, Code::Io | Code::NotReady)
                    {
                        why.reason = format!("{}; {}", last.reason, why.reason);
                    }
                    last = why;
                }
            }
        }
    }

    fn len(rows: &Rows) -> usize {
        rows.len()
    }

    fn bytes(rows: &Rows) -> usize {
        rows.approximate_bytes()
    }

    fn truncate(rows: Rows, len: usize) -> Rows {
        rows.range(0..len)
    }
}

impl ShardReader {
    /// Adds owners until the level is met or no unused owner is left.
    fn choose(&mut self) {
        while self.sources.len() < self.required && !self.unused.is_empty() {
            // Owners that are up first, so that a node that is down costs nothing.
            self.unused.sort_by_key(|node| self.core.rank(*node));
            let (core, budget) = (Arc::clone(&self.core), self.budget.clone());
            let (node, request) = (self.unused.remove(0), self.request.clone());
            let (epoch, after) = (self.epoch, self.last_key.as_ref());
            let pages = Pages::new(core, budget, node, request, epoch, after);
            self.sources.push(Source::new(pages));
        }
    }

    /// Restarts after the last series with the shard's current owners, because answers from different epochs do not
    /// form a quorum. Returns false if the epoch has not changed.
    async fn renew(&mut self, index: MetaIndex) -> bool {
        let deadline = Instant::now() + self.core.config.connect_timeout;
        let Some(map) = self.core.topology.reach(index, deadline).await else { return false };
        let Some(shard) = map.shard(self.shard).map(|found| found.shard) else { return false };
        if self.epoch.is_none_or(|epoch| epoch == shard.epoch) {
            return false;
        }
        self.epoch = Some(shard.epoch);
        self.request.meta_index = map.index;
        self.unused.clone_from(&shard.owners);
        self.required = self.level.required(shard.owners.len());
        self.sources.clear();
        // The owners that were due for a retry are in `unused` again.
        self.retries = OwnerRetries::default();
        true
    }

    /// Returns the lowest series key of all sources, with the merged rows of that series.
    async fn advance(&mut self) -> Result<Option<(Bytes, Rows)>, OwnerFailure> {
        // Every source gets its request before the first answer is awaited.
        self.sources.iter_mut().for_each(Source::ask);
        for index in 0..self.sources.len() {
            if let Err(why) = self.sources[index].fill().await {
                self.sources.swap_remove(index);
                return Err(why);
            }
        }
        let Some(key) = self.sources.iter().filter_map(Source::key).min().cloned() else {
            return Ok(None);
        };
        let mut parts: Vec<Rows> = Vec::with_capacity(self.sources.len());
        for index in 0..self.sources.len() {
            let source = &self.sources[index];
            let blocks = source.blocks(&key);
            // Identical blocks hold identical rows, so they are decoded only once.
            if self.sources[..index].iter().any(|other| other.blocks(&key) == blocks) {
                continue;
            }
            match source.rows(&key) {
                Ok(rows) => parts.push(rows.unwrap_or_default()),
                Err(why) => {
                    self.sources.swap_remove(index);
                    return Err(why);
                }
            }
        }
        self.sources.iter_mut().for_each(|source| source.pass(&key));
        let rows = Rows::merge(parts).collapse();
        // The key is a slice of a frame. Without a copy, a caller that keeps the key would keep the whole frame in
        // memory.
        let key = Bytes::copy_from_slice(&key);
        self.last_key = Some(key.clone());
        Ok(Some((key, rows)))
    }
}
