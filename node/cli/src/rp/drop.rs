//! `quorate rp drop`.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::change::Change;

use super::{make, policy, report};
use crate::{
    connect::{Connect, map_with},
    deletion::{Sizes, delete},
    fail::Fail,
};

/// Drop a policy with all its data; refused for the default policy
#[derive(Args, Debug)]
pub(crate) struct Drop {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The policy
    name: String,
    /// Confirm the deletion; without this flag, nothing is deleted
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connect: Connect,
}

pub(super) async fn run(args: Drop, env: Env) -> Result<(), Fail> {
    if !args.yes {
        return Err(Fail::usage(format!(
            "dropping {} deletes everything that was written to it; confirm with --yes",
            args.name
        )));
    }
    let (database, name) = (args.database.clone(), args.name.clone());
    let drop = Change::DropPolicy { database, name };
    let dropped = args.connect.with(&env, async |client| {
        let map = map_with(client, &args.database).await?;
        let groups = &policy(&map, &args.database, Some(&args.name))?.groups;
        let data = Sizes::ask(client).await.describe(groups);
        let effect = format!("dropping policy '{}' deletes {data}", args.name);
        delete(&effect, args.yes, make(client, &args.database, vec![drop])).await
    });
    dropped.await?;
    report(&args.connect, &args.database, ("dropped", &args.name))
}
