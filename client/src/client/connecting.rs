//! The methods of [`Client`] that create and close it.
//!
//! Invariant: `close` returns true only if no point and no copy was given up.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_certs::Credentials;
use quorate_protocol::boxed;
use tokio::time::Instant;

use super::{Client, ClientBuilder};
use crate::{
    config::deadline_in, core::ClientCore, error::Error, read::run::TimeLimit, write::SharedWrites,
    writer::WriterRegistry,
};

/// # Connecting
impl Client {
    pub(super) fn new(core: Arc<ClientCore>) -> Self {
        let alive = Arc::new(core.cancel.clone().drop_guard());
        let writers = Arc::new(WriterRegistry::new(Arc::clone(&core), Arc::clone(&alive)));
        let shared_writes = Arc::new(SharedWrites::new(Arc::clone(&core)));
        Self { core, alive, writers, shared_writes, read_time: TimeLimit::None }
    }

    /// Returns a builder for the settings of a client. [`ClientBuilder::connect`] then creates the
    /// client.
    ///
    /// ```no_run
    /// use quorate_client::Client;
    ///
    /// # async fn example() -> Result<(), quorate_client::Error> {
    /// let client = Client::builder()
    ///     .seeds(["n1.example:7100", "n2.example:7100"])
    ///     .certificates("/etc/quorate/certs")
    ///     .connect()
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder() -> ClientBuilder {
        ClientBuilder::new()
    }

    /// Connects to the cluster that these environment variables name, which the command `quorate`
    /// also reads:
    ///
    /// - `QUORATE_CONNECT`: the seeds, as `HOST:PORT[,HOST:PORT...]`. One seed that answers is
    ///   enough.
    /// - `QUORATE_CERTS`: the directory that `quorate certs client` has made.
    /// - `QUORATE_INVITE` or `QUORATE_INVITE_FILE`, in place of both: the output of
    ///   `quorate invite --client`, or its file.
    /// - `QUORATE_TRANSLATE`, if nodes are behind a NAT: a
    ///   [table of addresses](crate::config::Translation).
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), quorate_client::Error> {
    /// let client = quorate_client::Client::from_env().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Setup`] if a variable is missing or wrong; otherwise as [`ClientBuilder::connect`].
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call drops the unfinished client.
    #[boxed]
    pub async fn from_env() -> Result<Self, Error> {
        ClientBuilder::from_env()?.connect().await
    }

    /// Waits until the client has reached a node. Only a client from
    /// [`ClientBuilder::connect_lazy`] needs this.
    ///
    /// # Errors
    /// [`Error::Unreachable`] after `timeout`, with the seeds and a reason.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    #[boxed]
    pub async fn connected(&self, timeout: Duration) -> Result<(), Error> {
        self.core.reached(deadline_in(timeout)).await
    }

    /// Replaces the credentials of this client, for applications whose certificates are not in
    /// files. Connections with the old credentials are replaced within
    /// [`renew_spread`](crate::config::TransportConfig::renew_spread); writes continue meanwhile.
    /// If a node was revoked, the connection to it closes at once. If the new credentials merely
    /// stop trusting a node's CA, the connection closes after
    /// [`connect_timeout`](crate::config::TransportConfig::connect_timeout). If the node gets a new
    /// certificate before then, a new connection replaces the old one.
    ///
    /// # Errors
    /// If the TLS library cannot use the credentials. The old ones then stay in use.
    pub fn set_credentials(&self, credentials: Credentials) -> Result<(), rustls::Error> {
        self.core.pool.dialer().set_credentials(credentials)
    }

    /// Flushes and closes every [`Writer`](crate::Writer) of this client, also those that were
    /// dropped, and waits for copies in progress. Both together take at most
    /// [`close_timeout`](crate::config::ClientConfig::close_timeout); unfinished work is then given
    /// up. Then it closes this client and all of its clones.
    ///
    /// Returns true only if nothing was given up:
    ///
    /// - Every copy was stored, hinted, marked for repair, or refused for good. The copies of a
    ///   failed write count only if a node is known to keep that write.
    /// - No point of a writer failed during this call.
    /// - No point failed earlier after its [`Pending`](crate::writer::Pending) was dropped.
    /// - The client's runtime has not stopped before this call.
    ///
    /// Points in a spool are not given up: the next writer that opens its directory sends them.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// if !client.close().await {
    ///     eprintln!("some points may not be stored");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    /// If the call is cancelled, the writers stay closed, and the client may be closed. Call it
    /// again to finish closing.
    #[boxed]
    pub async fn close(&self) -> bool {
        let deadline = deadline_in(self.core.config.close_timeout);
        let writers = self.writers.close();
        // Ignore a timeout. Points that are still pending then either fail when the client is
        // cancelled below, or go to their writer's spool on disk.
        let _ = tokio::time::timeout_at(deadline, writers.flush()).await;
        let settled = tokio::select! {
            biased;
            settled = self.settle(deadline.saturating_duration_since(Instant::now())) => settled,
            () = self.core.release_slow_copies() => false,
        };
        if !settled {
            let bytes = self.admin().usage().budget_bytes;
            tracing::warn!(
                bytes,
                "closing the client: abandoned the replica writes that did not finish within \
                 close_timeout"
            );
        }
        self.core.cancel.cancel();
        self.core.tasks.close();
        self.core.pool.shutdown_endpoint().await;
        self.core.tasks.wait().await;
        writers.finish().await;
        if !settled {
            self.core.note_loss();
        }
        !self.core.gave_up.load(Ordering::Relaxed)
    }
}
