//! Looking at a cluster from outside, as an operator would: through a client.
//!
//! Invariants: every wait polls until a condition holds, has a timeout, and reports the last reason
//! when it fails. Comparisons use the data that each node reads from its own disk and journal. The
//! functions work on any cluster that a client can reach.

use std::{collections::BTreeMap, time::Duration};

use quorate_client::{Client, Error, Query, admin::DigestRange};
use quorate_node::config::MetaConfig;
use quorate_protocol::{
    change::{Change, PolicySpec},
    growth::WEEK,
    id::NodeId,
    map::NodeState,
    message::{NodeStatus, QueueStatus, RaftRole},
    point::text::write_line,
};
use tokio::time::{Instant, sleep};

/// The timeout for anything that must happen.
pub const TIME_LIMIT: Duration = Duration::from_secs(60);
/// The shortest and the longest time between two polls.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// How soon after the last fault all replicas must be equal, without a command.
pub const CONVERGENCE: Duration = Duration::from_secs(120);

/// Polls until the answer is `Ok`. The pauses grow with the wait, because polls are most of the
/// work in a long simulated wait; they delay the result by 5 % at most.
///
/// # Panics
/// After `limit`, with the last reason.
pub async fn wait_for<T>(
    what: &str,
    limit: Duration,
    mut look: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let begun = Instant::now();
    loop {
        let reason = match look().await {
            Ok(found) => return found,
            Err(reason) => reason,
        };
        assert!(begun.elapsed() < limit, "{what}: not within {limit:?}: {reason}");
        sleep((begun.elapsed() / 20).clamp(PAUSE.0, PAUSE.1)).await;
    }
}

/// Asks until the condition holds.
///
/// # Panics
/// After [`TIME_LIMIT`].
pub async fn wait_until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    wait_for(what, TIME_LIMIT, async || holds().await.then_some(()).ok_or_else(|| "no".to_owned()))
        .await;
}

/// Makes a database whose default policy keeps everything, on so many nodes. Its groups are weekly
/// and do not grow, so their bounds are known, and a node can still go back to an earlier version.
pub async fn create_database(client: &Client, name: &str, replication: u32) {
    let policy =
        PolicySpec { name: "default".to_owned(), duration: 0, group_duration: WEEK, replication };
    let change = Change::CreateDatabase { name: name.to_owned(), policy };
    client.admin().change_metadata(change).await.unwrap();
}

/// Every node's state.
///
/// # Errors
/// The first node that does not answer.
pub async fn statuses(
    client: &Client,
    nodes: &[NodeId],
) -> Result<BTreeMap<NodeId, NodeStatus>, String> {
    let mut all = BTreeMap::new();
    for node in nodes {
        let status = client.admin().node_status(*node, Duration::from_secs(5)).await;
        all.insert(*node, status.map_err(|error| format!("node {node}: {error}"))?);
    }
    Ok(all)
}

/// Waits until a cluster is [`healthy`].
pub async fn wait_healthy(client: &Client, nodes: &[NodeId]) {
    wait_for("a healthy cluster", TIME_LIMIT, async || healthy(client, nodes).await).await;
}

/// Whether the client has all of these nodes, each has a vote if it can get one, and one leads them
/// all.
///
/// # Errors
/// The first condition that does not hold.
pub async fn healthy(client: &Client, nodes: &[NodeId]) -> Result<(), String> {
    let active: Vec<NodeId> = client.map().active_nodes().map(|node| node.id).collect();
    if active != nodes {
        return Err(format!("the map has nodes {active:?}"));
    }
    let all = statuses(client, nodes).await?;
    let mut leaders: Vec<Option<NodeId>> = all.values().map(|status| status.leader).collect();
    leaders.dedup();
    if leaders.len() != 1 || leaders[0].is_none() {
        return Err(format!("leaders {leaders:?}"));
    }

    let map = client.map();
    let may_vote = |id: NodeId| map.node(id).is_some_and(|node| node.state == NodeState::Active);
    let (learners, voters): (Vec<&NodeStatus>, Vec<_>) =
        all.values().partition(|status| status.role == RaftRole::Learner);
    if voters.len() < MetaConfig::default().max_voters as usize
        && let Some(learner) = learners.iter().find(|status| may_vote(status.node))
    {
        return Err(format!("node {} has no vote", learner.node));
    }
    Ok(())
}

/// Whether every member answers, has compared its replicas with all other owners, and knows of
/// nothing that is missing or damaged. The cluster can lose a node again from then on.
///
/// # Errors
/// The first condition that does not hold.
pub async fn compared(client: &Client) -> Result<(), String> {
    const NOT_WHOLE: [&str; 3] = ["damaged", "metadata_lost", "refilling"];
    let report = client
        .admin()
        .cluster_status(Duration::from_secs(2))
        .await
        .map_err(|error| error.to_string())?;
    for (node, said) in report.members {
        let said = said.map_err(|why| format!("node {node}: {why}"))?;
        let mut notices = said.notices.iter();
        if let Some(notice) =
            notices.find(|notice| notice.stops || NOT_WHOLE.contains(&&notice.kind[..]))
        {
            return Err(format!("node {node}: {}", notice.detail));
        }
        if said.status.leader.is_none() || !said.lacking.is_empty() {
            let leader = said.status.leader;
            return Err(format!("node {node} follows {leader:?}, and reports {:?}", said.lacking));
        }
        match said.comparisons {
            Some(all)
                if all.unheard.is_empty() && all.shards.iter().all(|proof| !proof.pending) => {}
            open => return Err(format!("node {node} has not compared everything: {open:?}")),
        }
    }
    Ok(())
}

/// Whether all owners of every shard have the same values.
///
/// # Errors
/// The first shard whose replicas differ, or cannot be read.
pub async fn equal(client: &Client) -> Result<(), String> {
    for place in client.map().shards() {
        let shard = place.shard.id;
        let owners = &place.shard.owners;
        let mut digests = Vec::new();
        for owner in owners {
            let digest = client
                .admin()
                .shard_digest(shard, *owner, DigestRange::default(), TIME_LIMIT)
                .await;
            digests
                .push(digest.map_err(|error| format!("shard {shard} on node {owner}: {error}"))?);
        }
        if digests.windows(2).any(|pair| pair[0] != pair[1]) {
            return Err(format!("shard {shard} differs on {owners:?}: {digests:?}"));
        }
    }
    Ok(())
}

/// The node that leads the metadata group.
pub async fn leader(client: &Client, nodes: &[NodeId]) -> NodeId {
    wait_for("a leader", TIME_LIMIT, async || {
        let all = statuses(client, nodes).await?;
        let leads = all.values().find(|status| status.role == RaftRole::Leader);
        leads.map(|status| status.node).ok_or_else(|| "nobody leads".to_owned())
    })
    .await
}

/// The hint queues of these nodes, with the accounting checked.
///
/// # Errors
/// A node that does not answer.
///
/// # Panics
/// If a queue's numbers do not add up.
pub async fn queues(
    client: &Client,
    nodes: &[NodeId],
) -> Result<BTreeMap<(NodeId, NodeId), QueueStatus>, String> {
    let mut all = BTreeMap::new();
    for (node, status) in statuses(client, nodes).await? {
        for queue in status.queues {
            let ended = queue.delivered + queue.quarantined + queue.expired + queue.discarded;
            assert_eq!(
                queue.accepted,
                ended + queue.pending,
                "node {node} has lost or invented a hint: {queue:?}"
            );
            all.insert((node, queue.target), queue);
        }
    }
    Ok(all)
}

/// All queues as one.
#[must_use]
pub fn total(queues: &BTreeMap<(NodeId, NodeId), QueueStatus>) -> QueueStatus {
    queues.values().fold(QueueStatus::default(), |mut sum, queue| {
        sum.add(queue);
        sum
    })
}

/// Waits until no node has a hint left, and says what has become of them all.
pub async fn wait_drained(client: &Client, nodes: &[NodeId]) -> QueueStatus {
    wait_for("all hints delivered", TIME_LIMIT, async || {
        let all = queues(client, nodes).await?;
        let sum = total(&all);
        if sum.pending == 0 { Ok(sum) } else { Err(format!("pending in {all:?}")) }
    })
    .await
}

/// Everything in a database's default policy, as canonical lines: from one node's own disk, or as
/// readers at quorum see it.
///
/// # Errors
/// Whatever the query ended with.
pub async fn export(
    client: &Client,
    database: &str,
    node: Option<NodeId>,
) -> Result<String, Error> {
    export_query(client, Query { node, ..Query::all(database) }).await
}

/// The answer to a query, as canonical lines.
///
/// # Errors
/// Whatever the query ended with.
pub async fn export_query(client: &Client, query: Query) -> Result<String, Error> {
    let mut rows = client.query(query).await?;
    let mut out = Vec::new();
    while let Some(series) = rows.next().await {
        let (key, rows) = series?;
        for row in 0..rows.len() {
            let mut fields: Vec<_> = rows
                .columns
                .iter()
                .filter_map(|column| Some((&column.name[..], column.get(row)?)))
                .collect();
            fields.sort_by_key(|(name, _)| *name);
            write_line(&mut out, &key, fields, rows.times[row]);
            out.push(b'\n');
        }
    }
    Ok(String::from_utf8(out).unwrap())
}

/// Every node's export, from its own disk; each must answer.
pub async fn exports(client: &Client, database: &str, nodes: &[NodeId]) -> Vec<(NodeId, String)> {
    let mut all = Vec::with_capacity(nodes.len());
    for node in nodes {
        let text = wait_for("an export", TIME_LIMIT, async || {
            export(client, database, Some(*node)).await.map_err(|error| error.to_string())
        });
        all.push((*node, text.await));
    }
    all
}
