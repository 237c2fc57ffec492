//! Sends updates of the cluster map, once or continuously.
//!
//! Invariants: a watcher receives every update of the map in order, or gets the whole map if it was
//! away for too long. Nothing waits for a watcher, and nothing is queued for it except the unread
//! rest of the last update. Any node answers; one that may be behind tries to catch up first
//! ([`super::current`]).

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    frame::MAX_PAYLOAD,
    id::{MetaIndex, Version},
    message::{MetaChanged, MetaGet, MetaState, MetaWatch},
};
use tokio::time::sleep;

use super::NodeServices;
use crate::session::{Gone, Peer, ReplySink};

const WATCHERS_METRIC: &str = "quorate_meta_watchers";
const SENT_BYTES: &str = "quorate_meta_news_bytes_total";
/// How often a watch checks whether its node has a leader. The watch ends if there is none twice in
/// a row.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl NodeServices {
    /// Returns the updates since the requester's map.
    pub(crate) async fn meta_get(&self, peer: &Peer, request: MetaGet) -> (MetaState, Bytes) {
        self.catch_up_for(peer).await;
        let news = self.map_updates(peer, request.after);
        (MetaState { index: news.index }, news.joined())
    }

    /// Streams the updates of the map until the watcher disconnects, or this node stops or has no
    /// leader.
    pub(crate) async fn meta_watch(&self, peer: &Peer, request: MetaWatch, mut reply: ReplySink) {
        let _watching = WatcherGuard::new();
        let stopping = reply.stopping();

        // End the watch if this node has no leader. The other nodes may have a majority, and an
        // idle gateway would otherwise never hear of their revocations.
        let leaderless = async {
            let mut leaderless_checks = 0;
            while leaderless_checks < 2 {
                sleep(LEADER_CHECK_INTERVAL).await;
                leaderless_checks =
                    if self.cx.meta.leaderless().is_some() { leaderless_checks + 1 } else { 0 };
            }
        };

        // Also end it if this node has resigned, because its disk is sick and its map may fall
        // behind.
        let resigned = async {
            // A client that knows only this node needs a first map to find the others.
            if request.after == MetaIndex(0) {
                sleep(2 * LEADER_CHECK_INTERVAL).await;
            }
            loop {
                self.cx.meta.resigned().await;
                // A node whose disk has recovered keeps up with the map, although it does not lead
                // yet.
                if self.disk_health.is_sick() {
                    break;
                }
                sleep(LEADER_CHECK_INTERVAL).await;
            }
        };

        let code = tokio::select! {
            biased;
            // The watcher's stream is closed, so no failure can be sent.
            Err(Gone) = self.send_updates(peer, request.after, &mut reply) => return,
            () = stopping => Code::ShuttingDown,
            () = leaderless => Code::NoLeader,
            () = resigned => Code::NoLeader,
        };
        reply
            .fail(self.cx.failure(code, "this node ends the watch; help: watch another node"))
            .await;
    }

    /// Sends each update after the index `have`, and waits for more. It returns only with an error.
    async fn send_updates(
        &self,
        peer: &Peer,
        mut have: MetaIndex,
        reply: &mut ReplySink,
    ) -> Result<(), Gone> {
        if have == MetaIndex(0) {
            // A command acts on the first map that it gets, so that map should be current.
            self.catch_up_for(peer).await;
        }
        let mut watch = self.cx.meta.watch();
        loop {
            let news = self.map_updates(peer, have);
            let deleted = news.map.deleted_version();
            for (index, update) in news.updates {
                send(reply, index, update, deleted).await?;
                have = index;
            }
            // The channel closes only when the node stops.
            let newer = watch.wait_for(|map| map.index > have);
            newer.await.map_err(|_| Gone)?;
        }
    }
}

/// Sends an update, in pieces if it is larger than a frame. It also carries the version of the
/// newest deletion, so that an idle client's next write gets a higher version.
async fn send(
    reply: &mut ReplySink,
    index: MetaIndex,
    mut update: Bytes,
    deleted: Version,
) -> Result<(), Gone> {
    metrics::counter!(SENT_BYTES).increment(update.len() as u64);
    loop {
        let piece = update.split_to(update.len().min(MAX_PAYLOAD));
        // No map has 4 GiB.
        let left = u32::try_from(update.len()).unwrap_or(u32::MAX);
        match deleted {
            Version(0) => reply.more(&MetaChanged { index, left }, piece).await?,
            deleted => reply.more_with(&MetaChanged { index, left }, &deleted, piece).await?,
        }
        if update.is_empty() {
            return Ok(());
        }
    }
}

/// Counts a watcher for as long as it lives.
struct WatcherGuard(metrics::Gauge);

impl WatcherGuard {
    fn new() -> Self {
        let gauge = metrics::gauge!(WATCHERS_METRIC);
        gauge.increment(1.0);
        Self(gauge)
    }
}

impl Drop for WatcherGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
