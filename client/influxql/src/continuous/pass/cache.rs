//! A read-through cache for sparse data: reads the few points of many runs once, and serves each
//! run from memory.
//!
//! Invariant: the cache never changes a result. A read is served from the cached rows of the same
//! selection over a longer time range, by the evaluator that the nodes use. A read outside that
//! range, or one whose rows do not fit into the cache, goes to the underlying source unchanged.

use std::{
    collections::HashMap,
    ops::Range,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use quorate_client::{
    Level, Query,
    read::{Reduced, Rows},
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    id::Version,
    select::{Listed, Output},
};

use crate::{
    Budget, Held, Schedule,
    continuous::stride::Step,
    error::Error,
    memory::{evaluate, item_of},
    source::{self, Items, Pushdown, Source, forward},
};

/// The cache takes at most this many bytes. It also takes at most a query's memory divided by
/// `MEMORY_DIVISOR`.
const MAX_CACHE_BYTES: usize = 4 << 20;
const MEMORY_DIVISOR: usize = 16;
/// The memory overhead of a cached key or name, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A cached response: series with their rows in ascending order, or names without rows.
type CachedResponse = Arc<[(Bytes, Rows)]>;

#[derive(Clone)]
pub(in crate::continuous) struct ReadThroughCache {
    source: Arc<dyn Source>,
    /// The debug form of the names after which the source's lists begin. It is part of each cache
    /// key.
    keys: Arc<str>,
    /// The time range that is read on a miss. It covers the reads of all runs.
    times: Range<i64>,
    state: Arc<Mutex<ResponseCacheState>>,
}

struct ResponseCacheState {
    /// The cached responses. The key is the debug form of the request, which includes every field
    /// of its query.
    answers: HashMap<String, CachedResponse>,
    held: Held,
    /// The remaining capacity in bytes. It becomes zero once a response has not fitted.
    free_bytes: usize,
}

impl ReadThroughCache {
    /// A cache for the runs of these steps. The caller has confirmed the map of the source.
    pub(in crate::continuous) fn new(
        source: Arc<dyn Source>,
        schedule: &Schedule,
        steps: &[Step],
        budget: &Budget,
    ) -> Self {
        let runs = steps.iter().flat_map(|step| &step.runs);
        let (before, after) = schedule.read_margins();
        let start = runs.clone().map(|run| run.times.start.saturating_sub(before)).min();
        let end = runs.map(|run| run.times.end.saturating_add(after)).max();
        let free_bytes = MAX_CACHE_BYTES.min(budget.most_bytes() / MEMORY_DIVISOR);
        let state = Arc::new(Mutex::new(ResponseCacheState {
            answers: HashMap::new(),
            held: budget.hold(),
            free_bytes,
        }));
        Self { source, keys: "".into(), times: start.unwrap_or(0)..end.unwrap_or(0), state }
    }

    /// Reserves memory for an entry. After one failure, the cache accepts no further entries.
    fn try_reserve(&self, bytes: usize) -> bool {
        let ResponseCacheState { held, free_bytes, .. } = &mut *self.state.locked();
        let fits = bytes < *free_bytes && held.set(held.bytes() + bytes).is_ok();
        *free_bytes = if fits { *free_bytes - bytes } else { 0 };
        fits
    }

    /// Returns the cached response to a request. On a miss, it reads and caches `items`, and
    /// returns `None` if they do not fit.
    async fn answer(
        &self,
        request: String,
        mut items: Items<(Bytes, Rows)>,
    ) -> Result<Option<CachedResponse>, Error> {
        let request = request + &self.keys;
        let known = self.state.locked().answers.get(&request).cloned();
        if known.is_some() || !self.try_reserve(ENTRY_OVERHEAD_BYTES + request.capacity()) {
            return Ok(known);
        }
        let mut series = Vec::<(Bytes, Vec<Rows>)>::new();
        while let Some((key, mut rows)) = items.try_next().await? {
            // Merging needs versions. Their value does not matter, because each time occurs once.
            rows.versions = vec![Version(1); rows.len()];
            if !self.try_reserve(ENTRY_OVERHEAD_BYTES + key.len() + rows.approximate_bytes()) {
                return Ok(None);
            }
            match series.last_mut().filter(|(last_key, _)| *last_key == key) {
                Some((_, pieces)) => pieces.push(rows),
                None => series.push((key, vec![rows])),
            }
        }
        let answer: CachedResponse =
            series.into_iter().map(|(key, pieces)| (key, Rows::merge(pieces))).collect();
        self.state.locked().answers.insert(request, Arc::clone(&answer));
        Ok(Some(answer))
    }
}

impl Source for ReadThroughCache {
    forward!(|cache| &*cache.source => map, write);

    fn confirm(&self, _: Level) -> source::CompletionFuture<'_> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Evaluates a query over the cached rows, if that is possible.
    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        let output =
            pushdown.grid_by_series(&query).map_or_else(|| query.output(), Output::Windows);

        // This reads nothing until it is polled.
        let uncached = self.source.read(query.clone(), pushdown.by_series(&query));
        let Range { start: from, end: to } = self.times;
        if query.from < from || query.to > to {
            return uncached;
        }

        // Read the cache's whole range without limits, so that all runs share one entry.
        let wide = Query {
            from,
            to,
            limit: None,
            limit_per_series: None,
            newest_first: false,
            pick: None,
            ..query.clone()
        };
        let cache = self.clone();
        let started = async move {
            let request = format!("{wide:?}");
            let Some(all) = cache.answer(request, cache.source.rows(wide)).await? else {
                return Ok(uncached);
            };

            // The source has already applied the conditions, and the cached rows may lack the
            // fields that those test.
            let query = Query { condition: None, tags: Vec::new(), ..query };
            let series = all.iter().map(|(key, rows)| (key, || rows.slice(query.from, query.to)));
            let answers = evaluate(&query, output, series)?;
            Ok::<_, Error>(stream::iter(answers.into_iter().map(item_of).map(Ok)).boxed())
        };
        started.try_flatten_stream().boxed()
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        // The index has no times, so requests for the same shard groups list the same names.
        let cache = self.clone();
        let map = self.map();
        let groups: Vec<_> =
            source::shard_groups(&map, &query).iter().map(|group| group.id).collect();
        let request =
            format!("{listed:?}{groups:?}{:?}", Query { from: 0, to: 0, ..query.clone() });
        let started = async move {
            let names = cache.source.list(query.clone(), listed.clone());
            let names = names.map_ok(|name| (name, Rows::default())).boxed();
            Ok::<_, Error>(match cache.answer(request, names).await? {
                Some(all) => {
                    stream::iter((0..all.len()).map(move |at| Ok(all[at].0.clone()))).boxed()
                }
                None => cache.source.list(query, listed),
            })
        };
        started.try_flatten_stream().boxed()
    }

    fn within(&self, query: &Query, bytes: usize) -> Option<(Arc<dyn Source>, usize)> {
        let from = query.from.min(self.times.start);
        let to = query.to.max(self.times.end);
        let (source, bytes) = self.source.within(&Query { from, to, ..query.clone() }, bytes)?;
        Some((Arc::new(Self { source, ..self.clone() }), bytes))
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        let all = format!("{}{name:?}", self.keys).into();
        Some(Arc::new(Self { source: self.source.listing_after(name)?, keys: all, ..self.clone() }))
    }
}
