//! Charges the buffers of a query's reads to the memory of that query.
//!
//! Invariant: a read begins only once its buffers are charged, and they stay charged until it ends
//! or is dropped. A read gets large buffers, which save round trips, only while plenty of memory is
//! free.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, future::BoxFuture, stream};
use quorate_client::{
    Batch, Level, Query,
    read::{Listed, Reduced},
};

use super::{Budget, pool::PoolClass};
use crate::{
    error::Error,
    source::{self, Items, Pushdown, Source, forward},
};

/// The buffer size that is enough for a read of rows. The pieces of a series are then large enough,
/// and a page still fits into the flow-control window of its stream.
const ROW_BUFFER_BYTES: u64 = 6 << 20;

impl Budget {
    /// Wraps a source for this query. The wrapper charges the buffers of each read, and after its
    /// first write the query can no longer restart.
    #[must_use]
    pub fn reading(&self, source: Arc<dyn Source>) -> Arc<dyn Source> {
        Arc::new(BudgetedSource { source, budget: self.clone() })
    }

    /// The size for the buffers of a read that begins now.
    pub(crate) fn read_bytes(&self) -> usize {
        self.buffer_bytes(|usual| usual)
    }

    /// Like [`Self::read_bytes`], for a read of rows. Each piece of a long series takes a request,
    /// and rows are so cheap that their pieces must be larger to be worth a request.
    pub(crate) fn row_bytes(&self, query: &Query) -> usize {
        let takes_few = query.limit_per_series.is_some() || query.pick.is_some();
        let larger = |usual: u64| (usual / 2 * 5).min(ROW_BUFFER_BYTES).max(usual);
        self.buffer_bytes(|usual| if takes_few { usual } else { larger(usual) })
    }

    /// Sizes a read's buffers as a fraction of the free memory, which `wanted` may adjust. The
    /// result is at most an eighth of the memory that the query may still take.
    fn buffer_bytes(&self, wanted: impl FnOnce(u64) -> u64) -> usize {
        let pools = self.pools();
        let account = self.account();
        let free = |class| pools.of(class).free().saturating_add(account.spare_bytes());
        let bytes = match account.class {
            PoolClass::Large => free(PoolClass::Large) / 16,
            own => (free(own) / 6).min(free(PoolClass::Large) / 32),
        };
        let left = pools.most().saturating_sub(account.bytes);
        wanted(bytes).min(left / 8) as usize
    }
}

fn usual_bytes(budget: &Budget, _: &Query) -> usize {
    budget.read_bytes()
}

/// A source that charges the buffers of each read to a query's budget.
struct BudgetedSource {
    source: Arc<dyn Source>,
    budget: Budget,
}

impl BudgetedSource {
    /// Reserves buffers of the size that `size` chooses, and then begins the read with `start`.
    fn charged<T: Send + 'static>(
        &self,
        query: Query,
        size: fn(&Budget, &Query) -> usize,
        start: impl FnOnce(&dyn Source, Query) -> Items<T> + Send + 'static,
    ) -> Items<T> {
        let source = Arc::clone(&self.source);
        let budget = self.budget.clone();
        let started = async move {
            let Some((bounded, bytes)) = source.within(&query, size(&budget, &query)) else {
                return Ok(start(&*source, query));
            };
            let held = budget.reserve(bytes).await?;
            let mut items = start(&*bounded, query);
            let counted = stream::poll_fn(move |context| {
                // The closure owns the guard, so the memory stays charged as long as the stream
                // lives.
                let _counted = &held;
                items.poll_next_unpin(context)
            });
            Ok::<_, Error>(counted.boxed())
        };
        started.try_flatten_stream().boxed()
    }
}

impl Source for BudgetedSource {
    forward!(|wrapper| &*wrapper.source => map, confirm, look_back_floor, copies, skip_failed);

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        let size = if pushdown == Pushdown::Rows { Budget::row_bytes } else { usual_bytes };
        self.charged(query, size, |source, query| source.read(query, pushdown))
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        self.charged(query, usual_bytes, |source, query| source.list(query, listed))
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        Some(self.budget.reading(self.source.listing_after(name)?))
    }

    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            self.budget.commit()?;
            self.source.write(database, policy, level, batch).await
        })
    }
}
