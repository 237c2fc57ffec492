//! `quorate token`: manages the tokens with which HTTP senders authenticate to a gateway.
//!
//! Invariant: a secret is printed once, by the command that makes its token, and alone on standard
//! output.

mod create;
mod grant;
mod ls;
mod open;
mod revoke;

use std::time::Duration;

use clap::Subcommand;
use quorate_client::{Env, Error, error::Code};

use crate::fail::Fail;

/// Timeout for reading the list of tokens.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  quorate token create telegraf --database metrics
  quorate token create grafana --all-databases --role read
  quorate token grant telegraf --database events
  quorate token ls
  quorate token revoke telegraf

A token is for a sender that speaks HTTP and has no certificate, such as Telegraf. The sender sends the
secret of the token with each request. Before the first token, a gateway serves only programs on its own
machine; note that a reverse proxy on that machine can make any sender look local. From the first token
on, every sender needs one. That stays so after the last one is revoked, until 'quorate token open'.";

/// The note for a cluster whose tokens are all revoked.
const NO_TOKEN_LEFT_NOTE: &str = "note: no token is left, so gateways refuse every sender; 'quorate token create' makes one, \
                      and 'quorate token open' lets in local programs without one";

/// Manage the tokens that HTTP senders use at a gateway
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum TokenCommand {
    Create(create::CreateTokenArgs),
    Grant(grant::GrantTokenArgs),
    #[command(visible_alias = "list")]
    Ls(ls::ListTokensArgs),
    Open(open::TokenOpenArgs),
    Revoke(revoke::RevokeTokenArgs),
}

pub(crate) async fn run(command: TokenCommand, env: Env) -> Result<(), Fail> {
    match command {
        TokenCommand::Create(args) => create::run(args, env).await,
        TokenCommand::Grant(args) => grant::run(args, env).await,
        TokenCommand::Ls(args) => ls::run(args, env).await,
        TokenCommand::Open(args) => open::run(args, env).await,
        TokenCommand::Revoke(args) => revoke::run(args, env).await,
    }
}

/// Converts an error. If the token is unknown, the message says how to list tokens.
fn fail(error: Error) -> Fail {
    match error.code() {
        Code::Invalid => Fail::from(error).help("'quorate token ls' lists them"),
        _ => error.into(),
    }
}
