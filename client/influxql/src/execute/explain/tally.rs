//! Counts the requests that a statement sends to its source, and the data that it receives.
//!
//! Invariant: the counting source answers exactly like the source that it wraps, so counting does
//! not change how the statement runs.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use quorate_client::{
    Query,
    read::{Listed, Reduced, SeriesWindows},
};

use crate::source::{self, Items, Pushdown, Source, forward};

#[derive(Default)]
pub(super) struct RequestTally {
    requests: AtomicUsize,
    rows: AtomicUsize,
    bytes: AtomicUsize,
}

impl RequestTally {
    pub(super) fn lines(&self) -> [String; 3] {
        [
            ("REQUESTS", &self.requests),
            ("ROWS RECEIVED", &self.rows),
            ("BYTES RECEIVED", &self.bytes),
        ]
        .map(|(name, count)| format!("{name}: {}", count.load(Relaxed)))
    }
}

/// A source that passes each request on to another source, and counts it in a `RequestTally`.
pub(super) struct TallyingSource {
    source: Arc<dyn Source>,
    tally: Arc<RequestTally>,
}

impl TallyingSource {
    pub(super) fn over(source: Arc<dyn Source>) -> (Arc<dyn Source>, Arc<RequestTally>) {
        let tally = Arc::new(RequestTally::default());
        (Arc::new(Self { source, tally: Arc::clone(&tally) }), tally)
    }

    /// Wraps another source, whose requests add to the same counts.
    fn wrap_source(&self, source: Arc<dyn Source>) -> Arc<dyn Source> {
        Arc::new(Self { source, tally: Arc::clone(&self.tally) })
    }

    /// Counts a request. `size` gives the rows and the bytes of an item of its answer.
    fn count<T: Send + 'static>(
        &self,
        items: Items<T>,
        size: fn(&T) -> (usize, usize),
    ) -> Items<T> {
        let tally = Arc::clone(&self.tally);
        tally.requests.fetch_add(1, Relaxed);
        let add = move |item: &T| {
            let (rows, bytes) = size(item);
            tally.rows.fetch_add(rows, Relaxed);
            tally.bytes.fetch_add(bytes, Relaxed);
        };
        items.inspect_ok(add).boxed()
    }
}

impl Source for TallyingSource {
    forward!(|wrapper| &*wrapper.source => map, confirm, write);

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        self.count(self.source.read(query, pushdown), |(_, item)| match item {
            Reduced::Groups(table) => (table.starts().len(), table.bytes()),
            Reduced::Windows(series) => size_of_windows(series),
            Reduced::Rows(_, rows) => (rows.len(), rows.approximate_bytes()),
        })
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        self.count(self.source.list(query, listed), |name| (1, name.len()))
    }

    fn within(&self, query: &Query, bytes: usize) -> Option<(Arc<dyn Source>, usize)> {
        self.source.within(query, bytes).map(|(source, bytes)| (self.wrap_source(source), bytes))
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        self.source.listing_after(name).map(|source| self.wrap_source(source))
    }
}

fn size_of_windows(series: &SeriesWindows) -> (usize, usize) {
    let fields = || series.fields.iter().map(|field| &field.windows[..]);
    (fields().map(<[_]>::len).max().unwrap_or(0), fields().map(size_of_val).sum())
}
