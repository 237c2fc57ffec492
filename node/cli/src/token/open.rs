//! `quorate token open`: lets gateways serve local programs without a token again.

use clap::Args;
use quorate_client::Env;
use serde_json::json;

use super::fail;
use crate::{connect::ConnectFlags, fail::Fail, output::print_result};

const HELP: &str = "\
Gateways keep requiring a token after the last one is revoked. This command ends that: every program on
a gateway's machine may then read, write and drop all databases, as before the first token. Behind a
reverse proxy on that machine, this can be everybody, also the holder of a revoked token.

The command is refused while a token exists. The next 'quorate token create' closes the gateways again.
This command needs a certificate with role admin.";

/// Let gateways serve their own machine without a token again
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct TokenOpenArgs {
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(TokenOpenArgs { connect }: TokenOpenArgs, env: Env) -> Result<(), Fail> {
    connect.with(&env, async |client| client.admin().open_gateways().await.map_err(fail)).await?;
    let text = "gateways serve programs on their own machine without a token";
    print_result(connect.json, &json!({"open": true}), text)
}
