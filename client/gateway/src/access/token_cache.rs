//! The gateway's copy of the cluster's tokens and users, and the task that keeps it current.
//!
//! Every change of tokens raises the index of the map, which the client follows anyway. So the
//! gateway seldom polls while nothing changes.
//!
//! Invariants:
//!
//! - While a node responds, the creation or revocation of a token takes effect within a second.
//!   While no node responds, the copy stays as it is, and `lease` decides how long it counts.
//! - A response from a node that is behind never brings a revoked token back. Such a node is not
//!   trusted at startup either, because tokens may have changed while it was down.
//! - Tokens revert to an earlier state only when the whole cluster does, because all nodes were
//!   restored from copies.

use std::{collections::HashMap, mem::replace, sync::Arc, time::Duration};

use quorate_client::{
    Client,
    admin::{Definitions, Token, TokenHash, TokenNews},
};
use quorate_protocol::id::MetaIndex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// Minimum time between two requests for tokens.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two requests while the map is unchanged. They are needed because the gateway's own
/// rights may change.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// How long a node may take to answer.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the start waits for a majority to confirm the map. After that, the gateway copies the
/// tokens that a node knows. Only a gateway that needs no lease goes by those.
const MAP_CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts to confirm the map.
const CONFIRM_PAUSE: Duration = Duration::from_millis(50);

/// The tokens as the cluster last reported them.
#[derive(Clone, Default)]
pub(super) struct TokenCache {
    /// Whether the cluster has any token, even if none of them concerns this gateway.
    pub(super) any: bool,
    pub(super) tokens: Arc<HashMap<TokenHash, Arc<Token>>>,
    /// The users who have a password, by name.
    pub(super) users: Arc<HashMap<String, CachedAccount>>,
    /// Whether the gateway's certificate has the role admin. It is known only if the cluster has a
    /// token.
    pub(super) has_admin_role: bool,
    /// The index of the map at which the cluster has reported this state.
    pub(super) index: MetaIndex,
    /// Identifies the list of tokens, so that a node need not send an unchanged list again.
    edition: u64,
}

/// A user who has a password.
#[derive(Clone)]
pub(super) struct CachedAccount {
    pub(super) rights: Arc<Token>,
    /// The index of the first map that the gateway has seen with this password and these rights.
    pub(super) since: MetaIndex,
}

impl TokenCache {
    fn update_users(&mut self, definitions: &Definitions) {
        let users = definitions.users().filter(|user| !user.is_locked()).map(|user| {
            let same =
                self.users.get(&user.rights.name).filter(|account| *account.rights == user.rights);
            let since =
                same.map_or(definitions.index, |account| account.since.min(definitions.index));
            (
                user.rights.name.clone(),
                CachedAccount { rights: Arc::new(user.rights.clone()), since },
            )
        });
        self.users = Arc::new(users.collect());
    }

    /// Applies a report, unless it is older than the present state.
    pub(super) fn take(&mut self, news: TokenNews) {
        if news.index < self.index {
            return;
        }
        self.any = news.any;
        self.index = news.index;
        self.edition = news.edition;
        if let Some(tokens) = news.tokens {
            let tokens = tokens.into_iter().map(|token| (token.hash, Arc::new(token)));
            self.tokens = Arc::new(tokens.collect());
        }
    }
}

/// Returns when the client has a current map, or after [`MAP_CONFIRM_TIMEOUT`]. The client asks
/// only nodes whose tokens are at least as new as its map.
async fn wait_for_current_map(client: &Client) {
    while client.connected(REQUEST_TIMEOUT).await.is_err() {
        sleep(MIN_POLL_INTERVAL).await;
    }
    let end = Instant::now() + MAP_CONFIRM_TIMEOUT;
    while client.current_map(REQUEST_TIMEOUT).await.is_err() && Instant::now() < end {
        sleep(CONFIRM_PAUSE).await;
    }
}

/// Asks for the tokens whenever they may have changed, and never ends.
pub(super) async fn follow(client: Client, publish: watch::Sender<Option<TokenCache>>) {
    wait_for_current_map(&client).await;
    let mut map = client.watch();
    let mut known = TokenCache::default();
    let mut failing = false;
    let mut definitions = Definitions::default();
    let mut reloads = 0;
    // The edition of the definitions from which the cached users were taken.
    let mut users_edition = (0, 0);

    loop {
        // The client reloads its map when the cluster has gone back to an earlier state. Lower the
        // index then, or `take` would ignore all reports as too old.
        let now = client.admin().map_reloads();
        if replace(&mut reloads, now) != now {
            known.index = known.index.min(client.map().index);
        }

        let asked = async {
            let news = client.admin().tokens_if_changed(known.edition, REQUEST_TIMEOUT).await?;
            // The first password also changes the tokens, so a cluster without any has no user who
            // can log in.
            if news.any {
                definitions.index = definitions.index.max(news.index);
                client.admin().update_definitions(&mut definitions, REQUEST_TIMEOUT).await?;
            }
            Ok::<_, quorate_client::Error>(news)
        };

        match asked.await {
            Ok(news) => {
                let list = (definitions.edition, definitions.map_reloads);
                if replace(&mut users_edition, list) != list {
                    known.update_users(&definitions);
                }
                known.has_admin_role = definitions.is_admin;
                failing = false;

                // The names of a new token's databases come with the map.
                let _ =
                    timeout(MIN_POLL_INTERVAL, map.wait_for(|map| map.index >= news.index)).await;
                known.take(news);
                publish.send_replace(Some(known.clone()));

                sleep(MIN_POLL_INTERVAL).await;
                let is_reloaded = || client.admin().map_reloads() != reloads;
                let changed = map.wait_for(|map| map.index > known.index || is_reloaded());
                let _ = timeout(REFRESH_INTERVAL, changed).await;
                continue;
            }
            Err(error) if !replace(&mut failing, true) => {
                let error = format!("{error:#}");
                tracing::warn!(%error, "cannot refresh the gateway's tokens");
            }
            Err(_) => {}
        }
        sleep(MIN_POLL_INTERVAL).await;
    }
}
