//! Decides which member has the newest metadata log, by the same order that Raft uses.
//!
//! Invariant: logs are ordered by their last entry, as openraft orders log ids: by term, then by
//! the id of the leader that wrote the entry, then by index. The leader's id matters because one
//! term can have two leaders. The later leader has the higher id, and the earlier leader's log may
//! be longer and still lack committed entries.

use std::ops::Deref;

use quorate_protocol::{
    encoding::{self, EncodingError},
    id::NodeId,
    message::Standing,
};

/// A member's report of how up to date its metadata log is. `author` is the leader that wrote the
/// last log entry, or `None` if the member has not reported its log.
#[derive(Clone, Debug)]
pub(super) struct RaftLogReport {
    pub(super) standing: Standing,
    pub(super) author: Option<NodeId>,
}

impl Deref for RaftLogReport {
    type Target = Standing;

    fn deref(&self) -> &Standing {
        &self.standing
    }
}

impl From<Standing> for RaftLogReport {
    fn from(standing: Standing) -> Self {
        Self { standing, author: None }
    }
}

impl RaftLogReport {
    /// The sort key of this member's log: a newer log has a greater key.
    pub(super) const fn rank(&self) -> (u64, Option<NodeId>, u64) {
        (self.standing.term, self.author, self.standing.last)
    }
}

/// Encodes the reports as the payload of a `Recovery` message. The leaders' ids come in a second
/// list at the end.
pub(super) fn encode(reports: &[RaftLogReport]) -> Result<Vec<u8>, EncodingError> {
    let (standings, authors): (Vec<&Standing>, Vec<Option<NodeId>>) =
        reports.iter().map(|report| (&report.standing, report.author)).unzip();
    encoding::to_vec(&(standings, authors))
}

/// Decodes the report of `node` from the payload of a `Recovery` message.
pub(super) fn decode(payload: &[u8], node: NodeId) -> Option<RaftLogReport> {
    let (standings, authors): (Vec<Standing>, Vec<Option<NodeId>>) =
        encoding::from_bytes(payload).ok()?;
    let (at, standing) =
        standings.into_iter().enumerate().find(|(_, standing)| standing.node == node)?;
    Some(RaftLogReport { standing, author: authors.get(at).copied().flatten() })
}

#[cfg(test)]
mod tests {
    use openraft::{LogId, Vote, impls::leader_id_adv::LeaderId};

    use super::*;

    fn report(term: u64, author: u64, last: u64) -> RaftLogReport {
        let standing = Standing { node: NodeId(7), term, last, ..Standing::default() };
        RaftLogReport { standing, author: Some(NodeId(author)) }
    }

    #[test]
    fn logs_are_ordered_as_openraft_orders_them() {
        assert!(
            Vote::<LeaderId<u64, u64>>::new(4, 2) > Vote::new_committed(4, 1),
            "a term can get a second leader"
        );
        let ends = || (0..27).map(|n| (n / 9, n / 3 % 3, n % 3));
        let id = |(term, node_id, last)| LogId::new(LeaderId::<u64, u64> { term, node_id }, last);
        for (a, b) in ends().flat_map(|a| ends().map(move |b| (a, b))) {
            let both = [report(a.0, a.1, a.2), report(b.0, b.1, b.2)];
            assert_eq!(both[0].rank().cmp(&both[1].rank()), id(a).cmp(&id(b)), "{a:?} {b:?}");
        }
    }

    #[test]
    fn the_payload_begins_with_the_standings_and_keeps_the_authors() {
        let new = report(4, 2, 10);
        let payload = encode(std::slice::from_ref(&new)).unwrap();
        assert_eq!(decode(&payload, NodeId(7)).unwrap().author, Some(NodeId(2)));
        assert_eq!(encoding::from_bytes::<Vec<Standing>>(&payload).unwrap()[0], new.standing);
    }
}
