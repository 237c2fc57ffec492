//! Splits a scan over a long time range into several smaller reads, so that only a few shards are
//! open at a time. Each shard is read only once.
//!
//! A single read through the client library merges the series of all its shards by key. It
//! therefore keeps all those shards open, and the more shards there are, the less data each request
//! may fetch. A scan does not need its series in key order. It divides its time range into
//! *stretches*, each of which covers some consecutive shard groups, and reads them one after
//! another. The number of shards in a stretch is chosen to fit the read's memory, based on the size
//! of the previous stretch's answer.
//!
//! Some scans keep only the first or last rows of a single `GROUP BY` group. Such a scan starts at
//! that end of its time range, and stops when it has those rows. `bound` shortens its stretches if
//! they have many series. With several groups, the client library finds the first or last rows of
//! each without reading all shards, so such a scan is not divided.
//!
//! Invariants:
//!
//! - Together the stretches cover exactly the read's time range, whatever the cluster map says.
//! - A stretch is skipped only if the stretches already read have all the rows that the scan keeps.
//! - Only the last stretch of a scan passes on the series keys of its results, and earlier
//!   stretches pass an empty key. So the keys never descend, and a key shows that all series before
//!   it have been delivered completely.

mod bound;

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{
    Query,
    admin::ClusterMap,
    read::{Condition, Grid, Reduced, Rows, Selector},
};
use quorate_protocol::{id::FieldId, map::Group, schema::FieldType};

use super::piece::QueryExecution;
use crate::{
    error::Error,
    plan::tree::{ColumnSlot, PerGroupWork, ScanNode},
    series_filter::TagValueSublist,
    source::{self, Items},
};

/// The usual minimum number of shard replicas that are read together, as one stretch of the time
/// range. It equals the number of replicas that a read asks at once.
const MIN_REPLICAS: usize = 16;
/// The memory that a scan of raw rows should have for each replica that it reads. With less, it
/// reads fewer than `MIN_REPLICAS` replicas together. Otherwise each request would fetch too few
/// rows to be worth its cost.
const ROWS_BYTES: usize = 768 << 10;
/// The maximum number of shard replicas that are read together. A read always has the memory to
/// keep this many open.
const MAX_REPLICAS: usize = 128;
/// The memory that a query must have for each shard replica that it reads at the same time.
/// Dividing the query's memory limit by this gives the maximum number of such replicas. Reading a
/// replica takes at least a fifth of this, however small the answer is.
const REPLICA_BYTES: usize = 256 << 10;
/// The shards that are read together should return about `1 / MEMORY_DIVISOR` of the read's memory.
/// Each shard's answer then fits into a single reply.
const MEMORY_DIVISOR: usize = 8;
/// The number of shard groups that a scan reads first if it may stop early, as for `last()`. One
/// would be too few, because the newest group was often created ahead of time and is still empty.
const INITIAL_GROUPS: usize = 2;
/// For a scan that may stop early, each read covers at most this many times as many replicas as the
/// one before.
const MAX_STRETCH_GROWTH: usize = 4;
/// The maximum number of changes of the UTC offset, such as for daylight saving, that fit into one
/// request with `GROUP BY time()` windows. With windows of calendar months, each month counts as
/// one change.
const MAX_OFFSET_CHANGES: usize = 400;

/// The data that a scan still needs before it can stop early.
#[derive(Clone)]
enum EarlyStopGoal {
    /// A value of each of these fields.
    Values(Vec<(FieldId, FieldType)>),
    /// This many rows that pass the engine's filters.
    Rows(usize),
}

impl EarlyStopGoal {
    /// Crosses off the fields for which `rows` has a value. Wanted rows are counted through `kept`
    /// instead.
    fn record(&mut self, rows: &Rows) {
        match self {
            Self::Rows(_) => {}
            Self::Values(fields) => {
                // Columns ascend by field and type.
                let has_value = |field: &(FieldId, FieldType)| {
                    let at = rows
                        .columns
                        .binary_search_by_key(field, |column| (column.field, column.kind()));
                    at.is_ok_and(|at| rows.columns[at].present.any())
                };
                fields.retain(|field| !has_value(field));
            }
        }
    }

    const fn is_met(&self) -> bool {
        match self {
            Self::Rows(count) => *count == 0,
            Self::Values(fields) => fields.is_empty(),
        }
    }
}

/// The remaining part of a read that is divided into *stretches*. Each stretch covers the time
/// range of a few consecutive shard groups.
#[derive(Clone)]
pub(super) struct TimeSlicedRead {
    execution: Arc<QueryExecution>,
    query: Query,
    newest_first: bool,
    missing: Option<EarlyStopGoal>,
    allows_tables: bool,
    /// The rows that the scan has kept since the current stretch began. Only the scan knows which
    /// rows pass its filters.
    kept: Arc<AtomicUsize>,
    /// The field whose times can bound a read under a `LIMIT`.
    probed_field: Option<Bytes>,
    /// Whether the scan fetches all raw rows, instead of letting the nodes aggregate, select or
    /// limit them.
    takes_all_rows: bool,
    /// The `GROUP BY time()` windows by which the nodes aggregate the rows.
    grid: Option<Arc<Grid>>,
    /// The number of shard replicas in the most recently begun time range, and the size of their
    /// answers in bytes. `None` before the first time range is read.
    last: Option<(usize, usize)>,
    has_ended: bool,
    /// Whether this is the scan's last read. A scan with a long list of tag values has one read for
    /// each sublist.
    is_final: bool,
}

impl TimeSlicedRead {
    /// The consumer must add the number of rows that it keeps of each item to `kept`, before it
    /// asks for the next item.
    pub(super) fn new(
        scan: &ScanNode,
        query: Query,
        kept: Arc<AtomicUsize>,
        execution: &Arc<QueryExecution>,
    ) -> Self {
        // One read of tables serves all measurements, whichever shard has their values. But after
        // tables, each measurement would need a list of its own to find new tag keys.
        let is_shared = execution.read_ahead.shares(&query);
        let allows_tables = !is_shared || scan.known_tags.is_none();
        let shares_tables = is_shared && allows_tables && scan.grouping.is_some();
        let goal = early_stop_goal(scan, execution.descending).filter(|_| !shares_tables);
        let (missing, newest_first) = goal.unzip();

        let is_limited = query.limit_per_series.is_some() && scan.selector.filter.is_none();
        let probed_field = scan.probed_field.clone().filter(|_| is_limited);

        let newest_first = newest_first.unwrap_or(execution.descending);
        let takes_all_rows = scan.grouping.is_none()
            && scan.partials.is_none()
            && query.pick.is_none()
            && query.limit_per_series.is_none();
        let execution = Arc::clone(execution);

        let grid = match &scan.work {
            PerGroupWork::Reduce { grid, .. } if !takes_all_rows => grid.clone(),
            _ => None,
        };

        Self {
            execution,
            query,
            newest_first,
            missing,
            allows_tables,
            kept,
            probed_field,
            takes_all_rows,
            grid,
            last: None,
            has_ended: false,
            is_final: true,
        }
    }

    /// Splits this read into one read for each of `sublists`, which are the pieces of a long list
    /// of tag values in the condition.
    pub(super) fn divide(self, parts: Vec<TagValueSublist>) -> impl Iterator<Item = Self> {
        let mut left = parts.len();
        parts.into_iter().map(move |part| {
            left -= 1;
            Self { query: part.narrow(&self.query), is_final: left == 0, ..self.clone() }
        })
    }

    /// Whether the read may take aggregates by group and window. They do not show whether a read
    /// that may stop early has the first or last rows that it wants.
    pub(super) const fn takes_tables(&self) -> bool {
        self.allows_tables && self.missing.is_none()
    }

    /// Calls `read` with the query for each stretch of the time range in turn, and concatenates the
    /// results into one stream.
    pub(super) fn read(
        self,
        read: impl Fn(Query) -> Items<(Bytes, Reduced)> + Send + Sync + 'static,
    ) -> Items<(Bytes, Reduced)> {
        let state = (self, read, stream::empty().boxed());
        let items = stream::try_unfold(state, |(mut rest, read, mut items)| async move {
            loop {
                if let Some((key, item)) = items.try_next().await? {
                    rest.record(&item);
                    let key = if rest.has_ended && rest.is_final { key } else { Bytes::new() };
                    return Ok::<_, Error>(Some(((key, item), (rest, read, items))));
                }
                // Free the memory of the finished read first, because the size of the next read
                // depends on the free memory.
                drop(items);
                let Some(query) = rest.next(&read).await? else { return Ok(None) };
                items = read(query);
            }
        });
        items.boxed()
    }

    /// Records the values and the size of an item that has arrived.
    fn record(&mut self, item: &Reduced) {
        if let (Some(missing), Reduced::Rows(_, rows)) = (&mut self.missing, item) {
            missing.record(rows);
        }
        if let Some((_, bytes)) = self.last.as_mut().filter(|_| !self.has_ended) {
            *bytes += item.bytes();
        }
    }

    /// Removes the next stretch from the remaining time range, and returns the query for it.
    /// Returns `None` if nothing more needs to be read.
    async fn next(
        &mut self,
        read: &(dyn Fn(Query) -> Items<(Bytes, Reduced)> + Sync),
    ) -> Result<Option<Query>, Error> {
        // Rows that were kept before the first stretch belong to another sublist, and do not count.
        let kept = self.kept.swap(0, Relaxed);
        if let Some(EarlyStopGoal::Rows(count)) = &mut self.missing
            && self.last.is_some()
        {
            *count = count.saturating_sub(kept);
        }
        if self.has_ended
            || (self.last.is_some() && self.missing.as_ref().is_some_and(EarlyStopGoal::is_met))
        {
            return Ok(None);
        }

        // Several measurements can share one read only if they ask for the same time range. So a
        // shared read is not divided by time.
        let has_memory = self.execution.budget.most_bytes() >= MAX_REPLICAS * REPLICA_BYTES;
        let is_whole = self.missing.is_none()
            && (self.execution.read_ahead.shares(&self.query)
                || (self.query.reads_one_end() && has_memory));
        let map = self.execution.source.map();
        let (replicas, cut) = if is_whole { (0, None) } else { self.cut(&map) };
        let Query { from, to, .. } = self.query;

        // End the stretch at the nearest of these limits, or earlier if a probe finds enough rows.
        let cuts =
            cut.into_iter().chain(self.furthest_read_end()).filter(|at| from < *at && *at < to);
        let cut = if self.newest_first { cuts.max() } else { cuts.min() };
        let cut = self.bound(cut, read).await?.or(cut);

        let times: Range<i64> = match cut {
            Some(at) if self.newest_first => at..std::mem::replace(&mut self.query.to, at),
            Some(at) => std::mem::replace(&mut self.query.from, at)..at,
            None => {
                self.has_ended = true;
                from..to
            }
        };
        self.last = Some((replicas, 0));
        Ok(Some(Query { from: times.start, to: times.end, ..self.query.clone() }))
    }

    /// Returns a time within the stretch up to `cut` by which the scan will have all its rows, if
    /// it pays to probe for one.
    async fn bound(
        &self,
        cut: Option<i64>,
        read: &(dyn Fn(Query) -> Items<(Bytes, Reduced)> + Sync),
    ) -> Result<Option<i64>, Error> {
        let Some(EarlyStopGoal::Rows(wanted)) = &self.missing else { return Ok(None) };
        let Some(field) = &self.probed_field else { return Ok(None) };
        if self.execution.read_ahead.shares(&self.query) {
            return Ok(None);
        }

        let mut query = self.query.clone();
        match cut {
            Some(at) if self.newest_first => query.from = at,
            Some(at) => query.to = at,
            None => {}
        }

        let bound = bound::find(&query, field, *wanted, read, &self.execution.budget).await?;
        Ok(bound.filter(|at| query.from < *at && *at < query.to))
    }

    /// Returns the time at which the next read must end, so that its request describes at most
    /// `MAX_OFFSET_CHANGES` changes of the UTC offset. Returns `None` if the whole remaining time
    /// range fits into one request.
    fn furthest_read_end(&self) -> Option<i64> {
        let mut changes = self.grid.as_ref()?.changes(self.query.from..self.query.to).iter();
        let change = if self.newest_first {
            changes.nth_back(MAX_OFFSET_CHANGES)
        } else {
            changes.nth(MAX_OFFSET_CHANGES)
        };
        change.map(|(at, _)| *at)
    }

    /// Chooses the shard groups to read next. Returns the number of shard replicas that will be
    /// asked, and the time that separates these groups from the remaining ones. The time is `None`
    /// if no group remains.
    fn cut(&self, map: &ClusterMap) -> (usize, Option<i64>) {
        let groups = source::shard_groups(map, &self.query);
        let replicas = |group: &Arc<Group>| -> usize {
            group.shards.iter().map(|shard| self.query.level.required(shard.owners.len())).sum()
        };
        let nth = |at: usize| &groups[if self.newest_first { groups.len() - 1 - at } else { at }];
        let Some(nearest) = (!groups.is_empty()).then(|| replicas(nth(0))) else {
            return (0, None);
        };

        // Take groups up to the wanted number of replicas, or all remaining groups if they stay
        // within the allowed number.
        let most =
            (self.execution.budget.most_bytes() / REPLICA_BYTES).clamp(MIN_REPLICAS, MAX_REPLICAS);
        let wanted = self.replicas_to_read(nearest).min(most);
        // A few more shards cost less than another round trip.
        let allowed = (wanted + (wanted / 2).max(INITIAL_GROUPS * nearest)).min(most);
        let mut sum = nearest;
        let mut found = (nearest, 1);
        for at in 1..groups.len() {
            sum += replicas(nth(at));
            if sum <= wanted {
                found = (sum, at + 1);
            } else if sum > allowed {
                let (replicas, count) = found;
                return (replicas, Some(nth(count - usize::from(self.newest_first)).start));
            }
        }
        (sum, None)
    }

    /// Returns how many shard replicas the next read should cover. `nearest` is the number of
    /// replicas to ask in its first shard group.
    fn replicas_to_read(&self, nearest: usize) -> usize {
        let may_stop = self.missing.is_some();
        let budget = &self.execution.budget;
        let few = if self.takes_all_rows {
            (budget.row_bytes(&self.query) / ROWS_BYTES).clamp(1, MIN_REPLICAS)
        } else {
            MIN_REPLICAS
        };
        let Some((replicas, bytes)) = self.last else {
            return if may_stop { INITIAL_GROUPS * nearest } else { few };
        };

        // Assume that each replica returns as much as in the previous stretch.
        let target_bytes = budget.read_bytes() / MEMORY_DIVISOR;
        let fitting = (replicas.saturating_mul(target_bytes) / bytes.max(1)).max(few);
        if may_stop { fitting.min(replicas * MAX_STRETCH_GROWTH) } else { fitting }
    }
}

/// Checks whether a scan can stop early, because it keeps only the first or last rows of a single
/// `GROUP BY` group. If so, returns the data that it needs, and whether it reads the newest data
/// first.
fn early_stop_goal(scan: &ScanNode, descending: bool) -> Option<(EarlyStopGoal, bool)> {
    let ScanNode { query, dimensions, selector, shape, work, .. } = scan;
    let is_fixed = |tag: &String| {
        query.condition.as_ref().is_some_and(|condition| fixes_tag_value(condition, tag))
    };
    if !dimensions.iter().all(is_fixed) {
        return None;
    }

    match work {
        PerGroupWork::Sort { keep } => Some((EarlyStopGoal::Rows((*keep)?), descending)),
        // Values are recorded as they are read, before the engine's filters may reject them. So a
        // scan with filters cannot stop early.
        PerGroupWork::Reduce { .. } if selector.filter.is_some() || shape.filter.is_some() => None,
        PerGroupWork::Reduce { reductions, grid: None, .. } => {
            let newest_first = match query.pick.as_ref()?.selector {
                Selector::Last => true,
                Selector::First => false,
                Selector::Min | Selector::Max => return None,
            };
            let fields = reductions.iter().filter_map(|reduction| {
                match shape.slots.get(reduction.column)? {
                    ColumnSlot::Field(id, kind) => Some((*id, *kind)),
                    _ => None,
                }
            });
            Some((EarlyStopGoal::Values(fields.collect()), newest_first))
        }
        PerGroupWork::Reduce { .. } => None,
    }
}

/// Whether a condition allows only one value of a tag.
fn fixes_tag_value(condition: &Condition, tag: &str) -> bool {
    match condition {
        Condition::All(parts) => parts.iter().any(|part| fixes_tag_value(part, tag)),
        Condition::TagIn { key, values } => key == tag.as_bytes() && values.len() == 1,
        _ => false,
    }
}
