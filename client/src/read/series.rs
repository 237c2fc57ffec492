//! Merges many shards into one stream, in order of series key and then of time, with a k-way merge
//! over a binary heap.
//!
//! The next series may be in any shard, so all shards are read together. A shard is started later
//! only if its first series key is known to sort later. Each shard's answer comes in pages, and the
//! first pages are fetched concurrently. If the memory budget allows it, further pages are fetched
//! in advance, first for the shards that will need them soonest. If there is too little memory to
//! read all shards together, the module `sweep` is used instead.
//!
//! Invariants: a stream that ends without an error is complete. Closing the client ends the stream
//! with an error. A shard's failure is reported only when the merge needs the data that is missing.
//! Reading stops when the stream is dropped.

use std::{cmp::Reverse, collections::BinaryHeap, pin::pin, sync::Arc};

use bytes::Bytes;
use quorate_protocol::message::Question;
use tokio::task::coop::consume_budget;
use tracing::Instrument;

use super::{
    gather::{MIN_GATHERED_SHARDS, ShardRequestBatcher},
    outlet::{BATCH_BYTES, ResultReceiver, ResultSender, SeriesJoin},
    outline,
    plan::ShardReadPlan,
    prepare::ReadPreparation,
    query::Query,
    sweep,
};
use crate::{core::ClientCore, error::Error};

/// The merge starts to read shards only when it needs them, several at a time. Each such wave of
/// shards is larger than the previous wave by this factor.
const WAVE_GROWTH_FACTOR: usize = 4;

/// Controls when the pages of a shard are fetched.
pub(super) trait PageScheduling {
    /// Adds this shard's first pages to a batched request for many shards.
    fn enlist(&mut self, batcher: &mut ShardRequestBatcher);

    /// Starts to read, without waiting.
    fn ask(&mut self);

    /// Starts to fetch the next pages early. Returns false if the budget does not allow it now.
    fn ask_ahead(&mut self) -> bool;

    /// Returns the series key after which the reader will need another page of the shard's answer.
    /// Further calls return `None` until the next page has arrived.
    fn runs_out(&mut self) -> Option<Bytes>;

    /// Releases the memory of a finished shard to the other shards.
    fn end(&mut self);
}

/// Reads one shard, series by series.
pub(super) trait ShardSeriesReader: Send + 'static {
    /// Some or all of the shard's data of one series.
    type Piece: Send + 'static;

    fn paging(&mut self) -> &mut dyn PageScheduling;

    /// Returns the next series, or the next piece of the same series, or `None` at the end of the
    /// shard.
    fn read(&mut self) -> impl Future<Output = Result<Option<(Bytes, Self::Piece)>, Error>> + Send;

    /// The memory that a piece takes, in bytes. A read that visits its shards a few at a time uses
    /// this to limit the pieces that it buffers.
    fn bytes(piece: &Self::Piece) -> usize;

    /// Adds a piece to `kept`, which buffers one series while a read visits its shards a few at a
    /// time. An implementation may instead merge the piece into the last piece, or drop it if it is
    /// not needed.
    fn keep(&self, _key: &Bytes, kept: &mut Vec<Self::Piece>, piece: Self::Piece) {
        kept.push(piece);
    }
}

/// The shards of a query, and how to read each of them.
pub(super) struct QueryReadPlan<F> {
    /// The shards, in the order in which the pieces of a series are delivered.
    pub(super) shards: Vec<ShardReadPlan>,
    /// A request for a summary of each shard, such as a lower bound for its series keys (see the
    /// module `outline`). It is set if the summaries may let the read skip shards or owners.
    pub(super) outline: Option<Question>,
    /// The batched request for the first pages of many shards, if the readers' request can be
    /// batched.
    pub(super) first_pages: Option<Question>,
    /// Makes the reader of a shard.
    pub(super) open: F,
}

/// A way to read all shards of a query.
pub(super) trait ReadStrategy<J: SeriesJoin>: Send + 'static {
    fn shards(&mut self) -> &mut [ShardReadPlan];

    /// Reads until the shards end or the outlet takes no more. `limit` is the query's limit.
    fn read_into(
        self,
        results: &mut ResultSender<J>,
        limit: Option<usize>,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}

impl<
    R: ShardSeriesReader,
    J: SeriesJoin<Piece = R::Piece>,
    F: FnMut(ShardReadPlan) -> R + Send + 'static,
> ReadStrategy<J> for QueryReadPlan<F>
{
    fn shards(&mut self) -> &mut [ShardReadPlan] {
        &mut self.shards
    }

    fn read_into(
        self,
        results: &mut ResultSender<J>,
        limit: Option<usize>,
    ) -> impl Future<Output = Result<(), Error>> + Send {
        read_all(self, limit, results)
    }
}

/// Merges shards into one stream, within the limits of a query. `unconfirmed` is an error that is
/// set if the client's map may lack shards of the query. In that case the stream returns no items,
/// only that error. If reading a shard fails as well, the stream returns the shard's error instead,
/// because it is more specific.
pub(super) fn merged<J: SeriesJoin>(
    core: &Arc<ClientCore>,
    query: &Query,
    mut read_plan: impl ReadStrategy<J>,
    join: J,
    ReadPreparation { read_context, unconfirmed }: ReadPreparation,
) -> ResultReceiver<J::Item> {
    let span = read_context.span();
    let shards = read_plan.shards();
    read_context.record_shards(shards.len());
    for shard in shards.iter_mut() {
        shard.read_context = read_context.clone();
    }

    let own = shards.first().and_then(|shard| shard.budget.read_ahead());
    let read_ahead = own.map_or(core.config.read_ahead_bytes, |bytes| bytes.min(BATCH_BYTES));
    let (mut results, mut receiver) = ResultSender::new(join, query, read_ahead);
    receiver.belong_to(core, read_context.clone());
    if unconfirmed.is_some() {
        results.close();
    }

    let cancel = core.cancel.clone();
    let abandoned = results.abandoned();
    let limit = query.limit;
    let work = async move {
        // The merge is dropped at the end of this statement, so a read that has timed out holds no
        // resources while its error waits for the application.
        let result = read_context.bound(pin!(read_plan.read_into(&mut results, limit))).await;
        results.finish(result.and(unconfirmed.map_or(Ok(()), Err))).await;
    };
    let work = async move {
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            () = abandoned => {}
            () = work => {}
        }
    };
    let work = work.instrument(span);

    // A read with its own memory limit is one of many concurrent reads in a server. It gains more
    // from staying in one CPU's cache than from a second thread. So the application's stream polls
    // the merge, and no task is spawned.
    match own {
        Some(_) => receiver.drive(work),
        None => drop(core.tasks.spawn(work)),
    }
    receiver
}

/// Reads all shards of a query, and sends their series to `outlet`. The shards are merged all at
/// once if the memory suffices, and otherwise visited a few at a time.
async fn read_all<R: ShardSeriesReader, J: SeriesJoin<Piece = R::Piece>>(
    read_plan: QueryReadPlan<impl FnMut(ShardReadPlan) -> R + Send + 'static>,
    limit: Option<usize>,
    results: &mut ResultSender<J>,
) -> Result<(), Error> {
    let QueryReadPlan { mut shards, outline, first_pages, mut open } = read_plan;
    let sweeping = shards.first().and_then(|shard| shard.budget.multi_pass_limits());
    let way = if sweeping.is_some() { "sweeps" } else { "merge" };
    metrics::counter!("quorate_client_reads_total", "way" => way).increment(1);
    if let Some(size) = sweeping {
        return Box::pin(sweep::run(shards, first_pages, open, size, limit, results)).await;
    }
    if let Some(question) = outline {
        shards = outline::refine(shards, question).await;
    }
    let batcher =
        shards.first().zip(first_pages).map(|(shard, ask)| ShardRequestBatcher::new(shard, ask));
    let readers = shards.into_iter().map(|shard| (shard.floor.clone(), open(shard)));
    ShardMerge::new(readers.collect(), batcher).run(results).await
}

/// The shards that will need another page, ordered by the series key at which they need it.
#[derive(Default)]
struct ReadAhead(BinaryHeap<Reverse<(Bytes, usize)>>);

impl ReadAhead {
    /// Queues the shard at `index` for reading ahead, if its reader has just received a page and
    /// will need another.
    fn note(&mut self, reader: &mut impl ShardSeriesReader, index: usize) {
        if let Some(last) = reader.paging().runs_out() {
            self.0.push(Reverse((last, index)));
        }
    }

    /// Fetches further pages in advance, as far as the memory budget allows. It begins with the
    /// shards that will need their next page soonest.
    fn ask(&mut self, readers: &mut [impl ShardSeriesReader]) {
        while let Some(Reverse((_, index))) = self.0.peek()
            && readers[*index].paging().ask_ahead()
        {
            self.0.pop();
        }
    }
}

/// The sort key of a piece in the merge: its series key, and the index of its shard.
type MergeSortKey = (Bytes, usize);

/// The state of a merge.
pub(super) struct ShardMerge<R: ShardSeriesReader> {
    readers: Vec<R>,
    /// The next piece of each shard that was started.
    heads: Vec<Option<R::Piece>>,
    /// The sort keys of the pieces in `heads`, as a min-heap.
    next: BinaryHeap<Reverse<MergeSortKey>>,
    /// A lower bound for the sort key of each shard that was not started, in descending order.
    unstarted: Vec<MergeSortKey>,
    /// The number of shards that are started next.
    next_start_count: usize,
    batcher: Option<ShardRequestBatcher>,
    ahead: ReadAhead,
}

impl<R: ShardSeriesReader> ShardMerge<R> {
    /// Creates a merge. Each reader comes with a lower bound for its series keys.
    pub(super) fn new(readers: Vec<(Bytes, R)>, batcher: Option<ShardRequestBatcher>) -> Self {
        let (floors, readers): (Vec<_>, Vec<_>) = readers.into_iter().unzip();
        let wave = floors.iter().filter(|floor| floor.is_empty()).count().max(1);
        let mut unstarted: Vec<_> = floors.into_iter().zip(0..).collect();
        unstarted.sort_unstable_by(|one, other| other.cmp(one));
        let heads = readers.iter().map(|_| None).collect();
        let next = BinaryHeap::new();
        Self {
            readers,
            heads,
            next,
            unstarted,
            next_start_count: wave,
            batcher,
            ahead: ReadAhead::default(),
        }
    }

    /// Merges the shards by series key, until they end or the outlet takes no more.
    pub(super) async fn run<J: SeriesJoin<Piece = R::Piece>>(
        mut self,
        results: &mut ResultSender<J>,
    ) -> Result<(), Error> {
        self.start_due().await?;
        while !results.is_closed()
            && let Some(Reverse((key, index))) = self.next.pop()
        {
            self.ahead.ask(&mut self.readers);
            if let Some(piece) = self.heads[index].take() {
                results.add(&key, piece).await;
            }
            // The limit is reached, so the remaining series are not read.
            if results.is_closed() {
                break;
            }
            results.during(pin!(self.advance(index, &key))).await?;
            if self.is_due() {
                results.during(pin!(self.start_due())).await?;
            }
            if self.next.peek().is_none_or(|Reverse((next, _))| *next != key) {
                results.end(&key).await;
            }
            // Yield now and then. Series without a result never block, and a page may hold very
            // many of them.
            consume_budget().await;
        }
        Ok(())
    }

    /// Whether a shard that was not started yet may have the next piece in the merge order.
    fn is_due(&self) -> bool {
        let is_first =
            |floor: &MergeSortKey| self.next.peek().is_none_or(|Reverse(next)| floor < next);
        self.unstarted.last().is_some_and(is_first)
    }

    /// Starts to read further shards, until no unstarted shard can have the next series. Each round
    /// starts more shards than the one before, so that a long read needs few round trips.
    async fn start_due(&mut self) -> Result<(), Error> {
        while self.is_due() {
            let mut wave = self
                .unstarted
                .split_off(self.unstarted.len().saturating_sub(self.next_start_count));
            wave.reverse();
            self.next_start_count = self.next_start_count.saturating_mul(WAVE_GROWTH_FACTOR);
            if let Some(batcher) =
                self.batcher.as_mut().filter(|_| wave.len() >= MIN_GATHERED_SHARDS)
            {
                for (_, index) in &wave {
                    self.readers[*index].paging().enlist(batcher);
                }
                batcher.send();
            }
            for (_, index) in &wave {
                self.readers[*index].paging().ask();
            }
            for (floor, index) in wave {
                self.advance(index, &floor).await?;
            }
        }
        Ok(())
    }

    /// Reads the next piece of a shard, and skips series whose keys sort before `floor`. Such a
    /// series was written after the owners had reported the shard's first key. The read therefore
    /// need not return it, and the merge is already past its key.
    async fn advance(&mut self, index: usize, floor: &Bytes) -> Result<(), Error> {
        let reader = &mut self.readers[index];
        while let Some((key, piece)) = reader.read().await? {
            if key >= *floor {
                self.next.push(Reverse((key, index)));
                self.heads[index] = Some(piece);
                self.ahead.note(reader, index);
                return Ok(());
            }
        }
        reader.paging().end();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::VecDeque, future::poll_fn, sync::Mutex};

    use quorate_memory::MutexExt;
    use quorate_protocol::{code::Code, id::Version, rows::Rows, select::Content};
    use tokio::sync::{OwnedSemaphorePermit, Semaphore};

    use super::*;
    use crate::read::rows::JoinRows;

    /// A shard with these pages of series, each series with one row. The series "!" fails to be
    /// read.
    struct FakeReader {
        shard: usize,
        pages: VecDeque<Vec<&'static str>>,
        here: VecDeque<&'static str>,
        last: Option<Bytes>,
        headroom: Arc<Semaphore>,
        early: Option<OwnedSemaphorePermit>,
        /// The shards that were read ahead, in that order.
        asked: Arc<Mutex<Vec<usize>>>,
    }

    impl PageScheduling for FakeReader {
        fn enlist(&mut self, _: &mut ShardRequestBatcher) {}

        fn ask(&mut self) {}

        fn ask_ahead(&mut self) -> bool {
            if self.pages.is_empty() || self.early.is_some() {
                return true;
            }
            self.early = Arc::clone(&self.headroom).try_acquire_owned().ok();
            if self.early.is_some() {
                self.asked.locked().push(self.shard);
            }
            self.early.is_some()
        }

        fn runs_out(&mut self) -> Option<Bytes> {
            self.last.take()
        }

        fn end(&mut self) {}
    }

    impl ShardSeriesReader for FakeReader {
        type Piece = Content;

        fn paging(&mut self) -> &mut dyn PageScheduling {
            self
        }

        fn bytes(_: &Content) -> usize {
            0
        }

        async fn read(&mut self) -> Result<Option<(Bytes, Content)>, Error> {
            if self.here.is_empty() {
                self.early = None;
                let Some(page) = self.pages.pop_front() else { return Ok(None) };
                let last = page.last().filter(|_| !self.pages.is_empty());
                self.last = last.map(|last| Bytes::from_static(last.as_bytes()));
                self.here = page.into();
            }
            match self.here.pop_front() {
                Some("!") => Err(Error::refused(Code::Io, "damaged")),
                key => {
                    let rows =
                        Rows { times: vec![0], versions: vec![Version(1)], columns: Vec::new() };
                    Ok(key.map(|key| (Bytes::from_static(key.as_bytes()), Content::Rows(rows))))
                }
            }
        }
    }

    /// Merges shards with these pages. Returns the keys, whether the merge succeeded, and the
    /// shards that were read ahead.
    async fn merged_of(
        shards: &[&[&[&'static str]]],
        ahead: usize,
        limit: usize,
    ) -> (Vec<String>, bool, Vec<usize>) {
        merged_from(&shards.iter().map(|pages| ("", *pages)).collect::<Vec<_>>(), ahead, limit)
            .await
    }

    /// A fake shard: the lower bound of its keys, and its pages.
    type Fake<'a> = (&'static str, &'a [&'a [&'static str]]);

    async fn merged_from(
        shards: &[Fake<'_>],
        ahead: usize,
        limit: usize,
    ) -> (Vec<String>, bool, Vec<usize>) {
        let headroom = Arc::new(Semaphore::new(ahead));
        let asked = Arc::default();
        let fake = |shard: usize, pages: &[&[&'static str]]| FakeReader {
            shard,
            pages: pages.iter().map(|page| page.to_vec()).collect(),
            here: VecDeque::new(),
            last: None,
            headroom: Arc::clone(&headroom),
            early: None,
            asked: Arc::clone(&asked),
        };
        let readers = shards.iter().enumerate();
        let readers = readers.map(|(at, (floor, pages))| (Bytes::from(*floor), fake(at, pages)));
        let query = Query { limit: Some(limit), ..Query::all("db") };
        let (mut results, mut receiver) =
            ResultSender::new(JoinRows::new(&query).unwrap(), &query, 1 << 20);
        let whole = ShardMerge::new(readers.collect(), None).run(&mut results).await.is_ok();
        results.finish(Ok(())).await;
        let mut keys = Vec::new();
        while let Some(Ok((key, _))) = poll_fn(|context| receiver.poll_next(context)).await {
            keys.push(String::from_utf8_lossy(&key).into_owned());
        }
        let asked = asked.locked().clone();
        (keys, whole, asked)
    }

    #[tokio::test]
    async fn the_shard_that_runs_out_first_is_read_ahead_first() {
        let shards: [&[&[&str]]; 4] = [
            &[&["a", "i"], &["j"]],
            &[&["b", "e"], &["k"]],
            &[&["c", "f"], &["g"], &["l"]],
            &[&["d"], &["h", "m"]],
        ];
        let all = "abcdefghijklm".chars().map(String::from).collect::<Vec<String>>();
        for (ahead, order) in [(0, vec![]), (1, vec![3, 1, 2, 2, 0]), (9, vec![3, 1, 2, 0, 2])] {
            let (keys, whole, asked) = merged_of(&shards, ahead, usize::MAX).await;
            assert!(whole && keys == all, "{keys:?}");
            assert_eq!(asked, order, "with room for {ahead}");
        }
        let (keys, whole, _) = merged_of(&shards, 9, 5).await;
        assert!(whole && keys == all[..5], "{keys:?}");
    }

    #[tokio::test]
    async fn a_failure_comes_after_all_earlier_series() {
        // The failing page is read ahead, before the other shard has delivered its series.
        let shards: [&[&[&str]]; 2] = [&[&["a", "d"], &["!"]], &[&["b"], &["c"], &["e"]]];
        let (keys, whole, _) = merged_of(&shards, 9, usize::MAX).await;
        assert!(!whole && keys == ["a", "b", "c", "d"], "{keys:?}");
        // A query that reaches its limit earlier does not see the failure.
        let (keys, whole, _) = merged_of(&shards, 9, 4).await;
        assert!(whole && keys.len() == 4, "{keys:?}");
    }

    #[tokio::test]
    async fn shards_are_started_only_when_the_merge_reaches_their_first_keys() {
        // The failing shard reveals when it is started. "a" was written after its shard's outline
        // was taken.
        let mut shards: Vec<Fake<'_>> = vec![("c", &[&["a", "c", "e"]]), ("b", &[&["b", "c"]])];
        let [same, failing]: [Fake<'_>; 2] = [("d", &[&["d"]]), ("f", &[&["!"]])];
        shards.extend([same, same, same, failing]);
        let (keys, whole, _) = merged_from(&shards, 0, 1).await;
        assert!(whole && keys == ["b"], "{keys:?}");
        let (keys, whole, _) = merged_from(&shards, 0, 7).await;
        assert!(whole && keys == ["b", "c", "c", "d", "d", "d", "e"], "{keys:?}");
        let (keys, whole, _) = merged_from(&shards, 0, 8).await;
        assert!(!whole && keys.len() == 7, "{keys:?}");
    }
}
