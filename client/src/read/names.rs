//! Lists series keys, measurements, tag keys or tag values.
//!
//! If there are many shards, each node computes the union of the names in its shards. If a node
//! fails, the other owners of its shards continue after the last delivered name. If those owners
//! are too few, the client requests the remaining names shard by shard. That path handles every
//! kind of failure.
//!
//! Each name comes with the index of a shard before which no shard has it. That is exact only if
//! the nodes have answered `Locate`.
//!
//! Invariant: a name is listed once if any asked owner of any shard has it. The owners' answers
//! therefore need not be compared with each other.

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    id::{MetaIndex, ShardId},
    message::{List, ListUnion, Locate, Names, Question},
    select::{Listed, Selection},
};

use super::{
    gather::MIN_GATHERED_SHARDS,
    options::ReadOptions,
    outlet::{ResultReceiver, ResultSender, SeriesJoin},
    owners::{
        QuorumReader,
        budget::PageBudget,
        fetch::PageParameters,
        pages::{PagedRequest, piece},
        union::{self, UnionRequest},
    },
    plan::{ShardReadPlan, plan},
    prepare::ReadPreparation,
    query::Query,
    series::{PageScheduling, QueryReadPlan, ReadStrategy, ShardMerge, ShardSeriesReader, merged},
};
use crate::{core::ClientCore, error::Error};

/// The result of [`Client::series`](crate::Client::series) or
/// [`Client::list`](crate::Client::list): names in ascending order of their bytes, each once. It is
/// a [`Stream`]. [`Tags`](super::Tags) parses a name.
///
/// # Cancel safety
/// Cancel safe. No item is lost or repeated if a wait for it is cancelled. Dropping the stream
/// stops the read.
#[derive(Debug)]
pub struct NameStream {
    receiver: ResultReceiver<usize>,
}

impl NameStream {
    /// Returns the next name, or `None` at the end. An error ends the stream.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<Bytes, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl Stream for NameStream {
    type Item = Result<Bytes, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.receiver.poll_next(context).map_ok(|(name, _)| name)
    }
}

/// Starts to list the names of the series that a query selects.
pub(super) fn start(
    core: &Arc<ClientCore>,
    query: &Query,
    listed: &Listed,
    options: &ReadOptions,
    preparation: ReadPreparation,
) -> Result<NameStream, Error> {
    let budget = |owners| {
        PageBudget::within(options.bytes, core.config.query_bytes, owners, false)
            .for_limit(query.limit)
    };
    let mut shards = plan(core, query, budget)?;
    for shard in &mut shards {
        shard.after.clone_from(&options.after);
    }
    Ok(NameStream { receiver: list(core, query, listed, shards, false, preparation) })
}

/// Starts to list the names in `shards`. Each name comes with the index of a shard before which no
/// shard has it.
pub(super) fn locate(
    core: &Arc<ClientCore>,
    query: &Query,
    listed: &Listed,
    shards: Vec<ShardReadPlan>,
    preparation: ReadPreparation,
) -> ResultReceiver<usize> {
    let query = Query { limit: None, limit_per_series: None, ..query.clone() };
    list(core, &query, listed, shards, true, preparation)
}

fn list(
    core: &Arc<ClientCore>,
    query: &Query,
    listed: &Listed,
    shards: Vec<ShardReadPlan>,
    locates: bool,
    preparation: ReadPreparation,
) -> ResultReceiver<usize> {
    // Ignore the query's times and fields, because the shards' series indexes cannot filter by
    // them.
    let Selection { measurement, condition, .. } = query.selection(query.output());
    let listed = listed.clone();
    let first_pages = (shards.len() >= MIN_GATHERED_SHARDS).then(|| Question::List {
        measurement: measurement.clone(),
        condition: condition.clone(),
        listed: listed.clone(),
    });

    // The shard and the map index are placeholders. They are filled in when each page of the answer
    // is requested.
    let request = Arc::new(List {
        shard: ShardId(0),
        meta_index: MetaIndex(0),
        measurement,
        condition,
        listed,
        after: None,
        limit: 0,
    });

    let list = Arc::clone(&request);
    let open = move |shard| QuorumReader::new(shard, Arc::clone(&request), None);

    let by_shard = QueryReadPlan { shards, outline: None, first_pages, open };
    let read_plan = UnionsFirst { list, locates, by_shard };
    merged(core, query, read_plan, NameDeduplicator::default(), preparation)
}

/// Lists names by asking each node for the union of the names in all its shards. If that fails, it
/// requests the remaining names shard by shard.
struct UnionsFirst<F> {
    list: Arc<List>,
    /// Whether the nodes are asked for the first shard that has each name.
    locates: bool,
    by_shard: QueryReadPlan<F>,
}

impl<F: FnMut(ShardReadPlan) -> QuorumReader<List> + Send + 'static> ReadStrategy<NameDeduplicator>
    for UnionsFirst<F>
{
    fn shards(&mut self) -> &mut [ShardReadPlan] {
        &mut self.by_shard.shards
    }

    async fn read_into(
        mut self,
        results: &mut ResultSender<NameDeduplicator>,
        limit: Option<usize>,
    ) -> Result<(), Error> {
        let shards = &mut self.by_shard.shards;
        let is_listed = if self.locates {
            read_unions::<Locate>(shards, &self.list, results).await
        } else {
            // Nodes remember a union. That pays for many shards, and for all measurements of one.
            let pays = shards.len() >= MIN_GATHERED_SHARDS || self.list.measurement.is_none();
            pays && read_unions::<ListUnion>(shards, &self.list, results).await
        };
        if is_listed {
            metrics::counter!("quorate_client_reads_total", "way" => "unions").increment(1);
            return Ok(());
        }
        self.by_shard.read_into(results, limit).await
    }
}

/// Asks each node for the union of the names in its shards, and merges the answers into `outlet`.
/// Returns whether the whole list was delivered. If not, each of the `shards` is set to continue
/// after the last delivered name.
async fn read_unions<R: UnionRequest>(
    shards: &mut [ShardReadPlan],
    list: &List,
    results: &mut ResultSender<NameDeduplicator>,
) -> bool {
    let mut excluded = Vec::new();
    loop {
        let failed = Arc::new(OnceLock::new());
        let Some(readers) = union::readers::<R>(shards, list, &excluded, &failed) else {
            return false;
        };
        let readers: Vec<_> = readers.into_iter().map(|reader| (Bytes::new(), reader)).collect();
        if ShardMerge::new(readers, None).run(results).await.is_ok() {
            return true;
        }
        if let Some(last) = &results.join().last {
            for shard in shards.iter_mut() {
                shard.after = Some(last.clone());
            }
        }
        let Some(node) = failed.get() else { return false };
        excluded.push(*node);
    }
}

/// A `CombineReplicasFn` function that ignores the owners' entries, for reads that need only the
/// key. It claims no more than that the name may be in the first shard.
fn presence<E, F>(_: &[Option<&E>]) -> Result<usize, F> {
    Ok(0)
}

/// Reads the names of one shard.
impl ShardSeriesReader for QuorumReader<List> {
    type Piece = usize;

    fn paging(&mut self) -> &mut dyn PageScheduling {
        self
    }

    fn bytes(_: &usize) -> usize {
        0
    }

    async fn read(&mut self) -> Result<Option<(Bytes, usize)>, Error> {
        self.next(presence).await
    }
}

impl PagedRequest for List {
    type Entry = Bytes;

    const HAS_WHOLE_ENTRIES: bool = true;

    fn for_page(&self, page: &PageParameters) -> Self {
        let shard = page.shard;
        let meta_index = page.index;
        let after = page.after.clone();
        Self { shard, meta_index, after, limit: page.bytes, ..self.clone() }
    }

    fn is_complete(reply: &Names) -> bool {
        reply.complete
    }

    fn take(&self, payload: &mut Bytes, entries: &mut VecDeque<Bytes>) -> Result<(), String> {
        entries.extend(std::iter::from_fn(|| piece(payload)));
        Ok(())
    }

    fn key(name: &Bytes) -> &Bytes {
        name
    }
}

/// Delivers a name once, however many shards have it.
#[derive(Default)]
struct NameDeduplicator {
    /// The name that was delivered last.
    last: Option<Bytes>,
    /// The least index of a shard that may have the current name.
    first_shard: Option<usize>,
}

impl SeriesJoin for NameDeduplicator {
    type Piece = usize;
    type Item = usize;

    fn add(&mut self, _: &Bytes, shard: usize) -> Option<usize> {
        self.first_shard = Some(self.first_shard.map_or(shard, |first| first.min(shard)));
        None
    }

    fn end(&mut self, name: &Bytes) -> Option<usize> {
        self.last = Some(name.clone());
        Some(self.first_shard.take().unwrap_or(0))
    }

    fn keep(&self, _: &mut usize, most: usize) -> usize {
        most.min(1)
    }

    fn bytes(_: &usize) -> usize {
        0
    }
}
