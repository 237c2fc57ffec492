//! `quorate node-ctl`: manages the members of the cluster, their votes and zones, and the moves of
//! their shards.
//!
//! Invariant: no command needs more than one metadata command for its change, and everything before
//! that can be repeated.

mod accept_versions;
mod confirm_time;
mod leave;
mod ls;
mod moves;
pub(crate) mod plan;
mod recover;
mod remove;
mod replace;
pub(crate) mod tip;
mod voting;
mod zone;

use clap::Subcommand;
use quorate_client::Env;

pub(crate) use self::moves::ask;
use super::{connect::ConnectFlags, fail::Fail};

const EXAMPLES: &str = "\
Examples:
  quorate node-ctl ls
  quorate node-ctl rebalance             spread the shards evenly, after nodes were added
  quorate node-ctl drain n3 --leave      move the shards of n3 to other nodes; then it leaves
  quorate node-ctl moves --watch         follow the moves until none is left
  quorate node-ctl leave n3              n3 runs: drain it if possible, and wait until it has left
  quorate node-ctl remove n3 --yes       n3 is dead and does not come back
  quorate node-ctl replace n3 --with n7  n3 is dead, and the new node n7 takes its place
  quorate node-ctl recover               most nodes are lost: continue with the others
  quorate node-ctl demote n1             n1 stays, without a vote on metadata
  quorate node-ctl zone n2 rack-b        spread replicas of new shard groups over zones
  quorate node-ctl confirm-time          the clocks are right after a jump: let data expire

A node that lost its disk needs none of these. Start it with its usual command line and an empty --data
directory: it takes its old place. A node that has left keeps its name and id. To use its machine again,
start with an empty --data directory, a certificate with a new name, and --join.";

/// Manage the nodes of the cluster: list, drain, rebalance, remove, replace, recover, votes, zones
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum NodeCtlCommand {
    /// List the nodes of the cluster, and former ones
    #[command(visible_alias = "list")]
    Ls(ConnectFlags),
    Drain(moves::DrainArgs),
    Rebalance(moves::RebalanceArgs),
    Moves(moves::MovesArgs),
    Leave(leave::LeaveArgs),
    Remove(remove::RemoveNodeArgs),
    Replace(replace::ReplaceNodeArgs),
    Recover(recover::RecoverArgs),
    /// Let a node vote on metadata again, as soon as there is a free seat among the voters
    Promote(voting::VotingArgs),
    /// Take away a node's vote on metadata; it keeps its shards
    Demote(voting::VotingArgs),
    Zone(zone::SetZoneArgs),
    ConfirmTime(confirm_time::ConfirmTimeArgs),
    AcceptVersions(accept_versions::AcceptVersionsArgs),
}

pub(crate) async fn run(command: NodeCtlCommand, env: Env) -> Result<(), Fail> {
    match command {
        NodeCtlCommand::Ls(connect) => ls::run(connect, env).await,
        NodeCtlCommand::Drain(args) => moves::drain(args, env).await,
        NodeCtlCommand::Rebalance(args) => moves::rebalance(args, env).await,
        NodeCtlCommand::Moves(args) => moves::moves(args, env).await,
        NodeCtlCommand::Leave(args) => leave::run(args, env).await,
        NodeCtlCommand::Remove(args) => remove::run(args, env).await,
        NodeCtlCommand::Replace(args) => replace::run(args, env).await,
        NodeCtlCommand::Recover(args) => recover::run(args, env).await,
        NodeCtlCommand::Promote(args) => voting::run(args, true, env).await,
        NodeCtlCommand::Demote(args) => voting::run(args, false, env).await,
        NodeCtlCommand::AcceptVersions(args) => accept_versions::run(args, env).await,
        NodeCtlCommand::Zone(args) => zone::run(args, env).await,
        NodeCtlCommand::ConfirmTime(args) => confirm_time::run(args, env).await,
    }
}
