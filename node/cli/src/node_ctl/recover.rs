//! `quorate node-ctl recover`: recovers a cluster that has lost more than half of its voting nodes.
//!
//! Invariants: the operator need not choose or stop a node, nor edit a file: the cluster itself
//! finds the node with the newest metadata. Nothing changes before the operator has read what may
//! be lost, and has confirmed it. The command succeeds only when the cluster has a leader again.

use std::{sync::Arc, time::Duration};

use clap::Args;
use quorate_client::{Client, Env, error::Explanation};
use quorate_protocol::{
    id::{ClusterId, NodeId},
    map::ClusterMap,
    message::Standing,
};
use quorate_status::STATUS_TIMEOUT;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    confirm::confirm, connect::ConnectFlags, fail::Fail, output::print_result, table::Table,
};

const ABOUT: &str = "\
Use this when more than half of the voting nodes are lost for good. Without a majority, the others can
create no databases, shard groups or fields. The node with the newest metadata then continues alone, and
the others join it.

  1. Start every node that can still be started. If a majority of the voting
     nodes comes up, stop here.
  2. quorate node-ctl recover            on any machine, through any node that is up
  3. quorate node-ctl remove n1 --yes    for each node that does not come back

The command is refused while a majority is up. A lost node that starts later, even years later, joins
by itself with all its data. Needs a certificate with role admin.";

/// The timeout for the answers of the members.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the recovered cluster may take to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two checks for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The word that the operator must type to confirm.
const CONFIRMATION_WORD: &str = "recover";

/// Recover a cluster that has lost the majority of its voting nodes
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct RecoverArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: RecoverArgs, env: Env) -> Result<(), Fail> {
    let (map, node, cluster) =
        args.connect.with(&env, async |client| recover(client, &args).await).await?;
    let name = name(&map, node);
    let text = format!(
        "{name} leads the cluster now. Lost nodes join it by themselves when they start. For each that does \
         not come back: quorate node-ctl remove NAME --yes"
    );
    let object = json!({ "recovered": node, "cluster": format!("{:032x}", cluster.0) });
    print_result(args.connect.json, &object, &text)
}

async fn recover(
    client: &Client,
    args: &RecoverArgs,
) -> Result<(Arc<ClusterMap>, NodeId, ClusterId), Fail> {
    let map = client.map();
    let (status_report, standings) = client.admin().recovery_status(ANSWER_TIMEOUT).await?;
    if let Some(why) = status_report.refused {
        return Err(refusal(&why));
    }
    if !args.yes {
        eprint!("{}", summary(&map, &standings, status_report.newest));
        confirm(CONFIRMATION_WORD)?;
    }
    let begun = client.admin().recover(status_report.newest, ANSWER_TIMEOUT).await?;
    if let Some(why) = begun.refused {
        return Err(refusal(&why));
    }
    wait_until_leader(client, status_report.newest).await?;
    Ok((map, status_report.newest, begun.cluster))
}

/// Waits until the node leads.
async fn wait_until_leader(client: &Client, node: NodeId) -> Result<(), Fail> {
    let end = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let status = client.admin().node_status(node, STATUS_TIMEOUT).await;
        if status.is_ok_and(|status| status.leader == Some(node)) {
            return Ok(());
        }
        if Instant::now() >= end {
            return Err(Fail::failed(format!(
                "node {} was told to take over, but does not lead yet",
                client.map().name_of(node)
            ))
            .help("see that node's log and 'quorate status'"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn name(map: &ClusterMap, node: NodeId) -> String {
    map.node(node).map_or_else(|| format!("node {node}"), |node| node.name.clone())
}

/// The failure for a node's reason to refuse the recovery.
fn refusal(why: &str) -> Fail {
    let why =
        Explanation::from_node(why).map_facts(|facts| format!("nothing was changed: {facts}"));
    Fail::Failed(why.into())
}

/// Describes the state of each node, and what a recovery may lose.
fn summary(map: &ClusterMap, standings: &[Standing], newest: NodeId) -> String {
    let mut table = Table::new(&["node", "state", ">metadata", ""]);
    for standing in standings {
        let state = if standing.alive { "up" } else { "lost?" };
        let index = if standing.alive { standing.last.to_string() } else { String::new() };
        let why = standing.failure.as_deref().unwrap_or_default();
        let note = if standing.node == newest { "continues" } else { why };
        table.row([&name(map, standing.node)[..], state, &index, note]);
    }
    let up =
        |node: &NodeId| standings.iter().any(|standing| standing.alive && standing.node == *node);
    let silent = map.shards().filter(|place| !place.shard.owners.iter().any(up)).count();
    let newest = name(map, newest);
    let mut text = table.render();
    text.push_str(&format!(
        "\nToo few nodes are up to agree on changes. If you can start the nodes marked 'lost?', do that \
         instead.\nOtherwise {newest} continues alone, and the others join it. Until the lost nodes are started \
         again, the following is lost:\n  - writes without a copy on a node that is up"
    ));
    if silent > 0 {
        text.push_str(&format!(" ({silent} of {} shards have none)", map.shards().count()));
    }
    text.push_str(&format!(
        "\n  - the last changes of databases, policies, grants and fields, if {newest} had not received them\n  \
         - recent revocations that {newest} had not received: revoked certificates, tokens, users \
         and passwords may work again. Revoke them again now\n\n"
    ));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_picture_says_who_goes_on_and_what_may_be_lost() {
        let up = Standing { node: NodeId(3), alive: true, last: 41, ..Standing::default() };
        let failure = Some("no answer".to_owned());
        let down = Standing { node: NodeId(1), failure, ..Standing::default() };
        let text = summary(&ClusterMap::default(), &[down, up], NodeId(3));
        let line = |word: &str| text.lines().find(|line| line.contains(word)).unwrap().to_owned();
        assert!(line("continues").contains("41"), "{text}");
        assert!(line("no answer").contains("lost?"), "{text}");
        assert!(text.contains("do that instead"), "{text}");
    }
}
