//! Subscriptions: every batch of a policy that its owners have synced, as it comes.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::Event;
//!
//! let mut subscription = client.subscribe("metrics", None).await?;
//! while let Some(event) = subscription.next().await {
//!     match event? {
//!         Event::Batch(batch) => {
//!             for (key, rows) in batch.series()? {
//!                 println!("{}: {} rows", String::from_utf8_lossy(&key), rows.len());
//!             }
//!         }
//!         // Whatever was missed can be read back by a query.
//!         Event::Gap(gap) => println!("shard {}: {}", gap.shard, gap.reason),
//!         _ => {}
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! **What comes.** Every batch that is stored after [`Client::subscribe`](crate::Client::subscribe) has returned, in
//! all shards of the policy, including those of later groups and batches that an owner gets late, as a hint. Batches
//! that were on their way to an owner at that moment may come too. For each shard one owner sends the batches, in the
//! order in which it stored them. This is not the order of their versions. If that owner lacks a batch for longer than
//! [`SubscribeOptions::patience`] while another owner has it, the other one sends from then on.
//!
//! **How often.** At least once. After a change of owners, batches that have already come are left out, as far as they
//! are remembered ([`SubscribeOptions::remembered`]). [`Client::resend`](crate::Client::resend) writes rows again as a
//! new batch, which also comes. Versions tell which row is newer.
//!
//! **Gaps.** A [`Gap`] comes where batches were left out, or may have been. If the consumer is too slow, whole batches
//! are left out and counted; writes never wait for it. If the followed owner goes down or falls silent, another one
//! continues without a gap, unless:
//!
//! - the new owner was down, or unknown, when the subscription began to follow the shard;
//! - the new owner no longer keeps all batches that this client may lack: it has folded them before a restart, or has
//!   stored more than its limit (`[feed]` in its settings) while this client did not reach it;
//! - the new owner has named more than [`SubscribeOptions::pending`] batches that no followed owner has sent;
//! - the shard is new, and its first batches were folded before the subscription followed it;
//! - the journal of the new owner was damaged.
//!
//! A query whose times begin before the gap reads what was missed.
//!
//! **Memory.** [`SubscribeOptions::buffer_bytes`], about 100 bytes for each batch in `remembered`, and 40 bytes for
//! each name in `pending` of each shard and owner, if owners differ that much.
//!
//! Invariants, beside these: `shards` decides and has no I/O, `stream` runs one stream per node, `direct`
//! follows map and connections; nothing waits for the consumer.

mod batch;
mod direct;
mod events;
mod filter;
mod seen;
mod shards;
mod stream;

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_protocol::{
    code::Code,
    id::{DatabaseId, PolicyId},
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::{
    batch::StoredBatch,
    events::{Event, Gap, GapReason},
};
use self::{events::Events, filter::Filter, shards::Shards};
use crate::{cluster, config::setters, core::Core, error::Error};

/// What a subscription brings, and its limits.
///
/// ```
/// use quorate_client::SubscribeOptions;
///
/// let options = SubscribeOptions::default().measurement("cpu").measurement("disk");
/// assert_eq!(options.measurements.len(), 2);
/// ```
#[derive(Clone, Debug)]
pub struct SubscribeOptions {
    /// Names of the measurements whose rows are wanted, as people write them. Default none, which means all. Nodes send
    /// whole batches all the same, and a gap may be one of other measurements.
    pub measurements: Vec<Bytes>,
    /// Bytes of batches that wait for [`Subscription::next`]. Default 16 MiB. More tolerates longer pauses of
    /// the consumer. What does not fit is left out and reported as a gap. A batch that is larger than this is
    /// accepted alone.
    pub buffer_bytes: usize,
    /// Number of batches, for all shards together, that are remembered so that none comes twice. Default 65,536.
    /// More is needed if owners lag for longer.
    pub remembered: usize,
    /// Names of batches that one owner has and the followed one has not sent, per shard and owner.
    /// Default 4,096. More outlasts a followed owner that lags for longer without a gap.
    pub pending: usize,
    /// How long the present owner may lack a batch that another owner has, before the subscription changes to
    /// that one. Default 2 s. With less, batches that reach an owner as hints arrive sooner; with more, the
    /// owner changes less often.
    pub patience: Duration,
    /// How long [`Client::subscribe`](crate::Client::subscribe) waits for an owner of every shard. Default 10 s.
    pub start_timeout: Duration,
    /// How long a node may be silent before it gets a ping. Default 500 ms. A node that does not answer the ping
    /// is mute after the transport's `mute_after`. Less detects dead nodes sooner.
    pub silence: Duration,
}

setters!(SubscribeOptions {
    buffer_bytes: usize,
    remembered: usize,
    pending: usize,
    patience: Duration,
    start_timeout: Duration,
    silence: Duration,
});

impl Default for SubscribeOptions {
    fn default() -> Self {
        Self {
            measurements: Vec::new(),
            buffer_bytes: 16 << 20,
            remembered: 65_536,
            pending: 4_096,
            patience: Duration::from_secs(2),
            start_timeout: Duration::from_secs(10),
            silence: Duration::from_millis(500),
        }
    }
}

impl SubscribeOptions {
    /// Only this measurement, and those that other calls name.
    #[must_use]
    pub fn measurement(mut self, name: impl AsRef<[u8]>) -> Self {
        self.measurements.push(Bytes::copy_from_slice(name.as_ref()));
        self
    }
}

/// A running subscription. Dropping it ends everything at once. It keeps its client alive;
/// [`Client::close`](crate::Client::close) ends it.
#[derive(Debug)]
pub struct Subscription {
    shared: Arc<Shared>,
    _alive: Arc<DropGuard>,
    _ends: DropGuard,
}

impl Subscription {
    /// Waits for the next event. May be dropped and called again. Returns `None` after the client was closed, or
    /// after an error.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`Code::DatabaseNotFound`] or [`Code::PolicyNotFound`] when it was dropped;
    /// with [`Code::Unauthorised`] and the like if all owners of a shard refuse for good.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// The next event if it is already here.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub fn try_next(&mut self) -> Option<Result<Event, Error>> {
        self.shared.events().next().flatten()
    }
}

impl Stream for Subscription {
    type Item = Result<Event, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut events = self.shared.events();
        events.next().map_or_else(
            || {
                events.consumer = Some(context.waker().clone());
                Poll::Pending
            },
            Poll::Ready,
        )
    }
}

/// What the tasks of a subscription share.
struct Shared {
    core: Arc<Core>,
    database: DatabaseId,
    policy: PolicyId,
    options: SubscribeOptions,
    filter: Filter,
    shards: Mutex<Shards>,
    events: Mutex<Events>,
    /// Something is to be decided again.
    changed: Notify,
    /// A shard has begun, or a node has failed.
    progress: Notify,
}

impl Shared {
    fn shards(&self) -> MutexGuard<'_, Shards> {
        self.shards.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn events(&self) -> MutexGuard<'_, Events> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Nothing more comes.
    fn end(&self, why: Option<Error>) {
        self.events().end(why);
        self.wake_consumer();
    }

    fn wake_consumer(&self) {
        let consumer = self.events().consumer.take();
        if let Some(consumer) = consumer {
            consumer.wake();
        }
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("policy", &self.policy).finish_non_exhaustive()
    }
}

/// Starts a subscription, and returns when every shard is followed.
pub(crate) async fn start(
    core: &Arc<Core>,
    alive: Arc<DropGuard>,
    database: &str,
    policy: Option<&str>,
    options: SubscribeOptions,
) -> Result<Subscription, Error> {
    if core.cancel.is_cancelled() {
        return Err(Error::Closed);
    }
    let deadline = Instant::now() + options.start_timeout;
    core.reached(deadline).await?;
    cluster::refresh(core, deadline).await;
    core.first_dials(deadline).await;
    let map = core.topology.map();
    let found = map.database_named(database).ok_or_else(|| {
        let detail = format!("{database:?}; 'quorate db ls' lists what there is");
        Error::refused(Code::DatabaseNotFound, detail)
    })?;
    let policy = found.policy_named(policy).ok_or_else(|| {
        let detail = format!("{policy:?} in database {database:?}");
        Error::refused(Code::PolicyNotFound, detail)
    })?;
    let shared = Arc::new(Shared {
        core: Arc::clone(core),
        database: found.id,
        policy: policy.id,
        shards: Mutex::new(Shards::new(&options)),
        events: Mutex::new(Events::new(options.buffer_bytes)),
        filter: Filter::of(&options.measurements),
        options,
        changed: Notify::new(),
        progress: Notify::new(),
    });
    let stop = core.cancel.child_token();
    let subscription = Subscription {
        shared: Arc::clone(&shared),
        _alive: alive,
        _ends: stop.clone().drop_guard(),
    };
    core.tasks.spawn(run(Arc::clone(&shared), stop));
    begun(&shared, deadline).await?;
    shared.shards().begun();
    Ok(subscription)
}

async fn run(shared: Arc<Shared>, stop: CancellationToken) {
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = direct::run(&shared, &stop) => {}
    }
    // What was told before stays first.
    shared.end(None);
    stop.cancel();
}

/// Waits until every shard is followed.
async fn begun(shared: &Shared, deadline: Instant) -> Result<(), Error> {
    loop {
        let progress = shared.progress.notified();
        let Some(waits) = shared.shards().waits(|node| shared.core.is_live(node)) else {
            return Ok(());
        };
        if let Some(end) = shared.events().ended() {
            return Err(end);
        }
        if waits.all_refuse || timeout_at(deadline, progress).await.is_err() {
            return match waits.refused() {
                Some(error) => Err(error),
                // Only by name: whoever is late then counts as late.
                None => Ok(()),
            };
        }
    }
}
