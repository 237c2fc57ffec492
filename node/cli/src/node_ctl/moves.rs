//! `quorate node-ctl drain`, `rebalance` and `moves`: ask the cluster to move shards, and follow
//! the moves.
//!
//! Invariant: these commands only record a wish or read the plan. The nodes move the shards, so a
//! command can end or be interrupted at any time.

use std::{
    io::{IsTerminal, stdout},
    time::Duration,
};

use clap::Args;
use quorate_client::{
    Client, Env,
    admin::{MovePlan, Wish},
};
use quorate_status::STATUS_TIMEOUT;
use tokio::time::sleep;

use super::plan::{self, PlanOccasion};
use crate::{
    connect::ConnectFlags, export::node_id, fail::Fail, output::Output, status::redraw, tell,
};

/// How long the nodes may take to report the plan.
pub(super) const PLAN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two requests for the plan.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

const DRAIN_HELP: &str = "\
The cluster copies each shard of the node to another node, a few at a time, and only then removes it
from this one. Writes and reads go on, and every shard keeps all its copies meanwhile.
  quorate node-ctl drain n3 --dry-run    shows the moves, their time and the free disk afterwards
  quorate node-ctl drain n3 --leave      n3 leaves the cluster once it is empty
  quorate node-ctl drain n3              n3 stays a member, and gets no shards until --stop

The command returns at once; 'quorate node-ctl moves --watch' waits for the end. It is refused if the
other nodes are too few or too full for the copies. Needs a certificate with role admin.";

const REBALANCE_HELP: &str = "\
The cluster spreads the copies of each shard over the zones, and the bytes evenly over the nodes. Use
this after you have added nodes or changed zones. The rebalance ends by itself.
  quorate node-ctl rebalance --dry-run   shows the moves, their time and the free disk afterwards
  quorate node-ctl rebalance

The command returns at once; 'quorate node-ctl moves --watch' waits for the end. Needs a certificate
with role admin.";

const MOVES_HELP: &str = "\
A move has up to three steps:
  filling     the new replica copies the shard, and does not count yet
  counting    the new replica takes writes, and fetches what it still lacks
  releasing   the old node keeps its copy until the others are proved to have
              everything in it

Missing copies come first, then drains, then balance. --cancel loses no data: finished moves stay, and
the others finish or are rolled back. The cluster still replaces missing copies.";

/// Move all shards off a node
#[derive(Args, Debug)]
#[command(after_help = DRAIN_HELP)]
pub(crate) struct DrainArgs {
    /// The node: its name or id
    #[arg(value_name = "NODE")]
    node: String,
    /// Let the node leave the cluster for good once it is empty
    #[arg(long)]
    leave: bool,
    /// End the drain, and let the node get shards again
    #[arg(long, conflicts_with = "leave")]
    stop: bool,
    #[command(flatten)]
    request: MoveRequestFlags,
}

/// Spread shards evenly over the nodes and zones
#[derive(Args, Debug)]
#[command(after_help = REBALANCE_HELP)]
pub(crate) struct RebalanceArgs {
    /// End the rebalance; shards that have moved stay where they are
    #[arg(long)]
    stop: bool,
    #[command(flatten)]
    request: MoveRequestFlags,
}

/// Show the moves of shards, and what they wait for
#[derive(Args, Debug)]
#[command(after_help = MOVES_HELP)]
pub(crate) struct MovesArgs {
    /// Keep showing the moves, and exit when none is left
    #[arg(long, conflicts_with = "dry_run")]
    watch: bool,
    /// End all drains and the rebalance, and cancel their moves
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    request: MoveRequestFlags,
}

#[derive(Args, Debug)]
struct MoveRequestFlags {
    /// Only show the moves, their bytes and time, and the free disk afterwards
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn drain(args: DrainArgs, env: Env) -> Result<(), Fail> {
    let DrainArgs { node: name, leave, stop, request: MoveRequestFlags { dry_run, connect } } =
        &args;
    let done = match (stop, leave) {
        (true, _) => format!("node {name} may get shards again"),
        (_, true) => format!("node {name} is being drained, and leaves once it is empty"),
        _ => format!("node {name} is being drained, and gets no shards until 'drain --stop'"),
    };
    let drain = async |client: &Client| {
        let node = node_id(&client.map(), name)?;
        let wish =
            if *stop { Wish::StopDrain { node } } else { Wish::Drain { node, leave: *leave } };
        ask(client, wish, *dry_run, connect.json, &done).await
    };
    connect.with(&env, drain).await
}

pub(super) async fn rebalance(args: RebalanceArgs, env: Env) -> Result<(), Fail> {
    let MoveRequestFlags { dry_run, connect } = &args.request;
    let (wish, done) = if args.stop {
        (Wish::StopRebalance, "the rebalance is stopped")
    } else {
        (Wish::Rebalance, "the rebalance has begun")
    };
    connect.with(&env, async |client| ask(client, wish, *dry_run, connect.json, done).await).await
}

pub(super) async fn moves(args: MovesArgs, env: Env) -> Result<(), Fail> {
    let MoveRequestFlags { dry_run, connect } = &args.request;
    let moves = async |client: &Client| {
        if args.cancel {
            let done = "all drains and the rebalance are stopped";
            ask(client, Wish::StopAll, *dry_run, connect.json, done).await?;
        }
        if args.watch {
            watch(client, connect.json).await
        } else if args.cancel {
            Ok(())
        } else {
            if let Err(doubt) = client.current_map(STATUS_TIMEOUT).await {
                tell(&format!("warning: {doubt}"));
            }
            let plan = client.admin().moves(PLAN_TIMEOUT).await?;
            plan::print(&plan, &client.map(), PlanOccasion::State, connect.json)
        }
    };
    connect.with(&env, moves).await
}

/// Records a wish, or only plans it, and prints the plan. `done` says what the wish has changed.
pub(crate) async fn ask(
    client: &Client,
    wish: Wish,
    dry_run: bool,
    json: bool,
    done: &str,
) -> Result<(), Fail> {
    let (plan, occasion) = if dry_run {
        (client.admin().preview_wish(wish).await?, PlanOccasion::DryRun)
    } else {
        (client.admin().wish(wish).await?, PlanOccasion::Wish(done))
    };
    plan::print(&plan, &client.map(), occasion, json)
}

/// The plan by a map that is current, so that it has a wish which another command has just made.
async fn current_plan(client: &Client) -> Result<MovePlan, quorate_client::Error> {
    client.current_map(PLAN_TIMEOUT).await?;
    client.admin().moves(PLAN_TIMEOUT).await
}

/// Shows the plan until it is carried out. A terminal is redrawn in place, and a log gets a block
/// for each change.
async fn watch(client: &Client, json: bool) -> Result<(), Fail> {
    let in_place = stdout().is_terminal() && !json;
    let mut out = Output::new();
    let mut last = None;
    loop {
        let plan = match current_plan(client).await {
            Ok(plan) => plan,
            Err(error) if error.retryable() => {
                tell(&format!("warning: {error}; trying again"));
                sleep(PLAN_TIMEOUT / 5).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let map = client.map();
        let state = Some((plan.count, plan::waits(&plan)));
        if in_place {
            out.bytes(redraw(&plan::text(&plan, &map, PlanOccasion::State)).as_bytes())?;
            out.flush()?;
        } else if json || state != last || plan.is_settled() {
            plan::print(&plan, &map, PlanOccasion::Progress, json)?;
        }
        if plan.is_settled() {
            return Ok(());
        }
        last = state;
        sleep(POLL_INTERVAL).await;
    }
}
