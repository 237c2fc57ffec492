//! Subscriptions deliver each batch of a retention policy as soon as an owner has synced it.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use quorate_client::subscribe::Event;
//!
//! let mut subscription = client.subscribe("metrics", None).await?;
//! while let Some(event) = subscription.next().await {
//!     match event? {
//!         Event::Batch(batch) => {
//!             for (key, rows) in batch.series()? {
//!                 println!("{}: {} rows", String::from_utf8_lossy(&key), rows.len());
//!             }
//!         }
//!         // A query for these times reads the rows that were missed.
//!         Event::Gap(gap) => println!("{}: {:?}", gap.reason, subscription.take_missing_times()),
//!         _ => {}
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Which batches arrive
//!
//! A subscription delivers every batch that is stored after
//! [`Client::subscribe`](crate::Client::subscribe) has returned. This covers all shards of the
//! policy, including shards that are created later, and batches that reach an owner late, as hints.
//! Batches that were in flight at the start may arrive too.
//!
//! For each shard, one owner, the source, sends the batches in the order in which it stored them.
//! That is not the order of their versions. The other owners send only the name of each batch that
//! they store, which is its id, checksum and length. If the source lacks a batch for longer than
//! [`SubscribeOptions::patience`] while another owner has it, that owner becomes the source.
//!
//! # Duplicates
//!
//! Delivery is at least once. After a change of source, the subscription skips the batches that it
//! remembers having delivered ([`SubscribeOptions::remembered`]).
//! [`Client::resend`](crate::Client::resend) writes rows again as a new batch, which is also
//! delivered. Compare versions to find the newer of two rows.
//!
//! # Gaps
//!
//! A [`Gap`] reports that batches were missed, or may have been. If the consumer is too slow, whole
//! batches are dropped and counted; writes never wait for a consumer. If the source goes down or
//! falls silent, another owner continues without a gap, unless:
//!
//! - the new owner was down, or unknown, when the subscription began to follow the shard;
//! - the new owner no longer keeps all batches that this client may lack. This happens if it wrote
//!   them to its shard file and then restarted, or if it stored more than its limit (`[feed]` in
//!   its settings) while this client did not reach it;
//! - the new owner has announced more than [`SubscribeOptions::pending`] batches that no source has
//!   sent;
//! - the shard is new, and its first batches were written from the journal to the shard file before
//!   the subscription followed it;
//! - the journal of the new owner was damaged.
//!
//! A subscription also reports a gap if the cluster was restored from copies of its directories. It
//! checks for that after each restart of the cluster. It assumes a restore if its database has
//! changed, or if the map or an owner's journal has gone back to an earlier position. So a restore
//! goes unnoticed if the database is unchanged and the journals have grown past their old ends
//! before the client reconnects.
//!
//! To read the missed rows, query the times that [`Subscription::take_missing_times`] returns.
//!
//! # Memory
//!
//! A subscription takes [`SubscribeOptions::buffer_bytes`], plus about 100 bytes per `remembered`
//! batch. If the owners differ, it also takes 40 bytes per `pending` name, for each shard and
//! owner. The subscriptions of a [`Group`] share their `remembered` batches.
//!
//! # Many subscriptions
//!
//! A client may have thousands of subscriptions. They share one stream to each node, and do not
//! count against the limits on concurrent writes or queries. Each one gets its own copy of a batch,
//! so tasks that follow the same policy should share a subscription.

// Reading order: `shards` makes all decisions and does no I/O, `stream` runs one call per node, and
// `assign` reacts to changes of the map and the connections. `catch_up` waits until all batches
// that the owners have stored have arrived. These modules never wait for the consumer. The only
// exception is a subscription through which a gateway forwards writes, which the module
// `forwarding` describes.

mod assign;
mod batch;
mod catch_up;
mod deduplicate;
mod events;
mod filter;
mod forwarding;
mod shards;
mod stream;

use std::{
    future::poll_fn,
    ops::Range,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_core::Stream;
use quorate_memory::MutexExt;
use quorate_protocol::{
    Boxed, boxed,
    code::Code,
    id::{DatabaseId, PolicyId},
    select::{Condition, Matcher},
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

#[doc(hidden)]
pub use self::forwarding::Position;
pub use self::{
    batch::StoredBatch,
    events::{Event, Gap, GapReason},
};
use self::{
    deduplicate::SeenBatches, events::SubscriberEventQueue, filter::MeasurementFilter,
    forwarding::SubscriptionKind, shards::SubscribedShards,
};
use crate::{
    Client,
    config::{bound, deadline_in, setters},
    core::{ClientCore, cluster},
    error::Error,
};

/// The filter and the limits of a subscription.
///
/// ```
/// use quorate_client::subscribe::SubscribeOptions;
///
/// let options = SubscribeOptions::default().measurement("cpu").measurement("disk").buffer_bytes(64 << 20);
/// assert_eq!(options.measurements.len(), 2);
/// ```
#[derive(Clone, Debug)]
pub struct SubscribeOptions {
    /// The unescaped names of the measurements to deliver. The default, an empty list, means all
    /// measurements. The filter runs in the client, so nodes still send whole batches, and a gap
    /// may concern other measurements.
    pub measurements: Vec<Bytes>,
    /// Only the series whose tags meet this condition are delivered. The nodes leave the others
    /// out, which saves traffic. A gap may concern other series. The condition cannot test fields,
    /// and its names, values and patterns may take 16 KiB.
    pub condition: Option<Condition>,
    /// Bytes of batches that are buffered for the consumer. Default 16 MiB. A larger buffer
    /// tolerates longer pauses of the consumer. Batches that do not fit are dropped and reported as
    /// a gap. An empty buffer accepts one batch of any size.
    pub buffer_bytes: usize,
    /// Number of delivered batches, over all shards, that the subscription remembers in order to
    /// skip duplicates. Default 65,536. Owners that lag for longer need a higher number.
    pub remembered: usize,
    /// One owner of each shard, the source, sends the batches, and the other owners only announce
    /// theirs. This is the maximum number of batches, per shard and owner, that are announced but
    /// not yet sent by the source. Default 4,096. With a higher limit, the source may lag for
    /// longer without causing a gap.
    pub pending: usize,
    /// How long the source (the owner that sends a shard's batches) may lack a batch that another
    /// owner has. After this time, the other owner becomes the source. Default 2 s. With a shorter
    /// time, batches that reach the source only as hints arrive sooner. With a longer time, the
    /// source changes less often.
    pub patience: Duration,
    /// How long [`Client::subscribe`](crate::Client::subscribe) waits for an owner of every shard.
    /// Default 10 s.
    pub start_timeout: Duration,
    /// How long a node may be silent before it gets a ping. Default 500 ms. A node that does not
    /// answer the ping counts as down after the transport's `mute_after`. A shorter time detects
    /// dead nodes sooner.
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
            condition: None,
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
    /// Adds a measurement to the filter. Without any call, all measurements are delivered.
    #[must_use]
    pub fn measurement(mut self, name: impl AsRef<[u8]>) -> Self {
        self.measurements.push(Bytes::copy_from_slice(name.as_ref()));
        self
    }

    /// Adds a condition on tags. If you call it again, all conditions must hold.
    ///
    /// ```
    /// use quorate_client::{read::Condition, subscribe::SubscribeOptions};
    ///
    /// let options = SubscribeOptions::default().condition(Condition::tag("customer", "acme"));
    /// ```
    #[must_use]
    pub fn condition(mut self, condition: Condition) -> Self {
        self.condition = Some(self.condition.unwrap_or_default().and(condition));
        self
    }
}

/// Starts subscriptions that have the same options. They share one set of
/// [`SubscribeOptions::remembered`] batches, with which they skip duplicates. The memory of that
/// set therefore does not grow with the number of subscriptions, and the busiest subscriptions use
/// most of it. A `Group` keeps its client alive.
#[derive(Debug)]
pub struct Group {
    client: Client,
    options: SubscribeOptions,
    seen: SeenBatches,
}

impl Group {
    /// A group without subscriptions.
    #[must_use]
    pub fn new(client: &Client, mut options: SubscribeOptions) -> Self {
        bound([&mut options.patience, &mut options.start_timeout]);
        Self { client: client.clone(), seen: SeenBatches::new(options.remembered), options }
    }

    /// Starts a subscription to a policy with the options of this group. See [`Client::subscribe`].
    ///
    /// # Errors
    /// As [`Client::subscribe`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call ends the subscription.
    #[boxed]
    pub async fn subscribe(
        &self,
        database: &str,
        policy: Option<&str>,
    ) -> Result<Subscription, Error> {
        start(self, database, policy, SubscriptionKind::Plain).await
    }
}

/// A running subscription, which is a [`Stream`] of events. Dropping it unsubscribes at once. It
/// keeps its client alive, and ends when [`Client::close`](crate::Client::close) is called.
///
/// # Cancel safety
/// Cancel safe. No event is lost or repeated if a wait for it is cancelled.
#[derive(Debug)]
pub struct Subscription {
    shared: Arc<SharedSubscriptionState>,
    _alive: Arc<DropGuard>,
    _ends: DropGuard,
}

impl Subscription {
    /// Waits for the next event. Returns `None` after the client was closed, or after an error.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`Code::DatabaseNotFound`] or [`Code::PolicyNotFound`] if the
    /// database or policy was dropped, or with a code such as [`Code::Unauthorised`] if all owners
    /// of a shard refuse permanently. [`Code::ShuttingDown`] if the runtime of the subscription or
    /// its client has stopped.
    ///
    /// # Cancel safety
    /// Cancel safe. A cancelled call takes nothing, so the next call returns what this one would
    /// have returned.
    pub async fn next(&mut self) -> Option<Result<Event, Error>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Returns the next event if one is buffered, without waiting.
    ///
    /// # Errors
    /// As [`Self::next`].
    pub fn try_next(&mut self) -> Option<Result<Event, Error>> {
        self.shared.events.locked().next().flatten()
    }

    /// Returns the times that may be missing because of the gaps that this subscription has
    /// returned since the last call. The ranges are in ns since the Unix epoch, ascend, and do not
    /// overlap.
    ///
    /// For batches that were dropped because the buffer was full, the range reaches from their
    /// first row to their last. For batches that never arrived, the times are unknown, so the range
    /// is that of their whole shard group.
    ///
    /// ```no_run
    /// # use quorate_client::{Client, Error, Query, subscribe::{Event, Subscription}};
    /// # async fn example(client: Client, mut subscription: Subscription) -> Result<(), Error> {
    /// if let Some(Ok(Event::Gap(_))) = subscription.next().await {
    ///     for times in subscription.take_missing_times() {
    ///         let missed = client.query(Query::builder("metrics").range(times).build()?).await?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn take_missing_times(&mut self) -> Vec<Range<i64>> {
        self.shared.events.locked().take_missing()
    }

    /// Returns a future that waits until the subscription has queued an event for every batch that
    /// the live owners have stored by now. Keep reading events meanwhile, and then take the rest
    /// with [`Self::try_next`].
    ///
    /// # Errors
    /// [`Code::DeadlineExceeded`] after `timeout`, [`Code::Unavailable`] if no owner of a shard
    /// answers, and otherwise as [`Self::next`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    #[inline(never)]
    pub fn catch_up(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        Boxed::new(catch_up::run(Arc::clone(&self.shared), deadline_in(timeout)))
    }

    /// Returns the reason if, at this moment, no owner sends the batches of some shard. The
    /// subscription keeps trying, and reports a gap if it has missed anything meanwhile.
    #[must_use]
    pub fn interruption(&self) -> Option<Error> {
        if self.shared.core.has_lost_runtime() {
            return Some(Error::runtime_stopped());
        }

        self.shared.shards.locked().waits(|node| self.shared.core.is_live(node))?.refused()
    }
}

impl Stream for Subscription {
    type Item = Result<Event, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut events = self.shared.events.locked();
        events.next().map_or_else(
            || {
                events.consumer = Some(context.waker().clone());
                Poll::Pending
            },
            Poll::Ready,
        )
    }
}

/// The state that the tasks of a subscription share.
struct SharedSubscriptionState {
    core: Arc<ClientCore>,
    database: DatabaseId,
    policy: PolicyId,
    /// The names of the database and the policy.
    names: (String, String),
    options: SubscribeOptions,
    filter: MeasurementFilter,
    /// The compiled form of `options.condition`.
    matcher: Option<Matcher>,
    is_forwarding: bool,
    shards: Mutex<SubscribedShards>,
    events: Mutex<SubscriberEventQueue>,
    /// Notified when the subscription must choose again which owner sends the batches of each
    /// shard.
    replan_needed: Notify,
    /// Notified when an owner starts to answer for a shard, or a node fails.
    progress: Notify,
    /// Notified when an owner has announced that it has stored a batch, without sending the batch's
    /// content.
    batch_announced: Notify,
    /// Notified when a batch is held back to be delivered in order.
    batch_held_back: Notify,
}

impl SharedSubscriptionState {
    /// Ends the subscription after the events that are already buffered.
    fn end(&self, why: Option<Error>) {
        self.events.locked().end(why);
        self.wake_consumer();
    }

    fn wake_consumer(&self) {
        let consumer = self.events.locked().consumer.take();
        if let Some(consumer) = consumer {
            consumer.wake();
        }
    }
}

impl std::fmt::Debug for SharedSubscriptionState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("policy", &self.policy).finish_non_exhaustive()
    }
}

/// Starts a subscription, and returns it once an owner of every shard is ready to send batches.
async fn start(
    group: &Group,
    database: &str,
    policy: Option<&str>,
    kind: SubscriptionKind<'_>,
) -> Result<Subscription, Error> {
    let core = &group.client.core;
    let options = group.options.clone();
    let matcher = options.condition.as_ref().map(filter::compile).transpose()?;
    let deadline = Instant::now() + options.start_timeout;
    core.reached(deadline).await?;
    refresh(core, deadline).await;
    core.first_dials(deadline).await;

    let map = core.topology.map();
    let found = crate::lookup::database(&map, database)?;
    let policy = found.policy_named(policy).ok_or_else(|| {
        let detail = format!("{policy:?} in database {database:?}");
        Error::refused(Code::PolicyNotFound, detail)
    })?;

    let mut shards = SubscribedShards::new(&options, group.seen.join());
    let mut limit = options.buffer_bytes;
    if let SubscriptionKind::Forwarding(position) = kind {
        shards.forward_from(position);
        // A forwarding subscription never drops batches. If its consumer is too slow, it stops
        // taking batches from the nodes instead.
        limit = usize::MAX;
    }

    let shared = Arc::new(SharedSubscriptionState {
        core: Arc::clone(core),
        database: found.id,
        policy: policy.id,
        names: (found.name.clone(), policy.name.clone()),
        is_forwarding: matches!(kind, SubscriptionKind::Forwarding(_)),
        shards: Mutex::new(shards),
        events: Mutex::new(SubscriberEventQueue::new(limit)),
        filter: MeasurementFilter::of(&options.measurements),
        matcher,
        options,
        replan_needed: Notify::new(),
        progress: Notify::new(),
        batch_announced: Notify::new(),
        batch_held_back: Notify::new(),
    });

    let stop = core.cancel.child_token();
    let subscription = Subscription {
        shared: Arc::clone(&shared),
        _alive: Arc::clone(&group.client.alive),
        _ends: stop.clone().drop_guard(),
    };
    core.spawn_cold(run(SubscriptionTaskGuard(Arc::clone(&shared)), stop));
    begun(&shared, deadline).await?;
    shared.shards.locked().begun();
    Ok(subscription)
}

/// Fetches the map. Subscriptions that do so at the same time share a request.
async fn refresh(core: &ClientCore, deadline: Instant) {
    core.subscribers.coalesced(Box::pin(cluster::refresh(core, deadline)), deadline).await;
}

/// Ends a subscription with an error if a stopping runtime drops its task. It has no effect after
/// any other end.
struct SubscriptionTaskGuard(Arc<SharedSubscriptionState>);

impl Drop for SubscriptionTaskGuard {
    fn drop(&mut self) {
        let Self(shared) = self;
        let is_closed = shared.core.cancel.is_cancelled() && !shared.core.has_lost_runtime();
        shared.end((!is_closed).then(Error::runtime_stopped));
    }
}

async fn run(running: SubscriptionTaskGuard, stop: CancellationToken) {
    let SubscriptionTaskGuard(shared) = &running;
    let _pings = shared.core.keep_pinging(shared.options.silence);
    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = assign::run(shared, &stop) => {}
        () = forwarding::run(shared), if shared.is_forwarding => {}
    }

    // If the subscription has already ended with an error, this call does not overwrite that error.
    shared.end(shared.core.has_lost_runtime().then(Error::runtime_stopped));
    stop.cancel();
}

/// Waits until every shard is followed.
async fn begun(shared: &SharedSubscriptionState, deadline: Instant) -> Result<(), Error> {
    loop {
        let progress = shared.progress.notified();
        let Some(waits) = shared.shards.locked().waits(|node| shared.core.is_live(node)) else {
            return Ok(());
        };
        if let Some(end) = shared.events.locked().ended() {
            return Err(end);
        }
        if waits.all_refuse || timeout_at(deadline, progress).await.is_err() {
            return match waits.refused() {
                Some(error) => Err(error),
                // For every shard, one owner is sending batches, so the subscription can start.
                // Other owners that have not answered yet are treated like owners that come up
                // later: switching to one of them may cause a gap.
                None => Ok(()),
            };
        }
    }
}
