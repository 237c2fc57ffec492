//! A special kind of subscription, through which a gateway forwards the cluster's writes to other
//! systems. Such subscriptions differ from ordinary ones in three ways:
//!
//! - They can resume where an earlier subscription stopped, even in another process. For that they
//!   export a *position*, which says how far each owner's journal was received.
//! - They deliver batches in the order of their versions, after a short delay.
//! - When their buffer is full, they leave further batches with the nodes instead of dropping them.
//!
//! A *gap* is an event that warns the consumer of batches that it may have missed. An owner is
//! *unproven* if it may have stored such batches. A *proof* clears that doubt, by catching up with
//! all owners.
//!
//! Invariant: a position covers only batches that were delivered as events, or that a gap has
//! reported.

use std::{sync::Arc, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::{
    boxed,
    id::NodeId,
    message::{BatchName, ShardPosition},
};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Group, SharedSubscriptionState, StoredBatch, Subscription, catch_up, start, stream::times_of,
};
use crate::error::Error;

/// The minimum interval between two deliveries of the batches that were held back for ordering. It
/// is also the interval at which a full buffer is checked for free space.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a forwarding subscription looks for unproven owners.
const PROOF_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a catch-up that a forwarding subscription runs when it may have missed batches of
/// some owner. Catching up with all owners within this time proves that no batch was missed.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);

/// A subscription's position in the journal of each owner of each shard.
#[doc(hidden)]
pub type Position = Vec<(NodeId, ShardPosition)>;

/// The kind of a subscription. A forwarding subscription may resume from a position.
#[derive(Clone, Copy)]
pub(super) enum SubscriptionKind<'a> {
    Plain,
    Forwarding(Option<&'a [(NodeId, ShardPosition)]>),
}

impl Group {
    /// Starts a subscription for a gateway that forwards writes. It resumes after the journal
    /// positions in `from`, or starts with the batches that are stored from now on.
    #[doc(hidden)]
    #[boxed]
    pub async fn forward(
        &self,
        (database, policy): (&str, &str),
        from: Option<&[(NodeId, ShardPosition)]>,
    ) -> Result<Subscription, Error> {
        start(self, database, Some(policy), SubscriptionKind::Forwarding(from)).await
    }

    /// Makes all subscriptions of this group skip these batches, for as long as the group remembers
    /// them.
    #[doc(hidden)]
    pub fn skip(&self, batches: impl IntoIterator<Item = BatchName>) {
        let mut seen = self.seen.of_all();
        for name in batches {
            seen.insert(name.into());
        }
    }
}

impl Subscription {
    /// Returns how far the subscription has received each owner's journal, and the number of
    /// buffered events. Once the consumer has taken that many more events, it can safely resume
    /// from the returned position.
    #[doc(hidden)]
    #[must_use]
    pub fn position(&self) -> (Position, usize) {
        let shards = self.shared.shards.locked();
        (shards.position(), self.shared.events.locked().count())
    }
}

/// Runs the background work of a forwarding subscription, and never returns. It delivers the
/// batches that were held back for ordering. It also checks whether batches of some owner may have
/// been missed, and then reports a gap or catches up.
pub(super) async fn run(shared: &Arc<SharedSubscriptionState>) {
    tokio::join!(release_in_time(shared), watch_owners(shared));
}

/// Sleeps until a batch that was held back for ordering is due, releases it, and repeats that.
async fn release_in_time(shared: &SharedSubscriptionState) {
    loop {
        let next = shared.shards.locked().next_release();
        match next {
            Some(at) => sleep_until(at.max(Instant::now() + POLL_INTERVAL)).await,
            None => shared.batch_held_back.notified().await,
        }
        release(shared);
    }
}

/// Passes the batches that were held back for ordering to the consumer's queue, once their wait is
/// over. Further batches are passed on early if the held batches would otherwise take more than
/// half of the buffer.
pub(super) fn release(shared: &SharedSubscriptionState) {
    let mut shards = shared.shards.locked();
    let batches = shards.release(Instant::now(), shared.options.buffer_bytes / 2);
    if !batches.is_empty() {
        let mut events = shared.events.locked();
        batches.into_iter().filter(StoredBatch::is_wanted).for_each(|batch| events.batch(batch));
        drop((events, shards));
        shared.wake_consumer();
    }
}

/// In a forwarding subscription, waits until the consumer has drained most of the buffer.
pub(super) async fn wait_for_consumer(shared: &SharedSubscriptionState) {
    while shared.is_forwarding && shared.events.locked().bytes() > shared.options.buffer_bytes / 4 {
        // Record the wait, so that it does not count as lag of an owner.
        shared.shards.locked().pause(Instant::now());
        sleep(POLL_INTERVAL).await;
    }
}

/// Regularly reports a gap for each shard in which batches of every live owner may have been
/// missed, and then attempts a proof for the owners that are still unproven.
async fn watch_owners(shared: &Arc<SharedSubscriptionState>) {
    loop {
        sleep(PROOF_INTERVAL).await;
        let has_unproven = {
            // Keep `shards` locked until the gap events are queued. Otherwise
            // `Subscription::position` could return a position after the missed batches, before any
            // event tells the consumer of them.
            let mut shards = shared.shards.locked();
            for gap in shards.gaps() {
                shared.events.locked().gap(gap, times_of(shared, gap.shard));
                shared.wake_consumer();
            }
            shards.begin_proof()
        };
        if has_unproven
            && catch_up::run(Arc::clone(shared), Instant::now() + PROOF_TIMEOUT).await.is_ok()
        {
            shared.shards.locked().end_proof();
        }
    }
}
