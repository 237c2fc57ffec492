//! `quorate revoke`.

use clap::Args;
use quorate_client::Env;
use quorate_protocol::{change::Change, grant::GrantScope};

use super::{GrantableRole, access, change, client_name};
use crate::{connect::ConnectFlags, fail::Fail};

const EXAMPLES: &str = "\
Examples:
  quorate revoke app metrics                   no access to 'metrics'
  quorate revoke app metrics --role write      reading stays allowed
  quorate revoke app --all-databases           only databases that are granted by name
  quorate revoke app --everything              lock the client out, whatever its certificate allows
  quorate revoke '*' --everything              lock out all clients without grants of their own

A client without any grant left may do nothing. 'quorate grant CLIENT --by-certificate' lets its
certificate decide again. Requests in progress finish, subscriptions end. If a key was stolen, also
revoke its certificate ('quorate certs revoke'). This command needs a certificate with role admin.";

/// Revoke a client's access to a database
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RevokeGrantArgs {
    /// The client's name in its certificate, or '*' for all clients without grants of their own
    #[arg(value_name = "CLIENT", value_parser = client_name)]
    client: String,
    /// The databases
    #[arg(value_name = "DATABASE", required_unless_present_any = ["all_databases", "everything"])]
    databases: Vec<String>,
    /// Revoke the grant for all databases; grants for single databases stay
    #[arg(long, conflicts_with = "databases")]
    all_databases: bool,
    /// Revoke all access, even if the client had no grants and only its certificate decided
    #[arg(long, conflicts_with_all = ["databases", "all_databases"])]
    everything: bool,
    /// What the client may no longer do; may repeat [default: both]
    #[arg(long, value_name = "ROLE")]
    role: Vec<GrantableRole>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: RevokeGrantArgs, env: Env) -> Result<(), Fail> {
    let RevokeGrantArgs { client, databases, all_databases, everything, role, connect } = args;
    let access = access(&role);
    let revoke = |scope| Change::Revoke { client: client.clone(), scope, access };
    let changes = if everything {
        vec![revoke(GrantScope::Everything)]
    } else if all_databases {
        vec![revoke(GrantScope::AllDatabases)]
    } else {
        databases.into_iter().map(|name| revoke(GrantScope::Database(name))).collect()
    };
    change(&connect, &env, &client, changes).await
}
