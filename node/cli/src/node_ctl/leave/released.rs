//! Stands in for nodes of protocol 1.2 and earlier, which let a member leave without spreading its
//! rows.
//!
//! Invariant: the result is that of the node's own rule. For each shard, another owner has pulled
//! everything that the leaving node has.

use std::{collections::BTreeSet, time::Duration};

use indicatif::ProgressBar;
use quorate_client::{Client, RepairRange};
use quorate_protocol::{
    code::Code,
    id::{NodeId, ShardId},
    map::ClusterMap,
    message::Repaired,
};
use tokio::time::sleep;

use crate::{
    fail::Fail,
    repair::{progress_bar, so_far},
};

/// How often the other owners of a shard are asked, and the pause in between.
const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Has the other owners of a node's shards fetch what only the node has.
pub(super) async fn spread(
    client: &Client,
    node: NodeId,
    name: &str,
    up: &BTreeSet<NodeId>,
) -> Result<(), Fail> {
    let shards = shards_with_other_replicas(&client.map(), node);
    let bar = progress_bar(shards.len());
    for (shard, mut others) in shards {
        others.retain(|other| up.contains(other));
        if let Err(why) = fetch(client, shard, node, &others, &bar).await {
            bar.finish_and_clear();
            return Err(Fail::failed(format!(
                "{name} may be the only node that has some points of shard {shard}: {why}"
            ))
            .help(
                "start the shard's other replicas ('quorate status' shows them) and run this \
                 command again",
            )
            .help("or use --yes to let the node leave anyway"));
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(())
}

/// The shards of a node, each with its other owners.
fn shards_with_other_replicas(map: &ClusterMap, node: NodeId) -> Vec<(ShardId, Vec<NodeId>)> {
    let own = map.shards().filter(|place| place.shard.owners.contains(&node));
    let others = own.map(|place| {
        let others = place.shard.owners.iter().copied().filter(|owner| *owner != node);
        (place.shard.id, others.collect())
    });
    others.collect()
}

/// Has all of `others` fetch the rows of `from`. One success is enough, because the other owners
/// get the rows from there.
async fn fetch(
    client: &Client,
    shard: ShardId,
    from: NodeId,
    others: &[NodeId],
    bar: &ProgressBar,
) -> Result<(), String> {
    if others.is_empty() {
        return Err("no other replica of the shard is up".to_owned());
    }

    let range = RepairRange { with: Some(from), ..RepairRange::default() };
    let mut why = String::new();
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 {
            sleep(RETRY_DELAY).await;
        }

        let mut fetched = false;
        for other in others {
            let told = |far: &Repaired| bar.set_message(so_far(far));
            match client.admin().repair_shard(shard, *other, range, told).await {
                Ok(report) => match report.unheard.into_iter().next() {
                    None => fetched = true,
                    Some((_, reason)) => why = reason,
                },
                // Nobody needs it any more.
                Err(error) if error.code() == Code::ShardGone => fetched = true,
                Err(error) => why = error.to_string(),
            }
        }

        if fetched {
            return Ok(());
        }
    }
    Err(why)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{DatabaseId, Epoch, GroupId, PolicyId},
        map::{Database, Group, Policy, Shard},
    };

    use super::*;

    #[test]
    fn the_other_owners_of_its_own_shards_are_asked() {
        let shard = |id, owners: &[u64]| Shard {
            id: ShardId(id),
            epoch: Epoch(1),
            owners: owners.iter().copied().map(NodeId).collect(),
        };
        let id = GroupId(1);
        let shards = vec![shard(4, &[1, 2]), shard(5, &[3, 1, 2])];
        let group = Group { id, start: 0, end: 1, shards, truncation: None };

        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: 1,
            replication: 2,
            groups: vec![group.into()],
            deleted: Vec::new(),
        };
        let database = Database {
            id: DatabaseId(1),
            name: "d".to_owned(),
            default_policy: policy.id,
            policies: vec![policy.into()],
            measurements: Vec::new(),
        };
        let map = ClusterMap { databases: vec![database.into()], ..ClusterMap::default() };

        let all = |node| shards_with_other_replicas(&map, NodeId(node));
        let others = [(ShardId(4), vec![NodeId(2)]), (ShardId(5), vec![NodeId(3), NodeId(2)])];
        assert_eq!(all(1), others);
        assert_eq!(all(3), [(ShardId(5), vec![NodeId(1), NodeId(2)])]);
        assert!(all(9).is_empty());
    }
}
