//! Reading back: rows of many shards in one stream, in order of (series key, time).
//!
//! Every shard is read from as many owners as the read level needs and merged by version; shards
//! are merged by series key, and come together (`series.rs`). Invariants: a stream that ends without an error is
//! whole; an owner that fails on the way is replaced by another, from the series it failed in; at quorum and all, those
//! that are merged are owners in one epoch of their shard. Memory is bounded by `query_bytes`
//! (`scan/budget.rs`), by the largest series of a shard, times the owners read, and by `read_ahead_bytes`,
//! whether anybody takes the rows or not. With a limit, no owner is asked for more rows than the limit.

pub mod builder;

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    consistency::Level,
    id::{Epoch, MetaIndex, NodeId, ShardId},
    map::{ClusterMap, Node},
    message::{Scan, TagMatch},
    rows::Rows,
};
use tokio::time::Instant;

pub use quorate_protocol::pattern::{self, PatternError};

pub use self::builder::{QueryBuilder, QueryError};
use crate::{
    core::Core,
    error::Error,
    scan::{Again, GivenUp, Source, budget::Budget, pages::Pages, scan_request},
    series::{Items, Reader, merged},
};

/// What to read.
#[derive(Clone, Debug)]
pub struct Query {
    /// Name of the database.
    pub database: String,
    /// Name of the retention policy; none for the default one.
    pub policy: Option<String>,
    /// Unescaped name of the measurement; none for all.
    pub measurement: Option<Bytes>,
    /// Conditions on tags, all of which must hold.
    pub tags: Vec<TagMatch>,
    /// Unescaped names of fields; empty for all.
    pub fields: Vec<Bytes>,
    /// First time, in ns.
    pub from: i64,
    /// The end, in ns, which is not included; `i64::MAX` for none.
    pub to: i64,
    /// How many owners of each shard must answer; `any` means `one`.
    pub level: Level,
    /// Read from this node's disk alone, and only the shards it owns. It must be a member of the cluster.
    pub node: Option<NodeId>,
    /// Most rows to read, in order of (series key, time), or most windows if the query is aggregated. None for all.
    pub limit: Option<usize>,
}

impl Query {
    /// Everything in a database's default policy, at level quorum.
    #[must_use]
    pub fn all(database: impl Into<String>) -> Self {
        Self {
            database: database.into(),
            policy: None,
            measurement: None,
            tags: Vec::new(),
            fields: Vec::new(),
            from: i64::MIN,
            to: i64::MAX,
            level: Level::Quorum,
            node: None,
            limit: None,
        }
    }
}

/// Series as they come: each with its rows of one shard group, one row per time.
#[derive(Debug)]
pub struct RowStream {
    items: Items<Rows>,
}

impl RowStream {
    /// The next series key with rows; none at the end. A series that spans several groups comes
    /// once per group, in order of time. After an error nothing follows.
    pub async fn next(&mut self) -> Option<Result<(Bytes, Rows), Error>> {
        self.items.next().await
    }

    /// Ends the reading.
    pub(crate) fn close(&mut self) {
        self.items.close();
    }
}

/// Starts a query. `windows`: the rows are wanted for so many windows, if that is known. `doubt`: why the map
/// may lack shards of the query, which then fails.
pub(crate) fn start(
    core: &Arc<Core>,
    query: &Query,
    windows: Option<usize>,
    doubt: Option<Error>,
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
        // One answer proves nothing about others.
        epoch: (query.node.is_none() && matches!(query.level, Level::Quorum | Level::All))
            .then_some(plan.epoch),
        sources: Vec::new(),
        last_key: None,
        again: Again::default(),
    });
    Ok(RowStream { items: merged(core, readers.collect(), query.limit, windows, doubt) })
}

/// A shard that can hold something of a query, and who can be asked for it.
pub(crate) struct Plan {
    pub(crate) shard: ShardId,
    pub(crate) owners: Vec<NodeId>,
    /// How many of them must answer.
    pub(crate) required: usize,
    /// The shard's, with these owners.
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
    // It owns nothing, and an empty answer would look like a whole one.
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

/// One shard, from as many owners as the level needs.
struct ShardReader {
    core: Arc<Core>,
    budget: Budget,
    shard: ShardId,
    request: Scan,
    /// Owners that were not tried yet.
    unused: Vec<NodeId>,
    required: usize,
    level: Level,
    /// In which all who answer must be owners; none if any may.
    epoch: Option<Epoch>,
    sources: Vec<Source>,
    last_key: Option<Bytes>,
    again: Again,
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
        let mut last = GivenUp::nobody();
        loop {
            self.choose();
            while self.sources.len() < self.required
                && let Some(node) = self.again.next(&self.core).await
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
                    self.again.progressed();
                    return Ok(series);
                }
                Err(why) if why.code == Code::StaleEpoch && self.renew(why.index).await => {}
                // That owner's stream broke: another one reads from the series after the last.
                Err(mut why) => {
                    why.count();
                    self.again.note(&self.core, &why);
                    // That one owner is down must not hide why another one has refused.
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
    /// Reads from as many owners as the level needs, or from all that are left.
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

    /// Begins anew behind the last series, with the owners that the shard has now; whether they are others. What
    /// an earlier owner has said proves nothing together with what a later one says.
    async fn renew(&mut self, index: MetaIndex) -> bool {
        let deadline = Instant::now() + self.core.config.connect_timeout;
        let Some(map) = self.core.topology.reach(index, deadline).await else { return false };
        let Some(shard) = map.shard(self.shard).map(|place| place.shard) else { return false };
        if self.epoch.is_none_or(|epoch| epoch == shard.epoch) {
            return false;
        }
        self.epoch = Some(shard.epoch);
        self.request.meta_index = map.index;
        self.unused.clone_from(&shard.owners);
        self.required = self.level.required(shard.owners.len());
        self.sources.clear();
        // They are among the unused ones.
        self.again = Again::default();
        true
    }

    /// The lowest series key of all sources, with all their rows of it.
    async fn advance(&mut self) -> Result<Option<(Bytes, Rows)>, GivenUp> {
        // All of them, before the first is waited for.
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
            // What two owners have packed alike is the same.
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
        // A part of a frame: whoever keeps it keeps all of that.
        let key = Bytes::copy_from_slice(&key);
        self.last_key = Some(key.clone());
        Ok(Some((key, rows)))
    }
}
