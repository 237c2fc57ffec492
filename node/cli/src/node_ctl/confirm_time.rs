//! `quorate node-ctl confirm-time`: ends the wait after a jump of the clocks.
//!
//! Invariant: the command confirms only the time that it has shown.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::map::Policy;
use serde_json::json;

use crate::{
    confirm::confirm, connect::ConnectFlags, fail::Fail, output::print_result, time::format_time,
};

const ABOUT: &str = "\
After its clocks have jumped ahead by more than an hour, or after it was off for that long, a cluster
does not expire data by the new time until it has run with that time for a day. After more than a month,
the shard groups from before the jump wait without a limit. This command ends both waits.
It shows the cluster's time and the number of shard groups that will be deleted, and asks first.
  quorate node-ctl confirm-time";

/// Confirm that the cluster's time is right after a jump, so that data expires by it
#[derive(Args, Debug)]
#[command(after_help = ABOUT)]
pub(crate) struct ConfirmTimeArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ConfirmTimeArgs, env: Env) -> Result<(), Fail> {
    let date = |ns: u64| format_time((ns - ns % 1_000_000_000).cast_signed());
    let read = args.connect.with(&env, async |client| {
        let time = client.admin().cluster_time().await?;
        let over = |policy: &Policy| {
            policy.groups.iter().filter(|group| policy.is_over(group, time.now_ns, 0)).count()
        };
        let groups: usize = client.map().policies().map(over).sum();
        Ok((time, groups))
    });
    let (time, groups) = read.await?;

    let waits = time.trusted_ns < time.now_ns;
    let now = date(time.now_ns);
    if waits {
        if !args.yes {
            eprintln!("The cluster's clocks say {now}, and it trusts {}.", date(time.trusted_ns));
            eprintln!("Shard groups that are permanently deleted if you confirm: {groups}");
            confirm("yes")?;
        }
        let confirmed = args.connect.with(&env, async |client| {
            client.admin().confirm_time(time.now_ns).await?;
            Ok(())
        });
        confirmed.await?;
    }

    let text = if waits {
        format!("confirmed {now} as the current time, which retention now uses")
    } else {
        format!("the cluster already trusts its time, {now}")
    };
    let object = json!({"time_ns": time.now_ns, "confirmed": waits, "expired_groups": groups});
    print_result(args.connect.json, &object, &text)
}
