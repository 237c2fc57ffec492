//! Collects the state of all members, for a client that reaches only this node. The node asks all
//! others at the same time.
//!
//! Invariants: a member that does not answer is an entry with the reason, never a failure of the
//! whole. The answer comes within the request's deadline. A forwarded request is not forwarded
//! again. Nothing is dialled here: the pool's worker for a peer that is down is asked to try now.
//! The texts of notices name databases, series and senders, so only a peer that may read all
//! databases gets them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::{Identity, Role};
use quorate_protocol::{
    code::Code,
    encoding::{self, EncodingError},
    id::{NodeId, ShardId},
    message::{Failure, Lacking, Member, MemberReport, Survey},
};
use quorate_transport::pool::PeerHandle;
use tokio::{task::JoinSet, time::Instant};

use super::{NodeServices, health::memory::memory_use};
use crate::{context::reach, meta::limits};

/// The largest answer of one member, in bytes. A list of its shards has the same limit.
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// The longest deadline of a survey, in milliseconds.
const MAX_DEADLINE_MS: u32 = 60_000;
/// The text that replaces a notice's details for a client that may not see them.
const WITHHELD_TEXT: &str =
    "the details need a certificate that may read all databases: run 'quorate status' with one";

impl NodeServices {
    /// Returns the encoded reports of all members.
    pub(crate) async fn survey(
        self: &Arc<Self>,
        asker: &Identity,
        request: Survey,
    ) -> Result<Bytes, Failure> {
        let timeout = Duration::from_millis(request.deadline_ms.min(MAX_DEADLINE_MS).into());
        let deadline = Instant::now() + timeout;

        let mut asked = JoinSet::new();
        if !request.forwarded {
            let map = self.cx.routing.current().map.clone();
            for node in map.active_nodes().filter(|node| node.id != self.cx.node) {
                let peer = self.cx.pool.peer(node.id);
                let id = node.id;
                asked.spawn(async move {
                    let answer = request_report(peer, id, deadline).await;
                    answer.unwrap_or_else(|why| Member::silent(id, why))
                });
            }
        }

        let broken = |why: EncodingError| self.cx.failure(Code::Internal, why.to_string());
        let own = Member::answered(&self.report().await).map_err(broken)?;
        let mut members = asked.join_all().await;
        members.push(own);
        if !self.may_read_all(asker) {
            members = members.into_iter().map(without_texts).collect();
        }
        members.sort_by_key(|member| member.node);
        encoding::to_vec(&members).map(Bytes::from).map_err(broken)
    }

    fn may_read_all(&self, asker: &Identity) -> bool {
        let snapshot = self.cx.routing.current();
        asker.permits(Role::Read)
            && limits(&snapshot.map, asker).is_none_or(|limits| limits.all.read)
    }

    /// This node's own entry in a survey.
    async fn report(&self) -> MemberReport {
        // Measure again, so that nodes on one disk report the same free space, and `status` merges
        // their notices.
        let measured = self.cx.disk.unless_hung(self.data.measure_free_bytes());
        let _ = tokio::time::timeout(crate::disk_watch::SUSPECT / 4, measured).await;
        let queues = self.handoff.stats_soon().await;
        let quarantines = self.handoff.in_quarantine();
        MemberReport {
            status: self.status_with_queues(&queues),
            shards: self.shard_states().await,
            lacking: self.lacking().await,
            notices: self.notices(),
            joining: self.membership.joining(),
            comparisons: self.anti_entropy.comparisons(),
            memory: memory_use(),
            pending_bytes: queues.iter().map(|(target, queue)| (*target, queue.bytes)).collect(),
            in_quarantine: quarantines
                .iter()
                .map(|(target, count)| (*target, count.hints))
                .collect(),
            open_gateway: self.open_gateway.get().copied(),
        }
    }

    /// The hints and marks that this node keeps, by shard and owner, and the shards that it lacks
    /// itself.
    async fn lacking(&self) -> Vec<Lacking> {
        let mut all: BTreeMap<(ShardId, NodeId), Lacking> = BTreeMap::new();
        let none = |(shard, owner)| Lacking { shard, owner, hints: 0, marks: 0 };
        let tally = self.cx.disk.unless_hung(self.handoff.tally()).await;
        for ((owner, shard), hints) in tally.unwrap_or_else(|| self.handoff.rough_tally()) {
            all.entry((shard, owner)).or_insert_with_key(|key| none(*key)).hints += hints;
        }
        for mark in self.repairs.marks_with_unwritten() {
            all.entry((mark.shard, mark.owner)).or_insert_with_key(|key| none(*key)).marks += 1;
        }
        all.into_values().chain(self.membership.lacking_here()).collect()
    }
}

/// A member's answer with only the kinds of its notices. Any text may quote an error or a sender,
/// so no kind is exempt.
fn without_texts(member: Member) -> Member {
    let answer = member.report().and_then(|mut report| {
        for notice in &mut report.notices {
            notice.detail = format!("{}: {WITHHELD_TEXT}", notice.kind);
        }
        report.notices.dedup();
        Member::answered(&report).map_err(|error| error.to_string())
    });
    answer.unwrap_or_else(|why| Member::silent(member.node, why))
}

/// Asks a member for its report. The error is the reason why there is none.
async fn request_report(
    peer: Option<PeerHandle>,
    node: NodeId,
    deadline: Instant,
) -> Result<Member, String> {
    let peer = peer.ok_or("no connection to the node has been attempted yet")?;
    let connection = reach(&peer, deadline).await?;
    let left = deadline.saturating_duration_since(Instant::now());
    let deadline_ms = u32::try_from(left.as_millis()).unwrap_or(MAX_DEADLINE_MS);
    let request = Survey { deadline_ms, forwarded: true };
    let answer = connection.exchange(&request, Bytes::new(), deadline, MAX_ANSWER_BYTES).await;
    let (_, payload) = answer.map_err(|error| error.to_string())?;
    let members: Result<Vec<Member>, _> = encoding::from_bytes(&payload);
    let members = members.map_err(|error| format!("its answer cannot be read: {error}"))?;
    let own = members.into_iter().find(|member| member.node == node);
    own.ok_or_else(|| "its response describes a different node".to_owned())
}
