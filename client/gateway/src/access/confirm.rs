//! Confirms with a majority that a caller is still an admin, before it changes users, drops or deletes.
//!
//! The gateway's copy of the tokens may come from a node that was away. Invariant: a caller whose token, password or role
//! was revoked before its request began makes no such change. The cluster cannot check that, because it sees only the
//! gateway's certificate.

use std::time::Duration;

use quorate_client::{Client, Code, Error, Token, admin::Definitions};

use super::{Access, Caller};
use crate::refusal::Refusal;

impl Access {
    /// Refuses a caller that the newest metadata would not admit as an admin.
    pub(crate) async fn confirm_admin(
        &self,
        client: &Client,
        caller: &Caller,
        timeout: Duration,
    ) -> Result<(), Refusal> {
        let Some(known) = self.known.borrow().as_ref().map(|it| it.index).filter(|_| !self.open)
        else {
            return Ok(());
        };
        let confirmed = async {
            let map = client.current_map(timeout).await?;
            if map.index <= known { Ok(true) } else { is_admin(client, caller, timeout).await }
        };
        match confirmed.await {
            Ok(true) => Ok(()),
            Ok(false) => Err(Refusal::unauthorised("authorization failed")),
            // With a node of an earlier version in it, a cluster can have no tokens.
            Err(error) if error.code() == Code::Unsupported => Ok(()),
            Err(error) => Err(Refusal::passing(format!(
                "the cluster cannot confirm the sender's rights ({error}); send it again"
            ))),
        }
    }
}

/// Asks a node that has the client's map.
async fn is_admin(client: &Client, caller: &Caller, timeout: Duration) -> Result<bool, Error> {
    let Caller::Holder { token, is_user, .. } = caller else {
        return Ok(!client.admin().tokens_if_changed(0, timeout).await?.any);
    };
    let is_same = |now: &Token| now.admin && now.hash == token.hash;
    if !is_user {
        return Ok(client.admin().tokens(timeout).await?.iter().any(is_same));
    }
    let mut definitions = Definitions::default();
    client.admin().update_definitions(&mut definitions, timeout).await?;
    Ok(definitions.users().any(|it| it.rights.name == token.name && is_same(&it.rights)))
}
