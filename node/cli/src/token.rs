//! `quorate token`: what senders without a certificate may do through a gateway.
//!
//! Invariant: a secret is printed once, by the command that makes its token, and alone on standard output.

mod create;
mod grant;
mod ls;
mod revoke;

use std::time::Duration;

use clap::Subcommand;
use quorate_client::{Code, Env, Error};

use crate::fail::{Fail, with_advice};

/// How long a node may take to tell of tokens.
const PATIENCE: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  quorate token create telegraf --database metrics
  quorate token create grafana --all-databases --role read
  quorate token grant telegraf --database events
  quorate token ls
  quorate token revoke telegraf

A token is for a sender that speaks HTTP and has no certificate, such as Telegraf. The sender shows the
secret of the token to a gateway. While the cluster has no token, gateways serve only programs on their
own machine, and whoever comes through a plain reverse proxy there. From the first token on, everybody
needs one.";

/// Tokens: what senders without a certificate may do through a gateway
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub(crate) enum Token {
    Create(create::Create),
    Grant(grant::Grant),
    Ls(ls::Ls),
    Revoke(revoke::Revoke),
}

pub(crate) async fn run(command: Token, env: Env) -> Result<(), Fail> {
    match command {
        Token::Create(args) => create::run(args, env).await,
        Token::Grant(args) => grant::run(args, env).await,
        Token::Ls(args) => ls::run(args, env).await,
        Token::Revoke(args) => revoke::run(args, env).await,
    }
}

/// The failure of a command that names a token.
fn fail(error: Error) -> Fail {
    match error.code() {
        Code::Invalid => {
            Fail::failed(with_advice(&error.to_string(), Some("'quorate token ls' lists them")))
        }
        _ => error.into(),
    }
}
