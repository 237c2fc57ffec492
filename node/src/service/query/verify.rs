//! Answers verifications: the node reads and checks all that it stores of a shard.
//!
//! Invariant: damage is reported, neither served nor repaired. The size of the answer is bounded.

use quorate_protocol::{
    id::NodeId,
    message::{Failure, ShardProblem, Verified, Verify},
};

use crate::{service::NodeServices, shard::VerifyReport};

/// The longest description of a problem, in bytes. A hundred of them fit into a header.
const MAX_DETAIL_BYTES: usize = 400;

impl NodeServices {
    /// Verifies a shard that this node owns. `asker` is 0 for a client, which always gets a new
    /// verification.
    pub(crate) async fn verify(&self, asker: NodeId, request: Verify) -> Result<Verified, Failure> {
        self.cx.owned(request.shard, request.meta_index).await?;
        if asker != NodeId(0) {
            // A node may be given the result of a recent verification.
            let report = self.shards.prove(request.shard).await;
            return report.map(verified).map_err(|error| self.replicas.shard_failure(&error));
        }
        let mut verification = self.shards.verify_begin(request.shard);
        loop {
            let page = self.shards.verify_page(verification).await;
            let (rest, done) = page.map_err(|error| self.replicas.shard_failure(&error))?;
            match done {
                Some(report) => return Ok(verified(report)),
                None => verification = rest,
            }
        }
    }
}

/// Converts a report to its form in the protocol.
pub fn verified(report: VerifyReport) -> Verified {
    let problem = |problem: crate::shard::Problem| {
        let mut detail = problem.detail;
        detail.truncate(detail.floor_char_boundary(MAX_DETAIL_BYTES));
        ShardProblem { kind: problem.kind.name().to_owned(), detail }
    };
    Verified {
        runs: report.runs,
        blocks: report.blocks,
        bytes: report.bytes,
        rows: report.rows,
        values: report.values,
        series: report.series,
        garbage_blocks: report.garbage_blocks,
        garbage_bytes: report.garbage_bytes,
        found: report.found,
        problems: report.problems.into_iter().take(100).map(problem).collect(),
    }
}
