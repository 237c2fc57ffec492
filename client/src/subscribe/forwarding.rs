//! Subscriptions for the gateway that forwards writes. They differ from others in three ways:
//!
//! - They can resume from the position of an earlier subscription, even in another process.
//! - They deliver batches in the order of their versions, after a short delay.
//! - When their buffer is full, they leave further batches with the nodes instead of dropping them.
//!
//! Invariant: a position covers only batches that were delivered as events, or that a gap has reported.

use std::{sync::Arc, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::{
    boxed,
    id::NodeId,
    message::{BatchName, ShardPosition},
};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Group, Shared, StoredBatch, Subscription, catch_up, start, stream::times_of};
use crate::error::Error;

/// The minimum interval between two releases of batches, and between two checks of a full buffer.
const POLL: Duration = Duration::from_millis(10);
/// The interval between two checks for unproven owners, which may have stored batches that the subscription has missed.
const PROOF_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of the catch-up that proves such owners.
const PROOF_TIMEOUT: Duration = Duration::from_secs(10);

/// A subscription's position in the journal of each owner of each shard.
#[doc(hidden)]
pub type Position = Vec<(NodeId, ShardPosition)>;

/// The kind of a subscription. A forwarding subscription may resume from a position.
#[derive(Clone, Copy)]
pub(super) enum Kind<'a> {
    Plain,
    Forwarding(Option<&'a [(NodeId, ShardPosition)]>),
}

impl Group {
    /// Starts a subscription for forwarding: from a position, or else from now on.
    #[doc(hidden)]
    #[boxed]
    pub async fn forward(
        &self,
        (database, policy): (&str, &str),
        from: Option<&[(NodeId, ShardPosition)]>,
    ) -> Result<Subscription, Error> {
        start(self, database, Some(policy), Kind::Forwarding(from)).await
    }

    /// Makes all subscriptions of this group skip these batches, for as long as the group remembers them.
    #[doc(hidden)]
    pub fn skip(&self, batches: impl IntoIterator<Item = BatchName>) {
        let mut seen = self.seen.of_all();
        for name in batches {
            seen.insert(name.into());
        }
    }
}

impl Subscription {
    /// Returns a position and a number of events. The consumer reaches the position once it has taken that many more
    /// events.
    #[doc(hidden)]
    #[must_use]
    pub fn position(&self) -> (Position, usize) {
        let shards = self.shared.shards.locked();
        (shards.position(), self.shared.events.locked().count())
    }
}

/// Runs the background work of a forwarding subscription: releases held batches, reports gaps, and clears unproven
/// owners. Never returns.
pub(super) async fn run(shared: &Arc<Shared>) {
    tokio::join!(release_in_time(shared), watch_owners(shared));
}

async fn release_in_time(shared: &Shared) {
    loop {
        let next = shared.shards.locked().next_release();
        match next {
            Some(at) => sleep_until(at.max(Instant::now() + POLL)).await,
            None => shared.held.notified().await,
        }
        release(shared);
    }
}

/// Turns the held batches that are due into events. Releases more if needed, so that held batches take at most half of
/// the buffer.
pub(super) fn release(shared: &Shared) {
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
pub(super) async fn wait_for_consumer(shared: &Shared) {
    while shared.is_forwarding && shared.events.locked().bytes() > shared.options.buffer_bytes / 4 {
        shared.shards.locked().pause(Instant::now());
        sleep(POLL).await;
    }
}

async fn watch_owners(shared: &Arc<Shared>) {
    loop {
        sleep(PROOF_INTERVAL).await;
        let has_unproven = {
            // Hold the lock until the gap events are queued, so that no position can cover a gap that has no event yet.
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
