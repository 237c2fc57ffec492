//! Waits for the replicas of restored shards, and compares them with the snapshot.
//!
//! Invariant: a shard passes only if at least one of its owners has answered, and every owner that
//! is up has the digest that the snapshot records.

use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, future::join_all, stream};
use quorate_client::{
    admin::{DigestRange, Restore, RestoredShard},
    error::{Code, Error as ClusterError},
};
use quorate_protocol::{id::ShardId, rows::digest::Sum};
use tokio::time::{Instant, sleep};

use super::choose::StoredShard;
use crate::{
    error::Error,
    format::total,
    transfer::{CALL_TIMEOUT, DIGEST_TIMEOUT, Phase, SHARDS_AT_ONCE, TransferRun},
};

/// The pause between two checks of the replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the cluster may go without finishing the replicas of another shard.
const STALL_TIMEOUT: Duration = Duration::from_secs(1800);

/// Waits until all `shards` have the replicas that the nodes which are up can give them.
pub(super) async fn wait(
    run: &TransferRun,
    restores: &[Restore],
    shards: usize,
) -> Result<(), Error> {
    let mut fewest = usize::MAX;
    let mut since = Instant::now();
    loop {
        let left =
            run.retry(|| run.client.admin().unreplicated_shards(restores, CALL_TIMEOUT)).await?;
        run.report_progress(Phase::Replicating, shards.saturating_sub(left), shards);
        if left == 0 {
            return Ok(());
        } else if left < fewest {
            fewest = left;
            since = Instant::now();
        } else if since.elapsed() > STALL_TIMEOUT {
            return Err(Error::Unreplicated(left));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The result of a comparison.
#[derive(Clone, Copy, Default)]
pub(super) struct ReplicaComparison {
    pub(super) values: u64,
    /// The number of replicas that have answered.
    pub(super) replicas: usize,
    /// How many more the policies want.
    pub(super) missing: usize,
}

pub(super) async fn compare_all(
    run: &TransferRun,
    shards: &[(RestoredShard, &StoredShard)],
) -> Result<ReplicaComparison, Error> {
    run.report_progress(Phase::Comparing, 0, shards.len());
    let mut comparisons = Vec::new();
    for &(shard, stored) in shards {
        comparisons.push(run.retry(move || compare(run, shard.id, stored)));
    }
    let mut all = ReplicaComparison::default();
    let mut ended = stream::iter(comparisons).buffer_unordered(SHARDS_AT_ONCE);
    while let Some(one) = ended.try_next().await? {
        all.values += one.values;
        all.replicas += one.replicas;
        all.missing += one.missing;
        run.shard_done();
    }
    Ok(all)
}

async fn compare(
    run: &TransferRun,
    shard: ShardId,
    stored: &StoredShard,
) -> Result<ReplicaComparison, Error> {
    let map = run.client.map();
    let admin = run.client.admin();
    let refused =
        |code, what| ClusterError::refused(code, format!("restored shard {shard} {what}"));
    let place = admin.find_shard(&map, shard).ok_or_else(|| refused(Code::ShardGone, "is gone"))?;
    let ask = |node| admin.shard_digest(shard, node, DigestRange::default(), DIGEST_TIMEOUT);
    let answers = join_all(place.shard.owners.iter().copied().map(ask).collect::<Vec<_>>()).await;

    let mut expected = stored.index.sum();
    let mut replicas = 0;
    for (answer, node) in answers.into_iter().zip(&place.shard.owners) {
        let found = match answer {
            Err(ClusterError::Unreachable { .. }) => continue,
            other => total(
                other?.iter().map(|bucket| Sum { values: bucket.values, digest: bucket.digest }),
            ),
        };
        // The first owner has the snapshot's files, without the values that its later deletions
        // cover.
        if !stored.is_exact && replicas == 0 && found.values < expected.values {
            expected = found;
        }
        if found != expected {
            let node = map.name_of(*node);
            let expected = expected.values;
            let found = found.values;
            return Err(Error::Differs { shard, node, expected, found });
        }
        replicas += 1;
    }

    if replicas == 0 {
        return Err(refused(Code::Unavailable, "has no replica that is up").into());
    }
    let missing = (place.policy.replication as usize).saturating_sub(replicas);
    Ok(ReplicaComparison { values: expected.values, replicas, missing })
}
