//! `quorate status`: shows nodes, leader, shards and hint queues as they are right now.
//!
//! One reachable node is enough, because it asks all others. `look` asks once. `picture` prints the result for
//! people and `describe` for scripts. `wait` and `watch` ask repeatedly.

mod describe;
mod look;
mod picture;
#[cfg(test)]
mod tests;
mod wait;
mod watch;

use clap::Args;
use quorate_client::Env;

use self::{look::Look, wait::Wait};
use super::{connect::Connect, fail::Fail, output::Output, time::parse_positive};

const EXAMPLES: &str = "\
Examples:
  quorate status
  quorate status --wait healthy --members 3        after starting three nodes
  quorate status --wait drained                    before comparing replicas
  quorate status --watch --every 500ms
  quorate status --json | jq .hints.pending

One node in --connect is enough: it asks all others, and if it is cut off from them,
another node is asked too. LAG is the number of entries of the metadata log that a node
is behind the leader. REPLICAS are those that the policies want.
A replica is behind while hints for it are pending, or while repair marks say that it
lacks something. It is SOUND if it is there, can be read, and is not behind.

--wait exits with 0 when the cluster has reached the state. When the time is up, it exits
with 1 and says what was missing.
  healthy   all nodes are up under one leader, none is still joining, and each that lost
            its disk has everything back. Replicas may be behind. A node that has not
            reached any member yet is unknown: use --members to wait for it.
  drained   no hint is pending";

/// Show nodes, leader, shards, hints, and what needs attention
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES, after_long_help = long_help())]
pub(crate) struct Status {
    /// Wait until all nodes are up and sound under one leader (healthy), or until no hint is pending
    /// (drained)
    #[arg(long, value_name = "STATE")]
    wait: Option<Wait>,
    /// Also wait until this many nodes are members and answer
    #[arg(long, value_name = "N", requires = "wait")]
    members: Option<usize>,
    /// How long to wait
    #[arg(
        long,
        value_name = "D",
        default_value = "60s",
        requires = "wait",
        value_parser = parse_positive
    )]
    timeout: u64,
    /// Repeat until stopped
    #[arg(long, conflicts_with = "wait")]
    watch: bool,
    /// Time between two updates of --watch
    #[arg(
        long,
        value_name = "D",
        default_value = "2s",
        requires = "watch",
        value_parser = parse_positive
    )]
    every: u64,
    #[command(flatten)]
    connect: Connect,
}

fn long_help() -> String {
    format!("{EXAMPLES}\n\n{}", describe::KEYS)
}

pub(crate) async fn run(args: Status, env: Env) -> Result<(), Fail> {
    if let Some(wait) = args.wait {
        return wait::run(wait, &args, &env).await;
    }
    let client = args.connect.open(&env).await?;
    if args.watch {
        return watch::run(&client, &args).await;
    }
    let look = Look::take(&client).await;
    client.close().await;
    show(&look, &args.connect, &mut Output::new())
}

fn show(look: &Look, connect: &Connect, out: &mut Output) -> Result<(), Fail> {
    if connect.json {
        out.json(&describe::describe(look))?;
    } else {
        out.bytes(picture::picture(look).as_bytes())?;
    }
    out.flush()
}
