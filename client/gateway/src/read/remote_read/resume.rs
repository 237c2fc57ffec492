//! A streamed response that frees its memory while the client is not reading it.
//!
//! Prometheus opens the streams of all selectors of a query before it reads any. If each stream
//! kept its list of series, the open streams would use up the memory that the next one waits for.
//! So a read is dropped if the client does not ask for its next series, and a new read later
//! continues after the last series that was sent.
//!
//! Invariants: every series is sent once, whole and in order. The time that a stream may stay
//! unread doubles with each new read, so a slow client causes few restarts. The limits on time,
//! series and rows apply to all reads together.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use quorate_influxql::{
    Budget, Error, Governor, Limit,
    source::{Items, Source},
};
use quorate_memory::MutexExt;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::{
    buffer::ResponseBuffer,
    chunks,
    labels::SortKey,
    selector::{SelectorRead, SeriesSelector},
};

/// How long the first read of an answer may stay unread.
const MIN_UNREAD_TIMEOUT: Duration = Duration::from_millis(50);
/// The frames of short series are passed on together, once they have this many bytes.
const PIECE_BYTES: usize = 8 << 10;

/// The progress of a response.
#[derive(Clone, Debug, Default)]
struct ResponsePosition {
    /// The index of the selector, and its last series.
    selector: usize,
    last: Option<SortKey>,
    /// The series and samples so far.
    series: usize,
    samples: usize,
}

/// The frames of some series, with the position after them.
type FrameStream = Items<(Bytes, ResponsePosition)>;

/// A read whose next series has not been requested yet, and the time since which it has waited.
type ParkedRead = Arc<Mutex<Option<(FrameStream, Instant)>>>;

/// Returns whether the client has stopped reading. A read may also be waiting only because other
/// queries are computing.
pub(super) type IsUnread = Arc<dyn Fn() -> bool + Send + Sync>;

/// The state of the response, which outlives its reads.
struct ResumableResponse {
    governor: Governor,
    selectors: Arc<[SeriesSelector]>,
    source: Arc<dyn Source>,
    is_unread: IsUnread,
    position: ResponsePosition,
    deadline: Instant,
    /// How long the present read may wait for the client before it is dropped.
    unread_timeout: Duration,
    parked_read: ParkedRead,
    /// The task that drops a waiting read. It is `None` until the first read has begun.
    watchdog: Option<AbortOnDropHandle<()>>,
}

/// The frames of an answer.
pub(super) fn frames(
    governor: Governor,
    selectors: Arc<[SeriesSelector]>,
    source: Arc<dyn Source>,
    is_unread: IsUnread,
) -> Items<Bytes> {
    // The setting may be too large to add it to a time.
    let timeout = Duration::from_millis(governor.limits().timeout_ms.min(u32::MAX.into()));
    let answer = ResumableResponse {
        governor,
        selectors,
        source,
        is_unread,
        position: ResponsePosition::default(),
        deadline: Instant::now() + timeout,
        unread_timeout: MIN_UNREAD_TIMEOUT / 2,
        parked_read: ParkedRead::default(),
        watchdog: None,
    };
    let next = |mut answer: ResumableResponse| async {
        Ok(answer.next().await?.map(|frame| (frame, answer)))
    };
    stream::try_unfold(answer, next).boxed()
}

impl ResumableResponse {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let most = self.governor.limits().timeout_ms;
        let late = || Error::Limit { limit: Limit::Time, most };

        let parked_read = self.parked_read.locked().take();
        let mut next = None;
        if let Some((mut frames, _)) = parked_read {
            match frames.try_next().await {
                // The read has run out of memory. Drop it and begin a new read, which holds no
                // memory while it waits.
                Err(Error::Limit { limit: Limit::TotalMemory, .. }) => {}
                item => next = Some((item?, frames)),
            }
        }

        let (item, frames) = match next {
            Some(next) => next,
            // The first read has the governor's time limit, whose error says what it waited for.
            None if self.watchdog.is_none() => self.begin().await?,
            None => timeout_at(self.deadline, self.begin()).await.map_err(|_| late())??,
        };

        let Some((bytes, position)) = item else { return Ok(None) };
        let now = Instant::now();
        if now >= self.deadline {
            return Err(late());
        }
        self.position = position;
        *self.parked_read.locked() = Some((frames, now));
        Ok(Some(bytes))
    }

    /// Begins a read at the present position, and waits for its first series.
    async fn begin(&mut self) -> Result<(Option<(Bytes, ResponsePosition)>, FrameStream), Error> {
        let selectors = Arc::clone(&self.selectors);
        let source = Arc::clone(&self.source);
        let position = self.position.clone();

        let mut frames = self.governor.run_repeatable(move |budget| {
            let selectors = Arc::clone(&selectors);
            let source = budget.reading(Arc::clone(&source));
            let read = ResponseRead {
                selectors,
                source,
                budget,
                position: position.clone(),
                selector_read: None,
            };
            // Charge the new read for the series and samples that earlier reads have sent.
            let counted = read.budget.count(position.series, position.samples).err().map(Err);
            let next = |mut read: ResponseRead| async {
                Ok(read.next().await?.map(|frame| (frame, read)))
            };
            stream::iter(counted).chain(stream::try_unfold(read, next))
        });
        let first = frames.try_next().await?;

        self.unread_timeout =
            self.unread_timeout.saturating_mul(2).min(self.deadline - Instant::now());
        let parked_read = Arc::clone(&self.parked_read);
        let is_unread = Arc::clone(&self.is_unread);
        let watchdog =
            tokio::spawn(drop_unread(parked_read, is_unread, self.unread_timeout).boxed());
        self.watchdog = Some(AbortOnDropHandle::new(watchdog));
        Ok((first, frames))
    }
}

/// Drops a read once it has waited for its client for `unread_timeout`.
async fn drop_unread(parked_read: ParkedRead, is_unread: IsUnread, unread_timeout: Duration) {
    loop {
        let since = parked_read.locked().as_ref().map(|(_, since)| *since);
        sleep(unread_timeout.max(MIN_UNREAD_TIMEOUT)).await;
        let unread =
            parked_read.locked().take_if(|(_, still)| Some(*still) == since && is_unread());
        if unread.is_some() {
            return;
        }
    }
}

/// One read of the selectors, from a position on.
struct ResponseRead {
    selectors: Arc<[SeriesSelector]>,
    source: Arc<dyn Source>,
    budget: Budget,
    position: ResponsePosition,
    /// The selector that is being read.
    selector_read: Option<SelectorRead>,
}

impl ResponseRead {
    async fn next(&mut self) -> Result<Option<(Bytes, ResponsePosition)>, Error> {
        let Self { selectors, source, budget, position, selector_read } = self;
        let mut frames = ResponseBuffer::new(budget);
        while frames.as_ref().len() < PIECE_BYTES
            && let Some(selector) = selectors.get(position.selector)
        {
            let reading = match selector_read {
                Some(reading) => reading,
                None => {
                    let after = position.last.clone();
                    selector_read
                        .insert(selector.read(Arc::clone(source), budget.clone(), after).await?)
                }
            };
            let Some((labels, samples)) = reading.next().await? else {
                *selector_read = None;
                position.selector += 1;
                position.last = None;
                continue;
            };

            chunks::append_frames(position.selector, &labels, &samples, budget, &mut frames)
                .await?;
            position.series += 1;
            position.samples += samples.len();
            position.last = Some(labels);
        }

        let has_frames = !frames.as_ref().is_empty();
        Ok(has_frames.then(|| (frames.into_bytes(), position.clone())))
    }
}
