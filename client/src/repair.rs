//! Has a node fetch what its copy of a shard lacks from the other owners, because a caller asks for it.
//!
//! Invariants: the node does the work, and continues if the caller goes away; the client only asks, and hears of the
//! progress. Called through [`crate::Client`].

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId, Version},
    message::{Repair, RepairMode, Repaired},
};
use tokio::time::{Instant, timeout};

use crate::{connection::RequestError, core::Core, error::Error};

/// How long a node may say nothing: while it works it tells how far it is four times a second.
const SILENCE: Duration = Duration::from_secs(30);

/// What to repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairRange {
    /// The first time, in ns.
    pub from: i64,
    /// The end, in ns, which is not included.
    pub to: i64,
    /// Values with a later version are not compared, because they may still be on their way to some owner.
    pub up_to: Version,
    /// Whether to repair now, to let the node do it later, or only to find out what is missing.
    pub mode: RepairMode,
    /// The only owner to compare with; none: all others.
    pub with: Option<NodeId>,
}

impl Default for RepairRange {
    /// All of a shard, now.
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

/// The result of the repair of one node's copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairReport {
    /// What was compared, what was missing, and what was fetched.
    pub done: Repaired,
    /// Owners with which the copy could not be compared, and why.
    pub unheard: Vec<(NodeId, String)>,
}

/// `told` hears now and then how far it is.
pub(crate) async fn repair(
    core: &Core,
    shard: ShardId,
    node: NodeId,
    range: RepairRange,
    mut told: impl FnMut(&Repaired),
) -> Result<RepairReport, Error> {
    let name = core.name_of(node);
    let down = |reason: String| Error::Unreachable { seeds: format!("node {name}"), reason };
    let failed = |error: RequestError| match error {
        RequestError::Failure(failure) => {
            Error::refused(failure.code, format!("node {name}: {}", failure.detail))
        }
        other => down(other.to_string()),
    };
    let deadline = Instant::now() + SILENCE;
    let connection = core.dialled_connection(node, deadline).await?;
    if connection.welcome().minor < Repair::MINOR {
        let detail = format!("node {name} runs a version that cannot repair; upgrade it");
        return Err(Error::refused(Code::Unsupported, detail));
    }
    let RepairRange { from, to, up_to, mode, with } = range;
    let (meta_index, with) = (core.topology.map().index, with.unwrap_or(NodeId(0)));
    let request = Repair { shard, meta_index, from, to, up_to, with, mode };
    let mut stream =
        connection.open_stream(&request, Bytes::new(), deadline).await.map_err(failed)?;
    let mut last = (Repaired::default(), Bytes::new());
    loop {
        let next = timeout(SILENCE, stream.next()).await;
        let next = next.map_err(|_| down(format!("it was silent for {SILENCE:?}")))?;
        let Some(frame) = next.map_err(failed)? else { break };
        told(&frame.0);
        last = frame;
    }
    let (done, payload) = last;
    let unheard = postcard::from_bytes(&payload).map_err(|error| {
        let detail = format!("node {name} sent a report that cannot be read: {error}");
        Error::refused(Code::Malformed, detail)
    })?;
    Ok(RepairReport { done, unheard })
}
