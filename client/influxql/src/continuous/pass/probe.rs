//! A source that records the timestamps of the points that a statement would read, and returns no
//! points to the statement. A backfill uses such a *probe* to skip time ranges without points.
//!
//! Invariant: the nodes send at most a few more rows than [`FEW_POINTS`], however many points the
//! statement's time range holds.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use quorate_client::{Batch, Level, Query, read::Reduced};
use quorate_memory::MutexExt;
use quorate_protocol::{
    hash::series_hash,
    select::{Condition, Listed},
};

use crate::{
    continuous::stride::FEW_POINTS,
    error::Error,
    source::{self, Items, Pushdown, Source, forward},
};

/// For the limit on points, large rows count as one point for every this many bytes.
const POINT_BYTES: usize = 256;

#[derive(Clone)]
pub(in crate::continuous) struct TimestampProbe {
    source: Arc<dyn Source>,
    values: Arc<Mutex<BTreeSet<(u64, i64)>>>,
    /// How many points the rows read so far count as. Values are counted instead of rows, because
    /// they determine the memory of a step.
    weight: Arc<AtomicUsize>,
}

impl TimestampProbe {
    pub(in crate::continuous) fn new(source: Arc<dyn Source>) -> Self {
        Self { source, values: Arc::default(), weight: Arc::default() }
    }

    /// Returns each recorded value as a pair: a hash of its series and field, and its time.
    pub(in crate::continuous) fn into_values(self) -> BTreeSet<(u64, i64)> {
        std::mem::take(&mut *self.values.locked())
    }

    /// Returns a probe of another source that shares this probe's records.
    fn with_source(&self, source: Arc<dyn Source>) -> Arc<dyn Source> {
        Arc::new(Self { source, ..self.clone() })
    }

    /// Records the query's points. Fails once the probe has seen more than `FEW_POINTS`.
    async fn record(&self, mut query: Query) -> Result<(), Error> {
        let remaining = FEW_POINTS.saturating_sub(self.weight.load(Relaxed));
        let mut items = self.source.rows(Query {
            condition: query.condition.take().and_then(on_tags),
            limit: Some(remaining + 1),
            limit_per_series: None,
            newest_first: false,
            pick: None,
            ..query
        });
        while let Some((key, rows)) = items.try_next().await? {
            let cells = rows.len() * rows.columns.len().max(1);
            let weight = cells.max(rows.approximate_bytes() / POINT_BYTES);
            if self.weight.fetch_add(weight, Relaxed) + weight > FEW_POINTS {
                return Err(Error::Interrupted);
            }
            for column in &rows.columns {
                let hash = series_hash(&[&key[..], b"\n", &column.name].concat());
                let times =
                    rows.times.iter().enumerate().filter(|(row, _)| column.get(*row).is_some());
                self.values.locked().extend(times.map(|(_, time)| (hash, *time)));
            }
        }
        Ok(())
    }
}

/// Keeps only the conjuncts of a condition that test tags. A point that fails a test on fields must
/// still be counted, because its node had to read it.
fn on_tags(condition: Condition) -> Option<Condition> {
    match condition {
        Condition::All(conjuncts) => {
            conjuncts.into_iter().filter_map(on_tags).reduce(Condition::and)
        }
        other => other.fields().is_empty().then_some(other),
    }
}

impl Source for TimestampProbe {
    forward!(|probe| &*probe.source => map, confirm, list);

    /// Returns a stream that records the query's points when it is polled, and yields no items.
    fn read(&self, query: Query, _: Pushdown) -> Items<(Bytes, Reduced)> {
        let probe = self.clone();
        let recorded = async move {
            probe.record(query).await?;
            Ok::<_, Error>(stream::empty())
        };
        recorded.try_flatten_stream().boxed()
    }

    fn within(&self, query: &Query, bytes: usize) -> Option<(Arc<dyn Source>, usize)> {
        self.source.within(query, bytes).map(|(source, bytes)| (self.with_source(source), bytes))
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        self.source.listing_after(name).map(|source| self.with_source(source))
    }

    fn write<'a>(
        &'a self,
        _: &'a str,
        _: &'a str,
        _: Level,
        _: &'a Batch,
    ) -> source::CompletionFuture<'a> {
        Box::pin(std::future::ready(Ok(())))
    }
}
