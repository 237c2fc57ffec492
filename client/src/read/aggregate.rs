//! Aggregates over windows of time, computed by the nodes or by the client.
//!
//! At level one, or for a single node, the nodes compute the windows and send only partial results. At quorum and all,
//! replicas must first be merged value by value, so the client fetches the rows and aggregates them itself. Both ways
//! give the same result. Invariants: each window is delivered once, even if it spans shard groups. An aggregate needs
//! the memory of a query, plus the open windows of one series.

mod pushed;

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    aggregate::{FieldWindows, Partial, Windows},
    consistency::Level,
    id::FieldId,
    rows::Rows,
    schema::FieldType,
};

use super::{
    query::Query,
    rows::{self, RowStream},
    series::Items,
    tags::Tags,
};
use crate::{core::Core, error::Error};

/// The result of an aggregate: windows, in order of series key and time. It is a [`Stream`].
#[derive(Debug)]
pub struct WindowStream {
    source: Source,
    open: OpenSeries,
    ready: VecDeque<SeriesWindows>,
    ended: bool,
    /// The number of windows that the query's limit still allows.
    left: usize,
}

/// Consecutive windows of one series. Later items for the same series have later times.
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesWindows {
    /// The canonical series key.
    pub key: Bytes,
    /// The fields of the series, ordered by id and type, each with its windows in order of time. A window in which a
    /// field has no value is left out.
    pub fields: Vec<FieldWindows>,
}

#[derive(Debug)]
enum Source {
    Pushed(Items<Vec<FieldWindows>>),
    Rows(RowStream, Windows),
}

impl Source {
    fn close(&mut self) {
        match self {
            Self::Pushed(items) => items.close(),
            Self::Rows(rows, _) => rows.close(),
        }
    }

    fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<KeyedWindows, Error>>> {
        match self {
            Self::Pushed(items) => items.poll_next(context),
            Self::Rows(rows, windows) => Pin::new(rows).poll_next(context).map_ok(|(key, rows)| {
                let fields = of_rows(&key, &rows, *windows);
                (key, fields)
            }),
        }
    }
}

/// A series key, and fields of that series with their windows.
type KeyedWindows = (Bytes, Vec<FieldWindows>);

/// Starts to aggregate the rows of a query.
pub(crate) fn start(
    core: &Arc<Core>,
    query: &Query,
    windows: Windows,
    unconfirmed: Option<Error>,
) -> Result<WindowStream, Error> {
    metrics::counter!("quorate_client_queries_total", "kind" => "windows").increment(1);
    let wanted = query.limit;
    // The limit counts windows, and a window may have any number of rows.
    let query = &Query { limit: None, ..query.clone() };
    let pushed = query.node.is_some() || matches!(query.level, Level::Any | Level::One);
    let source = if pushed {
        Source::Pushed(pushed::start(core, query, windows, wanted)?)
    } else {
        Source::Rows(rows::start(core, query, wanted, unconfirmed)?, windows)
    };
    let (open, ready, left) =
        (OpenSeries::default(), VecDeque::new(), wanted.unwrap_or(usize::MAX));
    Ok(WindowStream { source, open, ready, ended: false, left })
}

impl WindowStream {
    /// Returns the next windows of a series, or `None` at the end. An error ends the stream.
    pub async fn next(&mut self) -> Option<Result<SeriesWindows, Error>> {
        poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<SeriesWindows, Error>>> {
        loop {
            if let Some(mut ready) = self.ready.pop_front() {
                self.left -= ready.truncate(self.left);
                if self.left == 0 {
                    // The limit is reached, so the remaining rows are not read.
                    self.source.close();
                    self.ready.clear();
                    self.ended = true;
                }
                return Poll::Ready(Some(Ok(ready)));
            }
            if self.ended {
                return Poll::Ready(None);
            }
            match ready!(self.source.poll_next(context)) {
                Some(Ok((key, fields))) => {
                    if key != self.open.key {
                        self.ready.extend(self.open.take(None));
                        self.open.key = key;
                    }
                    self.open.add(fields);
                    // The last window may continue in the next shard group.
                    let last = self.open.last();
                    self.ready.extend(self.open.take(last));
                }
                Some(Err(error)) => {
                    self.ended = true;
                    return Poll::Ready(Some(Err(error)));
                }
                None => {
                    self.ended = true;
                    self.ready.extend(self.open.take(None));
                }
            }
        }
    }
}

impl Stream for WindowStream {
    type Item = Result<SeriesWindows, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll(context)
    }
}

impl SeriesWindows {
    /// The measurement and the tags of the series, as text.
    #[must_use]
    pub fn tags(&self) -> Tags {
        Tags::parse(&self.key)
    }

    /// Keeps the first `most` windows, counted by their distinct start times. Returns the number that it kept.
    fn truncate(&mut self, most: usize) -> usize {
        let all = self.fields.iter().flat_map(|field| &field.windows);
        let mut starts: Vec<i64> = all.map(|(start, _)| *start).collect();
        starts.sort_unstable();
        starts.dedup();
        if let Some(end) = starts.get(most) {
            for field in &mut self.fields {
                field.windows.retain(|(start, _)| start < end);
            }
            self.fields.retain(|field| !field.windows.is_empty());
        }
        starts.len().min(most)
    }
}

/// The series whose windows may not be complete.
#[derive(Debug, Default)]
struct OpenSeries {
    key: Bytes,
    fields: BTreeMap<(FieldId, FieldType), FieldWindows>,
}

impl OpenSeries {
    /// Adds windows. None of them may start before a window that was already delivered.
    fn add(&mut self, fields: Vec<FieldWindows>) {
        for mut new in fields {
            let field = (new.field, new.kind);
            let Some(known) = self.fields.get_mut(&field) else {
                self.fields.insert(field, new);
                continue;
            };
            if let (Some((last, partial)), Some((first, more))) =
                (known.windows.last_mut(), new.windows.first())
                && last == first
            {
                partial.merge(more);
                new.windows.remove(0);
            }
            known.windows.append(&mut new.windows);
        }
    }

    /// The start of the last window.
    fn last(&self) -> Option<i64> {
        self.fields.values().filter_map(|field| Some(field.windows.last()?.0)).max()
    }

    /// Takes the windows that begin before `end`, or all of them.
    fn take(&mut self, end: Option<i64>) -> Option<SeriesWindows> {
        let mut fields = Vec::new();
        for field in self.fields.values_mut() {
            let count = end.map_or(field.windows.len(), |end| {
                field.windows.partition_point(|(start, _)| *start < end)
            });
            if count > 0 {
                let rest = field.windows.split_off(count);
                let windows = std::mem::replace(&mut field.windows, rest);
                let (key, name) = (self.key.clone(), field.name.clone());
                fields.push(FieldWindows {
                    key,
                    field: field.field,
                    name,
                    kind: field.kind,
                    windows,
                });
            }
        }
        if end.is_none() {
            self.fields.clear();
        }
        (!fields.is_empty()).then(|| SeriesWindows { key: self.key.clone(), fields })
    }
}

/// Aggregates merged rows, which have one row for each time.
fn of_rows(key: &Bytes, rows: &Rows, windows: Windows) -> Vec<FieldWindows> {
    let mut cuts = Vec::new();
    let mut row = 0;
    while let Some(time) = rows.times.get(row) {
        let (start, end) = windows.bounds(*time);
        let next = rows.times.partition_point(|time| *time < end).max(row + 1);
        cuts.push((start, row..next));
        row = next;
    }
    let fields = rows.columns.iter().map(|column| FieldWindows {
        key: key.clone(),
        field: column.field,
        name: column.name.clone(),
        kind: column.kind(),
        windows: cuts
            .iter()
            .filter_map(|(start, range)| {
                Some((*start, Partial::of(&rows.times, column, range.clone())?))
            })
            .collect(),
    });
    fields.filter(|field| !field.windows.is_empty()).collect()
}
