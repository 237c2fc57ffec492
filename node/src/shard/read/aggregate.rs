//! Aggregates a shard: computes windows for every wanted field of every wanted series.
//!
//! Invariants: the result is the summary, as [`Partial`]s, of exactly what a scan with the same filter would
//! return. Items come in the order of (series key, field). A series with more windows than fit into memory comes
//! in several rounds. Each round is later in time than the one before and has its fields in order, and no window
//! is in two items of a field.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{FieldWindows, Partial, Windows},
    id::{FieldId, ShardId},
    rows::Rows,
    schema::FieldType,
};

use super::{
    filter::ScanFilter,
    scan::{Content, Scan},
    stored::FieldSummary,
};
use crate::shard::{
    ShardStore,
    error::{ScanError, ShardError},
};

/// The values to aggregate, and the windows.
#[derive(Clone, Debug, Default)]
pub struct AggregateFilter {
    /// Selects the values.
    pub scan: ScanFilter,
    /// The windows. A window that reaches beyond the filter's time range has only the values within that range.
    pub windows: Windows,
}

/// An item of an aggregation. After [`ScanError::Damaged`] the aggregation continues without the lost values. Any other
/// error ends it.
pub type AggregateItem = Result<FieldWindows, ScanError>;

/// The aggregates of one shard; see [`ShardStore::aggregate`]. Iterating blocks, so asynchronous callers use
/// [`ShardStore::aggregate_page`].
pub struct Aggregation {
    scan: Scan,
    windows: Windows,
    /// The number of partial results at which a round is returned.
    limit: usize,
    open: OpenSeries,
    ready: VecDeque<AggregateItem>,
}

/// A field's name and its windows.
type Field = (Bytes, Vec<(i64, Partial)>);

/// The series that is being aggregated.
#[derive(Default)]
struct OpenSeries {
    key: Bytes,
    fields: BTreeMap<(FieldId, FieldType), Field>,
    partials: usize,
}

impl OpenSeries {
    /// Adds a partial result to the field's window that starts at `start`. The windows of a field must come in order.
    fn add(&mut self, field: (FieldId, FieldType), name: &Bytes, start: i64, partial: Partial) {
        let (_, windows) =
            self.fields.entry(field).or_insert_with(|| (name.clone(), Vec::with_capacity(1)));
        match windows.last_mut() {
            Some((last, known)) if *last == start => known.merge(&partial),
            _ => {
                windows.push((start, partial));
                self.partials += 1;
            }
        }
    }

    /// Moves all windows that begin before `from` to `out`, field by field.
    fn take(&mut self, from: Option<i64>, out: &mut VecDeque<AggregateItem>) {
        for ((field, kind), (name, all)) in &mut self.fields {
            let end = from.map_or(all.len(), |from| all.partition_point(|(at, _)| *at < from));
            let windows: Vec<_> = all.drain(..end).collect();
            self.partials -= windows.len();
            if !windows.is_empty() {
                let (key, name) = (self.key.clone(), name.clone());
                out.push_back(Ok(FieldWindows { key, field: *field, name, kind: *kind, windows }));
            }
        }
        if self.partials == 0 {
            self.fields.clear();
        }
    }
}

/// Splits rows by window, and returns the start and the range of rows of each window.
fn cut(times: &[i64], windows: Windows) -> impl Iterator<Item = (i64, Range<usize>)> {
    let mut row = 0;
    std::iter::from_fn(move || {
        let (start, end) = windows.bounds(*times.get(row)?);
        let len = times.get(row..)?.partition_point(|time| *time < end);
        let range = row..row + len.max(1);
        row = range.end;
        Some((start, range))
    })
}

impl Aggregation {
    fn begin(scan: Scan, windows: Windows, limit: usize) -> Self {
        let (open, ready) = (OpenSeries::default(), VecDeque::new());
        Self { scan, windows, limit: limit.max(1), open, ready }
    }

    fn push(&mut self, key: &Bytes, content: Content) {
        self.enter(key);
        match content {
            Content::Rows(rows) => self.add_rows(&rows),
            Content::Summary(start, known) => {
                for FieldSummary { field, kind, name, partial } in known {
                    self.open.add((field, kind), &name, start, partial);
                }
                self.bound(start);
            }
        }
    }

    /// Finishes the previous series if `key` begins a new one.
    fn enter(&mut self, key: &Bytes) {
        if self.open.key != *key {
            self.open.take(None, &mut self.ready);
            self.open.key = key.clone();
        }
    }

    fn add_rows(&mut self, rows: &Rows) {
        for (start, range) in cut(&rows.times, self.windows) {
            for column in &rows.columns {
                if let Some(partial) = Partial::of(&rows.times, column, range.clone()) {
                    let field = (column.field, column.kind());
                    self.open.add(field, &column.name, start, partial);
                }
            }
            self.bound(start);
        }
    }

    /// Returns the complete windows early if too many are in memory. The window at `start` stays, because the next rows
    /// may belong to it.
    fn bound(&mut self, start: i64) {
        if self.open.partials >= self.limit {
            self.open.take(Some(start), &mut self.ready);
        }
    }

    /// Reads about one page of items. The page is empty at the end.
    fn next_page(&mut self) -> Vec<AggregateItem> {
        let (mut page, mut bytes, most) = (Vec::new(), 0, self.scan.begin_page());
        while bytes < most
            && let Some(item) = self.next()
        {
            bytes += match &item {
                Ok(item) => item.key.len() + item.windows.len() * size_of::<(i64, Partial)>(),
                Err(_) => 0,
            };
            page.push(item);
        }
        page
    }
}

impl Iterator for Aggregation {
    type Item = AggregateItem;

    fn next(&mut self) -> Option<AggregateItem> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Some(item);
            }
            match self.scan.next_content() {
                Some(Ok((key, content))) => self.push(&key, content),
                Some(Err(error)) => {
                    if matches!(error, ScanError::Shard(_)) {
                        // The scan has ended, and the windows of a partly read series would be wrong.
                        self.open = OpenSeries::default();
                    }
                    return Some(Err(error));
                }
                None => {
                    self.open.take(None, &mut self.ready);
                    return self.ready.pop_front();
                }
            }
        }
    }
}

impl ShardStore {
    /// Begins to aggregate the rows that a scan would return now. A shard without data has no windows. Both this call
    /// and the iteration block.
    ///
    /// # Errors
    /// The shard was dropped.
    pub fn aggregate(
        &self,
        shard: ShardId,
        filter: AggregateFilter,
    ) -> Result<Aggregation, ShardError> {
        let scan = self.scan_known(shard, filter.scan, Some(filter.windows))?;
        Ok(Aggregation::begin(scan, filter.windows, self.inner.config.aggregate_partials))
    }

    /// The asynchronous form of [`Self::aggregate`].
    ///
    /// # Errors
    /// As [`Self::aggregate`].
    pub async fn aggregate_begin(
        &self,
        shard: ShardId,
        filter: AggregateFilter,
    ) -> Result<Aggregation, ShardError> {
        let scan = self.begin_folded(shard, filter.scan, Some(filter.windows), None).await?;
        Ok(Aggregation::begin(scan, filter.windows, self.inner.config.aggregate_partials))
    }

    /// Reads about one page of items. An empty page means that the aggregation is over.
    ///
    /// # Errors
    /// The runtime is stopping.
    pub async fn aggregate_page(
        &self,
        mut aggregation: Aggregation,
    ) -> Result<(Aggregation, Vec<AggregateItem>), ShardError> {
        let _awaited = aggregation.scan.awaited();
        let next = self.inner.executor.run(move || {
            let page = aggregation.next_page();
            (aggregation, page)
        });
        Ok(next.await?)
    }
}

#[cfg(test)]
mod tests;
