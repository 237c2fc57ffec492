//! Answers `Follow` by connecting a session to the feeds.
//!
//! Invariants: the number of followers is limited, and they do not count against the limit on open
//! requests. The answer ends with a failure that tells the follower what to do.

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    grant::Access,
    id::DatabaseId,
    map::ClusterMap,
    message::{Follow, Followed},
};

use super::{Core, grants};
use crate::{
    feed::{Disconnected, Follower},
    peer::Peer,
    session::ReplySink,
};

/// A follower at the other end of a session.
struct Subscriber<'a> {
    peer: &'a Peer,
    reply: &'a mut ReplySink,
}

impl Follower for Subscriber<'_> {
    fn may_read(&self, map: &ClusterMap, database: DatabaseId) -> bool {
        grants::allows(map, &self.peer.identity, database, Access::READ)
    }

    async fn send(&mut self, frame: &Followed, body: Bytes) -> Result<(), Disconnected> {
        self.reply.more(frame, body).await.map_err(|_| Disconnected)
    }
}

impl Core {
    /// Streams batches until the follower disconnects, its shards are gone, or this node stops.
    pub(super) async fn follow(&self, peer: &Peer, request: Follow, mut reply: ReplySink) {
        match self.feeds.enter(request.shards.len()) {
            Ok(slot) => reply.stay_open(slot),
            Err(why) => {
                let mut busy = self.cx.failure(Code::Busy, why);
                busy.retry_after_ms = self.cx.config.feed.busy_retry_ms;
                return reply.fail(busy).await;
            }
        }
        let stopping = reply.stopping();
        let outlet = reply.outlet();
        let mut subscriber = Subscriber { peer, reply: &mut reply };
        let ended = tokio::select! {
            biased;
            ended = self.feeds.serve(&self.cx, request, &outlet, &mut subscriber) => ended,
            () = stopping => Ok(self.cx.failure(Code::ShuttingDown, "follow another owner")),
        };
        if let Ok(failure) = ended {
            reply.fail(failure).await;
        }
    }
}
