//! Defines [`Client`], the handle through which an application uses a cluster. Its public methods are here, except for
//! the read methods, which are in `reading`. Each method delegates to the module for its job.
//!
//! Invariant: the background tasks run until the client is closed, or until its last clone, writer and subscription
//! are gone.

mod builder;
mod early_clock;
mod reading;
mod released;
mod variables;

use std::{
    fmt,
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_certs::Credentials;
use quorate_protocol::{batch::Batch, boxed, consistency::Level, id::ShardId, map::ClusterMap};
use quorate_transport::env::Env;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::DropGuard;

pub use self::builder::ClientBuilder;
use crate::{
    admin::{Admin, PolicyOptions},
    config::{WriteOptions, deadline_in},
    core::{Core, cluster},
    error::{Error, LinesError, NotConverged, SpoolError, WriteError},
    lines::{self, LineOptions, LinesReceipt},
    read::{
        self, StoredRows,
        run::{TimeLimit, WAIT_FOR_CONNECTION, WAIT_FOR_MAJORITY},
    },
    receipt::Receipt,
    spool::Spool,
    write::{self, Full, Sent},
    writer::{Writer, WriterConfig, Writers},
};

/// A handle to a cluster. Clones are cheap, and share connections, the write budget and background work.
///
/// Call [`Self::close`] before the program ends: it waits for the points of writers and for copies in progress. (A
/// write returns at its consistency level, and its remaining copies are sent in the background.) Dropping the last
/// clone does not wait, and abandons the copies that no node takes at once.
#[derive(Clone)]
pub struct Client {
    pub(crate) core: Arc<Core>,
    /// Cancels the background tasks when its last holder is dropped, without waiting for them.
    pub(crate) alive: Arc<DropGuard>,
    writers: Arc<Writers>,
    /// The memory limit of each read in bytes, if [`Self::with_read_bytes`] has set one.
    read_bytes: Option<usize>,
    keys: Arc<read::Keys>,
    read_time: TimeLimit,
}

/// # Connecting
impl Client {
    fn new(core: Arc<Core>) -> Self {
        let alive = Arc::new(core.cancel.clone().drop_guard());
        let writers = Arc::new(Writers::new(Arc::clone(&core), Arc::clone(&alive)));
        Self {
            core,
            alive,
            writers,
            read_bytes: None,
            keys: Arc::default(),
            read_time: TimeLimit::None,
        }
    }

    /// Returns a builder for the settings of a client. [`ClientBuilder::connect`] then creates the client.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::new()
    }

    /// Connects to the cluster that these environment variables name, which the command `quorate` also reads:
    ///
    /// - `QUORATE_CONNECT`: the seeds, as `HOST:PORT[,HOST:PORT...]`. One seed that answers is enough.
    /// - `QUORATE_CERTS`: the directory that `quorate certs client` has made.
    /// - `QUORATE_INVITE` or `QUORATE_INVITE_FILE`, in place of both: the output of `quorate invite --client`, or its file.
    /// - `QUORATE_TRANSLATE`, if nodes are behind a NAT: a [table of addresses](crate::config::Translation).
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

    /// Waits until the client has reached a node. Only a client from [`ClientBuilder::connect_lazy`] needs this.
    ///
    /// # Errors
    /// [`Error::Unreachable`] after `timeout`, with the seeds and a reason.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    #[boxed]
    pub async fn connected(&self, timeout: Duration) -> Result<(), Error> {
        let _wait = self.read_time.wait(WAIT_FOR_CONNECTION);
        self.core.reached(deadline_in(timeout)).await
    }

    /// Replaces the credentials of this client, for applications whose certificates are not in files. Connections with
    /// the old credentials are replaced within [`renew_spread`](crate::config::TransportConfig::renew_spread); writes
    /// continue meanwhile. If a node was revoked, the connection to it closes at once. If the new credentials merely
    /// stop trusting a node's CA, the connection closes after
    /// [`connect_timeout`](crate::config::TransportConfig::connect_timeout). If the node gets a new certificate before
    /// then, a new connection replaces the old one.
    ///
    /// # Errors
    /// If the TLS library cannot use the credentials. The old ones then stay in use.
    pub fn set_credentials(&self, credentials: Credentials) -> Result<(), rustls::Error> {
        self.core.pool.dialer().set_credentials(credentials)
    }

    /// Flushes and closes every [`Writer`] of this client, also those that were dropped, and waits for copies in
    /// progress. Both together take at most [`close_timeout`](crate::config::ClientConfig::close_timeout); unfinished
    /// work is then given up. Then it closes this client and all of its clones.
    ///
    /// Returns true only if nothing was given up:
    ///
    /// - Every copy was stored, hinted or marked for repair.
    /// - No point of a writer failed during this call.
    /// - No point failed earlier after its [`Pending`](crate::writer::Pending) was dropped.
    ///
    /// Points in a spool are not given up: the next writer that opens its directory sends them.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the writers stay closed, and the client may be closed. Call it again to finish closing.
    #[boxed]
    pub async fn close(&self) -> bool {
        let deadline = deadline_in(self.core.config.close_timeout);
        let writers = self.writers.close();
        // Ignore a timeout. Points that are still pending then either fail when the client is cancelled below, or go to
        // their writer's spool on disk.
        let _ = tokio::time::timeout_at(deadline, writers.flush()).await;
        let settled = tokio::select! {
            biased;
            settled = self.settle(deadline.saturating_duration_since(Instant::now())) => settled,
            () = self.core.release_slow_copies() => false,
        };
        if !settled {
            let bytes = self.admin().usage().budget_bytes;
            tracing::warn!(bytes, "copies are given up that had not ended within close_timeout");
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

/// # Writing
impl Client {
    /// The default write options of this client.
    #[must_use]
    pub fn options(&self) -> &WriteOptions {
        &self.core.config.write
    }

    /// Writes a batch, and waits until every shard that it touches has reached the consistency level.
    ///
    /// # Errors
    /// [`WriteError`] names the rows that did not reach the level, and says whether they can still be stored.
    /// [`Self::resend`] sends them again. Rows beyond retention are not an error: the receipt reports them.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were already sent are finished
    /// in the background.
    #[boxed]
    pub async fn write(
        &self,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        write::write(&self.core, database, batch, None, options, Full::Wait).await
    }

    /// Writes a batch and waits for the consistency level, as [`Self::write`] does. But if the client's memory budget
    /// for writes in flight is full, this fails at once instead of waiting.
    ///
    /// # Errors
    /// As [`Self::write`]. Rows that do not fit into the budget fail with [`Code::Busy`](crate::error::Code::Busy).
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were already sent are finished
    /// in the background.
    #[boxed]
    pub async fn try_write(
        &self,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        write::write(&self.core, database, batch, None, options, Full::Refuse).await
    }

    /// Writes the valid lines of a text in line protocol, and reports the invalid ones with line, column and reason.
    /// A text without a valid line is not an error.
    ///
    /// The whole text becomes one batch and is parsed before anything is sent, so cut large files between lines, into
    /// pieces of about 1 MiB. Pass text from Windows or in UTF-16 through [`quorate_protocol::text::clean`] first.
    ///
    /// # Errors
    /// As [`Self::write`]. The error has the batch of the valid lines, so that its rows can be sent again.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were already sent are finished
    /// in the background.
    pub async fn write_lines(
        &self,
        database: &str,
        text: impl AsRef<[u8]>,
        options: &LineOptions,
    ) -> Result<LinesReceipt, LinesError> {
        lines::write_lines(&self.core, database, text.as_ref(), options).await
    }

    /// Starts a write, and returns as soon as the rows are encoded and on their way. The batch can then be filled again
    /// while the cluster stores the rows. Like [`Self::write`], this waits for metadata and for free budget.
    ///
    /// Use this method only if you can produce the rows again after a failure. The write is attempted once, whatever
    /// `options.retry_for` says.
    ///
    /// - Rows whose shard has just been replaced fail with a retryable code.
    /// - If a deletion covers some rows of a part, all rows of the part fail with a retryable code. [`Self::resend`]
    ///   then reports which rows are covered.
    /// - A new series that exceeds the database's limit on series, or a time too far in the future, also fails its
    ///   whole part. [`Self::resend`] then stores the other rows.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were already sent are finished
    /// in the background.
    #[boxed]
    pub async fn send(&self, database: &str, batch: &Batch, options: &WriteOptions) -> Sent {
        write::send(&self.core, database, batch, options).await
    }

    /// Sends only the failed rows of a write again, with the version of the first attempt. So the rows overwrite no
    /// later write, and rows that have arrived meanwhile are not duplicated. `options.version` is not used.
    ///
    /// # Errors
    /// As [`Self::write`]. Rows that were refused permanently are refused again while the cause lasts. A refused row
    /// always stays refused if the batch has another row with the same series and time that was not refused. A row that
    /// an earlier attempt may have stored stays indefinite, and the [kind](WriteError::kind) of the error describes all
    /// attempts together. [`Code::Malformed`](crate::error::Code::Malformed) if `failed` names a row that the batch
    /// does not have.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were already sent are finished
    /// in the background.
    #[boxed]
    pub async fn resend(
        &self,
        database: &str,
        batch: &Batch,
        failed: &WriteError,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        write::resend(&self.core, database, batch, failed, options).await
    }

    /// Waits until every owner has every part of a write. If a copy was kept as a hint, the call waits until that hint
    /// is delivered. The owners are those of the newest map. An [`Outstanding`](crate::write::CopyState::Outstanding)
    /// copy is awaited for as long as the client that wrote it keeps trying to deliver it. The call needs the role
    /// `write`. To check on a hint that has moved to another node, it also needs the role `read`.
    ///
    /// # Errors
    /// [`NotConverged`] at once if a copy will not arrive by itself: its hint was quarantined, was discarded or has
    /// expired, or the copy was only marked for repair, refused or given up. Otherwise after `timeout`, with the last
    /// known state. [`Lacking::pending`](crate::error::Lacking::pending) tells the two cases apart.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    #[boxed]
    pub async fn converged(
        &self,
        receipt: &Receipt,
        timeout: Duration,
    ) -> Result<(), NotConverged> {
        write::converged(&self.core, receipt, timeout).await
    }

    /// Waits until the background work of earlier writes has ended. Returns false if that takes longer than `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    #[boxed]
    pub async fn settle(&self, timeout: Duration) -> bool {
        let all = u32::try_from(self.core.config.budget_bytes).unwrap_or(u32::MAX);
        let everything = async {
            let _budget = self.core.budget.acquire_many(all).await;
            let _spare = self.core.spare.acquire_many(self.core.config.spare_bytes()).await;
        };
        tokio::time::timeout(timeout, everything).await.is_ok()
    }

    /// Makes later writes of this client win over a write of another client. Returns false if that is impossible,
    /// because the other client's clock is ahead by more than `max_clock_skew`.
    pub fn observe(&self, receipt: &Receipt) -> bool {
        self.core.observe(receipt.version, receipt.meta_index)
    }

    /// Returns the default settings of a writer, with the policy, the level and the other [write
    /// options](Self::options) of this client. If those options have no `retry_for`, the writer's default of two
    /// minutes applies.
    #[must_use]
    pub fn writer_config(&self) -> WriterConfig {
        self.options().into()
    }

    /// Returns a writer, which collects single points from many tasks into batches. Must be called within a Tokio
    /// runtime; the writer sends its batches on that runtime.
    ///
    /// The writer's policy and level come from `config` alone. Pass [`Self::writer_config`] to use those of this client;
    /// `WriterConfig::default()` does not have them.
    #[must_use]
    pub fn writer(&self, database: impl Into<String>, config: WriterConfig) -> Writer {
        self.writers.open(database.into(), None, config)
    }

    /// Returns a version that is higher than that of every write which this client has begun, for
    /// [`WriteOptions::version`]. This is useful for a program that writes computed results. If it takes the version
    /// before it reads its inputs, it cannot overwrite a result that was computed later, however long it is paused.
    #[must_use]
    pub fn new_version(&self) -> quorate_protocol::id::Version {
        self.core.versions.begin().send()
    }

    /// Asks a node for the cluster's floor, a high-water mark that keeps versions rising after the nodes' clocks were
    /// set back. If no node answers, the client keeps using the floor that it read last.
    #[doc(hidden)]
    #[boxed]
    pub async fn read_version_floor(&self) {
        self.core.read_clock().await;
    }

    /// Returns the version that corresponds to the present time `now_ns`. The result is the later of `now_ns` and the
    /// cluster's *floor*, a high-water mark that keeps versions rising after the nodes' clocks were set back.
    #[doc(hidden)]
    #[must_use]
    pub fn version_at(&self, now_ns: u64) -> quorate_protocol::id::Version {
        self.core.versions.at(now_ns).into()
    }

    /// Returns a [writer](Self::writer) that creates its database if necessary. If the cluster lacks the database when
    /// the first points arrive, it is created with these settings, which needs the role `admin`. An existing database
    /// stays as it is, and a database that is dropped later is not created again. [`Spool::create_database`] does the
    /// same for a spooled writer.
    #[must_use]
    pub fn creating_writer(
        &self,
        database: impl Into<String>,
        policy: PolicyOptions,
        config: WriterConfig,
    ) -> Writer {
        self.writers.open(database.into(), Some(policy), config)
    }

    /// Returns a writer that keeps points in a directory while the cluster does not take them, even across a restart of
    /// the application. It also sends the points that an earlier writer has left there. See [`crate::spool`].
    ///
    /// To write with the policy and the level of this client, give [`Spool::writer`] the [`Self::writer_config`].
    ///
    /// The call blocks to read and write a few small files and the end of the spool's newest log file. It must be made
    /// within a Tokio runtime.
    ///
    /// # Errors
    /// If another writer is using the directory, if it belongs to another database or cluster, or if it cannot be used.
    pub fn spooled_writer(
        &self,
        database: impl Into<String>,
        spool: Spool,
    ) -> Result<Writer, SpoolError> {
        self.writers.open_spooled(database.into(), spool)
    }
}

/// # The cluster
impl Client {
    /// Returns the administrative calls: databases, deletions, tokens, status, repairs and hints.
    #[must_use]
    pub fn admin(&self) -> Admin<'_> {
        Admin::new(&self.core)
    }

    /// Reads the rows of one shard in a range of times, at quorum and with the version of each value. Backups use this.
    ///
    /// # Errors
    /// [`Code::ShardGone`](crate::error::Code::ShardGone) if [`Self::map`] does not have the shard.
    pub fn stored_rows(&self, shard: ShardId, times: Range<i64>) -> Result<StoredRows, Error> {
        StoredRows::new(&self.core, shard, times, &self.read_time)
    }

    /// The clock, randomness and network that this client uses.
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.core.env
    }

    /// The newest cluster map that this client has: nodes, databases, shards and fields. The map is empty until the
    /// client has reached a node.
    #[must_use]
    pub fn map(&self) -> Arc<ClusterMap> {
        self.core.topology.map()
    }

    /// Returns a receiver that is notified of every new map.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.core.topology.watch()
    }

    /// Returns a map that has every change of metadata which was complete before this call. [`Self::map`] may be a
    /// moment behind, or far behind if the node that sends it map updates is cut off from the cluster. Reads at quorum
    /// and all do this by themselves.
    ///
    /// # Errors
    /// [`Code::Unavailable`](crate::error::Code::Unavailable) if no majority of the voting nodes confirms a map within
    /// about `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn current_map(&self, timeout: Duration) -> Result<Arc<ClusterMap>, Error> {
        let _wait = self.read_time.wait(WAIT_FOR_MAJORITY);
        cluster::current::current_map(&self.core, timeout).await
    }

    /// Returns the reason why this client cannot write points of the present time at this level, if there is one: too
    /// few nodes are connected, or they have just refused writes because of their disks. No node is asked, so health
    /// checks may call this often.
    #[must_use]
    pub fn cannot_write(&self, level: Level) -> Option<String> {
        cluster::cannot_write(&self.core, level)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("up", &self.core.live()).finish_non_exhaustive()
    }
}
