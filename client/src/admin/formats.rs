//! Checks which file formats of shards a node accepts.
//!
//! Invariant: the client does not decide which formats are allowed. A node refuses a format that it
//! cannot read.

use quorate_protocol::{boxed, id::NodeId, message::CheckFormat};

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
}
