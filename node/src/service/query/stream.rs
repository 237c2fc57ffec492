//! Runs a read in time slices, and streams its results as they come. A read needs a *seat*, which
//! is its admission to the node's memory for reads.
//!
//! Invariants: a read holds memory only while it has a seat, apart from frames that a lease covers.
//! A read that loses its seat continues after the last entry that it has sent, so its reader
//! notices only a delay. A frame without a payload tells the reader that the read has moved to the
//! next class of seats, or is waiting for a seat of that class.
//!
//! Seats come in three classes: quick, medium and long. A read moves to a later class as it keeps
//! working. A *lease* accounts for the memory of frames that still wait for the reader.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{code::Code, message::Failure};
use tokio::time::timeout;

use super::page::{Framing, PageBuilder, PageEntry};
use crate::{
    limits,
    service::NodeServices,
    session::{Gone, ReplySink},
    shard::{Class, Lease, ScanError, Seat, TimeSlice},
};

/// How often a read that is waiting for its reader checks whether it may keep its seat.
const SEAT_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The bytes of frames that may wait for the reader without a seat or a lease.
const UNLEASED_BYTES: usize = 16 << 10;

/// A read that the store performs page by page, and that can begin again after any entry.
pub(super) trait PageSource: Send + 'static {
    type Entry: PageEntry;

    /// Reads the next entries. This call blocks.
    fn next(&mut self, time_slice: TimeSlice) -> Vec<Result<Self::Entry, ScanError>>;

    /// Whether the last entry was returned.
    fn is_over(&self) -> bool;
}

/// The class in which a page begins. A read that needs a further page is not quick.
pub(super) const fn class_of(after: Option<&Bytes>) -> Class {
    if after.is_some() { Class::Medium } else { Class::Quick }
}

/// Why a read has ended early.
enum ReadAbort {
    Gone,
    Failed(Failure),
}

impl From<Gone> for ReadAbort {
    fn from(_: Gone) -> Self {
        Self::Gone
    }
}

/// Why a time slice has failed.
enum TimeSliceError {
    Invalid(String),
    Scan(ScanError),
}

/// The state of a read, which moves to the worker thread for each time slice.
struct StreamedRead<R> {
    /// `None` before the first time slice in a seat.
    reading: Option<R>,
    page: PageBuilder,
}

impl<R: PageSource> StreamedRead<R> {
    /// Adds the results of one time slice to the page. If the page has ended, this returns whether
    /// the read has ended too.
    fn advance(
        &mut self,
        begin: &impl Fn(Option<Bytes>) -> Result<R, String>,
        time_slice: TimeSlice,
    ) -> Result<Option<bool>, TimeSliceError> {
        let reading = match &mut self.reading {
            Some(reading) => reading,
            none => none.insert(begin(self.page.after()).map_err(TimeSliceError::Invalid)?),
        };
        let entries = reading.next(time_slice);
        self.page.add(entries, reading.is_over()).map_err(TimeSliceError::Scan)
    }

    /// Drops the state of the read, and gives its seat back.
    fn leave(&mut self, seat: &mut Seat) {
        if self.reading.take().is_some() {
            self.page.rewind::<R::Entry>();
        }
        seat.leave();
    }
}

impl NodeServices {
    /// Streams one page of a read. `begin` starts the read after a key, or returns why the request
    /// is invalid. It runs on a blocking thread, because it compiles the condition.
    pub(super) async fn stream<R: PageSource>(
        &self,
        seat: Seat,
        page: PageBuilder,
        begin: impl Fn(Option<Bytes>) -> Result<R, String> + Send + Sync + 'static,
        mut reply: ReplySink,
    ) {
        let mut seat = seat;
        let mut unsent = self.shards.lease();
        let work = Box::new(StreamedRead { reading: None, page });
        match self.work(work, Arc::new(begin), &mut seat, &mut unsent, &mut reply).await {
            Ok((last, payload)) => reply.send(&last, payload).await,
            Err(ReadAbort::Failed(failure)) => {
                seat.leave();
                reply.fail(failure).await;
            }
            Err(ReadAbort::Gone) => {}
        }
    }

    /// Sends all frames but the last one, and returns that.
    async fn work<R: PageSource>(
        &self,
        mut work: Box<StreamedRead<R>>,
        begin: Arc<impl Fn(Option<Bytes>) -> Result<R, String> + Send + Sync + 'static>,
        seat: &mut Seat,
        unsent: &mut Lease,
        reply: &mut ReplySink,
    ) -> Result<(<R::Entry as PageEntry>::Answer, Bytes), ReadAbort> {
        let mut announced_class = Class::Quick;
        loop {
            if !seat.is_taken() && !seat.try_take() {
                limits::busy("query_bytes");
                announce_class::<R::Entry>(&mut announced_class, seat.class(), reply).await?;
                seat.take()
                    .await
                    .map_err(|why| self.ended(Code::LimitExceeded, why.to_string()))?;
            }

            // Read for one time slice on a worker thread.
            let begin = Arc::clone(&begin);
            let time_slice = seat.run(move |time_slice| {
                let end = work.advance(&*begin, time_slice);
                (work, end)
            });
            let end;
            (work, end) = time_slice
                .await
                .map_err(|error| ReadAbort::Failed(self.replicas.shard_failure(&error)))?;
            let end = end.map_err(|failed| match failed {
                TimeSliceError::Invalid(why) => self.ended(Code::Invalid, why),
                TimeSliceError::Scan(error) => {
                    ReadAbort::Failed(self.replicas.scan_failure(&error))
                }
            })?;

            // A read gives up its seat when its page has ended, or when it may not stay. The lease
            // must cover its unsent frames first.
            let must_leave = end.is_some() || !seat.may_stay();
            // Joined entries are sent at once, because the reader can process a partial frame.
            let is_joined = R::Entry::FRAMING == Framing::Joined;
            let frames = work.page.frames::<R::Entry>(end.is_none() && (is_joined || must_leave));
            let bytes =
                work.page.bytes() + frames.iter().map(|(_, payload)| payload.len()).sum::<usize>();
            let bytes = bytes.saturating_sub(UNLEASED_BYTES);
            if must_leave && unsent.cover(bytes) {
                work.leave(seat);
            }

            // Send the frames. While a slow reader holds them up, keep checking whether the seat
            // must be given up.
            let worked = if end.is_some() { announced_class } else { seat.worked() };
            let mut sending = pin!(async {
                for (answer, payload) in frames {
                    reply.more(&answer, payload).await?;
                }
                announce_class::<R::Entry>(&mut announced_class, worked, reply).await
            });
            loop {
                match timeout(SEAT_CHECK_INTERVAL, &mut sending).await {
                    Ok(sent) => break sent?,
                    Err(_) if seat.is_taken() => seat.waited(SEAT_CHECK_INTERVAL),
                    Err(_) => continue,
                }
                if !seat.may_stay() && unsent.cover(bytes) {
                    work.leave(seat);
                }
            }

            if let Some(complete) = end {
                return Ok(work.page.last::<R::Entry>(complete));
            }
            unsent.cover(work.page.bytes().saturating_sub(UNLEASED_BYTES));
            if must_leave {
                work.leave(seat);
            }
        }
    }

    fn ended(&self, code: Code, detail: String) -> ReadAbort {
        ReadAbort::Failed(self.cx.failure(code, detail))
    }
}

/// Sends a frame without a payload for each class that the read has newly reached. Seats already
/// limit such a read, so it no longer counts against its peer's limit on queries.
async fn announce_class<E: PageEntry>(
    announced_class: &mut Class,
    class: Class,
    reply: &mut ReplySink,
) -> Result<(), Gone> {
    for next in [Class::Medium, Class::Long] {
        if *announced_class < next && next <= class {
            *announced_class = next;
            reply.more(&E::answer(0, false), Bytes::new()).await?;
            reply.release_permit();
        }
    }
    Ok(())
}
