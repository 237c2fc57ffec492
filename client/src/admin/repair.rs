//! Starts the repair of one node's copy of a shard. The node compares its copy with those of the
//! other owners, and fetches the rows that it lacks.
//!
//! Invariant: the node does the work, and continues if the caller goes away. The client only
//! receives the progress.

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    id::{NodeId, ShardId, Version},
    message::{Repair, RepairMode, Repaired},
};
use tokio::time::{Instant, timeout};

use super::{Admin, node_error};
use crate::error::Error;

/// How long a node may be silent. While it works, it reports its progress four times a second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Selects the part of a shard to repair, and the mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairRange {
    /// The start of the time range, in ns, inclusive.
    pub from: i64,
    /// The end of the time range, in ns, exclusive.
    pub to: i64,
    /// Values with a later version are not compared, because they may still be on their way to some
    /// owner.
    pub up_to: Version,
    /// Whether to repair now, to let the node do it later, or only to find out what is missing.
    pub mode: RepairMode,
    /// The only owner to compare with; `None` compares with all other owners.
    pub with: Option<NodeId>,
}

impl Default for RepairRange {
    /// Repairs the whole shard now.
    fn default() -> Self {
        Self {
            from: i64::MIN,
            to: i64::MAX,
            up_to: Version(u64::MAX),
            mode: RepairMode::Now,
            with: None,
        }
    }
}

impl RepairRange {
    /// Sets the first time, in ns.
    #[must_use]
    pub fn from(self, from: i64) -> Self {
        Self { from, ..self }
    }

    /// Sets the end, in ns, which is not included.
    #[must_use]
    pub fn to(self, to: i64) -> Self {
        Self { to, ..self }
    }

    /// Sets whether to repair now, later, or only to compare.
    #[must_use]
    pub fn mode(self, mode: RepairMode) -> Self {
        Self { mode, ..self }
    }

    /// Compares with this owner only.
    #[must_use]
    pub fn with(self, owner: NodeId) -> Self {
        Self { with: Some(owner), ..self }
    }
}

/// The result of the repair of one node's copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RepairReport {
    /// The counts of the data that was compared, found missing, and fetched.
    pub done: Repaired,
    /// Owners with which the copy could not be compared, and why.
    pub unheard: Vec<(NodeId, String)>,
}

impl Admin<'_> {
    /// Asks one owner of a shard to fetch the rows that it lacks from the other owners, and returns
    /// when that is done. `progress` is called a few times per second. If the future is dropped,
    /// the node continues.
    ///
    /// # Errors
    /// As [`Self::shard_digest`]. Owners that are down are not an error; the report names them.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    pub async fn repair_shard(
        self,
        shard: ShardId,
        node: NodeId,
        range: RepairRange,
        mut progress: impl FnMut(&Repaired),
    ) -> Result<RepairReport, Error> {
        let core = self.core;
        let name = core.name_of(node);
        let down = |reason: String| Error::unreachable(format!("node {name}"), reason);
        let failed = |error| node_error(&name, error);

        let deadline = Instant::now() + SILENCE_TIMEOUT;
        let connection = core.dialled_connection(node, deadline).await?;

        let RepairRange { from, to, up_to, mode, with } = range;
        let meta_index = core.topology.map().index;
        let with = with.unwrap_or(NodeId(0));
        let request = Repair { shard, meta_index, from, to, up_to, with, mode };
        let mut stream =
            connection.open_stream(&request, Bytes::new(), deadline).await.map_err(failed)?;

        let mut last = (Repaired::default(), Bytes::new());
        loop {
            let next = timeout(SILENCE_TIMEOUT, stream.next()).await;
            let next = next.map_err(|_| down(format!("it was silent for {SILENCE_TIMEOUT:?}")))?;
            let Some(frame) = next.map_err(failed)? else { break };
            progress(&frame.0);
            last = frame;
        }

        let (done, payload) = last;
        Ok(RepairReport { done, unheard: self.decode(node, &payload)? })
    }
}
