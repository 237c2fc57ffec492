//! Admission control for reads. A read needs a *seat*, which is a reservation of the minimum memory
//! that it needs.
//!
//! The cost of a read is not known in advance, so seats come in three [`Class`]es, and a read moves
//! to a higher class as it works, as in a multilevel feedback queue. If the next class is full and
//! another read waits for its seat, the read drops its state and waits. It then begins again after
//! the last series that it has sent.
//!
//! Invariants: a read never waits for a read of a higher class to end. Each class serves its reads
//! in order of arrival. A seat stays taken until the thread that works for it has stopped. A read
//! is refused only for the memory that its request needs, and never for the shape of the stored
//! data, because everything that was acknowledged must remain readable.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread::available_parallelism,
    time::Duration,
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::memory::Lease;
use crate::{ShardStore, StoreState, error::ShardError, request::time_slice::TimeSlice};

/// The working time after which a read leaves the class `Quick`, and the class `Medium`.
const QUICK_WORK_LIMIT: Duration = Duration::from_millis(25);
const MEDIUM_WORK_LIMIT: Duration = Duration::from_millis(500);
/// A read stays quick for this many time slices in any case, because its first one may have to open
/// the shard.
const QUICK_TIME_SLICES: u32 = 3;
/// How long a client may leave its results unread while other reads wait for its seat.
const MAX_CLIENT_IDLE: Duration = Duration::from_secs(1);
/// Seats are counted in units of this many bytes.
const UNIT_BYTES: usize = 1 << 10;

/// How much work a read has taken so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Class {
    /// The read has done little work.
    Quick,
    /// The read is no longer quick.
    Medium,
    /// The read has worked for a long time.
    Long,
}

/// The seats of all classes.
pub(super) struct ReadAdmission {
    by_class: [ClassSeats; 3],
    /// The capacity of each class, in units of [`UNIT_BYTES`].
    units_per_class: usize,
    /// Limits the threads of reads that are not quick. There are more of them than CPU cores,
    /// because some wait for the disk.
    threads: Arc<Semaphore>,
}

/// The seats of one class.
struct ClassSeats {
    free: Arc<Semaphore>,
    /// The number of reads that wait for a seat.
    waiting: AtomicUsize,
}

impl ReadAdmission {
    /// Creates the seats, with `bytes` of memory for each class.
    pub(super) fn new(bytes: usize) -> Self {
        let units = (bytes / UNIT_BYTES).clamp(1, u32::MAX as usize >> 3);
        let class_seats =
            |()| ClassSeats { free: Arc::new(Semaphore::new(units)), waiting: AtomicUsize::new(0) };
        let threads = Arc::new(Semaphore::new(2 * available_parallelism().map_or(1, usize::from)));
        Self { by_class: [(); 3].map(class_seats), units_per_class: units, threads }
    }

    pub(super) fn taken_bytes(&self) -> usize {
        self.by_class
            .iter()
            .map(|class_seats| {
                (self.units_per_class - class_seats.free.available_permits()) * UNIT_BYTES
            })
            .sum()
    }
}

/// Counts a read as waiting, until it is dropped.
struct WaitingReadGuard<'a>(&'a AtomicUsize);

impl Drop for WaitingReadGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// A request needs more memory than all reads together have.
#[derive(Debug, thiserror::Error)]
#[error(
    "the read needs {} MiB on this node, and `limits.query_bytes` is {} MiB; help: use a smaller condition, fewer regular expressions \
     or fewer fields{}",
    need.div_ceil(1 << 20), limit >> 20, quorate_memory::advice()
)]
pub struct TooLarge {
    need: usize,
    limit: usize,
}

/// A seat that is taken.
struct ReadReservation {
    class: Class,
    bytes: usize,
    _units: Option<OwnedSemaphorePermit>,
    /// The memory that the read needs beyond the capacity of its whole class.
    _excess: Lease,
}

/// The admission state of one read: the memory that it needs, the work that it has done, and its
/// seat if it has one.
pub struct Seat {
    store: Arc<StoreState>,
    /// The bytes that the read was expected to need.
    expected_bytes: usize,
    /// The additional bytes that it has turned out to need. They are capped, so that they never
    /// raise the sum above the memory of all reads.
    extra_bytes: usize,
    /// The lowest class in which the read may take a seat.
    min_class: Class,
    /// The time that the read has worked, or has kept its seat while it waited for its client.
    work: Duration,
    /// The number of time slices (turns on a blocking thread) that the read has had.
    time_slices: u32,
    /// How long the read has waited for its client since its last time slice.
    idle: Duration,
    taken: Option<Arc<ReadReservation>>,
}

impl ShardStore {
    /// The bytes of all seats that are taken.
    #[doc(hidden)]
    #[must_use]
    pub fn seated_bytes(&self) -> usize {
        self.inner.reads().seats.taken_bytes()
    }

    /// Prepares the admission of a read with pages of `page_bytes`, whose condition and answers
    /// take `more_bytes`. It has no seat yet.
    pub fn seat(&self, min_class: Class, page_bytes: usize, more_bytes: usize) -> Seat {
        Seat {
            store: Arc::clone(&self.inner),
            expected_bytes: self.inner.reads().read_bytes(page_bytes).saturating_add(more_bytes),
            extra_bytes: 0,
            min_class,
            work: Duration::ZERO,
            time_slices: 0,
            idle: Duration::ZERO,
            taken: None,
        }
    }
}

impl Seat {
    /// The class that the read has reached by its work.
    pub fn worked(&self) -> Class {
        match self.work {
            work if work < QUICK_WORK_LIMIT || self.time_slices < QUICK_TIME_SLICES => Class::Quick,
            work if work < MEDIUM_WORK_LIMIT => Class::Medium,
            _ => Class::Long,
        }
    }

    /// The class in which the read would wait.
    pub fn class(&self) -> Class {
        self.worked().max(self.min_class)
    }

    /// Whether the read has been admitted.
    pub const fn is_taken(&self) -> bool {
        self.taken.is_some()
    }

    /// Takes a seat of the read's class or a higher one, if one is free.
    pub fn try_take(&mut self) -> bool {
        let min_class = self.class();
        let bytes = self.expected_bytes.saturating_add(self.extra_bytes);
        let classes = [Class::Quick, Class::Medium, Class::Long].into_iter();
        let free = |class| {
            let free = Arc::clone(&self.class_seats(class).free);
            Some((class, free.try_acquire_many_owned(self.units()).ok()?))
        };
        let fits = bytes <= self.store.reads().total;
        let found = classes.filter(|class| fits && *class >= min_class).find_map(free);
        found.map(|(class, units)| self.occupy(class, Some(units))).is_some()
    }

    /// Waits for a seat. The read must hold no memory meanwhile.
    pub async fn take(&mut self) -> Result<(), TooLarge> {
        let need = self.expected_bytes.saturating_add(self.extra_bytes);
        let limit = self.store.reads().total;
        if need > limit {
            return Err(TooLarge { need, limit });
        }
        self.leave();
        if !self.try_take() {
            let class = self.class();
            let class_seats = self.class_seats(self.class());
            class_seats.waiting.fetch_add(1, Relaxed);
            let waiting = WaitingReadGuard(&class_seats.waiting);
            // The semaphore is never closed.
            let units = Arc::clone(&class_seats.free).acquire_many_owned(self.units()).await.ok();
            drop(waiting);
            self.occupy(class, units);
        }
        Ok(())
    }

    /// Gives the seat back.
    pub fn leave(&mut self) {
        self.taken = None;
    }

    /// Whether another read waits for a seat of the same class.
    pub(crate) fn is_awaited(&self) -> bool {
        self.taken
            .as_ref()
            .is_some_and(|taken| self.class_seats(taken.class).waiting.load(Relaxed) > 0)
    }

    /// Moves the read to the class and size of seat that it needs by now. Returns false if it must
    /// drop its state and leave instead.
    pub fn may_stay(&mut self) -> bool {
        let Some(ReadReservation { class, bytes, .. }) = self.taken.as_deref() else {
            return false;
        };
        let is_low = *class < self.class();
        let is_small = *class < self.min_class || *bytes < self.expected_bytes + self.extra_bytes;
        if self.idle >= MAX_CLIENT_IDLE && self.is_awaited() {
            return false;
        }

        // The read stays if its seat still fits, or if a fitting one is free. It may also keep a
        // seat of too low a class while no other read waits for it.
        (!is_low && !is_small) || self.try_take() || (!is_small && !self.is_awaited())
    }

    /// Counts time in which the read has kept its seat and waited for its client.
    pub fn waited(&mut self, time: Duration) {
        self.work += time;
        self.idle += time;
        self.time_slices = self.time_slices.max(QUICK_TIME_SLICES);
    }

    /// Works for one time slice on a blocking thread. Dropping the future ends the time slice.
    pub async fn run<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(TimeSlice) -> T + Send + 'static,
    ) -> Result<T, ShardError> {
        let thread = match self.worked() {
            Class::Quick => None,
            _ => Arc::clone(&self.store.reads().seats.threads).acquire_owned().await.ok(),
        };

        let (caller, _guard) = TimeSlice::until_dropped();
        let held = (self.taken.clone(), thread);
        let time_slice = move || {
            let time_slice = caller.timed();
            let result = work(time_slice.clone());
            (result, time_slice.work(), time_slice.overdraft(), held)
        };

        let (result, work, overdraft, _) = self.store.run_read(time_slice).await?;

        self.work += work;
        self.time_slices = self.time_slices.saturating_add(1);
        self.idle = Duration::ZERO;

        // The overdraft is memory that the read had to take although none was spare. Its next seat
        // must cover that.
        if overdraft > self.extra_bytes {
            // Ask for twice as much, so that a read that keeps growing does not restart again and
            // again.
            let headroom = self.store.reads().total.saturating_sub(self.expected_bytes);
            self.extra_bytes = (2 * overdraft).min(headroom);
            if overdraft > headroom {
                // The read takes all seats of one class, so only one such read works at a time, and
                // cheap reads overtake it.
                self.min_class = Class::Long;
            }
        }

        Ok(result)
    }

    fn class_seats(&self, class: Class) -> &ClassSeats {
        &self.store.reads().seats.by_class[class as usize]
    }

    /// The units of the read's seat. A very large read takes all of its class.
    fn units(&self) -> u32 {
        let units = self.expected_bytes.saturating_add(self.extra_bytes).div_ceil(UNIT_BYTES);
        u32::try_from(units.min(self.store.reads().seats.units_per_class)).unwrap_or(u32::MAX)
    }

    fn occupy(&mut self, class: Class, units: Option<OwnedSemaphorePermit>) {
        let bytes = self.expected_bytes + self.extra_bytes;
        let mut excess = self.store.reads().lease();
        // A read that is larger than its whole class leases the difference. `extra_bytes` is left
        // out, because the read's own leases count it already.
        excess.hold(self.expected_bytes.saturating_sub(self.units() as usize * UNIT_BYTES));
        self.taken =
            Some(Arc::new(ReadReservation { class, bytes, _units: units, _excess: excess }));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;

    use super::*;
    use crate::tests::support::*;

    /// A store with one seat in each class.
    fn small(dir: &std::path::Path) -> ShardStore {
        let store = open(tiny(), dir);
        store.limit_reads(9 << 20);
        store
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_has_worked_long_leaves_its_seat_to_a_new_one() {
        let dir = scratch();
        let store = small(dir.path());
        let mut seats = [(); 3].map(|()| store.seat(Class::Quick, 4096, 0));
        for seat in &mut seats {
            assert!(seat.try_take());
            seat.waited(MEDIUM_WORK_LIMIT);
        }
        assert!(seats.iter_mut().all(Seat::may_stay), "nobody waits");
        let mut new = store.seat(Class::Quick, 4096, 0);
        let mut waiting = pin!(new.take());
        assert!(poll!(&mut waiting).is_pending());
        assert_eq!(seats.each_mut().map(Seat::may_stay), [false, true, true]);
        seats[0].leave();
        assert!(poll!(&mut waiting).is_ready());
        assert!(poll!(pin!(seats[0].take())).is_pending(), "it waits for the long read");
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_overdraws_waits_for_a_larger_seat_and_only_a_large_request_is_refused() {
        let dir = scratch();
        let store = small(dir.path());
        let mut seat = store.seat(Class::Quick, 4096, 0);
        let mut others = [Class::Medium, Class::Long].map(|class| store.seat(class, 4096, 0));
        assert!(others.iter_mut().all(Seat::try_take));
        seat.take().await.unwrap();
        seat.run(|time_slice| time_slice.overdraw(5 << 20)).await.unwrap();
        assert!(!seat.may_stay());
        seat.take().await.unwrap();
        seat.run(|time_slice| time_slice.overdraw(6 << 20)).await.unwrap();
        assert!(seat.may_stay());

        seat.run(|time_slice| time_slice.overdraw(90 << 20)).await.unwrap();
        assert!(!seat.may_stay());
        assert!(poll!(pin!(seat.take())).is_pending(), "it waits for the other long read");
        drop(others);
        seat.take().await.unwrap();
        seat.run(|time_slice| time_slice.overdraw(95 << 20)).await.unwrap();
        assert!(seat.may_stay() && store.seat(Class::Quick, 4096, 0).try_take());
        assert!(!store.seat(Class::Long, 4096, 0).try_take());

        let error = store.seat(Class::Long, 4096, 9 << 20).take().await.unwrap_err().to_string();
        assert!(error.contains("`limits.query_bytes` is 9 MiB"), "{error}");
    }
}
