//! Merges many shards into one stream, in order of series key and then of time.
//!
//! The next series may be in any shard, so all shards are read together. Their first pages are fetched concurrently. If
//! there is room to read ahead, the shards that will run out first are asked first.
//!
//! Invariants: a stream that ends without an error is complete; closing the client ends it with an error. A failure is
//! reported at its position, after all earlier series. Reading stops when the stream is dropped. [`super::rows`] uses
//! this for rows, and [`super::aggregate`] for windows.

use std::{
    cmp::Reverse,
    collections::BinaryHeap,
    pin::pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::yield_now,
    time::Instant,
};

use crate::{core::Core, error::Error};

/// The number of series that may wait for the application, if `read_ahead_bytes` has room for them.
const READ_AHEAD: usize = 16;
/// How long the application may read without yielding, so that the runtime can poll its sockets and timers.
const TURN: Duration = Duration::from_millis(2);

/// Reads one shard, series by series.
pub(crate) trait Reader: Send + 'static {
    /// The data of one series: rows or windows.
    type Item: Default + Send + 'static;

    /// Starts to read, without waiting.
    fn ask(&mut self);

    /// Starts to fetch the next pages early. Returns false if the budget has no room now.
    fn ask_ahead(&mut self) -> bool;

    /// The series key after which the reader will need another page. Each page reports it once.
    fn runs_out(&mut self) -> Option<Bytes>;

    /// Returns the next series, or the next part of the same series, or `None` at the end of the shard.
    fn next(&mut self) -> impl Future<Output = Result<Option<(Bytes, Self::Item)>, Error>> + Send;

    /// The number of rows in an item.
    fn len(item: &Self::Item) -> usize;

    /// The approximate memory of an item, in bytes.
    fn bytes(item: &Self::Item) -> usize;

    /// Keeps the first `len` rows of an item.
    fn truncate(item: Self::Item, len: usize) -> Self::Item;
}

/// A series with its share of `read_ahead_bytes`. `None` marks the regular end of the stream.
type Item<T> = Result<Option<(Bytes, T, Option<OwnedSemaphorePermit>)>, Error>;

/// The receiving end of the merged series.
#[derive(Debug)]
pub(crate) struct Items<T> {
    receiver: mpsc::Receiver<Item<T>>,
    /// Set after the end or an error.
    ended: bool,
    /// When the application resumed after its last yield; `None` until the next poll.
    running_since: Option<Instant>,
}

impl<T> Items<T> {
    fn new(receiver: mpsc::Receiver<Item<T>>) -> Self {
        Self { receiver, ended: false, running_since: None }
    }

    /// Stops reading.
    pub(crate) fn close(&mut self) {
        self.receiver.close();
    }

    /// Yields to the runtime if the application has been reading for a whole [`TURN`].
    pub(crate) fn poll_yield(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // While pages are in memory, the application and the merge wake each other, so the runtime is never idle. It
        // then polls its sockets only once in thousands of series, and a busy application would make all connections
        // time out.
        if self.running_since.get_or_insert_with(Instant::now).elapsed() >= TURN {
            self.running_since = None;
            // Unlike a plain wake, the first poll of this future defers the task until the sockets have been polled.
            ready!(pin!(yield_now()).poll(context));
        }
        Poll::Ready(())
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
        let last = match ready!(self.receiver.poll_recv(context)) {
            Some(Ok(Some((key, item, _)))) => return Poll::Ready(Some(Ok((key, item)))),
            Some(Ok(None)) => None,
            Some(Err(error)) => Some(Err(error)),
            None => Some(Err(Error::Closed)),
        };
        self.ended = true;
        Poll::Ready(last)
    }
}

/// The sending end of the merged series. It limits the bytes that wait for the application.
struct Outlet<T> {
    sender: mpsc::Sender<Item<T>>,
    room: Arc<Semaphore>,
    most: usize,
}

impl<T> Outlet<T> {
    /// Waits for room and sends a series. A series above the limit takes all the room. Returns false if the stream was
    /// dropped.
    async fn send(&self, key: Bytes, item: T, bytes: usize) -> bool {
        let share = u32::try_from((key.len() + bytes).clamp(1, self.most)).unwrap_or(u32::MAX);
        // The semaphore is never closed.
        let share = Arc::clone(&self.room).acquire_many_owned(share).await.ok();
        self.sender.send(Ok(Some((key, item, share)))).await.is_ok()
    }
}

/// Merges the shards, which are in order of time, into one stream of at most `limit` rows. `windows` is the limit of an
/// aggregate; a small one reduces the read-ahead, which would be wasted. If the map is `unconfirmed`, the stream has no
/// rows and fails: with the error of an unreadable shard, which is more specific, or else with that error.
pub(crate) fn merged<R: Reader>(
    core: &Arc<Core>,
    readers: Vec<R>,
    limit: Option<usize>,
    windows: Option<usize>,
    unconfirmed: Option<Error>,
) -> Items<R::Item> {
    let waiting = windows.map_or(READ_AHEAD, |most| (most / READ_AHEAD).clamp(1, READ_AHEAD));
    let (sender, receiver) = mpsc::channel(waiting);
    let most = core.config.read_ahead_bytes.clamp(1, u32::MAX as usize);
    let outlet = Outlet { sender: sender.clone(), room: Arc::new(Semaphore::new(most)), most };
    let cancel = core.cancel.clone();
    core.tasks.spawn(async move {
        tokio::select! {
            biased;
            () = cancel.cancelled() => {}
            // The application has dropped the stream.
            () = sender.closed() => {}
            () = async {
                let limit = if unconfirmed.is_some() { 0 } else { limit.unwrap_or(usize::MAX) };
                let result = merge(readers, &outlet, limit).await.and(unconfirmed.map_or(Ok(()), Err));
                let _ = sender.send(result.map(|()| None)).await;
            } => {}
        }
    });
    Items::new(receiver)
}

/// The shards that will need another page, ordered by the series key at which they need it.
#[derive(Default)]
struct ReadAhead(BinaryHeap<Reverse<(Bytes, usize)>>);

impl ReadAhead {
    /// Records the page that a shard has just received.
    fn note(&mut self, reader: &mut impl Reader, index: usize) {
        if let Some(last) = reader.runs_out() {
            self.0.push(Reverse((last, index)));
        }
    }

    /// Reads ahead for the shards that will run out first, as far as the budget has room.
    fn ask(&mut self, readers: &mut [impl Reader]) {
        while let Some(Reverse((_, index))) = self.0.peek()
            && readers[*index].ask_ahead()
        {
            self.0.pop();
        }
    }
}

/// Merges shards by series key. The groups of one series follow each other in order of time, because the readers are in
/// that order.
async fn merge<R: Reader>(
    mut readers: Vec<R>,
    outlet: &Outlet<R::Item>,
    mut left: usize,
) -> Result<(), Error> {
    let mut heap = BinaryHeap::with_capacity(readers.len());
    let mut heads: Vec<R::Item> = Vec::with_capacity(readers.len());
    let mut ahead = ReadAhead::default();
    readers.iter_mut().for_each(R::ask);
    for (index, reader) in readers.iter_mut().enumerate() {
        let head = reader.next().await?;
        ahead.note(reader, index);
        if let Some((key, _)) = &head {
            heap.push(Reverse((key.clone(), index)));
        }
        heads.push(head.map(|(_, item)| item).unwrap_or_default());
    }
    while let Some(Reverse((key, index))) = heap.pop() {
        ahead.ask(&mut readers);
        let mut item = std::mem::take(&mut heads[index]);
        if R::len(&item) > left {
            item = R::truncate(item, left);
        }
        left = left.saturating_sub(R::len(&item));
        let bytes = R::bytes(&item);
        if R::len(&item) > 0 && !outlet.send(key, item, bytes).await {
            return Ok(());
        }
        // The limit is reached, so the remaining series are not read.
        if left == 0 {
            return Ok(());
        }
        if let Some((key, item)) = readers[index].next().await? {
            heap.push(Reverse((key, index)));
            heads[index] = item;
        }
        ahead.note(&mut readers[index], index);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{
        collections::VecDeque,
        sync::{Mutex, PoisonError},
    };

    use quorate_protocol::{code::Code, id::Version, rows::Rows};

    use super::*;

    async fn next<T>(items: &mut Items<T>) -> Option<Result<(Bytes, T), Error>> {
        std::future::poll_fn(|context| items.poll_next(context)).await
    }

    /// A shard with these pages of series, each series with one row. The series "!" fails to be read.
    struct FakeReader {
        shard: usize,
        pages: VecDeque<Vec<&'static str>>,
        here: VecDeque<&'static str>,
        last: Option<Bytes>,
        room: Arc<Semaphore>,
        early: Option<OwnedSemaphorePermit>,
        /// The shards that were read ahead, in that order.
        asked: Arc<Mutex<Vec<usize>>>,
    }

    impl Reader for FakeReader {
        type Item = Rows;

        fn ask(&mut self) {}

        fn ask_ahead(&mut self) -> bool {
            if self.pages.is_empty() || self.early.is_some() {
                return true;
            }
            self.early = Arc::clone(&self.room).try_acquire_owned().ok();
            if self.early.is_some() {
                self.asked.lock().unwrap_or_else(PoisonError::into_inner).push(self.shard);
            }
            self.early.is_some()
        }

        fn runs_out(&mut self) -> Option<Bytes> {
            self.last.take()
        }

        async fn next(&mut self) -> Result<Option<(Bytes, Rows)>, Error> {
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
                    Ok(key.map(|key| (Bytes::from_static(key.as_bytes()), rows)))
                }
            }
        }

        fn len(rows: &Rows) -> usize {
            rows.len()
        }

        fn bytes(rows: &Rows) -> usize {
            rows.approximate_bytes()
        }

        fn truncate(rows: Rows, len: usize) -> Rows {
            rows.range(0..len)
        }
    }

    /// Merges shards with these pages. Returns the keys, whether the merge succeeded, and the shards that were read
    /// ahead.
    async fn merged_of(
        shards: &[&[&[&'static str]]],
        ahead: usize,
        limit: usize,
    ) -> (Vec<String>, bool, Vec<usize>) {
        let (room, asked) = (Arc::new(Semaphore::new(ahead)), Arc::default());
        let fake = |(shard, pages): (usize, &&[&[&'static str]])| FakeReader {
            shard,
            pages: pages.iter().map(|page| page.to_vec()).collect(),
            here: VecDeque::new(),
            last: None,
            room: Arc::clone(&room),
            early: None,
            asked: Arc::clone(&asked),
        };
        let readers = shards.iter().enumerate().map(fake).collect();
        let (sender, mut receiver) = mpsc::channel(64);
        let outlet = Outlet { sender, room: Arc::new(Semaphore::new(1 << 20)), most: 1 << 20 };
        let whole = merge::<FakeReader>(readers, &outlet, limit).await.is_ok();
        drop(outlet);
        let mut keys = Vec::new();
        while let Some(Ok(Some((key, ..)))) = receiver.recv().await {
            keys.push(String::from_utf8_lossy(&key).into_owned());
        }
        let asked = asked.lock().unwrap_or_else(PoisonError::into_inner).clone();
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
    async fn a_reader_that_computes_leaves_time_for_the_sockets() {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let heard = tokio::spawn(async move { socket.recv(&mut [0]).await });
        let (sender, receiver) = mpsc::channel(64);
        while sender.try_send(Ok(Some((Bytes::new(), (), None)))).is_ok() {}
        drop(sender);
        std::net::UdpSocket::bind("127.0.0.1:0").unwrap().send_to(&[1], address).unwrap();
        let mut stream = Items::new(receiver);
        while let Some(Ok(_)) = next(&mut stream).await {
            std::thread::sleep(TURN);
        }
        assert!(heard.is_finished(), "a packet has waited for all 64 series");
    }

    #[tokio::test]
    async fn a_stream_that_breaks_off_does_not_pass_as_whole() {
        let (sender, receiver) = mpsc::channel(4);
        let mut stream = Items::new(receiver);
        let series = (Bytes::from_static(b"m"), Rows::default(), None);
        sender.send(Ok(Some(series))).await.unwrap();
        drop(sender);
        assert!(matches!(next(&mut stream).await, Some(Ok(_))));
        assert!(matches!(next(&mut stream).await, Some(Err(Error::Closed))));
        assert!(next(&mut stream).await.is_none());

        let (sender, receiver) = mpsc::channel(4);
        let mut stream: Items<Rows> = Items::new(receiver);
        sender.send(Ok(None)).await.unwrap();
        assert!(next(&mut stream).await.is_none(), "this one is whole");
        assert!(next(&mut stream).await.is_none());
    }
}
