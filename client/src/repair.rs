//! Has a node fetch what its copy of a shard lacks from the other owners: because a caller asks for it, or because a
//! read found the copy lacking.
//!
//! Invariants: the node does the work, and continues if the caller goes away; the client only asks, and hears of the
//! progress. Reads never wait for it. Called through [`crate::Client`], and by [`crate::query`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    id::{MetaIndex, NodeId, ShardId, Version},
    message::{Recheck, Repair, RepairMode, Repaired},
    rows::Rows,
};
use tokio::time::{Instant, timeout};

use crate::{connection::RequestError, core::Core, error::Error};

/// How long a node may say nothing: while it works it tells how far it is four times a second.
const SILENCE: Duration = Duration::from_secs(30);

/// How long ago a row must have been written for an owner to have it: what is younger may be on its way.
const OLD_ENOUGH: Duration = Duration::from_secs(30);
/// How long an owner may take to note that it may lack something.
const NOTE: Duration = Duration::from_secs(5);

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

/// The rows of a series by time and version, in order.
type Keys = Vec<(i64, Version)>;

/// Times of a shard for which a read has found rows on some owners and not on others.
#[derive(Debug)]
pub(crate) struct Missed {
    /// Rows with later versions may be on their way.
    before: Version,
    /// By the owner that lacks them: the first and the last time.
    times: BTreeMap<NodeId, (i64, i64)>,
}

impl Missed {
    pub(crate) fn new(core: &Core) -> Self {
        let now = core.env.clock.wall_ns();
        let before = Version(now.saturating_sub(OLD_ENOUGH.as_nanos() as u64));
        Self { before, times: BTreeMap::new() }
    }

    /// What each owner has of a series, unless that is the same.
    pub(crate) fn differing(owners: &[(NodeId, &Rows)]) -> Vec<(NodeId, Keys)> {
        let same = |(_, one): &(NodeId, &Rows), (_, other): &(NodeId, &Rows)| {
            one.times == other.times && one.versions == other.versions
        };
        if owners.windows(2).all(|two| same(&two[0], &two[1])) {
            return Vec::new();
        }
        owners.iter().map(|(owner, rows)| (*owner, keys(rows).collect())).collect()
    }

    /// Takes note of who lacks something of a series that was merged from what these owners have.
    pub(crate) fn note(&mut self, owners: Vec<(NodeId, Keys)>, merged: &Rows) {
        for (owner, own) in owners {
            let lacks =
                |key: &(i64, Version)| key.1 <= self.before && own.binary_search(key).is_err();
            let mut missing = keys(merged).filter(lacks).map(|(time, _)| time);
            if let Some(first) = missing.next() {
                let last = missing.last().unwrap_or(first);
                let times = self.times.entry(owner).or_insert((first, last));
                *times = (times.0.min(first), times.1.max(last));
            }
        }
    }

    /// Tells the owners, who look after it by themselves.
    pub(crate) fn tell(&mut self, core: &Arc<Core>, shard: ShardId, meta_index: MetaIndex) {
        for (owner, (from, to)) in std::mem::take(&mut self.times) {
            let Some(connection) = core.connection(owner) else { continue };
            if connection.welcome().minor < Recheck::MINOR {
                continue;
            }
            metrics::counter!("quorate_client_query_owners_lacking_total").increment(1);
            let (request, cancel) = (Recheck { shard, meta_index, from, to }, core.cancel.clone());
            core.tasks.spawn(async move {
                let deadline = Instant::now() + NOTE;
                tokio::select! {
                    biased;
                    () = cancel.cancelled() => {}
                    // Whoever reads next finds it lacking again.
                    _ = connection.request(&request, Bytes::new(), deadline) => {}
                }
            });
        }
    }
}

fn keys(rows: &Rows) -> impl Iterator<Item = (i64, Version)> {
    rows.times.iter().copied().zip(rows.versions.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn rows(keys: &[(i64, u64)]) -> Rows {
        let (times, versions) =
            keys.iter().map(|(time, version)| (*time, Version(*version))).unzip();
        Rows { times, versions, columns: Vec::new() }
    }

    #[test]
    fn who_lacks_old_rows_is_noted_with_their_times() {
        let all = rows(&[(1, 5), (2, 5), (2, 6), (3, 5), (4, 99)]);
        let mut missed = Missed { before: Version(9), times: BTreeMap::new() };
        let same = NODES.map(|node| (node, &all));
        assert!(Missed::differing(&same).is_empty());

        // The second lacks one row, and one that may be on its way; the third has nothing.
        let second = rows(&[(1, 5), (2, 5), (3, 5)]);
        let nothing = Rows::default();
        let owners = [(NODES[0], &all), (NODES[1], &second), (NODES[2], &nothing)];
        missed.note(Missed::differing(&owners), &all);
        assert_eq!(missed.times, BTreeMap::from([(NODES[1], (2, 2)), (NODES[2], (1, 3))]));

        let next = rows(&[(-7, 1)]);
        let owners = [(NODES[0], &next), (NODES[1], &nothing)];
        missed.note(Missed::differing(&owners), &next);
        assert_eq!(missed.times[&NODES[1]], (-7, 2));
    }
}
