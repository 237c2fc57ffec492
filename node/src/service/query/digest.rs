//! Answers `Digest` with a hash of this replica's values for each bucket of time.
//!
//! Invariant: an answer covers everything that was asked for, or is a failure.

use quorate_protocol::{
    code::Code,
    id::Epoch,
    message::{Digest, Digested},
};

use crate::{replica::digest, service::NodeServices, session::ReplySink, shard::Class};

impl NodeServices {
    /// Sends the digests of all buckets. If the asker names an epoch, they must count for a quorum,
    /// as a read would.
    pub(crate) async fn digest(&self, request: Digest, epoch: Option<Epoch>, reply: ReplySink) {
        let Digest { shard, meta_index, from, to, .. } = request;
        // Only clients wait for a seat. Nodes ask for their repairs, which must never wait for the
        // reads of clients.
        let mut seat = self.shards.seat(Class::Long, usize::MAX, 0);
        if reply.is_for_client()
            && let Err(why) = seat.take().await
        {
            return reply.fail(self.cx.failure(Code::LimitExceeded, why.to_string())).await;
        }

        if epoch.is_some()
            && let Err(failure) = self.readable_in(shard, meta_index, (None, from, to), epoch).await
        {
            return reply.fail(failure).await;
        }

        let buckets = self.replicas.digest_all(request).await;
        seat.leave();
        match buckets {
            Ok(buckets) => {
                // The store's limit on buckets bounds this number.
                let count = u32::try_from(buckets.len()).unwrap_or(u32::MAX);
                reply.send(&Digested { buckets: count }, digest::encode(&buckets)).await;
            }
            Err(failure) => reply.fail(failure).await,
        }
    }
}
