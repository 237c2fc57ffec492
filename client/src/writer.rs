//! A [`Writer`] collects single points from many tasks into batches, and gives each task the result
//! of its own point.
//!
//! Invariants: every push gets exactly one result. Until then, the point takes a share of the
//! writer's memory budget. If one task pushes two points with the same series and time, the later
//! point wins. Nothing is awaited while the writer's state is locked.

// Reading order: `key` groups points, `shard_queue` decides when a batch is sent, and `state` keeps
// the order between shard queues. `open` holds batches back, `send` writes them, and `spooled` does
// so with a spool. `close` ends a writer.

#[cfg(feature = "recorder")]
mod background;
mod close;
mod key;
mod open;
mod send;
mod shard_queue;
mod span;
mod spooled;
mod state;
mod stats;
mod writable;

use std::{
    borrow::Cow,
    fmt,
    pin::Pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

pub use crate::config::writer::WriterConfig;
pub(crate) use close::WriterRegistry;
use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::Batch,
    boxed,
    code::Code,
    hash::series_hash,
    id::Version,
    point::{Point, Value},
};
pub use stats::WriterStats;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Instant, timeout_at},
};
use tokio_util::sync::DropGuard;
use tracing::Instrument;
pub use writable::Writable;

use self::{
    open::{SendDelayGuard, linger, open},
    send::{BatchedPoints, PendingPush},
    shard_queue::ShardQueue,
    spooled::ClusterStall,
    state::{BatchSendJob, ShardQueues},
    stats::WriterCounters,
};
use crate::{
    admin::PolicyOptions,
    config::WriteOptions,
    core::ClientCore,
    error::{Explanation, PushError, RowId, SpoolError},
    spool::{Spool, SpoolOwner, SpoolReplay, SpoolStats, SpoolStore},
    write::target::TargetDatabase,
};

/// Memory that a point takes in addition to its own bytes: its row, its result channel and its
/// permit.
const POINT_OVERHEAD_BYTES: usize = 256;

/// Collects single points from any number of tasks into batches. Clones share the batches and the
/// memory budget.
///
/// ```no_run
/// use std::time::SystemTime;
///
/// use quorate_client::{Client, ToPoint};
///
/// #[derive(ToPoint)]
/// struct Reading {
///     #[point(tag)]
///     room: &'static str,
///     celsius: f64,
///     #[point(time)] // Without such a field, the writer uses the time of the call.
///     at: SystemTime,
/// }
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let writer = client.writer("metrics", client.writer_config());
/// // Returns when the point has reached its consistency level.
/// writer.write(&Reading { room: "hall", celsius: 20.5, at: SystemTime::now() }).await?;
/// writer.finish().await?;
/// # Ok(())
/// # }
/// ```
///
/// If the last clone is dropped, pushed points are still written, and they keep the client alive
/// until then. [`Client::close`](crate::Client::close) also waits for them. A [spool](crate::spool)
/// is then no longer sent, so keep a spooled writer until you close it or its client.
#[derive(Clone)]
pub struct Writer {
    shared: Arc<SharedWriterState>,
    /// Counts the clones. The count of `shared` cannot, because it includes the batches in flight.
    #[cfg(feature = "blocking")]
    clones: Arc<()>,
}

/// The result of a successful push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pushed {
    /// The point reached its level, with this version.
    Written(Version),
    /// The point is synced in the writer's [spool](crate::spool), which will send it to the cluster
    /// with this version. If the clock turns out to have been too far ahead, the point gets a lower
    /// version instead.
    Spooled(Version),
    /// The point was older than its policy's retention, and was dropped.
    Dropped,
}

/// A future for the result of a pushed point. Dropping it does not cancel the write.
///
/// # Cancel safety
/// Cancel safe. If a wait for `&mut pending` is cancelled, a later one gets the result.
#[derive(Debug)]
#[must_use = "await this to learn the result of the push"]
pub struct Pending(oneshot::Receiver<Result<Pushed, PushError>>);

impl Future for Pending {
    type Output = Result<Pushed, PushError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = ready!(Pin::new(&mut self.0).poll(context));
        // Only a runtime that has stopped drops a push without an outcome.
        Poll::Ready(outcome.unwrap_or_else(|_| Err(PushError::runtime_stopped())))
    }
}

/// The state that all handles and all batches of a writer share.
struct SharedWriterState {
    core: Arc<ClientCore>,
    /// Keeps the background tasks of the client running.
    _alive: Arc<DropGuard>,
    target: Arc<TargetDatabase>,
    config: WriterConfig,
    /// The memory budget, with one permit for each byte of points that the writer can still accept.
    budget: Arc<Semaphore>,
    state: Mutex<ShardQueues>,
    counters: WriterCounters,
    closed_at: OnceLock<Instant>,
    /// The spool, if the writer has one.
    store: Option<Arc<SpoolStore>>,
    stall: ClusterStall,
    runtime: Handle,
    /// Set when `runtime` has dropped a task of this writer. That runtime need not be the client's.
    has_lost_runtime: AtomicBool,
}

impl WriterRegistry {
    /// Creates a writer. With `create`, the writer creates its database if the cluster lacks it.
    pub(crate) fn open(
        &self,
        database: String,
        create: Option<PolicyOptions>,
        config: WriterConfig,
    ) -> Writer {
        self.start(Arc::new(TargetDatabase::new(&self.core, database, create)), config, None)
    }

    /// Creates a writer with a spool, and starts to send the points that the spool already has.
    pub(crate) fn open_spooled(
        &self,
        database: String,
        spool: Spool,
    ) -> Result<Writer, SpoolError> {
        let core = &self.core;
        let cluster = core.pool.dialer().identity().cluster;
        let owner = SpoolOwner { cluster, database: database.clone() };
        let (store, recovered) = SpoolStore::open(&spool, &owner, core.env.entropy.next_u64())?;
        let store = store.attach(core, &recovered);
        let config = spool.writer;
        let options =
            WriteOptions { retry_for: Duration::ZERO, history_bytes: 0, ..config.options.clone() };
        let target = Arc::new(TargetDatabase::new(core, database, spool.create_database));
        core.spawn_cold(
            SpoolReplay::new(Arc::clone(&target), options, Arc::clone(&store), recovered).run(),
        );
        Ok(self.start(target, config, Some(store)))
    }

    fn start(
        &self,
        target: Arc<TargetDatabase>,
        config: WriterConfig,
        store: Option<Arc<SpoolStore>>,
    ) -> Writer {
        let config = config.bounded();
        let budget = config.budget_bytes.clamp(1, Semaphore::MAX_PERMITS);
        let shared = Arc::new(SharedWriterState {
            core: Arc::clone(&self.core),
            _alive: Arc::clone(&self.alive),
            target,
            config,
            budget: Arc::new(Semaphore::new(budget)),
            state: Mutex::default(),
            counters: WriterCounters::default(),
            closed_at: OnceLock::new(),
            store,
            stall: ClusterStall::new(),
            runtime: Handle::current(),
            has_lost_runtime: AtomicBool::new(false),
        });
        self.add(&shared);
        Writer::new(shared)
    }
}

impl Writer {
    fn new(shared: Arc<SharedWriterState>) -> Self {
        Self {
            shared,
            #[cfg(feature = "blocking")]
            clones: Arc::default(),
        }
    }

    /// Whether dropping this handle would stop the sending of a spool.
    #[cfg(feature = "blocking")]
    pub(crate) fn is_last_of_spool(&self) -> bool {
        self.shared.store.is_some() && Arc::strong_count(&self.clones) == 1
    }

    /// Queues a point, or a value that converts into one, and returns a [`Pending`] for its result.
    /// Waits only if the memory budget is full.
    ///
    /// # Errors
    /// [`Code::Invalid`] if the value is not a valid point. [`Code::Busy`] if the budget stays full
    /// for the write `timeout`. [`Code::ShuttingDown`] after [`Self::close`], or if the runtime of
    /// the writer or its client has stopped.
    ///
    /// # Cancel safety
    /// Cancel safe. If the call is cancelled, the point is not written.
    pub async fn push<Via>(&self, value: &impl Writable<Via>) -> Result<Pending, PushError> {
        let point = &*self.point(value)?;
        let begun = Instant::now();
        let deadline = begun + self.shared.config.options.timeout;
        let cost = self.shared.budget_cost(point);
        self.shared.make_room(cost);
        let budget = Arc::clone(&self.shared.budget);
        match timeout_at(deadline, budget.acquire_many_owned(cost)).await {
            Ok(Ok(share)) => self.shared.add(point, begun, share),
            Ok(Err(_)) => Err(self.shared.closed()),
            Err(_) => Err(full()),
        }
    }

    /// Queues a point without waiting, and returns a [`Pending`] for its result. Unlike
    /// [`Self::push`], it fails at once if the memory budget is full.
    ///
    /// # Errors
    /// As [`Self::push`].
    pub fn try_push<Via>(&self, value: &impl Writable<Via>) -> Result<Pending, PushError> {
        use tokio::sync::TryAcquireError;
        let point = &*self.point(value)?;
        let cost = self.shared.budget_cost(point);
        self.shared.make_room(cost);
        let budget = Arc::clone(&self.shared.budget);
        match budget.try_acquire_many_owned(cost) {
            Ok(share) => self.shared.add(point, Instant::now(), share),
            Err(TryAcquireError::Closed) => Err(self.shared.closed()),
            Err(TryAcquireError::NoPermits) => Err(full()),
        }
    }

    /// Writes a point, or a value that converts into one, and waits for its result.
    ///
    /// # Errors
    /// As [`Self::push`], or the reason why the point did not reach its consistency level.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the point may still be written. To know which, call [`Self::push`]
    /// and keep its [`Pending`].
    pub async fn write<Via>(&self, value: &impl Writable<Via>) -> Result<Pushed, PushError> {
        self.push(value).await?.await
    }

    pub(crate) fn point<'a, Via>(
        &self,
        value: &'a impl Writable<Via>,
    ) -> Result<Cow<'a, Point>, PushError> {
        let point = value.writable_point(|| self.stamp());
        if point.is_err() {
            self.shared.counters.invalid.fetch_add(1, Ordering::Relaxed);
        }
        point.map_err(|error| PushError::definite(Code::Invalid, &error))
    }

    /// The timestamp for a point that has none, in nanoseconds since the Unix epoch.
    pub(crate) fn stamp(&self) -> i64 {
        self.shared.core.stamp()
    }

    /// Sends all queued points, and waits until every point pushed so far has a result.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait, and the points are still sent.
    #[boxed]
    pub async fn flush(&self) {
        let ends = self.shared.state.locked().ends();
        self.shared.send_all();
        for end in ends {
            end.cancelled().await;
        }
    }

    /// Counts of points and batches since the writer was created.
    #[must_use]
    pub fn stats(&self) -> WriterStats {
        self.shared.counters.snapshot()
    }

    /// Statistics of the writer's spool. All counts are zero for a writer without a spool.
    #[must_use]
    pub fn spool(&self) -> SpoolStats {
        self.shared.store.as_ref().map(|store| store.stats()).unwrap_or_default()
    }

    /// Memory, in bytes, of points without a result.
    #[must_use]
    pub fn waiting_bytes(&self) -> usize {
        self.shared.config.budget_bytes.saturating_sub(self.shared.budget.available_permits())
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let database = &self.shared.target.database;
        f.debug_struct("Writer").field("database", database).finish_non_exhaustive()
    }
}

impl SharedWriterState {
    /// A point's share of the budget. It never exceeds the whole budget, so that a huge point does
    /// not wait forever.
    fn budget_cost(&self, point: &Point) -> u32 {
        let value = |value: &Value| match value {
            Value::String(text) => text.len(),
            _ => size_of::<u64>(),
        };
        let fields = point.fields().iter().map(|(name, of)| name.len() + value(of));
        let bytes = POINT_OVERHEAD_BYTES + point.key().len() + fields.sum::<usize>();
        let all = self.config.budget_bytes.clamp(1, Semaphore::MAX_PERMITS);
        u32::try_from(bytes.min(all)).unwrap_or(u32::MAX)
    }

    /// Ends the linger time of all batches.
    fn send_all(self: &Arc<Self>) {
        let jobs = self.state.locked().send_all(self);
        self.start(jobs);
    }

    /// Stops holding batches back if half of the budget is in use, or less than `needed` is free.
    /// Otherwise a push could wait for memory that only the end of a long linger time releases.
    fn make_room(self: &Arc<Self>, needed: u32) {
        let wanted = (self.config.budget_bytes / 2).max(needed as usize);
        if !self.config.linger.is_zero() && self.budget.available_permits() < wanted {
            self.send_all();
        }
    }

    fn add(
        self: &Arc<Self>,
        point: &Point,
        begun: Instant,
        share: OwnedSemaphorePermit,
    ) -> Result<Pending, PushError> {
        let hash = series_hash(point.key());
        let policy = self.config.options.retention_policy.as_deref();
        let (done, outcome) = oneshot::channel();
        let mut state = self.state.locked();
        if state.closed || self.core.has_lost_runtime() {
            return Err(self.closed());
        }
        // Read the map under the lock, so that a later push never uses an older map than an earlier
        // push.
        let key = state.key(&self.core.topology.map(), &self.target.database, policy, point, hash);
        let new = || {
            let ticket = self.core.versions.begin_batch(&self.target.database);
            BatchedPoints::new(Batch::new(), ticket, begun)
        };
        let (points, number) = state.fill(key, new);
        points.span.link_to_caller();
        let (measurement, row) = points.batch.push_row(point);
        let row = RowId { measurement: measurement as u32, row };
        points.pushes.push(PendingPush { row, time: point.time(), done, share });

        state.filled(key, self.config.max_rows);
        let jobs = state.send(self, key);
        let must_open = state.must_open();
        // A new batch that could not be sent at once needs a timer.
        let waiting = number.filter(|number| state.is_filling(key, *number));
        let waiting = waiting.and_then(|number| Some((number, state.end(key, number)?)));
        drop(state);

        self.start(jobs);
        self.make_room(0);
        if must_open {
            self.spawn(open(SendDelayGuard::new(self)));
        }
        if let Some((number, end)) = waiting {
            self.spawn(linger(SendDelayGuard::new(self), key, number, end));
        }
        WriterCounters::add(&self.counters.pushed, "quorate_client_writer_points_total", 1);
        Ok(Pending(outcome))
    }

    /// The error for a push into a writer that takes no more points.
    fn closed(&self) -> PushError {
        if self.has_lost_runtime.load(Ordering::Acquire) || self.core.has_lost_runtime() {
            return PushError::without_runtime();
        }
        PushError::closed()
    }

    /// Closes the writer and gives up all waiting points, because no batch can be sent any more.
    /// `lost` is the number of further points to count as given up, from a batch that the caller
    /// was sending.
    fn give_up(&self, lost: usize) {
        self.has_lost_runtime.store(true, Ordering::Release);
        self.budget.close();
        let mut shard_queues = self.state.locked().give_up();
        let waiting = shard_queues
            .values_mut()
            .flat_map(ShardQueue::waiting)
            .map(|points| points.pushes.len());
        let points = (lost + waiting.sum::<usize>()) as u64;
        drop(shard_queues);
        if points > 0 {
            self.count_given_up(points);
        }
    }

    /// Counts points that have no outcome because a runtime has stopped.
    fn count_given_up(&self, points: u64) {
        self.core.note_loss();
        let stats = self.counters.snapshot();
        let name = "quorate_client_writer_given_up_points_total";
        if WriterCounters::add(&self.counters.given_up, name, points) == 0 {
            // Every batch in flight gets here, but only the first logs the warning.
            let points = stats.in_flight();
            tracing::warn!(
                points,
                db = self.target.database,
                "the runtime stopped before a writer's points were confirmed or failed; await Writer::close before stopping the runtime"
            );
        }
    }

    /// Spawns a task per batch. The caller must not hold the state lock: a stopped runtime drops
    /// the task at once, and dropping it takes that lock.
    fn start(&self, jobs: Vec<BatchSendJob>) {
        for (slot, points) in jobs {
            let span = points.span.span();
            match &self.store {
                Some(store) => {
                    self.spawn(spooled::send(slot, points, Arc::clone(store)).instrument(span))
                }
                None => self.spawn(send::send(slot, points).instrument(span)),
            }
        }
    }

    /// The writer's tasks belong to the client, so that closing it waits for them.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.core.tasks.spawn_on(work.boxed(), &self.runtime);
    }
}

impl Drop for SharedWriterState {
    fn drop(&mut self) {
        if let Some(store) = &self.store {
            store.stop();
        }
    }
}

fn full() -> PushError {
    let detail =
        Explanation::with_remedy("the writer's budget is full", "wait or raise budget_bytes");
    PushError::definite(Code::Busy, detail)
}
