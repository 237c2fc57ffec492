//! Answers `Repair`: runs a repair and streams its progress. Also answers `Recheck`.
//!
//! Invariant: the repair runs as a task of the node, so it continues when the requester
//! disconnects.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    encoding,
    id::NodeId,
    message::{Failure, Recheck, Rechecked, Repair, RepairMode, Repaired},
};
use tokio::{sync::watch, time::sleep};

use super::NodeServices;
use crate::{
    repair::{FailedOwners, RepairTask, hint_limit::RepairPacing, rebuild},
    session::{Peer, ReplySink},
};

/// How often the requester is sent the progress of a repair.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

impl NodeServices {
    /// Answers [`Recheck`], with which a reader says that it needs this replica. The node that
    /// receives it from a reader forwards it to the other owners.
    pub(crate) async fn recheck(
        &self,
        peer: &Peer,
        request: Recheck,
    ) -> Result<Rechecked, Failure> {
        self.cx.owned(request.shard, request.meta_index).await?;
        if peer.node != NodeId(0) {
            self.anti_entropy.hurry_for_co_owner();
        } else {
            self.anti_entropy.lift_throttle(request.shard);
        }
        Ok(Rechecked {})
    }

    /// Answers [`Repair`] with its progress and its result. The repair continues if the requester
    /// disconnects.
    pub(crate) async fn repair(
        self: &Arc<Self>,
        peer: &Peer,
        request: Repair,
        can_wait: Option<bool>,
        mut reply: ReplySink,
    ) {
        if let Err(code) = self.cx.snapshot_for(request.meta_index).await {
            return reply.fail(self.cx.failure(code, "")).await;
        }

        let Repair { shard, from, to, up_to, with, mode, .. } = request;
        if mode == RepairMode::Later {
            return match self.repairs.note_asked(shard, from, to).await {
                // A single 0 encodes an empty list of failed owners.
                Ok(()) => reply.send(&Repaired::default(), Bytes::from_static(&[0])).await,
                Err(failure) => reply.fail(failure).await,
            };
        }

        let with = Some(with).filter(|with| *with != NodeId(0));
        let pacing = if can_wait == Some(true) { RepairPacing::Full } else { RepairPacing::Exempt };
        let task =
            RepairTask { shard, from, to, up_to, with, dry_run: mode == RepairMode::Look, pacing };

        let (progress, seen) = watch::channel(Repaired::default());
        let services = Arc::clone(self);
        let work = async move {
            let cancelled = services.cx.cancel.clone();
            let work = async {
                if mode == RepairMode::Accept {
                    let accepted = rebuild::accept(&services.repairs, shard, &progress).await;
                    return accepted.map(|()| FailedOwners::new());
                }
                services.repairs.pull_missing(task, &progress).await
            };
            tokio::select! {
                biased;
                () = cancelled.cancelled() => Err(services.cx.failure(Code::ShuttingDown, "")),
                done = work => done,
            }
        };
        let mut work = self.cx.tasks.spawn(self.repairs.on_behalf_of(peer.node, shard, work));

        let done = loop {
            tokio::select! {
                biased;
                done = &mut work => break done,
                () = sleep(PROGRESS_INTERVAL) => {
                    let so_far = *seen.borrow();
                    if reply.more(&so_far, Bytes::new()).await.is_err() {
                        return;
                    }
                }
            }
        };

        let failed_owners = match done {
            Ok(Ok(failed_owners)) => {
                encoding::to_vec(&failed_owners).map_err(|why| why.to_string())
            }
            Ok(Err(failure)) => return reply.fail(failure).await,
            Err(_) => Err("the request's task failed".to_owned()),
        };
        let so_far = *seen.borrow();
        match failed_owners {
            Ok(failed_owners) => reply.send(&so_far, failed_owners.into()).await,
            Err(why) => reply.fail(self.cx.failure(Code::Internal, why)).await,
        }
    }
}
