//! `quorate rp drop`.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::change::Change;

use super::{apply_changes, followers::LeftBehindWarnings, policy, report};
use crate::{
    connect::{self, ConnectFlags, map_with},
    deletion::{ReportedShardSizes, delete},
    fail::Fail,
};

/// Drop a policy with all its data; refused for the default policy
#[derive(Args, Debug)]
pub(crate) struct DropPolicyArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The policy
    name: String,
    /// Confirm the deletion; without this flag, nothing is deleted
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: DropPolicyArgs, env: Env) -> Result<(), Fail> {
    if !args.yes {
        return Err(Fail::usage(format!(
            "dropping {} deletes everything that was written to it",
            args.name
        ))
        .help("confirm with --yes"));
    }
    let database = args.database.clone();
    let name = args.name.clone();
    let drop = Change::DropPolicy { database, name };
    let dropped = args.connect.with(&env, async |client| {
        let map = map_with(client, &args.database).await?;
        let old = policy(&map, &args.database, Some(&args.name))?;
        let data = ReportedShardSizes::ask(client).await.describe(&old.groups);
        let database = connect::database(&map, &args.database)?;
        let warnings = LeftBehindWarnings::of_dropped(client, database, old).await;
        let effect = format!("dropping policy '{}' deletes {data}", args.name);
        delete(&effect, args.yes, apply_changes(client, &args.database, vec![drop])).await?;
        warnings.print();
        Ok::<_, Fail>(())
    });
    dropped.await?;
    report(&args.connect, &args.database, "dropped", &args.name)
}
