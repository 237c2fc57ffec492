//! `quorate grants`: lists the grants of clients.

use clap::Args;
use quorate_client::Env;

use super::{LIST_TIMEOUT, client_name, database, describe, roles};
use crate::{connect::ConnectFlags, fail::Fail, listing::ListLevel, output::Output, table::Table};

const EXAMPLES: &str = "\
Examples:
  quorate grants
  quorate grants app --json

A client that is not listed has the grants of '*'. If '*' is not listed either, the client may use
every database in the roles of its certificate. Without role admin, this command shows only the
grants of the client that asks.

--json: one object per client: client, limited, all_databases [roles], databases [{database, id,
roles}].";

/// List the grants of clients
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ListGrantsArgs {
    /// Only the grants of this client, or of '*'
    #[arg(value_name = "CLIENT", value_parser = client_name)]
    client: Option<String>,
    #[command(flatten)]
    level: ListLevel,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: ListGrantsArgs, env: Env) -> Result<(), Fail> {
    let read = args.connect.with(&env, async |client| {
        args.level.confirm(client).await?;
        Ok((client.admin().grants(LIST_TIMEOUT).await?, client.map()))
    });
    let (mut grants, map) = read.await?;
    grants.retain(|entry| args.client.as_ref().is_none_or(|client| *client == entry.client));

    let mut out = Output::new();
    let mut table = Table::new(&["client", "database", "may"]);
    for entry in &grants {
        if args.connect.json {
            out.json(&describe(&map, entry))?;
            continue;
        }

        let name = || entry.client.clone();
        if !entry.all.is_none() {
            table.row([name(), "(all)".to_owned(), roles(entry.all).join(", ")]);
        }
        for grant in &entry.databases {
            let roles = roles(grant.access).join(", ");
            table.row([name(), database(&map, grant.database), roles]);
        }
        if entry.all.is_none() && entry.databases.is_empty() {
            table.row([name(), "(none)".to_owned(), "nothing".to_owned()]);
        }
    }

    if !args.connect.json {
        out.table(&table)?;
    }
    out.flush()
}
