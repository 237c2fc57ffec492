//! Series that earlier requests have brought. They are found again by their labels as the wire has them, which saves more
//! than half of the work of a request: reading, checking and sorting the labels.
//!
//! Invariants: a place is good only in the batch that it was made in, so both are kept together. What is kept for all
//! requests is bounded: a batch that has grown beyond its share is dropped, and another one begins to learn. A request
//! has its batch only until its rows are encoded, so few batches serve many requests. Those wait for one for a moment: each
//! would otherwise learn everything again, for nobody.

use std::{
    sync::{Mutex, PoisonError},
    thread::available_parallelism,
    time::Duration,
};

use quorate_client::Batch;
use quorate_protocol::batch::{ColumnRef, Interner, SeriesRef};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::timeout,
};

/// Bytes of a request from which on its series are learnt. What smaller ones save is less than what they would lose:
/// they share batches with others.
const LEAST: usize = 64 << 10;
/// What a measurement takes in a batch beside its series, in bytes.
const MEASUREMENT: usize = 2 << 10;

/// Where the samples of a series go in a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    /// Its position in the batch.
    pub(super) measurement: usize,
    pub(super) series: SeriesRef,
    pub(super) field: ColumnRef,
}

/// The places of series in one batch, by their labels.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// Bytes that this and its batch may have together; 0 learns nothing.
    most: usize,
    labels: Interner,
    places: Vec<Place>,
    /// The series that was learnt behind the one that was found last.
    next: u32,
}

impl Known {
    pub(super) fn find(&mut self, labels: &[u8]) -> Option<Place> {
        self.next = self.labels.find(labels)?;
        self.take_expected()
    }

    /// The place of the series that probably comes next, and the length of its labels, if this series begins with them: each
    /// scrape of a target has its series in the same order.
    #[inline]
    pub(super) fn expected(&self, series: &[u8]) -> Option<(Place, usize)> {
        let labels = self.labels.string(self.next).filter(|labels| series.starts_with(labels))?;
        Some((*self.places.get(self.next as usize)?, labels.len()))
    }

    /// The place of the series that was expected, which has come.
    pub(super) fn take_expected(&mut self) -> Option<Place> {
        self.next += 1;
        self.places.get(self.next as usize - 1).copied()
    }

    pub(super) fn learn(&mut self, labels: &[u8], place: Place) {
        if self.most > 0 && self.labels.intern(labels).1 {
            self.places.push(place);
        }
    }

    #[cfg(test)]
    pub(super) const fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Whether this and its batch, which has no rows, are small enough to be used again.
    pub(super) fn fits(&self, batch: &Batch) -> bool {
        let own = self.labels.approximate_bytes() + size_of::<Place>() * self.places.len();
        let all = own + batch.approximate_bytes() + MEASUREMENT * batch.measurements().len();
        self.most > 0 && all <= self.most
    }

    /// One that begins to learn, if this one learns.
    pub(super) fn anew(&self) -> Self {
        Self { most: self.most, ..Self::default() }
    }
}

/// A batch without rows, and the series that it knows.
#[derive(Debug, Default)]
pub(super) struct Learnt {
    pub(super) batch: Batch,
    pub(super) known: Known,
}

/// What is kept between requests.
#[derive(Debug)]
pub(crate) struct KnownSeries {
    /// Bytes of each batch.
    share: usize,
    kept: Mutex<Vec<Learnt>>,
    turns: Semaphore,
}

impl KnownSeries {
    /// So many batches, with so many bytes together. 0 batches: as many as keep the processors busy.
    pub(crate) fn new(bytes: u32, batches: u16) -> Self {
        let batches = match batches {
            0 => available_parallelism().map_or(1, |cores| cores.get() / 2).clamp(1, 4),
            batches => usize::from(batches),
        };
        Self {
            share: bytes as usize / batches,
            kept: Mutex::default(),
            turns: Semaphore::new(batches),
        }
    }

    /// The right to [`Self::take`] a batch, for a request of so many bytes. None if it has to do without.
    pub(super) async fn turn(&self, bytes: usize, wait: Duration) -> Option<SemaphorePermit<'_>> {
        if bytes < LEAST || self.share == 0 {
            return None;
        }
        timeout(wait, self.turns.acquire()).await.ok()?.ok()
    }

    /// A batch that was kept, or one that begins to learn.
    pub(super) fn take(&self) -> Learnt {
        let kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner).pop();
        kept.unwrap_or_else(|| Learnt {
            known: Known { most: self.share, ..Known::default() },
            ..Learnt::default()
        })
    }

    /// Keeps what a request has learnt in its turn, if there is room.
    pub(super) fn keep(&self, learnt: Learnt) {
        if learnt.known.fits(&learnt.batch) {
            self.kept.lock().unwrap_or_else(PoisonError::into_inner).push(learnt);
        }
    }
}
