//! Reads many shards a few at a time, and each shard only once.
//!
//! The client library merges the series of all shards of a read by key. It therefore keeps all
//! those shards open, and the more shards there are, the smaller their pages get. A scan does not
//! need that order. It divides its time range into *stretches* (time slices of whole shard groups),
//! and reads them one after another. The number of shards in a stretch is chosen to fit the read's
//! memory, based on the size of the previous stretch's answer. A scan that keeps only the first or
//! last rows of one group starts at that end, and stops when it has those rows.
//!
//! Invariants: together the stretches cover exactly the read's time range, whatever the cluster map
//! says. A stretch is skipped only if the stretches already read have all the rows that the scan
//! keeps. Only the last stretch of a scan passes on the series keys of its items, so these keys
//! never descend, and all series before a key have been delivered completely.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{
    ClusterMap, Query,
    read::{Condition, Grid, Reduced, Rows, Selector},
};
use quorate_protocol::{id::FieldId, map::Group, schema::FieldType};

use super::piece::Run;
use crate::{
    error::Error,
    plan::tree::{Scan, Slot, Work},
    series_filter::Part,
    source::{self, Items},
};

/// The least replicas of a stretch, which are as many as a read asks at once.
const FEW: usize = 16;
/// A stretch of all rows has fewer if its read lacks this much for each. Its series would come in pieces that are not worth a request.
const ROWS_BYTES: usize = 768 << 10;
/// The most replicas of a stretch. A read always has the memory to keep so many open.
const MANY: usize = 128;
/// The memory of the query for each replica of a stretch. A read takes at least a fifth of this, however small the answer is.
const REPLICA_BYTES: usize = 256 << 10;
/// The answer of a stretch should take this fraction of a read's memory. Each shard's answer then fits into one page.
const SHARE: usize = 8;
/// For a scan that may stop early: the groups of the first stretch, of which the newest is often one that was made ahead of time,
/// and the factor by which each stretch is longer than the one before.
const NEAREST: usize = 2;
const GROWTH: usize = 4;
/// The most changes of a grid's clock in a stretch, for which a request has room. Each month is one.
const CHANGES: usize = 400;

/// What a scan still lacks.
#[derive(Clone)]
enum Lack {
    /// A value of each of these fields.
    Values(Vec<(FieldId, FieldType)>),
    Rows(usize),
}

impl Lack {
    fn note(&mut self, rows: &Rows) {
        match self {
            Self::Rows(count) => *count = count.saturating_sub(rows.len()),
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

/// The part of a read that has not begun.
#[derive(Clone)]
pub(super) struct Stretches {
    run: Arc<Run>,
    query: Query,
    newest_first: bool,
    lack: Option<Lack>,
    /// Whether the scan takes every row, and not what the nodes make of them.
    takes_all_rows: bool,
    /// The windows to which the nodes reduce.
    grid: Option<Arc<Grid>>,
    /// The replicas of the last stretch, and the memory of its answer. `None` before the first.
    last: Option<(usize, usize)>,
    has_ended: bool,
    /// Whether the scan has no further read, of other series.
    is_final: bool,
}

impl Stretches {
    pub(super) fn new(scan: &Scan, query: Query, run: &Arc<Run>) -> Self {
        let (lack, newest_first) = need(scan).unzip();
        let newest_first = newest_first.unwrap_or(run.descending);
        let takes_all_rows = scan.grouping.is_none()
            && scan.partials.is_none()
            && query.pick.is_none()
            && query.limit_per_series.is_none();
        let run = Arc::clone(run);
        let last = None;
        let has_ended = false;
        let grid = match &scan.work {
            Work::Reduce { grid, .. } if !takes_all_rows => grid.clone(),
            _ => None,
        };
        Self {
            run,
            query,
            newest_first,
            lack,
            takes_all_rows,
            grid,
            last,
            has_ended,
            is_final: true,
        }
    }

    /// The same read for each part of a list.
    pub(super) fn divide(self, parts: Vec<Part>) -> impl Iterator<Item = Self> {
        let mut left = parts.len();
        parts.into_iter().map(move |part| {
            left -= 1;
            Self { query: part.narrow(&self.query), is_final: left == 0, ..self.clone() }
        })
    }

    /// Whether the read may stop early. It then needs rows, and cannot tell from tables that it has enough.
    pub(super) const fn may_stop(&self) -> bool {
        self.lack.is_some()
    }

    /// The items that `read` gives for each stretch.
    pub(super) fn read(
        self,
        read: impl Fn(Query) -> Items<(Bytes, Reduced)> + Send + 'static,
    ) -> Items<(Bytes, Reduced)> {
        let state = (self, read, stream::empty().boxed());
        let items = stream::try_unfold(state, |(mut rest, read, mut items)| async move {
            loop {
                if let Some((key, item)) = items.try_next().await? {
                    rest.note(&item);
                    let key = if rest.has_ended && rest.is_final { key } else { Bytes::new() };
                    return Ok::<_, Error>(Some(((key, item), (rest, read, items))));
                }
                // The memory of a read is free before the next one is sized.
                drop(items);
                let Some(query) = rest.next().await else { return Ok(None) };
                items = read(query);
            }
        });
        items.boxed()
    }

    fn note(&mut self, item: &Reduced) {
        if let (Some(lack), Reduced::Rows(_, rows)) = (&mut self.lack, item) {
            lack.note(rows);
        }
        if let Some((_, bytes)) = self.last.as_mut().filter(|_| !self.has_ended) {
            *bytes += item.bytes();
        }
    }

    /// Takes the next stretch off the times that remain.
    async fn next(&mut self) -> Option<Query> {
        if self.has_ended || self.last.is_some() && self.lack.as_ref().is_some_and(Lack::is_met) {
            return None;
        }
        // Measurements share a read only if they ask for the same times.
        let is_whole = self.lack.is_none() && self.run.together.shares(&self.query).await;
        let map = self.run.source.map();
        let (replicas, cut) = if is_whole { (0, None) } else { self.cut(&map) };
        let Query { from, to, .. } = self.query;
        let cuts = cut.into_iter().chain(self.furthest()).filter(|at| from < *at && *at < to);
        let cut = if self.newest_first { cuts.max() } else { cuts.min() };
        let times: Range<i64> = match cut {
            Some(at) if self.newest_first => at..std::mem::replace(&mut self.query.to, at),
            Some(at) => std::mem::replace(&mut self.query.from, at)..at,
            None => {
                self.has_ended = true;
                from..to
            }
        };
        self.last = Some((replicas, 0));
        Some(Query { from: times.start, to: times.end, ..self.query.clone() })
    }

    /// The time at which the next stretch must end for its grid to fit into a request, unless all that remains fits.
    fn furthest(&self) -> Option<i64> {
        let mut changes = self.grid.as_ref()?.changes(self.query.from..self.query.to).iter();
        let change =
            if self.newest_first { changes.nth_back(CHANGES) } else { changes.nth(CHANGES) };
        change.map(|(at, _)| *at)
    }

    /// The replicas of the next stretch, and the time at which it is cut off, unless it takes all that remains.
    fn cut(&self, map: &ClusterMap) -> (usize, Option<i64>) {
        let groups = source::shard_groups(map, &self.query);
        let replicas = |group: &Arc<Group>| -> usize {
            group.shards.iter().map(|shard| self.query.level.required(shard.owners.len())).sum()
        };
        let nth = |at: usize| &groups[if self.newest_first { groups.len() - 1 - at } else { at }];
        let Some(nearest) = (!groups.is_empty()).then(|| replicas(nth(0))) else {
            return (0, None);
        };
        let most = (self.run.budget.most_bytes() / REPLICA_BYTES).clamp(FEW, MANY);
        let wanted = self.wanted(nearest).min(most);
        // A few more shards cost less than another round trip.
        let allowed = (wanted + (wanted / 2).max(NEAREST * nearest)).min(most);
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

    /// How many replicas the next stretch should have, if its first group has `nearest`.
    fn wanted(&self, nearest: usize) -> usize {
        let may_stop = self.may_stop();
        let budget = &self.run.budget;
        let few = match self.takes_all_rows {
            true => (budget.row_bytes(&self.query) / ROWS_BYTES).clamp(1, FEW),
            false => FEW,
        };
        let Some((replicas, bytes)) = self.last else {
            return if may_stop { NEAREST * nearest } else { few };
        };
        let room = budget.read_bytes() / SHARE;
        let fitting = (replicas.saturating_mul(room) / bytes.max(1)).max(few);
        if may_stop { fitting.min(replicas * GROWTH) } else { fitting }
    }
}

/// What a scan needs, and whether from the newest end, if it keeps only the nearest rows of one group.
fn need(scan: &Scan) -> Option<(Lack, bool)> {
    let Scan { query, dimensions, selector, shape, work, .. } = scan;
    let is_fixed =
        |tag: &String| query.condition.as_ref().is_some_and(|condition| fixes(condition, tag));
    // Rows that the engine may still reject do not count.
    if selector.filter.is_some() || shape.filter.is_some() || !dimensions.iter().all(is_fixed) {
        return None;
    }
    match work {
        Work::Sort { .. } => Some((Lack::Rows(query.limit_per_series?), query.newest_first)),
        Work::Reduce { reductions, grid: None, .. } => {
            let newest_first = match query.pick.as_ref()?.selector {
                Selector::Last => true,
                Selector::First => false,
                Selector::Min | Selector::Max => return None,
            };
            let fields = reductions.iter().filter_map(|reduction| {
                match shape.slots.get(reduction.column)? {
                    Slot::Field(id, kind) => Some((*id, *kind)),
                    _ => None,
                }
            });
            Some((Lack::Values(fields.collect()), newest_first))
        }
        Work::Reduce { .. } => None,
    }
}

/// Whether a condition allows only one value of a tag.
fn fixes(condition: &Condition, tag: &str) -> bool {
    match condition {
        Condition::All(parts) => parts.iter().any(|part| fixes(part, tag)),
        Condition::TagIn { key, values } => key == tag.as_bytes() && values.len() == 1,
        _ => false,
    }
}
