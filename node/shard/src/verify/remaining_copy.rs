//! Verifies a copy of a shard that will remain, before another copy of that shard is deleted.
//!
//! Invariants: a good report comes from reading every block, never from a stored digest. The steps
//! of a shard's move to another node ask in quick succession. So a good report is cached as a
//! *proof* for [`PROOF_LIFETIME`], as long as the file is unchanged and no damage is known. Damage
//! that is found starts its repair. The work has the priority of repairs.

use std::time::Duration;

use quorate_protocol::{boxed, id::ShardId};
use tokio::time::Instant;

use crate::{
    ShardStore,
    check::report::{ProblemKind, VerifiedCopy, VerifyReport},
    error::ShardError,
    format::summary::FileStamp,
};

const PROOF_LIFETIME: Duration = Duration::from_secs(30);

impl ShardStore {
    /// Verifies a shard at the request of another node, unless a recent result is known. A shard
    /// that was closed is closed again.
    ///
    /// # Errors
    /// The shard has stopped, or cannot be read.
    #[boxed]
    pub async fn prove(&self, shard: ShardId) -> Result<VerifyReport, ShardError> {
        let Some(slot) = self.inner.slot(shard) else { return Ok(VerifyReport::default()) };
        slot.health.poisoned().map_or(Ok(()), Err)?;

        if slot.health.has_damaged_blocks() {
            let mut report = VerifyReport::default();
            report.problem(ProblemKind::Block, || {
                "it has damaged blocks that are not repaired yet".into()
            });
            return Ok(report);
        }

        let path = self.inner.open.path(shard);
        let was_open = self.inner.open.is_open(shard);
        let stamp = self.inner.executor.run(move || FileStamp::of(&path).ok()).await?;
        let is_valid = |verified_copy: &&VerifiedCopy| {
            Some(verified_copy.stamp) == stamp && verified_copy.ended.elapsed() < PROOF_LIFETIME
        };
        if let Some(verified_copy) = slot.proof().as_ref().filter(is_valid) {
            return Ok(verified_copy.report.clone());
        }

        let mut verification = self.verify_begin(shard);
        let report = loop {
            let store = self.clone();
            let step = move || (verification.step_and_act(&store), verification);
            let (done, rest) = self.run_verification(step).await?;
            verification = rest;
            if let Some(report) = done? {
                break report;
            }
        };

        let verified_copy =
            |stamp| VerifiedCopy { report: report.clone(), stamp, ended: Instant::now() };
        *slot.proof() = stamp.filter(|_| report.is_good()).map(verified_copy);

        if !was_open {
            self.close_unwritten(shard).await?;
        }

        Ok(report)
    }
}
