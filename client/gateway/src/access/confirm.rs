//! Confirms a caller's rights with a majority of the nodes, before the caller changes users or
//! continuous queries, or drops or deletes data.
//!
//! This is needed because the gateway's copy of the tokens may come from a node that is out of
//! date. The cluster cannot do the check, because it sees only the gateway's certificate.
//!
//! Invariant: a caller makes no such change if its token, password, role or grant was revoked
//! before its request began.

use std::{sync::Arc, time::Duration};

use quorate_client::{Client, Error, admin::Definitions};

use super::{AccessControl, CallerIdentity, token_cache::TokenCache};
use crate::http::{advice::explain, refusal::HttpRefusal};

const NO_ADMIN: &str = "authorization failed: this gateway's certificate lacks the role admin, \
    which dropping, deleting and creating continuous queries need. Send the statement to a \
    gateway inside a node";

impl AccessControl {
    /// Returns the caller with its rights according to the newest metadata. Refuses a caller that
    /// no longer exists, or that has lost the role admin.
    pub(crate) async fn confirm(
        &self,
        client: &Client,
        caller: &CallerIdentity,
        timeout: Duration,
    ) -> Result<CallerIdentity, HttpRefusal> {
        let Some(known) = self.known.borrow().clone().filter(|_| !self.open) else {
            return Ok(caller.clone());
        };
        if caller.owner().is_some() && !known.has_admin_role {
            return Err(HttpRefusal::forbidden(NO_ADMIN));
        }
        match look_up_again(client, &known, caller, timeout).await {
            Ok(caller) => caller.ok_or_else(|| HttpRefusal::unauthorised("authorization failed")),
            Err(error) => Err(HttpRefusal::temporary(format!(
                "the cluster cannot confirm the sender's rights ({}); retry the request",
                explain(&error, &error.advice())
            ))),
        }
    }
}

/// Looks a caller up again. If the gateway's copy is older than the confirmed map, it asks a node
/// that has that map.
async fn look_up_again(
    client: &Client,
    known: &TokenCache,
    caller: &CallerIdentity,
    timeout: Duration,
) -> Result<Option<CallerIdentity>, Error> {
    let admin = client.admin();
    let is_behind = client.current_map(timeout).await?.index > known.index;

    // A caller without a token stays admitted only while the cluster has no tokens.
    let CallerIdentity::Holder { token, is_user, map } = caller else {
        let any =
            if is_behind { admin.tokens_if_changed(0, timeout).await?.any } else { known.any };
        return Ok((!any).then(|| caller.clone()));
    };

    let now = match (is_user, is_behind) {
        (false, false) => known.tokens.get(&token.hash).cloned(),
        (true, false) => known.users.get(&token.name).map(|account| Arc::clone(&account.rights)),
        (false, true) => admin
            .tokens(timeout)
            .await?
            .into_iter()
            .find(|listed| listed.hash == token.hash)
            .map(Arc::new),
        (true, true) => {
            let mut definitions = Definitions::default();
            admin.update_definitions(&mut definitions, timeout).await?;
            let user = definitions.users().find(|user| user.rights.name == token.name);
            user.map(|user| Arc::new(user.rights.clone()))
        }
    };

    // The secret must be unchanged, and an admin must still be an admin.
    let now = now.filter(|now| now.hash == token.hash && (now.admin || !token.admin));
    Ok(now.map(|token| CallerIdentity::Holder { token, is_user: *is_user, map: map.clone() }))
}
