//! Answers digests: what a replica has of a shard, by bucket of time.
//!
//! Invariant: an answer covers everything that was asked for, or is a failure.

use quorate_protocol::{
    id::Epoch,
    message::{Digest, Digested},
};

use crate::{replica::digest, service::Core, session::ReplySink};

impl Core {
    /// Sends the digests of all buckets. If the asker names an epoch, they must count for a quorum, as a read would.
    pub(crate) async fn digest(
        &self,
        request: Digest,
        epoch: Option<Epoch>,
        minor: u16,
        reply: ReplySink,
    ) {
        let Digest { shard, meta_index, from, to, .. } = request;
        if epoch.is_some()
            && let Err(failure) =
                self.readable_in(shard, meta_index, (None, from, to), epoch, minor).await
        {
            return reply.fail(failure).await;
        }
        match self.replicas.digest_all(request).await {
            Ok(buckets) => {
                // Bounded by the store's limit on buckets.
                let count = u32::try_from(buckets.len()).unwrap_or(u32::MAX);
                reply.send(&Digested { buckets: count }, digest::encode(&buckets)).await;
            }
            Err(failure) => reply.fail(failure).await,
        }
    }
}
