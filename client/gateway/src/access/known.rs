//! The tokens that this gateway knows, and how it hears of others.
//!
//! Invariants: while a node answers, a token counts within a second after it was made, and counts no more within a
//! second after it was revoked. While none answers, the tokens that are known go on to count. A node that is behind
//! brings none back, and is not believed at the start, when nothing is known yet: it may have been away while tokens were
//! made and revoked. Whatever changes tokens moves the index of the map, which the client follows anyway: so nobody is
//! asked while nothing changes, and then seldom enough.

use std::{collections::HashMap, mem::replace, sync::Arc, time::Duration};

use quorate_client::{Client, Code, Token, TokenHash, TokenNews};
use quorate_protocol::id::MetaIndex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The least time between two questions.
const PAUSE: Duration = Duration::from_millis(200);
/// Time between two questions while nothing changes: the gateway itself may have come to have other rights.
const REFRESH: Duration = Duration::from_secs(60);
/// How long a node may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long the first tokens wait for a majority to confirm them. A cluster that has no majority for so long
/// goes on with the tokens that its nodes know.
const LEADERLESS: Duration = Duration::from_secs(30);
/// Between two questions meanwhile.
const SHORT: Duration = Duration::from_millis(50);

/// What the cluster has told.
#[derive(Clone, Default)]
pub(super) struct Known {
    /// Whether the cluster has any token, even if none of them concerns this gateway.
    pub(super) any: bool,
    pub(super) tokens: Arc<HashMap<TokenHash, Arc<Token>>>,
    index: MetaIndex,
    edition: u64,
}

impl Known {
    /// Takes news that are not older than what is known.
    pub(super) fn take(&mut self, news: TokenNews) {
        if news.index < self.index {
            return;
        }
        (self.any, self.index, self.edition) = (news.any, news.index, news.edition);
        if let Some(tokens) = news.tokens {
            let tokens = tokens.into_iter().map(|token| (token.hash, Arc::new(token)));
            self.tokens = Arc::new(tokens.collect());
        }
    }
}

/// Returns once the client has a current map, or when it has got none for long. No node is asked for tokens that
/// are older than the client's map.
async fn settle(client: &Client) {
    while client.connected(PATIENCE).await.is_err() {
        sleep(PAUSE).await;
    }
    let end = Instant::now() + LEADERLESS;
    while client.current_map(PATIENCE).await.is_err() && Instant::now() < end {
        sleep(SHORT).await;
    }
}

/// Asks for the tokens whenever they may have changed, and never ends.
pub(super) async fn follow(client: Client, tell: watch::Sender<Option<Known>>) {
    settle(&client).await;
    let (mut map, mut known, mut failing) = (client.watch(), Known::default(), false);
    loop {
        match client.newer_tokens(known.edition, PATIENCE).await {
            Ok(news) => {
                failing = false;
                // The names of a new token's databases come with the map.
                let _ = timeout(PAUSE, map.wait_for(|map| map.index >= news.index)).await;
                known.take(news);
                tell.send_replace(Some(known.clone()));
                sleep(PAUSE).await;
                let _ = timeout(REFRESH, map.wait_for(|map| map.index > known.index)).await;
                continue;
            }
            // With a node of an earlier version in it, a cluster can have no tokens.
            Err(error) if error.code() == Code::Unsupported && known.edition == 0 => {
                tell.send_replace(Some(Known::default()));
            }
            Err(error) if !replace(&mut failing, true) => {
                tracing::warn!(%error, "cannot ask for tokens; the known ones go on to count");
            }
            Err(_) => {}
        }
        sleep(PAUSE).await;
    }
}
