//! Making this node's copy of a shard include what the other owners have.
//!
//! Nothing is ever taken out of a live shard, and rows carry versions, so the union of two copies is always right: to
//! repair, nobody has to know who is ahead. Invariants: only the node that may lack something acts, and it pulls;
//! nothing of it stands on two sides, so whoever is interrupted begins again and fetches what is still missing; at
//! most [`AT_ONCE`] repairs run at once, each with one run of rows in memory, on threads of low priority.
//! Reading order: [`narrow`] finds out where two copies differ, [`agree`] asks, [`fetch`] gets what is missing, [`marks`]
//! works repair marks off, [`include`] serves [`crate::anti_entropy`], [`anew`] begins shards anew whose files are
//! damaged, [`lost`] tells the cluster of them, [`whole`] makes them whole, beginning with [`bulk`].

pub(crate) mod add_owners;
mod agree;
pub(crate) mod anew;
mod bulk;
pub(crate) mod compressed;
mod fetch;
pub(crate) mod include;
pub(crate) mod lost;
pub(crate) mod marks;
mod narrow;
mod refill;
pub(crate) mod whole;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    hash::Slice,
    id::{NodeId, ShardId, Version},
    message::{Failure, Repair, RepairMode, Repaired},
};
use quorate_transport::connection::RequestError;
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    core::Core,
    handoff::{Mark, MarkReason},
    service::write::hint_code,
    session::ReplySink,
};

pub(crate) use self::{lost::Told, refill::Refill};

use self::narrow::Region;

/// Repairs that run at once. Each has two pages of rows in memory as they came ([`fetch::PAGE_BYTES`], twice at most), and up
/// to [`crate::shard::MAX_INGEST_BYTES`] of rows decoded.
const AT_ONCE: usize = 2;
/// How long an owner that repairs its copy may be silent: it tells how far it is four times a second.
const SILENCE: Duration = Duration::from_secs(60);
/// How often an asker hears how far a repair is.
const TOLD: Duration = Duration::from_millis(250);

/// What is to be compared, and whether what lacks is fetched.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Task {
    pub(crate) shard: ShardId,
    /// The first time, in ns.
    pub(crate) from: i64,
    /// The time behind the last.
    pub(crate) to: i64,
    /// Values that win with a later version are not compared.
    pub(crate) up_to: Version,
    /// The owner to compare with, rather than all others.
    pub(crate) with: Option<NodeId>,
    pub(crate) dry_run: bool,
}

/// Owners whose copies could not be compared, and why.
pub(crate) type Unheard = Vec<(NodeId, String)>;

/// Whose turn it is.
#[derive(Debug)]
pub(crate) struct Turns(Semaphore);

impl Default for Turns {
    fn default() -> Self {
        Self(Semaphore::new(AT_ONCE))
    }
}

impl Turns {
    /// Waits for a turn. The semaphore is never closed, so there is always one in the end.
    pub(crate) async fn take(&self) -> Option<SemaphorePermit<'_>> {
        self.0.acquire().await.ok()
    }
}

/// Has another owner repair its copy, and waits until it has; how far it got, and with whom it could not be compared.
async fn ask_for_repair(
    core: &Core,
    owner: NodeId,
    task: Task,
) -> Result<(Repaired, Unheard), String> {
    let connection = core.pool.peer(owner).and_then(|peer| peer.connection());
    let connection = connection.ok_or("it is not connected")?;
    if connection.welcome().minor < Repair::MINOR {
        return Err("it runs a version that cannot repair".to_owned());
    }
    let failed = |error: RequestError| error.to_string();
    let request = Repair {
        shard: task.shard,
        meta_index: core.directory.index(),
        from: task.from,
        to: task.to,
        up_to: task.up_to,
        with: task.with.unwrap_or(NodeId(0)),
        mode: RepairMode::Now,
    };
    let deadline = Instant::now() + SILENCE;
    let stream = connection.open_stream(&request, Bytes::new(), deadline).await;
    let mut stream = stream.map_err(failed)?;
    let mut last = (Repaired::default(), Bytes::new());
    while let Some(frame) =
        timeout(SILENCE, stream.next()).await.map_err(|_| "it was silent")?.map_err(failed)?
    {
        last = frame;
    }
    let (far, unheard) = last;
    Ok((far, postcard::from_bytes(&unheard).map_err(|error| error.to_string())?))
}

impl Core {
    /// Gets from every other owner of a shard what this node lacks, one after the other.
    pub(crate) async fn mend(
        self: &Arc<Self>,
        task: Task,
        progress: &watch::Sender<Repaired>,
    ) -> Result<Unheard, Failure> {
        let _turn = self.repairs.take().await;
        self.owned(task.shard, self.directory.index()).await?;
        let snapshot = self.directory.current();
        let Some(place) = snapshot.shard(task.shard) else {
            return Err(self.failure(Code::ShardGone, format!("shard {}", task.shard)));
        };
        let (from, to) = (task.from.max(place.start), task.to.min(place.end));
        let mut unheard = Unheard::new();
        if from >= to {
            return Ok(unheard);
        }
        let region = Region { from, to, slice: Slice::ALL };
        let others = place.owners.iter().copied().filter(|owner| *owner != self.node);
        for owner in others.filter(|owner| task.with.is_none_or(|with| with == *owner)) {
            if let Err(why) = agree::agree(self, owner, task, region, progress).await {
                unheard.push((owner, why.to_string()));
            }
        }
        Ok(unheard)
    }

    /// A durable note that this node may lack something, which is worked off as all are.
    async fn note_asked(&self, shard: ShardId, from: i64, to: i64) -> Result<(), Failure> {
        self.owned(shard, self.directory.index()).await?;
        let reason = MarkReason::Asked;
        let mark = Mark { shard, owner: self.node, reason, from, to: to.saturating_sub(1) };
        let added = self.marks.add(mark).await;
        added.map_err(|error| self.failure(hint_code(&error), error.to_string()))
    }

    /// Answers [`Repair`]: how far it is, and what it came to. The work goes on when the asker goes away.
    pub(crate) async fn repair(self: &Arc<Self>, request: Repair, mut reply: ReplySink) {
        if let Err(code) = self.snapshot_for(request.meta_index).await {
            return reply.fail(self.failure(code, "")).await;
        }
        let Repair { shard, from, to, up_to, with, mode, .. } = request;
        if mode == RepairMode::Later {
            return match self.note_asked(shard, from, to).await {
                Ok(()) => reply.send(&Repaired::default(), Bytes::from_static(&[0])).await,
                Err(failure) => reply.fail(failure).await,
            };
        }
        let with = Some(with).filter(|with| *with != NodeId(0));
        let task = Task { shard, from, to, up_to, with, dry_run: mode == RepairMode::Look };
        let (progress, seen) = watch::channel(Repaired::default());
        let core = Arc::clone(self);
        let mut work = self.tasks.spawn(async move {
            let cancelled = core.cancel.clone();
            let work = async {
                if mode == RepairMode::Accept {
                    let accepted = whole::accept(&core, shard, &progress).await;
                    return accepted.map(|()| Unheard::new());
                }
                core.mend(task, &progress).await
            };
            tokio::select! {
                biased;
                () = cancelled.cancelled() => Err(core.failure(Code::ShuttingDown, "")),
                done = work => done,
            }
        });
        let done = loop {
            tokio::select! {
                biased;
                done = &mut work => break done,
                () = sleep(TOLD) => {
                    let far = *seen.borrow();
                    if reply.more(&far, Bytes::new()).await.is_err() {
                        return;
                    }
                }
            }
        };
        let unheard = match done {
            Ok(Ok(unheard)) => postcard::to_stdvec(&unheard).map_err(|why| why.to_string()),
            Ok(Err(failure)) => return reply.fail(failure).await,
            Err(_) => Err("the request's task failed".to_owned()),
        };
        let far = *seen.borrow();
        match unheard {
            Ok(unheard) => reply.send(&far, unheard.into()).await,
            Err(why) => reply.fail(self.failure(Code::Internal, why)).await,
        }
    }
}
