//! `quorate grant`.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::change::Change;

use super::{GrantableRole, access, change, client_name};
use crate::{connect::ConnectFlags, fail::Fail};

const EXAMPLES: &str = "\
Examples:
  quorate grant app metrics                      read and write 'metrics', and no other database
  quorate grant app metrics events --role write  write to these two
  quorate grant dash --all-databases --role read
  quorate grant '*' public --role read           for every client without grants of its own
  quorate grant app --by-certificate             remove the limit: only the certificate decides

Without grants, a client may use every database in the roles of its certificate. The first grant (or
'quorate revoke') limits the client: from then on it may do only what is granted, and never more than
its certificate allows. Nodes, and clients with role admin, are never limited.
To close a cluster to all clients without grants: quorate revoke '*' --everything

The name of a client is the one in its certificate; 'quorate certs show DIR' prints it. This command
needs a certificate with role admin.";

/// Allow a client to read or write a database
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct GrantArgs {
    /// The client's name in its certificate, or '*' for all clients without grants of their own
    #[arg(value_name = "CLIENT", value_parser = client_name)]
    client: String,
    /// The databases
    #[arg(value_name = "DATABASE", required_unless_present_any = ["all_databases", "by_certificate"])]
    databases: Vec<String>,
    /// All databases, including future ones
    #[arg(long, conflicts_with = "databases")]
    all_databases: bool,
    /// Remove the client's grants, so that its certificate or the grants of '*' decide again
    #[arg(long, conflicts_with_all = ["databases", "all_databases", "role"])]
    by_certificate: bool,
    /// What the client may do; may repeat [default: both]
    #[arg(long, value_name = "ROLE")]
    role: Vec<GrantableRole>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: GrantArgs, env: Env) -> Result<(), Fail> {
    let GrantArgs { client, databases, all_databases, by_certificate, role, connect } = args;
    let access = access(&role);
    let grant = |database| Change::Grant { client: client.clone(), database, access };
    let changes = if by_certificate {
        vec![Change::ForgetGrants { client: client.clone() }]
    } else if all_databases {
        vec![grant(None)]
    } else {
        databases.into_iter().map(|name| grant(Some(name))).collect()
    };
    change(&connect, &env, &client, changes).await
}
