//! Answers the `Follow` request, with which a client subscribes to the new writes of some shards.
//! The node streams each batch that it stores in those shards to that client, which is called a
//! *follower*.
//!
//! Invariants: followers have their own limit, and do not count against the limit on open requests.
//! The stream never ends with success. Its last message is an error that tells the client what to
//! do next, such as to follow another owner.

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    encoding,
    grant::Access,
    id::DatabaseId,
    map::ClusterMap,
    message::{Follow, Followed},
    select::Condition,
};

use super::{NodeServices, grants};
use crate::{
    feed::{FeedFollower, FollowerDisconnected},
    peer::Peer,
    session::ReplySink,
    shard::condition_bytes,
};

/// A client that has subscribed to new writes, and the reply stream on which it receives them.
struct FeedSubscriber<'a> {
    peer: &'a Peer,
    reply: &'a mut ReplySink,
}

impl FeedFollower for FeedSubscriber<'_> {
    fn may_read(&self, map: &ClusterMap, database: DatabaseId) -> bool {
        grants::allows(map, &self.peer.identity, database, Access::READ)
    }

    async fn send(&mut self, frame: &Followed, body: Bytes) -> Result<(), FollowerDisconnected> {
        self.reply.more(frame, body).await.map_err(|_| FollowerDisconnected)
    }
}

impl NodeServices {
    /// Streams the new batches of the requested shards to a client, until the client disconnects,
    /// the shards are gone, or this node stops.
    pub(super) async fn follow(
        &self,
        peer: &Peer,
        request: Follow,
        condition: Option<Condition>,
        mut reply: ReplySink,
    ) {
        let bytes_of = |condition| {
            let texts = encoding::to_vec(condition).map_or(0, |encoded| encoded.len());
            texts + condition_bytes(condition)
        };
        match self.feeds.enter(request.shards.len(), condition.as_ref().map_or(0, bytes_of)) {
            Ok(slot) => reply.stay_open(slot),
            Err(why) => {
                let mut busy = self.cx.failure(Code::Busy, why);
                busy.retry_after_ms = self.cx.config.feed.busy_retry_ms;
                return reply.fail(busy).await;
            }
        }
        let stopping = reply.stopping();
        let stopped = "this node stops; help: use another replica";
        let flow_control = reply.outlet();
        let mut subscriber = FeedSubscriber { peer, reply: &mut reply };
        let ended = tokio::select! {
            biased;
            ended = self.feeds.serve(&self.cx, request, condition, &flow_control, &mut subscriber) => ended,
            () = stopping => Ok(self.cx.failure(Code::ShuttingDown, stopped)),
        };
        if let Ok(failure) = ended {
            reply.fail(failure).await;
        }
    }
}
