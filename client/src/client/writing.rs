//! The methods of [`Client`] that write. Each delegates to `write`, `lines` or `writer`.
//!
//! Invariant: a call uses the options that it is given, and never mixes them with those of the
//! client.

use std::time::Duration;

use quorate_protocol::{batch::Batch, boxed};

use super::Client;
use crate::{
    admin::PolicyOptions,
    config::WriteOptions,
    error::{LinesError, NotConverged, SpoolError, WriteError},
    receipt::Receipt,
    spool::Spool,
    write::{self, LineOptions, LinesReceipt, Sent, WhenBudgetFull, lines},
    writer::{Writer, WriterConfig},
};

/// # Writing
impl Client {
    /// Writes a batch, and waits until every shard that it touches has reached the consistency
    /// level. Concurrent small calls with the same options are sent together, and each gets the
    /// result of its own rows.
    ///
    /// ```no_run
    /// use std::time::SystemTime;
    ///
    /// use quorate_client::{Batch, Point};
    ///
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let point = Point::builder("cpu").tag("host", "a").field("usage", 12.5);
    /// let mut batch = Batch::new();
    /// batch.push(&point.at_time(SystemTime::now())?);
    ///
    /// let receipt = client.write("metrics", &batch, client.options()).await?;
    /// println!("{receipt}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`WriteError`] names the rows that did not reach the level, and says whether they can still
    /// be stored. [`Self::resend`] sends them again. Rows beyond retention are not an error: the
    /// receipt reports them.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were
    /// already sent, or that wait for the rows of other calls, are finished in the background.
    #[boxed]
    pub async fn write(
        &self,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        write::write(&self.shared_writes, database, batch, options, WhenBudgetFull::Wait).await
    }

    /// The default write options of this client.
    #[must_use]
    pub fn options(&self) -> &WriteOptions {
        &self.core.config.write
    }

    /// Writes a batch and waits for the consistency level, as [`Self::write`] does. But if the
    /// client's memory budget for writes in flight is full, this fails at once instead of waiting.
    ///
    /// # Errors
    /// As [`Self::write`]. Rows that do not fit into the budget fail with
    /// [`Code::Busy`](crate::error::Code::Busy).
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were
    /// already sent are finished in the background.
    #[boxed]
    pub async fn try_write(
        &self,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        write::write(&self.shared_writes, database, batch, options, WhenBudgetFull::Refuse).await
    }

    /// Writes the valid lines of a text in line protocol, and reports the invalid ones with line,
    /// column and reason. A text without a valid line is not an error.
    ///
    /// The whole text becomes one batch and is parsed before anything is sent, so cut large files
    /// between lines, into pieces of about 1 MiB. The text must be UTF-8 without a byte-order mark,
    /// and its lines must end in LF alone. The crate `quorate-loader` reads other files.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let text = "cpu,host=a usage=12.5\ncpu,host=b usage=3.0";
    /// let written = client.write_lines("metrics", text, &client.options().into()).await?;
    /// for invalid in &written.rejected {
    ///     eprintln!("{invalid}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::write`]. The error has the batch of the valid lines, so that its rows can be sent
    /// again.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were
    /// already sent are finished in the background.
    pub async fn write_lines(
        &self,
        database: &str,
        text: impl AsRef<[u8]>,
        options: &LineOptions,
    ) -> Result<LinesReceipt, LinesError> {
        lines::write_lines(&self.shared_writes, database, text.as_ref(), options).await
    }

    /// Starts a write, and returns as soon as the rows are encoded and on their way. The batch can
    /// then be filled again while the cluster stores the rows. Like [`Self::write`], this waits for
    /// metadata and for free budget.
    ///
    /// Use this method only if you can produce the rows again after a failure. The write is
    /// attempted once, whatever `options.retry_for` says.
    ///
    /// - Rows whose shard has just been replaced fail with a retryable code.
    /// - If a deletion covers some rows of a part, all rows of the part fail with a retryable code.
    ///   [`Self::resend`] then reports which rows are covered.
    /// - A new series that exceeds the database's limit on series, or a time too far in the future,
    ///   also fails its whole part. [`Self::resend`] then stores the other rows.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were
    /// already sent are finished in the background.
    #[boxed]
    pub async fn send(&self, database: &str, batch: &Batch, options: &WriteOptions) -> Sent {
        write::send(&self.core, database, batch, options).await
    }

    /// Sends only the failed rows of a write again, with the version of the first attempt. So the
    /// rows overwrite no later write, and rows that have arrived meanwhile are not duplicated.
    /// `options.version` is not used.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client, batch: quorate_client::Batch) -> Result<(), quorate_client::Error> {
    /// let mut written = client.write("metrics", &batch, client.options()).await;
    /// while let Err(error) = &written {
    ///     if !error.retryable() {
    ///         break;
    ///     }
    ///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    ///     written = client.resend("metrics", &batch, error, client.options()).await;
    /// }
    /// written?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::write`]. Rows that were refused permanently are refused again while the cause
    /// lasts. A refused row always stays refused if the batch has another row with the same series
    /// and time that was not refused. A row that an earlier attempt may have stored stays
    /// indefinite, and the [kind](WriteError::kind) of the error describes all attempts together.
    /// [`Code::Malformed`](crate::error::Code::Malformed) if `failed` names a row that the batch
    /// does not have.
    ///
    /// # Cancel safety
    /// If the call is cancelled, all, some or none of the rows may be stored. Rows that were
    /// already sent are finished in the background.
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

    /// Waits until every owner has every part of a write. If a copy was kept as a hint, the call
    /// waits until that hint is delivered. The owners are those of the newest map. An
    /// [`Outstanding`](crate::write::CopyState::Outstanding) copy is awaited for as long as the
    /// client that wrote it keeps trying to deliver it. The call needs the role `write`. To check
    /// on a hint that has moved to another node, it also needs the role `read`.
    ///
    /// # Errors
    /// [`NotConverged`] at once if a copy will not arrive by itself: its hint was quarantined, was
    /// discarded or has expired, or the copy was only marked for repair, refused or given up.
    /// Otherwise after `timeout`, with the last known state.
    /// [`Lacking::pending`](crate::error::Lacking::pending) tells the two cases apart.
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

    /// Waits until each owner that is up has answered for a write, or until `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    #[doc(hidden)]
    #[boxed]
    pub async fn await_live_replicas(&self, receipt: &Receipt, timeout: Duration) {
        let _ = tokio::time::timeout(timeout, write::live_replicas(&self.core, receipt)).await;
    }

    /// Waits until the background work of earlier writes has ended. Returns false if that takes
    /// longer than `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. Cancelling the call only ends the wait.
    #[doc(hidden)]
    #[boxed]
    pub async fn settle(&self, timeout: Duration) -> bool {
        let all = u32::try_from(self.core.config.budget_bytes).unwrap_or(u32::MAX);
        let everything = async {
            self.shared_writes.flush().await;
            let _budget = self.core.budget.acquire_many(all).await;
            let _spare =
                self.core.small_write_budget.acquire_many(self.core.config.spare_bytes()).await;
        };
        tokio::time::timeout(timeout, everything).await.is_ok()
    }

    /// Makes later writes of this client win over a write of another client. Returns false if that
    /// is impossible, because the other client's clock is ahead by more than `max_clock_skew`.
    pub fn observe(&self, receipt: &Receipt) -> bool {
        self.core.observe(receipt.version, receipt.meta_index)
    }

    /// Returns the default settings of a writer, with the policy, the level and the other
    /// [write options](Self::options) of this client. If those options have no `retry_for`, the
    /// writer's default of two minutes applies.
    #[must_use]
    pub fn writer_config(&self) -> WriterConfig {
        self.options().into()
    }

    /// Returns a writer, which collects single points from many tasks into batches. Must be called
    /// within a Tokio runtime; the writer sends its batches on that runtime.
    ///
    /// The writer's policy and level come from `config` alone. Pass [`Self::writer_config`] to use
    /// those of this client; `WriterConfig::default()` does not have them.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client, point: quorate_client::Point) -> Result<(), quorate_client::Error> {
    /// let writer = client.writer("metrics", client.writer_config());
    /// writer.write(&point).await?;
    /// writer.finish().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn writer(&self, database: impl Into<String>, config: WriterConfig) -> Writer {
        self.writers.open(database.into(), None, config)
    }

    /// Returns a version that is higher than that of every write which this client has begun, for
    /// [`WriteOptions::version`]. This is useful for a program that writes computed results. If it
    /// takes the version before it reads its inputs, it cannot overwrite a result that was computed
    /// later, however long it is paused.
    #[doc(hidden)]
    #[must_use]
    pub fn new_version(&self) -> quorate_protocol::id::Version {
        self.core.versions.begin(None).send()
    }

    /// Asks a node for the cluster's floor, a high-water mark that keeps versions rising after the
    /// nodes' clocks were set back. If no node answers, the client keeps using the floor that it
    /// read last.
    #[doc(hidden)]
    #[boxed]
    pub async fn read_version_floor(&self) {
        self.core.read_clock().await;
    }

    /// Returns the version that corresponds to the present time `now_ns`. The result is the later
    /// of `now_ns` and the cluster's *floor*, a high-water mark that keeps versions rising after
    /// the nodes' clocks were set back.
    #[doc(hidden)]
    #[must_use]
    pub fn version_at(&self, now_ns: u64) -> quorate_protocol::id::Version {
        self.core.versions.at(now_ns).into()
    }

    /// Returns a [writer](Self::writer) that creates its database if necessary. If the cluster
    /// lacks the database when the first points arrive, it is created with these settings, which
    /// needs the role `admin`. An existing database stays as it is, and a database that is dropped
    /// later is not created again. [`Spool::create_database`] does the same for a spooled writer.
    #[must_use]
    pub fn creating_writer(
        &self,
        database: impl Into<String>,
        policy: PolicyOptions,
        config: WriterConfig,
    ) -> Writer {
        self.writers.open(database.into(), Some(policy), config)
    }

    /// Returns a writer that keeps points in a directory while the cluster does not take them, even
    /// across a restart of the application. It also sends the points that an earlier writer has
    /// left there. See [`crate::spool`].
    ///
    /// To write with the policy and the level of this client, give [`Spool::writer`] the
    /// [`Self::writer_config`].
    ///
    /// The call blocks to read and write a few small files and the end of the spool's newest log
    /// file. It must be made within a Tokio runtime.
    ///
    /// ```no_run
    /// use quorate_client::spool::Spool;
    ///
    /// # async fn example(client: quorate_client::Client, point: quorate_client::Point) -> Result<(), quorate_client::Error> {
    /// let spool = Spool::at("/var/lib/app/spool").writer(client.writer_config());
    /// let writer = client.spooled_writer("metrics", spool)?;
    /// writer.write(&point).await?; // in the cluster, or synced in the spool
    /// writer.close().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If another writer is using the directory, if it belongs to another database or cluster, or
    /// if it cannot be used.
    pub fn spooled_writer(
        &self,
        database: impl Into<String>,
        spool: Spool,
    ) -> Result<Writer, SpoolError> {
        self.writers.open_spooled(database.into(), spool)
    }
}
