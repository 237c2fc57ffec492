//! Puts single points from many tasks into batches, and tells each task the outcome of its own point.
//!
//! Reading order: [`Writer`] here, its [`WriterConfig`]; `key` says with which others a point travels, `lane`
//! which batch of those goes when, `state` keeps the order between them, `open` waits, `send` brings a batch to its
//! end, and `spooled` does where there is a folder for what the cluster does not take ([`crate::spool`]); `close` ends
//! a writer. Invariants: every push gets exactly one outcome; memory is bounded by the budget, a share of which each
//! point holds until then; of two pushes of one series and time that one task makes one after the other, the later
//! wins; nothing is awaited under the lock.

mod close;
mod config;
#[cfg(feature = "recorder")]
mod feed;
mod key;
mod lane;
mod open;
mod send;
mod spooled;
mod state;
mod stats;
mod writable;

use std::{
    borrow::Cow,
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    task::{Context, Poll, ready},
    time::Duration,
};

pub(crate) use close::Writers;
pub use config::WriterConfig;
use quorate_protocol::{
    batch::Batch,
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
pub use writable::Writable;

use self::{
    lane::Lane,
    open::{Opening, linger, open},
    send::{Points, Push},
    spooled::Stall,
    state::{Job, Lanes},
    stats::Counters,
};
#[doc(hidden)]
pub use crate::error::{GivenUp, PushError};
use crate::{
    admin::PolicyOptions,
    config::WriteOptions,
    core::Core,
    error::{RowId, SpoolError},
    spool::{Drain, Owner, Spool, SpoolStats, Store},
    write::target::Target,
};

/// What a point takes in memory beside its own bytes: its rows, its outcome, its share of the budget.
const OVERHEAD: usize = 256;

/// Takes points from any number of tasks; clones share everything. When the last clone is dropped, the points
/// that were pushed are still written, and the client stays alive until then. [`Client::close`](crate::Client::close)
/// waits for them too.
#[derive(Clone)]
pub struct Writer {
    shared: Arc<Shared>,
}

/// The result of a successful push.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pushed {
    /// The point reached its level, with this version.
    Written(Version),
    /// It is synced in the folder of a [`Client::spooled_writer`](crate::Client::spooled_writer), and goes to the
    /// cluster from there, under this version.
    Spooled(Version),
    /// The point was older than its policy's retention, and was dropped.
    Dropped,
}

/// The result of a push, to be awaited. Dropping it does not cancel the push.
#[derive(Debug)]
#[must_use = "the outcome of a push is told here only"]
pub struct Pending(oneshot::Receiver<Result<Pushed, PushError>>);

impl Future for Pending {
    type Output = Result<Pushed, PushError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = ready!(Pin::new(&mut self.0).poll(context));
        // Only a runtime that has stopped drops a push without an outcome.
        Poll::Ready(outcome.unwrap_or_else(|_| Err(PushError::runtime_stopped())))
    }
}

/// What all handles and all batches of a writer share.
struct Shared {
    core: Arc<Core>,
    /// Keeps the background tasks of the client running.
    _alive: Arc<DropGuard>,
    target: Arc<Target>,
    config: WriterConfig,
    /// Bytes of points that may still be taken in.
    budget: Arc<Semaphore>,
    state: Mutex<Lanes>,
    counters: Counters,
    closed_at: OnceLock<Instant>,
    /// Where points go that the cluster does not take, if there is such a place.
    store: Option<Arc<Store>>,
    stall: Stall,
    runtime: Handle,
}

impl Writers {
    /// Creates a writer. With `create`, the writer creates its database if the cluster lacks it.
    pub(crate) fn open(
        &self,
        database: String,
        create: Option<PolicyOptions>,
        config: WriterConfig,
    ) -> Writer {
        self.start(Arc::new(Target::new(&self.core, database, create)), config, None)
    }

    /// Creates a writer with a spool, and starts to send the points that the spool already has.
    pub(crate) fn open_spooled(
        &self,
        database: String,
        spool: Spool,
    ) -> Result<Writer, SpoolError> {
        let core = &self.core;
        let cluster = core.pool.dialer().identity().cluster;
        let owner = Owner { cluster, database: database.clone() };
        let (store, found) = Store::open(&spool, &owner, core.env.entropy.next_u64())?;
        if !core.versions.observe(found.highest) {
            tracing::warn!(
                "the clock of this machine is behind what it was when the spool was written; until it is right, \
                 points of the spool win over later ones of the same series and time"
            );
        }
        let (store, config) = (Arc::new(store), spool.writer);
        let options =
            WriteOptions { retry_for: Duration::ZERO, history_bytes: 0, ..config.options.clone() };
        let target = Arc::new(Target::new(core, database, spool.create_database));
        core.tasks.spawn(Drain::new(Arc::clone(&target), options, Arc::clone(&store), found).run());
        Ok(self.start(target, config, Some(store)))
    }

    fn start(
        &self,
        target: Arc<Target>,
        config: WriterConfig,
        store: Option<Arc<Store>>,
    ) -> Writer {
        let budget = config.budget_bytes.clamp(1, Semaphore::MAX_PERMITS);
        let shared = Arc::new(Shared {
            core: Arc::clone(&self.core),
            _alive: Arc::clone(&self.alive),
            target,
            config,
            budget: Arc::new(Semaphore::new(budget)),
            state: Mutex::default(),
            counters: Counters::default(),
            closed_at: OnceLock::new(),
            store,
            stall: Stall::new(),
            runtime: Handle::current(),
        });
        self.add(&shared);
        Writer { shared }
    }
}

impl Writer {
    /// Accepts a point as soon as there is room for it, and returns a [`Pending`] for its result. If the future
    /// is dropped before that, nothing was accepted.
    ///
    /// # Errors
    /// [`Code::Busy`] if there is no room within the timeout of a write, [`Code::ShuttingDown`] after
    /// [`Self::close`].
    pub async fn push<Via>(&self, value: &impl Writable<Via>) -> Result<Pending, PushError> {
        let point = &*self.point(value)?;
        let begun = Instant::now();
        let deadline = begun + self.shared.config.options.timeout;
        let budget = Arc::clone(&self.shared.budget);
        match timeout_at(deadline, budget.acquire_many_owned(self.shared.cost(point))).await {
            Ok(Ok(share)) => self.shared.add(point, begun, share),
            Ok(Err(_)) => Err(PushError::closed()),
            Err(_) => Err(full()),
        }
    }

    /// Like [`Self::push`], but fails at once if there is no room.
    ///
    /// # Errors
    /// As [`Self::push`].
    pub fn try_push<Via>(&self, value: &impl Writable<Via>) -> Result<Pending, PushError> {
        use tokio::sync::TryAcquireError;
        let point = &*self.point(value)?;
        let budget = Arc::clone(&self.shared.budget);
        match budget.try_acquire_many_owned(self.shared.cost(point)) {
            Ok(share) => self.shared.add(point, Instant::now(), share),
            Err(TryAcquireError::Closed) => Err(PushError::closed()),
            Err(TryAcquireError::NoPermits) => Err(full()),
        }
    }

    /// Pushes a point and waits for its result.
    ///
    /// # Errors
    /// As [`Self::push`], or why it did not reach its level.
    pub async fn write<Via>(&self, value: &impl Writable<Via>) -> Result<Pushed, PushError> {
        self.push(value).await?.await
    }

    pub(crate) fn point<'a, Via>(
        &self,
        value: &'a impl Writable<Via>,
    ) -> Result<Cow<'a, Point>, PushError> {
        let point = value.writable_point(|| self.now());
        point.map_err(|error| PushError::definite(Code::Invalid, &error.to_string()))
    }

    /// The client's wall clock, in nanoseconds since the Unix epoch.
    pub(crate) fn now(&self) -> i64 {
        i64::try_from(self.shared.core.env.clock.wall_ns()).unwrap_or(i64::MAX)
    }

    /// Sends all points that wait, and returns when everything that was pushed before has a result.
    pub async fn flush(&self) {
        let ends = self.shared.lock().ends();
        self.send_all();
        for end in ends {
            end.cancelled().await;
        }
    }

    fn send_all(&self) {
        let jobs = self.shared.lock().send_all(&self.shared);
        self.shared.start(jobs);
    }

    /// Counts since the writer was created.
    #[must_use]
    pub fn stats(&self) -> WriterStats {
        self.shared.counters.snapshot()
    }

    /// What is in the folder of this writer, and how its other points ended. All zero for a writer without a folder.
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

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Lanes> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A point's share of the budget; all of it at most, so that no point waits for ever.
    fn cost(&self, point: &Point) -> u32 {
        let value = |value: &Value| match value {
            Value::String(text) => text.len(),
            _ => size_of::<u64>(),
        };
        let fields = point.fields().iter().map(|(name, of)| name.len() + value(of));
        let bytes = OVERHEAD + point.key().len() + fields.sum::<usize>();
        let all = self.config.budget_bytes.clamp(1, Semaphore::MAX_PERMITS);
        u32::try_from(bytes.min(all)).unwrap_or(u32::MAX)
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
        let mut state = self.lock();
        if state.closed {
            return Err(PushError::closed());
        }
        // Under the lock, so that nobody goes by an older map after somebody has gone by a newer.
        let key = state.key(&self.core.topology.map(), &self.target.database, policy, point, hash);
        let new = || Points::new(Batch::new(), self.core.next_version(), begun);
        let (points, number) = state.fill(key, new);
        let (measurement, row) = points.batch.push_row(point);
        let row = RowId { measurement: measurement as u32, row };
        points.pushes.push(Push { row, time: point.time(), done, share, is_doubtful: false });
        state.filled(key, self.config.max_rows);
        let jobs = state.send(self, key);
        let must_open = state.must_open();
        let waiting = number.filter(|number| state.is_filling(key, *number));
        let waiting = waiting.and_then(|number| Some((number, state.end(key, number)?)));
        drop(state);
        self.start(jobs);
        if must_open {
            self.spawn(open(Opening(Arc::clone(self))));
        }
        if let Some((number, end)) = waiting {
            self.spawn(linger(Arc::clone(self), key, number, end));
        }
        Counters::add(&self.counters.pushed, "quorate_client_writer_points_total", 1);
        Ok(Pending(outcome))
    }

    /// Takes nothing more in, and gives up what waits, beside so many points that the caller had: nothing that is left
    /// would ever go.
    fn give_up(&self, lost: usize) {
        self.budget.close();
        let mut lanes = self.lock().give_up();
        let waiting = lanes.values_mut().flat_map(Lane::waiting).map(|points| points.pushes.len());
        let points = (lost + waiting.sum::<usize>()) as u64;
        drop(lanes);
        if points == 0 {
            return;
        }
        self.core.note_loss();
        let stats = self.counters.snapshot();
        let name = "quorate_client_writer_given_up_points_total";
        if Counters::add(&self.counters.given_up, name, points) == 0 {
            // Once, for all batches: each of them comes here.
            let points = stats.in_flight();
            tracing::warn!(
                points,
                db = self.target.database,
                "the runtime stopped before a writer's points had an outcome; await Writer::close before the end"
            );
        }
    }

    /// Never under the lock: a runtime that has stopped drops a task here.
    fn start(&self, jobs: Vec<Job>) {
        for (slot, points) in jobs {
            match &self.store {
                Some(store) => self.spawn(spooled::send(slot, points, Arc::clone(store))),
                None => self.spawn(send::send(slot, points)),
            }
        }
    }

    /// The writer's tasks belong to the client, so that closing it waits for them.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.core.tasks.spawn_on(work, &self.runtime);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(store) = &self.store {
            store.stop();
        }
    }
}

fn full() -> PushError {
    PushError::definite(Code::Busy, "the writer's budget is full; wait or raise budget_bytes")
}
