//! Reads the first or last rows of a single group from the nearest shards, and opens further ones only if those lack some.
//!
//! The times of a read are divided into stretches of shard groups, each four times as long as the one before. A series
//! can then come once for each stretch. That suits only a scan of one group, which takes its series in any order.
//!
//! Invariant: the stretches together are the times of the read, whatever the map says. One is left out only if the nearer
//! ones have all the rows that the scan keeps.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::{
    ClusterMap, Query,
    read::{Condition, Grid, Listed, Rows, Selector, SeriesWindows},
};
use quorate_protocol::{id::FieldId, schema::FieldType};

use crate::{
    plan::tree::{Scan, Slot, Work},
    source::{self, Items, Source, forward},
};

/// The groups of the first stretch. The newest group is often one that was made ahead of time.
const FIRST: usize = 2;
/// The factor by which each stretch is longer than the one before.
const GROWTH: usize = 4;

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
                for column in rows.columns.iter().filter(|column| column.present.any()) {
                    fields.retain(|field| *field != (column.field, column.kind()));
                }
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

struct Nearest {
    source: Arc<dyn Source>,
    lack: Lack,
    newest_first: bool,
}

/// The source for a scan, which ends its reads early if the scan allows that.
pub(crate) fn over(source: Arc<dyn Source>, scan: &Scan) -> Arc<dyn Source> {
    match need(scan) {
        Some((lack, newest_first)) => Arc::new(Nearest { source, lack, newest_first }),
        None => source,
    }
}

/// What a scan needs, and whether from the newest end, if it keeps only the nearest rows of one group.
fn need(scan: &Scan) -> Option<(Lack, bool)> {
    let Scan { query, dimensions, selector, shape, work, .. } = scan;
    let is_fixed = |tag: &String| query.condition.as_ref().is_some_and(|it| fixes(it, tag));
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
            let fields = reductions.iter().filter_map(|it| match shape.slots.get(it.column)? {
                Slot::Field(id, kind) => Some((*id, *kind)),
                _ => None,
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

/// The stretches of a query's times, the nearest first.
fn stretches(map: &ClusterMap, query: &Query, newest_first: bool) -> Vec<Range<i64>> {
    let groups = source::shard_groups(map, query);
    let (mut left, mut found) = (query.from..query.to, Vec::new());
    let (mut length, mut passed) = (FIRST, FIRST);
    // A few more shards cost less than another round trip.
    while passed + FIRST < groups.len() {
        let at = groups[if newest_first { groups.len() - passed } else { passed }].start;
        if left.start < at && at < left.end {
            found.push(match newest_first {
                true => at..std::mem::replace(&mut left.end, at),
                false => std::mem::replace(&mut left.start, at)..at,
            });
        }
        length *= GROWTH;
        passed += length;
    }
    found.push(left);
    found
}

impl Source for Nearest {
    forward!(|it| &*it.source => map, confirm, windows, list, write);

    fn rows(&self, query: Query) -> Items<(Bytes, Rows)> {
        let stretches = stretches(&self.map(), &query, self.newest_first);
        if stretches.len() == 1 {
            return self.source.rows(query);
        }
        let source = Arc::clone(&self.source);
        let reads = stretches.into_iter().map(move |Range { start: from, end: to }| {
            source.rows(Query { from, to, ..query.clone() })
        });
        let state = (reads, None::<Items<(Bytes, Rows)>>, self.lack.clone());
        let rows = stream::try_unfold(state, |(mut reads, mut current, mut lack)| async move {
            loop {
                let Some(mut items) = current.take().or_else(|| reads.next()) else {
                    return Ok(None);
                };
                if let Some(item) = items.try_next().await? {
                    lack.note(&item.1);
                    return Ok(Some((item, (reads, Some(items), lack))));
                }
                if lack.is_met() {
                    return Ok(None);
                }
            }
        });
        rows.boxed()
    }
}
