//! `quorate token revoke`.

use clap::Args;
use quorate_client::Env;
use serde_json::json;

use super::{LIST_TIMEOUT, NO_TOKEN_LEFT_NOTE, fail};
use crate::{connect::ConnectFlags, fail::Fail, output::print_result};

const HELP: &str = "\
Every gateway refuses the secret within a second, or by default within a minute if it is cut off.
Requests in progress finish.
Gateways keep requiring a token after the last one is revoked, until 'quorate token open'.
This command needs a certificate with role admin.";

/// Revoke a token, so that gateways refuse its secret
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct RevokeTokenArgs {
    /// The token's name, as 'quorate token ls' shows it
    name: String,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(
    RevokeTokenArgs { name, connect }: RevokeTokenArgs,
    env: Env,
) -> Result<(), Fail> {
    let last = connect.with(&env, async |client| {
        client.admin().revoke_token(&name).await.map_err(fail)?;
        // It is revoked, whether this can be told or not.
        Ok(client.admin().tokens(LIST_TIMEOUT).await.is_ok_and(|left| left.is_empty()))
    });
    let last = last.await?;
    print_result(connect.json, &json!({"revoked": name}), &format!("token '{name}' is revoked"))?;
    if last {
        crate::tell(NO_TOKEN_LEFT_NOTE);
    }
    Ok(())
}
