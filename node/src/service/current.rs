//! Hands a client a current map. [`crate::members::current_map`] brings this node's own map up to
//! date.
//!
//! A *current* map has every change that was committed before the request came.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    id::NodeId,
    message::{Failure, MetaSync, MetaSynced},
};
use tokio::time::Instant;

use super::NodeServices;
use crate::session::Peer;

/// How long a node that may be behind tries to catch up before it hands out its map anyway.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a [`MetaSync`] may wait.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

impl NodeServices {
    /// Answers with a map that has every change which was committed before the request came.
    pub(crate) async fn meta_sync(
        &self,
        peer: &Peer,
        request: MetaSync,
    ) -> Result<(MetaSynced, Bytes), Failure> {
        let timeout = Duration::from_millis(request.deadline_ms.into()).min(MAX_TIMEOUT);
        self.membership.catch_up(Instant::now() + timeout).await?;
        let news = self.map_updates(peer, request.after);
        Ok((MetaSynced { index: news.index }, news.joined()))
    }

    /// Tries to catch up before answering a client that has not explicitly asked for a current map.
    pub(crate) async fn catch_up_for(&self, peer: &Peer) {
        if peer.node != NodeId(0) {
            return;
        }

        if !self.cx.meta.has_been_led() || self.cx.meta.leaderless().is_some() {
            // One attempt is enough, because a client asks for a current map whenever it needs one.
            let _ = self.membership.catch_up(Instant::now() + CATCH_UP_TIMEOUT).await;
        }
    }
}
