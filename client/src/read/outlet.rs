//! Delivers the merged series of a query to the application. The merge runs in its own task, or in
//! a future that the application's stream polls.
//!
//! Invariants: the limits of a query hold over all its shards together. Series are passed to the
//! application in batches, and a batch that is not full is sent whenever the merge has to wait. At
//! most `read_ahead_bytes` of results are queued for the application, in addition to the batch that
//! is being filled and the one that is being read. A stream that ends without an error is complete.
//! A query reads no more than it asks for. The client's connections stay alive while the
//! application does long computations between two series.

use std::{
    future::poll_fn,
    mem::take,
    pin::{Pin, pin},
    sync::{Arc, Mutex, Weak},
    task::{Context, Poll, Waker, ready},
    time::Duration,
    vec,
};

use bytes::Bytes;
use futures_core::future::BoxFuture;
use quorate_memory::ignore_poison;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::yield_now,
    time::Instant,
};

use super::{query::Query, run::ReadContext};
use crate::{core::ClientCore, error::Error};

/// Merged series are passed to the application in batches. A batch is sent once its series take
/// this many bytes of memory.
pub(super) const BATCH_BYTES: usize = 64 << 10;
/// The maximum number of batches of series that are queued for the application. Their total size is
/// also limited, by the setting `read_ahead_bytes`.
const READ_AHEAD: usize = 16;
/// How long the application's task may take results from a stream before the stream makes it yield.
/// Yielding lets the runtime poll its sockets and timers.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// Combines the data that several shards return for one series into the items of a result stream.
/// Each shard returns its data in one or more pieces. No item is empty.
pub(super) trait SeriesJoin: Send + 'static {
    type Piece: Send + 'static;
    type Item: Send + 'static;

    /// Adds the next piece of a series. Returns the data that is complete, because no later piece
    /// can change it.
    fn add(&mut self, key: &Bytes, piece: Self::Piece) -> Option<Self::Item>;

    /// Returns the remaining data once a series has no more pieces.
    fn end(&mut self, key: &Bytes) -> Option<Self::Item>;

    /// Shortens an item to at most `most` rows, windows or names, and returns how many it has then.
    fn keep(&self, item: &mut Self::Item, most: usize) -> usize;

    /// The approximate memory of an item, in bytes.
    fn bytes(item: &Self::Item) -> usize;
}

/// A message to the application's stream: a batch of series, and the permit that counts its bytes
/// against `read_ahead_bytes`. `Ok(None)` marks the regular end of the stream.
type ResultMessage<T> = Result<Option<(Vec<(Bytes, T)>, Option<OwnedSemaphorePermit>)>, Error>;

/// The future that merges the shards, for a read in which the application's stream polls that
/// future and no separate task runs it. The mutex is never locked. It only keeps the stream `Sync`.
struct InlineMergeFuture(Mutex<BoxFuture<'static, ()>>);

impl std::fmt::Debug for InlineMergeFuture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Driven").finish_non_exhaustive()
    }
}

/// The receiving end of the merged series.
#[derive(Debug)]
pub(crate) struct ResultReceiver<T> {
    receiver: mpsc::Receiver<ResultMessage<T>>,
    merge: Option<InlineMergeFuture>,
    batch: vec::IntoIter<(Bytes, T)>,
    /// Whether the stream has returned its end or an error.
    ended: bool,
    /// When the application resumed after its last yield; `None` until the next poll.
    running_since: Option<Instant>,
    read_context: ReadContext,
    /// The client, which knows why a merge has ended without a result.
    core: Weak<ClientCore>,
}

impl<T> ResultReceiver<T> {
    fn new(receiver: mpsc::Receiver<ResultMessage<T>>) -> Self {
        let batch = Vec::new().into_iter();
        Self {
            receiver,
            merge: None,
            batch,
            ended: false,
            running_since: None,
            read_context: ReadContext::default(),
            core: Weak::new(),
        }
    }

    /// Ties this stream to its client and its read. When it ends, it records its outcome in the
    /// tracing span of `run`.
    pub(super) fn belong_to(&mut self, core: &Arc<ClientCore>, read_context: ReadContext) {
        self.core = Arc::downgrade(core);
        self.read_context = read_context;
    }

    /// The error of a stream whose merge was dropped. If the client is open, the runtime of the
    /// read has done that.
    fn interrupted(&self) -> Error {
        let Some(core) = self.core.upgrade() else { return Error::Closed };
        core.check_open().err().unwrap_or_else(Error::runtime_stopped)
    }

    /// Makes this stream poll `merge`, the future that produces its series, whenever no series is
    /// buffered. `merge` is also polled once now, so that it sends its first requests to the nodes.
    pub(super) fn drive(&mut self, merge: impl Future<Output = ()> + Send + 'static) {
        self.merge = Some(InlineMergeFuture(Mutex::new(Box::pin(merge))));
        self.poll_merge(&mut Context::from_waker(Waker::noop()));
    }

    fn poll_merge(&mut self, context: &mut Context<'_>) {
        self.merge.take_if(|InlineMergeFuture(merge)| {
            ignore_poison(merge.get_mut()).as_mut().poll(context).is_ready()
        });
    }

    /// Yields to the runtime if the application has been reading for a whole [`TIME_SLICE`].
    pub(crate) fn poll_yield(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // While the nodes' answers are already in memory, the application and the merge of the
        // shards keep waking each other, so the runtime is never idle. A busy runtime polls its
        // sockets only once in thousands of series. Without this yield, a slow application would
        // therefore make all connections time out.
        if self.running_since.get_or_insert_with(Instant::now).elapsed() >= TIME_SLICE {
            self.running_since = None;
            // Unlike a plain wake, the first poll of this future defers the task until the sockets
            // have been polled.
            ready!(pin!(yield_now()).poll(context));
        }
        Poll::Ready(())
    }

    /// Returns the next series, or `None` at the end. This is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<(Bytes, T)>, Error> {
        poll_fn(|context| self.poll_next(context)).await.transpose()
    }

    /// Polls for the next series. An error ends the stream.
    pub(crate) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<(Bytes, T), Error>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        ready!(self.poll_yield(context));
        let last: Option<Result<(Bytes, T), Error>> = loop {
            if let Some(series) = self.batch.next() {
                return Poll::Ready(Some(Ok(series)));
            }
            if self.receiver.is_empty() {
                self.poll_merge(context);
            }
            match ready!(self.receiver.poll_recv(context)) {
                Some(Ok(Some((batch, _)))) => self.batch = batch.into_iter(),
                Some(Ok(None)) => break None,
                Some(Err(error)) => break Some(Err(error)),
                None => break Some(Err(self.interrupted())),
            }
        };
        self.ended = true;
        take(&mut self.read_context).end(last.as_ref().and_then(|result| result.as_ref().err()));
        Poll::Ready(last)
    }
}

/// The sending end of the merged series.
pub(super) struct ResultSender<J: SeriesJoin> {
    join: J,
    sender: mpsc::Sender<ResultMessage<J::Item>>,
    buffer_permits: Arc<Semaphore>,
    most_bytes: usize,
    batch: Vec<(Bytes, J::Item)>,
    batch_bytes: usize,
    /// Whether the query limits its number of results, in total or per series. Results are counted
    /// only if it does.
    has_result_limit: bool,
    /// How many more rows, windows or names the limit of the whole query allows.
    remaining_results: usize,
    per_series: usize,
    /// How many rows or windows of the current series were sent.
    sent_in_series: usize,
}

impl<J: SeriesJoin> ResultSender<J> {
    /// Creates the sending and the receiving end for a query. At most `bytes` are buffered between
    /// them.
    pub(super) fn new(join: J, query: &Query, bytes: usize) -> (Self, ResultReceiver<J::Item>) {
        let (sender, receiver) = mpsc::channel(READ_AHEAD);
        let most_bytes = bytes.clamp(1, u32::MAX as usize);
        let results = Self {
            join,
            sender,
            buffer_permits: Arc::new(Semaphore::new(most_bytes)),
            most_bytes,
            batch: Vec::new(),
            batch_bytes: 0,
            has_result_limit: query.limit.or(query.limit_per_series).is_some(),
            remaining_results: query.limit.unwrap_or(usize::MAX),
            per_series: query.limit_per_series.unwrap_or(usize::MAX),
            sent_in_series: 0,
        };
        (results, ResultReceiver::new(receiver))
    }

    /// Returns when the application has dropped the stream.
    pub(super) fn abandoned(&self) -> impl Future<Output = ()> + use<J> {
        let sender = self.sender.clone();
        async move { sender.closed().await }
    }

    pub(super) const fn join(&self) -> &J {
        &self.join
    }

    /// How many more rows the limit of the whole query allows.
    pub(super) const fn remaining(&self) -> usize {
        self.remaining_results
    }

    /// Whether no further series is wanted.
    pub(super) const fn is_closed(&self) -> bool {
        self.remaining_results == 0
    }

    /// Makes the outlet refuse further series.
    pub(super) const fn close(&mut self) {
        self.remaining_results = 0;
    }

    /// Adds the next piece of a series, and sends the batch if it is full.
    pub(super) async fn add(&mut self, key: &Bytes, piece: J::Piece) {
        if let Some(item) = self.join.add(key, piece)
            && self.push(key, item)
        {
            self.flush().await;
        }
    }

    /// Finishes the current series, and queues its remaining data.
    pub(super) async fn end(&mut self, key: &Bytes) {
        if let Some(item) = self.join.end(key)
            && self.push(key, item)
        {
            self.flush().await;
        }
        self.sent_in_series = 0;
    }

    /// Awaits `work`. If it is not ready at once, first sends the series that are buffered so far.
    pub(super) async fn during<F: Future>(&mut self, mut work: Pin<&mut F>) -> F::Output {
        let first = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await;
        if let Poll::Ready(output) = first {
            return output;
        }
        self.flush().await;
        work.await
    }

    /// Sends the remaining series, and ends the stream.
    pub(super) async fn finish(mut self, result: Result<(), Error>) {
        self.flush().await;
        let _ = self.sender.send(result.map(|()| None)).await;
    }

    /// Adds an item to the batch of series that is sent next, shortened to what the query's limits
    /// still allow. Returns whether that batch is full.
    fn push(&mut self, key: &Bytes, mut item: J::Item) -> bool {
        if self.has_result_limit {
            let count = self
                .join
                .keep(&mut item, self.remaining_results.min(self.per_series - self.sent_in_series));
            if count == 0 {
                return false;
            }
            self.remaining_results -= count;
            self.sent_in_series += count;
        }
        self.batch_bytes += size_of::<(Bytes, J::Item)>() + key.len() + J::bytes(&item);
        self.batch.push((key.clone(), item));
        self.batch_bytes >= BATCH_BYTES.min(self.most_bytes)
    }

    /// Sends the collected series to the application, once its buffer has enough free capacity for
    /// them. If they are larger than the whole buffer, waits until the buffer is empty.
    async fn flush(&mut self) {
        if self.batch.is_empty() {
            return;
        }
        let share = u32::try_from(take(&mut self.batch_bytes).min(self.most_bytes));
        // Acquiring cannot fail, because the semaphore is never closed.
        let share = Arc::clone(&self.buffer_permits)
            .acquire_many_owned(share.unwrap_or(u32::MAX))
            .await
            .ok();
        if self.sender.send(Ok(Some((take(&mut self.batch), share)))).await.is_err() {
            self.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{id::Version, rows::Rows, select::Content};

    use super::*;
    use crate::read::rows::JoinRows;

    async fn next<T>(items: &mut ResultReceiver<T>) -> Option<Result<(Bytes, T), Error>> {
        poll_fn(|context| items.poll_next(context)).await
    }

    /// Returns an outlet that has received one row for each of `series` series.
    async fn filled(series: usize) -> (ResultSender<JoinRows>, ResultReceiver<Rows>) {
        let query = Query::all("db");
        let (mut results, items) =
            ResultSender::new(JoinRows::new(&query).unwrap(), &query, 1 << 20);
        for _ in 0..series {
            let rows = Rows { times: vec![0], versions: vec![Version(1)], columns: Vec::new() };
            results.add(&Bytes::from_static(b"m"), Content::Rows(rows)).await;
        }
        (results, items)
    }

    #[tokio::test]
    async fn a_reader_that_computes_leaves_time_for_the_sockets() {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let heard = tokio::spawn(async move { socket.recv(&mut [0]).await });
        let (results, mut items) = filled(64).await;
        results.finish(Ok(())).await;
        std::net::UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&[1], address).unwrap();
        while let Some(Ok(_)) = next(&mut items).await {
            std::thread::sleep(TIME_SLICE);
        }
        assert!(heard.is_finished(), "a packet has waited for all 64 series");
    }

    #[tokio::test]
    async fn a_stream_that_breaks_off_does_not_pass_as_whole() {
        let (mut results, mut items) = filled(1).await;
        // The merge waits, so the series leaves although its batch is not full.
        results.during(pin!(yield_now())).await;
        drop(results);
        assert!(matches!(next(&mut items).await, Some(Ok(_))));
        assert!(matches!(next(&mut items).await, Some(Err(Error::Closed))));
        assert!(next(&mut items).await.is_none());

        let (results, mut items) = filled(0).await;
        results.finish(Ok(())).await;
        assert!(next(&mut items).await.is_none(), "this one is whole");
        assert!(next(&mut items).await.is_none());
    }
}
