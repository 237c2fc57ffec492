//! `quorate token grant`.
//!
//! Invariant: a grant only adds rights, and the secret of the token stays the same.

use clap::Args;
use quorate_client::Env;
use serde_json::json;

use super::{
    create::{TokenRole, rights, sentence},
    fail,
};
use crate::{connect::ConnectFlags, fail::Fail, output::print_result};

const EXAMPLES: &str = "\
Examples:
  quorate token grant telegraf --database metrics
  quorate token grant grafana --all-databases --role read

The token keeps its secret and its other rights. Dropping a database takes it out of all tokens; use this
command after you have created it again. Every gateway follows within a second.

This command needs a certificate with role admin.";

/// Let a token use more databases
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct GrantTokenArgs {
    /// The token's name, as 'quorate token ls' shows it
    name: String,
    /// A database that the token may use; may repeat
    #[arg(long = "database", value_name = "DB")]
    databases: Vec<String>,
    /// All databases, including future ones
    #[arg(long, conflicts_with = "databases")]
    all_databases: bool,
    /// What the token may do there: read or write; may repeat [default: write]
    #[arg(long, value_name = "ROLE", hide_possible_values = true)]
    role: Vec<TokenRole>,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(args: GrantTokenArgs, env: Env) -> Result<(), Fail> {
    let GrantTokenArgs { name, databases, all_databases, role, connect } = args;
    if role.contains(&TokenRole::Admin) {
        return Err(Fail::usage(
            "only a new token can have the role admin: use 'quorate token create NAME --role admin'",
        ));
    }
    let rights = rights(databases, all_databases, &role)?;
    connect
        .with(&env, async |client| client.admin().grant_token(&name, &rights).await.map_err(fail))
        .await?;
    let text = format!("token '{name}' may now {}", sentence(&rights));
    print_result(connect.json, &json!({"granted": name}), &text)
}
