//! Tells how much data a command deletes, and asks first on a terminal.
//!
//! Invariants: everything here goes to standard error, and a script is never asked, so scripts read
//! the same output and need no flag. A size that no node has reported is called unknown, never
//! zero.

use std::{io::IsTerminal, sync::Arc};

use quorate_client::Client;
use quorate_protocol::map::{Group, Shard};
use quorate_status::{Health, Replicas, STATUS_TIMEOUT, Survey};

use crate::{
    confirm::confirm,
    fail::Fail,
    table::{bytes, count},
    time::format_time,
};

/// The sizes of shards, as the nodes report them.
pub(crate) struct ReportedShardSizes(Replicas);

impl ReportedShardSizes {
    pub(crate) async fn ask(client: &Client) -> Self {
        Self(Survey::with_replicas(client, STATUS_TIMEOUT).await.1)
    }

    /// Describes the data in these groups, such as "2.0 MiB of points in 3 shard groups, from A to
    /// B".
    pub(crate) fn describe<'a>(&self, groups: impl IntoIterator<Item = &'a Arc<Group>>) -> String {
        let groups: Vec<&Arc<Group>> = groups.into_iter().collect();
        let from = groups.iter().map(|group| group.start).min();
        let Some((from, to)) = from.zip(groups.iter().map(|group| group.end).max()) else {
            return "no points".to_owned();
        };
        let shards = groups.iter().flat_map(|group| &group.shards);
        let sizes: Vec<Option<u64>> = shards.map(|shard| self.of(shard)).collect();
        let size = match (sizes.iter().flatten().sum(), sizes.contains(&None)) {
            (0, true) => "an unknown amount".to_owned(),
            (known, true) => format!("at least {}", bytes(known)),
            (known, false) => bytes(known),
        };
        let groups = count(groups.len(), "shard group", "shard groups");
        format!("{size} of points in {groups}, from {} to {}", format_time(from), format_time(to))
    }

    /// The bytes of the largest replica of a shard; none if no owner has answered.
    fn of(&self, shard: &Shard) -> Option<u64> {
        let replicas = shard.owners.iter().map(|owner| self.0.of(*owner, shard.id));
        let answered = replicas.filter(|(_, health)| *health != Health::Down);
        answered.map(|(state, _)| state.map_or(0, |state| state.bytes + state.fresh_bytes)).max()
    }
}

/// Does work that has this `effect` on data, and prints the effect. On a terminal it prints it
/// first and asks, unless `yes` is set. Otherwise it prints it when the work has succeeded.
pub(crate) async fn delete(
    effect: &str,
    yes: bool,
    work: impl Future<Output = Result<(), Fail>>,
) -> Result<(), Fail> {
    if !yes && std::io::stdin().is_terminal() {
        eprintln!("{effect}");
        confirm("yes")?;
        return work.await;
    }
    work.await?;
    eprintln!("{effect}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        id::{Epoch, GroupId, NodeId, ShardId},
        message::ShardState,
    };

    use super::*;

    fn group(id: u64, owners: &[u64]) -> Arc<Group> {
        let owners = owners.iter().copied().map(NodeId).collect();
        let shards = vec![Shard { id: ShardId(id), epoch: Epoch(1), owners }];
        Arc::new(Group { id: GroupId(id), start: 0, end: 1_000_000_000, shards, truncation: None })
    }

    #[test]
    fn a_shard_counts_once_and_silent_owners_do_not_count_as_empty() {
        let mut replicas = Replicas::default();
        for (node, bytes) in [(1, 100), (2, 300)] {
            let shard = ShardId(1);
            let state = ShardState {
                shard,
                series: 1,
                runs: 1,
                bytes,
                fresh_bytes: 5,
                damaged: false,
                poisoned: false,
            };
            replicas.add(NodeId(node), vec![state], &[]);
        }
        let sizes = ReportedShardSizes(replicas);
        let known = group(1, &[1, 2, 3]);
        let unknown = group(2, &[3]);
        assert_eq!(
            sizes.describe([&known]),
            "305 B of points in 1 shard group, from 1970-01-01T00:00:00Z to 1970-01-01T00:00:01Z"
        );
        assert!(sizes.describe([&known, &unknown]).starts_with("at least 305 B of points in 2"));
        assert!(sizes.describe([&unknown]).starts_with("an unknown amount of points"));
        assert_eq!(sizes.describe([]), "no points");
    }
}
