//! Verifies the remaining copies of a shard by reading them, before another copy is deleted.
//!
//! Digests cannot do that, because a finished shard answers with the digest that it stored when it
//! was written. So each owner is asked to verify its copy, which owners of every release can do. An
//! owner that finds damage begins its own repair ([`super::reset`]), and the caller tries again.
//!
//! Invariants: the copies are verified before a shard loses an owner, because a sole owner has no
//! other copy to be repaired from. They are verified again before a move ends and before a copy is
//! deleted, because much time may pass in between. A caller compares or fences after the
//! verification, because a copy that has just removed its damaged blocks is intact, but lacks their
//! rows.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_memory::MutexExt;
use quorate_protocol::{
    code::Code,
    encoding,
    id::{Epoch, NodeId, ShardId},
    map::{ClusterMap, NewMove},
    message::{MarkInfo, Marks, MoveProgress, Verify},
};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

use super::{RepairService, rebuild::fence};
use crate::marks::MarkReason;

/// How long an owner may take to read its copy. It reads at a low priority, and a shard may have
/// many gigabytes.
const VERIFY_TIMEOUT: Duration = Duration::from_hours(6);
/// The timeout and the largest size of an owner's list of repair marks.
const MARKS_TIMEOUT: Duration = Duration::from_secs(10);
const MARKS_BYTES: usize = 16 << 20;
/// How long the leader waits for verifications before it continues with the other moves.
const MAX_LEADER_WAIT: Duration = Duration::from_secs(1);
/// How long the leader may use the result of a verification. A failed verification is repeated
/// after that.
const MAX_RESULT_AGE: Duration = Duration::from_secs(5);

/// Why a copy does not count as intact.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum CopyNotIntact {
    #[error(
        "the remaining replica on node {0} is damaged, and must be repaired first; help: 'quorate \
         status' shows the progress"
    )]
    Damaged(String),
    #[error("the remaining replica on node {0} cannot be read: {1}")]
    Unread(String, String),
}

/// When a verification ended, and its result.
type VerificationEnd = Option<(Instant, Result<(), CopyNotIntact>)>;

/// The verifications for the moves that the leader wants to begin, by shard, epoch and the owner
/// that is to be removed.
#[derive(Debug, Default)]
pub(super) struct CopyVerifications(
    Mutex<BTreeMap<VerificationKey, watch::Receiver<VerificationEnd>>>,
);

type VerificationKey = (ShardId, Epoch, NodeId);

impl CopyVerifications {
    /// The verifications that are running or recent.
    fn current(
        &self,
    ) -> MutexGuard<'_, BTreeMap<VerificationKey, watch::Receiver<VerificationEnd>>> {
        let mut all = self.0.locked();
        all.retain(|_, verification| {
            verification.borrow().as_ref().is_none_or(|(at, _)| at.elapsed() < MAX_RESULT_AGE)
        });
        all
    }

    /// Reports the planned moves that are waiting for a verification.
    pub(super) fn waits(&self, map: &ClusterMap) -> Vec<MoveProgress> {
        let wait = |((shard, ..), ended): (&VerificationKey, &watch::Receiver<VerificationEnd>)| {
            let why = match &*ended.borrow() {
                None => "the remaining replicas are being verified".to_owned(),
                Some((_, result)) => result.as_ref().err()?.to_string(),
            };
            let shard = *shard;
            let waits_for = Some(why);
            let wait = MoveProgress { shard, copied_bytes: 0, bytes_per_second: 0, waits_for };
            map.move_of(shard).is_none().then_some(wait)
        };
        self.current().iter().filter_map(wait).collect()
    }
}

impl RepairService {
    /// Asks these owners to verify their copies, all at once. Damage is reported before other
    /// failures.
    pub(super) async fn verify_copies(
        &self,
        shard: ShardId,
        owners: &[NodeId],
    ) -> Result<(), CopyNotIntact> {
        let verifications: Vec<_> =
            owners.iter().map(|owner| self.read_copy(shard, *owner)).collect();
        let failures = join_all(verifications).await.into_iter().filter_map(Result::err);
        failures
            .min_by_key(|failure| matches!(failure, CopyNotIntact::Unread(..)))
            .map_or(Ok(()), Err)
    }

    /// Has one owner, which may be this node, read and verify its whole copy.
    async fn read_copy(&self, shard: ShardId, owner: NodeId) -> Result<(), CopyNotIntact> {
        let name = self.cx.name_of(owner);
        let found = if owner == self.cx.node {
            let report = self.shards.prove(shard).await;
            let failure = |error| self.replicas.shard_failure(&error);
            report
                .map(|report| report.found)
                .map_err(failure)
                .map_err(|failure| (failure.code, failure.detail))
        } else if let Some(connection) = self.cx.connection(owner) {
            let request = Verify { shard, meta_index: self.cx.routing.index() };
            let answer =
                connection.request(&request, Bytes::new(), Instant::now() + VERIFY_TIMEOUT);
            answer
                .await
                .map(|(report, _)| report.found)
                .map_err(|error| (error.code(), error.to_string()))
        } else {
            Err((Code::Unavailable, "it is down; help: start it".to_owned()))
        };
        check_verification(name, found)
    }

    /// Asks an owner to verify its copy, and checks that no repair of earlier damage is still under
    /// way. That repair could not end without the other owners.
    pub(super) async fn check_copy(
        self: &Arc<Self>,
        shard: ShardId,
        owner: NodeId,
    ) -> Result<(), CopyNotIntact> {
        self.read_copy(shard, owner).await?;
        let unread = |why| CopyNotIntact::Unread(self.cx.name_of(owner), why);
        if self.is_marked_damaged(shard, owner).await.map_err(unread)? {
            return Err(CopyNotIntact::Damaged(self.cx.name_of(owner)));
        }
        // An owner refuses the fence if its directory is an old copy, or if it has not reported a
        // loss yet.
        fence(self, owner, self.cx.routing.index()).await.map_err(unread)
    }

    /// Whether an owner has a mark for damage to its own copy.
    pub(super) async fn is_marked_damaged(
        &self,
        shard: ShardId,
        owner: NodeId,
    ) -> Result<bool, String> {
        if owner == self.cx.node {
            return Ok(self.has_damage(shard, i64::MIN, i64::MAX));
        }
        let connection = self.cx.connection(owner).ok_or("it is down; help: start it")?;
        let deadline = Instant::now() + MARKS_TIMEOUT;
        let answer = connection.exchange(&Marks {}, Bytes::new(), deadline, MARKS_BYTES).await;
        let (_, list) = answer.map_err(|error| error.to_string())?;
        let marks: Vec<MarkInfo> =
            encoding::from_bytes(&list).map_err(|error| error.to_string())?;
        let damaged = (shard, owner, MarkReason::Damaged.code() as u32);
        Ok(marks.iter().any(|mark| (mark.shard, mark.owner, mark.reason) == damaged))
    }

    /// Filters out the moves that would remove an owner at once, until the other copies are
    /// verified. The verifications run in the background, so a large shard delays no other move.
    pub(crate) async fn after_verification(
        self: &Arc<Self>,
        map: &ClusterMap,
        moves: Vec<NewMove>,
    ) -> Vec<NewMove> {
        let begin = |new: NewMove| {
            let leaving = new.from.filter(|_| new.to.is_none());
            (new, leaving.map(|from| self.begin_verification(map, (new.shard, new.epoch, from))))
        };
        let begun: Vec<_> = moves.into_iter().map(begin).collect();
        let deadline = Instant::now() + MAX_LEADER_WAIT;
        let mut ready = Vec::new();
        for (new, verification) in begun {
            if let Some(mut verification) = verification {
                let _ = timeout_at(deadline, verification.wait_for(Option::is_some)).await;
                if !matches!(*verification.borrow(), Some((_, Ok(())))) {
                    continue;
                }
            }
            ready.push(new);
        }
        ready
    }

    /// Starts to check the copies that stay, unless that is running or has a recent result. Returns
    /// a receiver for the result.
    fn begin_verification(
        self: &Arc<Self>,
        map: &ClusterMap,
        key: VerificationKey,
    ) -> watch::Receiver<VerificationEnd> {
        let begin = || {
            let (shard, _, from) = key;
            let mut staying =
                map.shard(shard).map_or(Vec::new(), |place| place.shard.owners.clone());
            staying.retain(|owner| *owner != from);
            let repairs = Arc::clone(self);
            let (ended, seen) = watch::channel(None);
            self.cx.spawn(async move {
                let checks = staying.iter().map(|owner| repairs.check_copy(shard, *owner));
                let result = join_all(checks.collect::<Vec<_>>()).await.into_iter().collect();
                ended.send_replace(Some((Instant::now(), result)));
            });
            seen
        };
        self.verifications.current().entry(key).or_insert_with(begin).clone()
    }
}

/// Interprets the answer of the owner `name` to a verification, which is the number of problems
/// that it has found, or a failure.
fn check_verification(
    name: String,
    found: Result<u64, (Code, String)>,
) -> Result<(), CopyNotIntact> {
    match found {
        Ok(0) => Ok(()),
        Ok(_) | Err((Code::Io | Code::Poisoned, _)) => Err(CopyNotIntact::Damaged(name)),
        Err((_, why)) => Err(CopyNotIntact::Unread(name, why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_verification_without_problems_lets_another_copy_go() {
        let check = |found| check_verification("n1".to_owned(), found);
        assert!(check(Ok(0)).is_ok());
        assert!(matches!(check(Ok(1)), Err(CopyNotIntact::Damaged(_))));

        for code in Code::ALL.iter().copied().chain([Code::Unknown(999)]) {
            let is_damaged = match check(Err((code, String::new()))) {
                Ok(()) => panic!("{code:?} counts as a verification"),
                Err(why) => matches!(why, CopyNotIntact::Damaged(_)),
            };
            assert_eq!(is_damaged, matches!(code, Code::Io | Code::Poisoned), "{code:?}");
        }
    }
}
