//! Lets concurrent small calls of `Client::write` share their parts, as Nagle's algorithm does for
//! small packets.
//!
//! A call whose shards are idle is sent at once. Any other small call copies its rows into the
//! *open write* of its options. That write leaves when one of its shards becomes idle, when it is
//! full, or after [`MAX_WAIT`]. [`send`] makes only its first attempt. Each call then continues
//! with the results of its own rows ([`member`]), so retries, deletions and refusals are handled
//! as for any write.
//!
//! Invariants:
//!
//! - An open write has the version of its last call. That would lift the rows of its earlier calls
//!   above writes that began after them. So a database's open writes take no more calls once a
//!   call has repeated a series and time in one of them, or another kind of write has begun.
//! - Only a call whose rows are all valid and need no new metadata may join.
//! - A call gets no result before its open write has been sent or discarded, so rows that have
//!   failed definitely are never sent.
//! - No task is spawned under the lock, because a stopped runtime drops it at once, and its guards
//!   take the lock.

mod member;
mod open;
mod send;

use std::{
    collections::{BTreeMap, HashSet, btree_map::Entry},
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::FutureExt;
use quorate_memory::MutexExt;
use quorate_protocol::{
    batch::Batch,
    id::{DatabaseId, ShardId},
};
use tokio::{
    runtime::Handle,
    sync::{RwLock, oneshot},
    time::{Instant, sleep},
};

pub(super) use self::member::SharedResult;
pub use self::open::{MAX_CALL_BYTES, MAX_CALL_ROWS};
use self::open::{OpenWrite, RowPlace, SharingKey, SmallCall};
use crate::{
    config::WriteOptions,
    core::{ClientCore, versions::WriteOrderTicket},
};

/// The longest time for which an open write waits for an answer.
const MAX_WAIT: Duration = Duration::from_millis(1);
/// How long the calls to a database go alone after nodes have refused a shared part. A node refuses
/// a part as a whole, so a caller that keeps sending bad rows would cost the others a round trip
/// each time.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(1);

/// The small calls of one client that wait or are in flight.
pub(crate) struct SharedWrites {
    pub(super) core: Arc<ClientCore>,
    /// The client's runtime, which runs the shared writes, because a caller's may stop earlier.
    runtime: Handle,
    state: Mutex<SharingState>,
    /// Each write holds a read guard from its opening until its parts have their budget.
    unsent: Arc<RwLock<()>>,
}

#[derive(Default)]
struct SharingState {
    open: BTreeMap<SharingKey, OpenWrite>,
    /// The rows of all open writes.
    places: HashSet<RowPlace>,
    /// The number of small parts that wait for their level.
    in_flight: BTreeMap<(SharingKey, ShardId), usize>,
    paused_until: BTreeMap<DatabaseId, Instant>,
    /// The writes that take no more calls. They are sent as soon as the lock is released.
    closed: Vec<OpenWrite>,
}

/// How a small call makes its first attempt.
pub(super) enum Admission {
    /// The call sends its own rows, and later calls wait for its answer.
    First(WriteOrderTicket, InFlightParts),
    /// The call's rows are in an open write.
    Joined(oneshot::Receiver<SharedResult>),
}

/// Counts a part in each of some shards as in flight, until it is dropped.
pub(super) struct InFlightParts {
    writes: Arc<SharedWrites>,
    key: SharingKey,
    shards: Vec<ShardId>,
}

/// Sends an open write when it is dropped, which its timer does, or else a stopping runtime.
struct WaitLimit {
    writes: Arc<SharedWrites>,
    key: SharingKey,
    opened_at: Instant,
}

impl SharedWrites {
    /// The caller must be in the client's runtime.
    pub(crate) fn new(core: Arc<ClientCore>) -> Self {
        Self { core, runtime: Handle::current(), state: Mutex::default(), unsent: Arc::default() }
    }

    /// Gives a call its position in the order of the client's writes. Returns `None` if the call
    /// cannot share, and must begin as an ordinary write.
    pub(super) fn admit(
        self: &Arc<Self>,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Option<Admission> {
        let call = SmallCall::check(&self.core, database, batch, options)?;
        let key = call.key;

        let mut limit = None;
        let admission = self.update(|state| {
            if state.paused_until.get(&key.database).is_some_and(|until| call.begun < *until) {
                return None;
            }
            if call.places().any(|place| state.places.contains(&place)) {
                state.close_where(|other| other.database == key.database);
            }

            if call.shards.iter().all(|shard| !state.in_flight.contains_key(&(key, *shard))) {
                state.begin_parts(key, &call.shards);
                let parts = InFlightParts { writes: Arc::clone(self), key, shards: call.shards };
                return Some(Admission::First(
                    self.core.versions.begin_small_call(database),
                    parts,
                ));
            }

            if state.open.get_mut(&key).is_some_and(|open| !open.try_advance(&call)) {
                state.close(key);
            }
            let open = match state.open.entry(key) {
                Entry::Occupied(open) => open.into_mut(),
                Entry::Vacant(free) => {
                    let unsent = Arc::clone(&self.unsent).try_read_owned().ok()?;
                    let ticket = self.core.versions.begin_small_call(database);
                    limit =
                        Some(WaitLimit { writes: Arc::clone(self), key, opened_at: call.begun });
                    free.insert(OpenWrite::new(&call, ticket, unsent))
                }
            };

            let result = open.add(&call);
            let is_full = open.is_full(&call);
            state.places.extend(call.places());
            if is_full {
                state.close(key);
            }
            Some(Admission::Joined(result))
        });

        if let Some(limit) = limit {
            self.spawn(async move {
                sleep(MAX_WAIT).await;
                drop(limit);
            });
        }
        admission
    }

    /// Sends the open writes, and waits until the client's budget counts their parts.
    pub(crate) async fn flush(self: &Arc<Self>) {
        self.update(|state| state.close_where(|_| true));
        drop(self.unsent.write().await);
    }

    /// Makes the calls to a database go alone for a while.
    fn pause(&self, database: DatabaseId) {
        let now = Instant::now();
        let paused_until = &mut self.state.locked().paused_until;
        paused_until.retain(|_, until| now < *until);
        paused_until.insert(database, now + PAUSE_AFTER_REFUSAL);
    }

    /// Changes the state, and then sends the writes that the change has closed.
    fn update<T>(self: &Arc<Self>, change: impl FnOnce(&mut SharingState) -> T) -> T {
        let mut state = self.state.locked();
        let output = change(&mut state);
        let closed = mem::take(&mut state.closed);
        drop(state);

        for write in closed {
            let guard = |shard: &ShardId| {
                let shards = vec![*shard];
                (*shard, InFlightParts { writes: Arc::clone(self), key: write.key, shards })
            };
            let in_flight = write.shards.iter().map(guard).collect();
            self.spawn(send::send(Arc::clone(self), write, in_flight));
        }
        output
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.core.tasks.spawn_on(task.boxed(), &self.runtime);
    }
}

impl SharingState {
    fn close(&mut self, key: SharingKey) {
        let Some(write) = self.open.remove(&key) else { return };
        for place in write.places() {
            self.places.remove(&place);
        }
        self.begin_parts(key, &write.shards);
        self.closed.push(write);
    }

    fn close_where(&mut self, matches: impl Fn(&SharingKey) -> bool) {
        let keys: Vec<_> = self.open.keys().copied().filter(matches).collect();
        for key in keys {
            self.close(key);
        }
    }

    fn begin_parts<'s>(&mut self, key: SharingKey, shards: impl IntoIterator<Item = &'s ShardId>) {
        for shard in shards {
            *self.in_flight.entry((key, *shard)).or_default() += 1;
        }
    }

    fn end_part(&mut self, key: SharingKey, shard: ShardId) {
        let Entry::Occupied(mut count) = self.in_flight.entry((key, shard)) else { return };
        *count.get_mut() -= 1;
        if *count.get() > 0 {
            return;
        }

        count.remove();
        if self.open.get(&key).is_some_and(|open| open.shards.contains(&shard)) {
            self.close(key);
        }
    }
}

impl Drop for InFlightParts {
    fn drop(&mut self) {
        self.writes.update(|state| {
            for shard in &self.shards {
                state.end_part(self.key, *shard);
            }
        });
    }
}

impl Drop for WaitLimit {
    fn drop(&mut self) {
        self.writes.update(|state| {
            if state.open.get(&self.key).is_some_and(|open| open.opened_at == self.opened_at) {
                state.close(self.key);
            }
        });
    }
}
