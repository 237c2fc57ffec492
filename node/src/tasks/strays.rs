//! Moves stray rows, which a shard holds after the end of its group, into the groups that now cover
//! their times.
//!
//! A node has such rows if the group ended while the node was silent ([`super::truncate`]), or if
//! it started on an old copy of its directory. No repair compares them, so the node writes them
//! again as a client would.
//!
//! Invariants: rows keep their versions, so they overwrite no later write and stay covered by
//! deletions. They leave the shard only once all of them are stored at quorum. No row enters a
//! shard after its end once the fence has passed, so a shard is examined once for each end of its
//! group.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_protocol::{
    id::ShardId,
    map::{ClusterMap, ShardPlace},
};
use quorate_transport::backoff::Backoff;
use tokio::time::sleep;

use crate::{
    members::{
        ClusterMembership,
        rewrite_lost_shards::{Writer, WriterError},
    },
    replica::LocalReplicas,
    shard::ScanFilter,
};

/// The pause after a failure doubles from the first value to the second.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Runs for as long as the node does.
pub(crate) async fn run(replicas: Arc<LocalReplicas>, membership: Arc<ClusterMembership>) {
    let routing = &replicas.cx.routing;
    let shards = &replicas.shards;
    let mut maps = routing.layout_changes();
    let mut backoff = Backoff::new(MIN_PAUSE, MAX_PAUSE);
    // The end after which each shard is known to have no rows.
    let mut examined: BTreeMap<ShardId, i64> = BTreeMap::new();

    loop {
        maps.borrow_and_update();
        let snapshot = routing.current();
        let mut has_failed = false;
        examined.retain(|shard, end| snapshot.shard(*shard).is_some_and(|place| place.end == *end));
        for shard in shards.shards() {
            let route = snapshot.shard(shard).filter(|_| !examined.contains_key(&shard));
            let Some(end) = route.map(|route| route.end) else { continue };
            replicas.fences.pass(snapshot.map.index, || routing.index()).await;
            match move_strays(&replicas, &membership, &snapshot.map, shard, end).await {
                Ok(()) => drop(examined.insert(shard, end)),
                Err(error) => {
                    has_failed = true;
                    // A shard that cannot be read at all has a notice of its own.
                    if shards.has_strays(shard, end) {
                        tracing::warn!(
                            %shard,
                            %error,
                            "cannot yet move points that lie after the end of their shard group; \
                             retrying"
                        );
                    }
                }
            }
        }

        if has_failed {
            sleep(backoff.step()).await;
        } else if maps.changed().await.is_ok() {
            backoff.reset();
        } else {
            return;
        }
    }
}

/// Moves all rows at or after `end` out of a shard.
async fn move_strays(
    replicas: &LocalReplicas,
    membership: &ClusterMembership,
    map: &ClusterMap,
    shard: ShardId,
    end: i64,
) -> Result<(), WriterError> {
    if !replicas.shards.find_strays(shard, end).await? {
        return Ok(());
    }
    let Some(place) = map.shard(shard) else { return Ok(()) };
    let mut client = None;
    let written = write(replicas, membership, map, &place, &mut client).await;
    if let Some(client) = client {
        client.close().await;
    }
    written?;
    if !replicas.shards.remove_strays(shard, end).await? {
        return Err("the shard is busy or has damaged blocks".into());
    }
    tracing::info!(
        %shard,
        "moved points that lay after the end of their shard group to the right shard groups"
    );
    Ok(())
}

/// Writes the stray rows again. It connects a client only if some of them are not deleted.
async fn write(
    replicas: &LocalReplicas,
    membership: &ClusterMembership,
    map: &ClusterMap,
    place: &ShardPlace<'_>,
    client: &mut Option<Box<dyn Writer>>,
) -> Result<(), WriterError> {
    let filter = ScanFilter { from: place.group.end, takes_bundles: true, ..ScanFilter::default() };
    let mut scan = replicas.shards.scan_begin(place.shard.id, filter).await?;
    loop {
        let page;
        (scan, page) = replicas.shards.scan_page(scan).await?;
        if page.is_empty() {
            return Ok(());
        }
        let client = match client {
            Some(client) => client,
            None => client.insert(membership.connect_writer().await?),
        };
        let rows = page.into_iter().collect::<Result<_, _>>()?;
        membership.write_again(&**client, map, place, rows).await?;
    }
}
