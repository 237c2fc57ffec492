//! Streams the result of an aggregate query: the count, sum, minimum and so on for each series and
//! time window. Each shard aggregates its own rows, and this module combines the results for
//! windows that span several shards.
//!
//! Invariants: each window is delivered once, even if it spans shard groups. A long series arrives
//! in pieces of bounded size, and an aggregate needs memory for only one such piece more than other
//! queries do.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    aggregate::{FieldWindows, Partial},
    select::{Content, Evaluator},
};

use super::{
    outlet::{ResultReceiver, SeriesJoin},
    prepare::ReadPreparation,
    pushdown,
    query::Query,
    series::merged,
    tags::Tags,
};
use crate::{core::ClientCore, error::Error};

/// The result of an aggregate: windows, in order of series key and time. It is a [`Stream`].
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream
/// stops the read.
#[derive(Debug)]
pub struct WindowStream {
    receiver: ResultReceiver<Vec<FieldWindows>>,
}

/// Consecutive windows of one series. Later items for the same series have later times.
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesWindows {
    /// The canonical series key.
    pub key: Bytes,
    /// The fields of the series, ordered by id and type, each with its windows in order of time. A
    /// window in which a field has no value is left out.
    pub fields: Vec<FieldWindows>,
}

/// Starts to aggregate the rows of a query.
pub(super) fn start(
    core: &Arc<ClientCore>,
    query: &Query,
    evaluator: &Evaluator,
    bytes: Option<usize>,
    preparation: ReadPreparation,
) -> Result<WindowStream, Error> {
    let read_plan = pushdown::reading(core, query, evaluator, bytes)?;
    Ok(WindowStream {
        receiver: merged(core, query, read_plan, OpenWindows::default(), preparation),
    })
}

impl WindowStream {
    /// Returns the next windows of a series, or `None` at the end. An error ends the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<SeriesWindows, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for WindowStream {
    type Item = Result<SeriesWindows, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.receiver.poll_next(context).map_ok(|(key, fields)| SeriesWindows { key, fields })
    }
}

impl SeriesWindows {
    /// The measurement and the tags of the series, as text.
    #[must_use]
    pub fn tags(&self) -> Tags {
        Tags::parse(&self.key)
    }
}

/// The windows of the current series that are held back from the application. Nodes send a long
/// series in pieces, and the next piece may add values to the last window. The fields are sorted by
/// id and type.
#[derive(Debug, Default)]
struct OpenWindows(Vec<FieldWindows>);

impl OpenWindows {
    /// Adds windows. None of them may start before the last known window.
    fn append(&mut self, mut new: FieldWindows) {
        let found =
            self.0.binary_search_by_key(&(new.field, new.kind), |field| (field.field, field.kind));
        let known = match found {
            Ok(at) => &mut self.0[at],
            Err(at) => return self.0.insert(at, new),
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

    /// Takes the windows that begin before `end`.
    fn take(&mut self, end: i64) -> Vec<FieldWindows> {
        let before = |field: &mut FieldWindows| {
            let count = field.windows.partition_point(|(start, _)| *start < end);
            let rest = field.windows.split_off(count);
            let windows = std::mem::replace(&mut field.windows, rest);
            FieldWindows { key: field.key.clone(), name: field.name.clone(), windows, ..*field }
        };
        self.0.iter_mut().map(before).filter(|field| !field.windows.is_empty()).collect()
    }
}

impl SeriesJoin for OpenWindows {
    type Piece = Content;
    type Item = Vec<FieldWindows>;

    fn add(&mut self, key: &Bytes, piece: Content) -> Option<Self::Item> {
        let Content::Windows(mut fields) = piece else { return None };
        let first = fields.iter().filter_map(|field| Some(field.windows.first()?.0)).min()?;
        // Replace the series key of each field with a clone of `key`. The decoded keys are slices
        // of a network frame, and would keep that whole frame in memory.
        for field in fields.iter_mut() {
            field.key = key.clone();
        }
        if self.0.is_empty() {
            self.0 = fields;
            return None;
        }
        let complete = self.take(first);
        for field in fields {
            self.append(field);
        }
        Some(complete).filter(|fields| !fields.is_empty())
    }

    fn end(&mut self, _: &Bytes) -> Option<Self::Item> {
        self.0.retain(|field| !field.windows.is_empty());
        Some(std::mem::take(&mut self.0)).filter(|fields| !fields.is_empty())
    }

    /// Windows are counted by their distinct start times.
    fn keep(&self, fields: &mut Self::Item, most: usize) -> usize {
        let all = fields.iter().flat_map(|field| &field.windows);
        let mut starts: Vec<i64> = all.map(|(start, _)| *start).collect();
        // The stable sort is fast here, because each field's times are already ascending.
        starts.sort();
        starts.dedup();
        if let Some(end) = starts.get(most) {
            for field in fields.iter_mut() {
                field.windows.retain(|(start, _)| start < end);
            }
            fields.retain(|field| !field.windows.is_empty());
        }
        starts.len().min(most)
    }

    fn bytes(fields: &Self::Item) -> usize {
        let windows = fields.iter().map(|field| field.windows.len());
        windows.sum::<usize>() * size_of::<(i64, Partial)>() + size_of_val(&fields[..])
    }
}
