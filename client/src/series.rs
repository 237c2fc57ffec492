//! Many shards in one stream, in order of series key and then of time.
//!
//! The next series may be in any shard, so all are read together: their first pages come at the same time, and where
//! there is room for more, the shards that run out first are asked first. Invariants: a stream that ends without an
//! error is whole, which its reader can tell from a client that was closed on the way; a failure is told in the place of
//! what has failed, behind everything before it; nobody reads ahead for a reader that has gone. Used by
//! [`crate::query`] for rows and by [`crate::aggregate`] for windows.

use std::{cmp::Reverse, collections::BinaryHeap, sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::yield_now,
    time::Instant,
};

use crate::{core::Core, error::Error};

/// Series that may wait for their reader, if `read_ahead_bytes` has room for them.
const READ_AHEAD: usize = 16;
/// How long a reader may keep its thread before the runtime gets to look at its sockets and timers.
const TURN: Duration = Duration::from_millis(2);

/// One shard, series by series.
pub(crate) trait Reader: Send + 'static {
    /// What is read of a series.
    type Item: Default + Send + 'static;

    /// Begins to read, without waiting for anything.
    fn ask(&mut self);

    /// Has more come although something is left. False if there is no room for it now.
    fn ask_ahead(&mut self) -> bool;

    /// Behind which series more will be needed than has come; told once for whatever comes.
    fn runs_out(&mut self) -> Option<Bytes>;

    /// The next series, or the next part of the same one; none at the end of the shard.
    fn next(&mut self) -> impl Future<Output = Result<Option<(Bytes, Self::Item)>, Error>> + Send;

    /// Rows in it.
    fn len(item: &Self::Item) -> usize;

    /// What it takes in memory, about.
    fn bytes(item: &Self::Item) -> usize;

    /// Its first so many rows.
    fn truncate(item: Self::Item, len: usize) -> Self::Item;
}

/// A series with its share of what may be read ahead, or nothing to say that there are no more.
type Item<T> = Result<Option<(Bytes, T, Option<OwnedSemaphorePermit>)>, Error>;

/// Series as they come.
#[derive(Debug)]
pub(crate) struct Items<T> {
    receiver: mpsc::Receiver<Item<T>>,
    /// The end, or an error, was seen.
    ended: bool,
    /// When the reader last gave its thread up.
    yielded: Instant,
}

impl<T> Items<T> {
    fn new(receiver: mpsc::Receiver<Item<T>>) -> Self {
        Self { receiver, ended: false, yielded: Instant::now() }
    }

    /// Ends the reading.
    pub(crate) fn close(&mut self) {
        self.receiver.close();
    }

    /// The next one; none at the end. After an error nothing follows.
    pub(crate) async fn next(&mut self) -> Option<Result<(Bytes, T), Error>> {
        if self.ended {
            return None;
        }
        // While pages are in memory, the reader and the merge wake each other, so the runtime is never idle. It then looks at
        // its sockets once in thousands of series, and a reader that computes would make all connections time out.
        if self.yielded.elapsed() >= TURN {
            yield_now().await;
            self.yielded = Instant::now();
        }
        match self.receiver.recv().await {
            Some(Ok(Some((key, item, _)))) => Some(Ok((key, item))),
            other => {
                self.ended = true;
                match other {
                    Some(Ok(_)) => None,
                    Some(Err(error)) => Some(Err(error)),
                    None => Some(Err(Error::Closed)),
                }
            }
        }
    }
}

/// Where series go, and how much may wait there.
struct Outlet<T> {
    sender: mpsc::Sender<Item<T>>,
    room: Arc<Semaphore>,
    most: usize,
}

impl<T> Outlet<T> {
    /// Waits for room; what is larger than all of it takes all of it. False if the reader has gone.
    async fn send(&self, key: Bytes, item: T, bytes: usize) -> bool {
        let share = u32::try_from((key.len() + bytes).clamp(1, self.most)).unwrap_or(u32::MAX);
        // Nobody closes it.
        let share = Arc::clone(&self.room).acquire_many_owned(share).await.ok();
        self.sender.send(Ok(Some((key, item, share)))).await.is_ok()
    }
}

/// Reads the shards, which are in order of time, as one, up to so many rows. `windows`: so many are made of them, if
/// that is known; what may wait for a reader who soon has enough is read for nobody. With a `doubt` about the map,
/// the stream has no rows and fails: for a shard that cannot be read, which says more, or else with the doubt.
pub(crate) fn merged<R: Reader>(
    core: &Arc<Core>,
    readers: Vec<R>,
    limit: Option<usize>,
    windows: Option<usize>,
    doubt: Option<Error>,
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
            // The reader has gone: nobody is left to be told of anything.
            () = sender.closed() => {}
            () = async {
                let limit = if doubt.is_some() { 0 } else { limit.unwrap_or(usize::MAX) };
                let result = merge(readers, &outlet, limit).await.and(doubt.map_or(Ok(()), Err));
                let _ = sender.send(result.map(|()| None)).await;
            } => {}
        }
    });
    Items::new(receiver)
}

/// Which shards will run out of what has come, and behind which series: the first first.
#[derive(Default)]
struct Ahead(BinaryHeap<Reverse<(Bytes, usize)>>);

impl Ahead {
    /// Takes note of what has come for a shard.
    fn note(&mut self, reader: &mut impl Reader, index: usize) {
        if let Some(last) = reader.runs_out() {
            self.0.push(Reverse((last, index)));
        }
    }

    /// Has more come for those that will need it first, as far as there is room.
    fn ask(&mut self, readers: &mut [impl Reader]) {
        while let Some(Reverse((_, index))) = self.0.peek()
            && readers[*index].ask_ahead()
        {
            self.0.pop();
        }
    }
}

/// Merges shards by series key; groups of one series follow each other in order of time, because
/// the readers do.
async fn merge<R: Reader>(
    mut readers: Vec<R>,
    outlet: &Outlet<R::Item>,
    mut left: usize,
) -> Result<(), Error> {
    let mut heap = BinaryHeap::with_capacity(readers.len());
    let mut heads: Vec<R::Item> = Vec::with_capacity(readers.len());
    let mut ahead = Ahead::default();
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
        // What is not wanted is not read.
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

    /// A shard that has these pages of series with one row each; one called "!" cannot be read.
    struct Told {
        shard: usize,
        pages: VecDeque<Vec<&'static str>>,
        here: VecDeque<&'static str>,
        last: Option<Bytes>,
        room: Arc<Semaphore>,
        early: Option<OwnedSemaphorePermit>,
        /// Whose pages came early, in this order.
        asked: Arc<Mutex<Vec<usize>>>,
    }

    impl Reader for Told {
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

    /// What comes of shards with these pages, whether all of it came, and whose pages came early.
    async fn merged_of(
        shards: &[&[&[&'static str]]],
        ahead: usize,
        limit: usize,
    ) -> (Vec<String>, bool, Vec<usize>) {
        let (room, asked) = (Arc::new(Semaphore::new(ahead)), Arc::default());
        let told = |(shard, pages): (usize, &&[&[&'static str]])| Told {
            shard,
            pages: pages.iter().map(|page| page.to_vec()).collect(),
            here: VecDeque::new(),
            last: None,
            room: Arc::clone(&room),
            early: None,
            asked: Arc::clone(&asked),
        };
        let readers = shards.iter().enumerate().map(told).collect();
        let (sender, mut receiver) = mpsc::channel(64);
        let outlet = Outlet { sender, room: Arc::new(Semaphore::new(1 << 20)), most: 1 << 20 };
        let whole = merge::<Told>(readers, &outlet, limit).await.is_ok();
        drop(outlet);
        let mut keys = Vec::new();
        while let Some(Ok(Some((key, ..)))) = receiver.recv().await {
            keys.push(String::from_utf8_lossy(&key).into_owned());
        }
        let asked = asked.lock().unwrap_or_else(PoisonError::into_inner).clone();
        (keys, whole, asked)
    }

    #[tokio::test]
    async fn who_runs_out_first_is_asked_first_and_the_order_stays() {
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
    async fn a_failure_is_told_in_its_place_and_hides_nothing_before_it() {
        // What has failed came early, before others had said anything.
        let shards: [&[&[&str]]; 2] = [&[&["a", "d"], &["!"]], &[&["b"], &["c"], &["e"]]];
        let (keys, whole, _) = merged_of(&shards, 9, usize::MAX).await;
        assert!(!whole && keys == ["a", "b", "c", "d"], "{keys:?}");
        // Nobody wants to know of it who has enough before.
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
        while let Some(Ok(_)) = stream.next().await {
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
        assert!(matches!(stream.next().await, Some(Ok(_))));
        assert!(matches!(stream.next().await, Some(Err(Error::Closed))));
        assert!(stream.next().await.is_none());

        let (sender, receiver) = mpsc::channel(4);
        let mut stream: Items<Rows> = Items::new(receiver);
        sender.send(Ok(None)).await.unwrap();
        assert!(stream.next().await.is_none(), "this one is whole");
        assert!(stream.next().await.is_none());
    }
}
