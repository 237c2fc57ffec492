//! Checks which file formats of shards a cluster accepts, and has nodes convert their finished
//! shards to the newest one.
//!
//! Invariant: the client does not decide which formats are allowed. The nodes refuse a format for
//! as long as some member cannot read it.

use std::time::Duration;

use quorate_protocol::{
    boxed,
    id::{NodeId, ShardId},
    message::{CheckFormat, Conversion, ConvertShard},
};

use super::Admin;
use crate::error::Error;

#[doc(hidden)]
impl Admin<'_> {
    /// Checks that the cluster accepts shard files in this format, such as that of an
    /// [image](super::ImageDownload::format). It asks `node`, or else any member.
    ///
    /// # Errors
    /// [`Code::Unsupported`](crate::error::Code::Unsupported) if the node must be upgraded first.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn check_shard_format(self, format: u32, node: Option<NodeId>) -> Result<(), Error> {
        let request = CheckFormat { format };
        let timeout = self.core.config.meta_timeout;
        match node {
            Some(node) => self.request(node, &request, timeout).await.map(drop),
            None => self.core.ask_any(|_| request, timeout).await.map(drop),
        }
    }

    /// Has one owner rewrite its copy of a finished shard in the newest format, while it keeps
    /// serving the shard. The node compares the new file with the old one before it deletes the old
    /// one. A large shard takes many minutes.
    ///
    /// # Errors
    /// As [`Self::shard_digest`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    #[boxed]
    pub async fn convert_shard(
        self,
        shard: ShardId,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Conversion, Error> {
        let request = ConvertShard { shard, meta_index: self.core.topology.map().index };
        self.exchange(node, &request, timeout).await.map(|(converted, _)| converted.outcome)
    }
}
