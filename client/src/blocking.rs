//! A client for programs without an async runtime. Needs the feature `blocking`.
//!
//! ```no_run
//! use std::time::SystemTime;
//!
//! use quorate_client::{Point, Query, blocking, write::LineOptions};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let builder = quorate_client::Client::builder().seed("n1.example:7100").certificates("pki/app");
//! let client = blocking::Client::connect(builder)?;
//! client.create_database("metrics")?;
//! client.write_lines("metrics", "cpu,host=a usage=12.5", &LineOptions::default())?;
//!
//! let writer = client.writer("metrics", client.writer_config());
//! let point = Point::builder("cpu").tag("host", "b").field("usage", 3.0);
//! writer.write(&point.at_time(SystemTime::now())?)?;
//!
//! for series in client.query(Query::all("metrics"))? {
//!     let (key, rows) = series?;
//!     println!("{}: {} rows", String::from_utf8_lossy(&key), rows.len());
//! }
//! client.close();
//! # Ok(())
//! # }
//! ```
//!
//! Each client runs one background thread. That thread keeps the connections alive, sends the
//! batches of writers, and finishes the remaining copies of a write, also while the program makes
//! no calls. Any number of threads may share a client.
//!
//! # Dropping
//!
//! Writers and iterators keep their client alive. Dropping the last of these handles closes the
//! client as [`Client::close`] does, so points that were pushed are still written. The drop waits
//! for at most [`close_timeout`](crate::config::ClientConfig::close_timeout). Call `close` yourself
//! to learn whether anything was lost.
//!
//! Dropping the last clone of a writer that has a spool closes that writer, as [`Writer::close`]
//! does.
//!
//! # Inside an async runtime
//!
//! Every call also works inside an async runtime, and neither panics nor deadlocks there. Like any
//! blocking I/O, it stalls the runtime's thread until it returns, so async code should use
//! [`crate::Client`] instead.

mod runtime;
mod writer;

use std::{fmt, future::poll_fn, ops::Range, pin::Pin, sync::Arc, time::Duration};

use futures_core::Stream;

use self::runtime::BackgroundRuntime;
pub use self::writer::{Pending, Writer};
use crate::{
    Batch, Level,
    admin::PolicyOptions,
    client::ClientBuilder,
    config::WriteOptions,
    error::{Error, LinesError, NotConverged, SpoolError, WriteError},
    read::{FromRow, Query, RowStream, TypedStream, WindowStream},
    spool::Spool,
    subscribe::{SubscribeOptions, Subscription},
    write::{LineOptions, LinesReceipt, Receipt},
    writer::WriterConfig,
};

/// A blocking handle to a cluster. Clones are cheap, and share the connections and the background
/// thread. Needs the feature `blocking`.
///
/// Each method has the guarantees of the method with the same name on [`crate::Client`].
#[derive(Clone)]
pub struct Client(Arc<ClientWithRuntime>, crate::Client);

/// The async client, and the runtime that it runs on. Dropping this value closes the client before
/// it stops the runtime, so that points which writers have accepted are still sent.
struct ClientWithRuntime {
    client: crate::Client,
    runtime: BackgroundRuntime,
}

impl Drop for ClientWithRuntime {
    fn drop(&mut self) {
        self.runtime.block_on(self.client.close());
    }
}

impl Client {
    /// Starts the background thread and connects to the cluster.
    ///
    /// # Errors
    /// As [`ClientBuilder::connect`]. Also fails if the system cannot start a thread.
    pub fn connect(builder: ClientBuilder) -> Result<Self, Error> {
        let runtime = BackgroundRuntime::start()?;
        let client = runtime.block_on(builder.connect())?;
        Ok(Self(Arc::new(ClientWithRuntime { client: client.clone(), runtime }), client))
    }

    /// Returns at once and connects in the background, so that a program can start while its
    /// cluster is down.
    ///
    /// # Errors
    /// As [`ClientBuilder::connect_lazy`]. Also fails if the system cannot start a thread.
    pub fn connect_lazy(builder: ClientBuilder) -> Result<Self, Error> {
        let runtime = BackgroundRuntime::start()?;
        let client = runtime.enter(|| builder.connect_lazy())?;
        Ok(Self(Arc::new(ClientWithRuntime { client: client.clone(), runtime }), client))
    }

    /// Connects to the cluster that the variables of [`crate::Client::from_env`] name.
    ///
    /// # Errors
    /// As [`crate::Client::from_env`].
    pub fn from_env() -> Result<Self, Error> {
        Self::connect(ClientBuilder::from_env()?)
    }

    /// The default write options of this client.
    #[must_use]
    pub fn options(&self) -> &WriteOptions {
        self.as_async().options()
    }

    /// Creates a database with default settings, unless it exists.
    ///
    /// # Errors
    /// As [`crate::admin::Admin::create_database`].
    pub fn create_database(&self, name: &str) -> Result<(), Error> {
        self.block_on(self.as_async().admin().create_database(name))
    }

    /// Creates a database whose default policy has these settings, unless it exists.
    ///
    /// # Errors
    /// As [`crate::admin::Admin::create_database_with`].
    pub fn create_database_with(&self, name: &str, options: &PolicyOptions) -> Result<(), Error> {
        self.block_on(self.as_async().admin().create_database_with(name, options))
    }

    /// Writes a batch, and waits until every shard that it touches has reached the consistency
    /// level.
    ///
    /// # Errors
    /// As [`crate::Client::write`].
    pub fn write(
        &self,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        self.block_on(self.as_async().write(database, batch, options))
    }

    /// Writes the valid lines of a text in line protocol, and reports the invalid lines in the
    /// receipt.
    ///
    /// # Errors
    /// As [`crate::Client::write_lines`].
    pub fn write_lines(
        &self,
        database: &str,
        text: impl AsRef<[u8]>,
        options: &LineOptions,
    ) -> Result<LinesReceipt, LinesError> {
        self.block_on(self.as_async().write_lines(database, text.as_ref(), options))
    }

    /// Sends only the failed rows of a write again, with the version of the first attempt.
    ///
    /// ```no_run
    /// # fn example(client: quorate_client::blocking::Client, batch: quorate_client::Batch) -> Result<(), quorate_client::Error> {
    /// let mut written = client.write("metrics", &batch, client.options());
    /// while let Err(error) = &written {
    ///     if !error.retryable() {
    ///         break;
    ///     }
    ///     std::thread::sleep(std::time::Duration::from_secs(1));
    ///     written = client.resend("metrics", &batch, error, client.options());
    /// }
    /// written?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`crate::Client::resend`].
    pub fn resend(
        &self,
        database: &str,
        batch: &Batch,
        failed: &WriteError,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        self.block_on(self.as_async().resend(database, batch, failed, options))
    }

    /// Returns the reason why this client cannot write at this level now, if there is one. It asks
    /// no node and does not block; see [`crate::Client::cannot_write`].
    #[must_use]
    pub fn cannot_write(&self, level: Level) -> Option<String> {
        self.0.runtime.enter(|| self.as_async().cannot_write(level))
    }

    /// Waits until every owner has stored a write, for at most `timeout`.
    ///
    /// # Errors
    /// As [`crate::Client::converged`].
    pub fn converged(&self, receipt: &Receipt, timeout: Duration) -> Result<(), NotConverged> {
        self.block_on(self.as_async().converged(receipt, timeout))
    }

    /// The default settings of a writer, with the write options of this client.
    #[must_use]
    pub fn writer_config(&self) -> WriterConfig {
        self.as_async().writer_config()
    }

    /// Creates a writer, which collects single points from many threads into batches. Its policy
    /// and level come from `config` alone; pass [`Self::writer_config`] to use those of this
    /// client.
    #[must_use]
    pub fn writer(&self, database: impl Into<String>, config: WriterConfig) -> Writer {
        let writer = self.0.runtime.enter(|| self.as_async().writer(database, config));
        Writer::new(writer, self.clone())
    }

    /// Creates a writer that keeps points in a directory while the cluster does not accept them.
    ///
    /// # Errors
    /// As [`crate::Client::spooled_writer`].
    pub fn spooled_writer(
        &self,
        database: impl Into<String>,
        spool: Spool,
    ) -> Result<Writer, SpoolError> {
        let writer = self.0.runtime.enter(|| self.as_async().spooled_writer(database, spool))?;
        Ok(Writer::new(writer, self.clone()))
    }

    /// Returns a clone whose reads each have `timeout` for their whole run; see
    /// [`crate::Client::with_read_timeout`].
    #[must_use]
    pub fn with_read_timeout(&self, timeout: Duration) -> Self {
        Self(Arc::clone(&self.0), self.1.with_read_timeout(timeout))
    }

    /// Reads rows. The iterator yields each series key with its rows.
    ///
    /// # Errors
    /// As [`crate::Client::query`].
    pub fn query(&self, query: Query) -> Result<Iter<RowStream>, Error> {
        self.iter(self.as_async().query(query))
    }

    /// Reads rows as values of a type, usually a struct with `#[derive(FromRow)]`.
    ///
    /// # Errors
    /// As [`crate::Client::query_as`].
    pub fn query_as<T: FromRow + Send>(&self, query: Query) -> Result<Iter<TypedStream<T>>, Error> {
        self.iter(self.as_async().query_as(query))
    }

    /// Aggregates the rows of a query over windows of length `every`. Zero means one window over
    /// all times.
    ///
    /// # Errors
    /// As [`crate::Client::aggregate_every`].
    pub fn aggregate_every(
        &self,
        query: Query,
        every: Duration,
    ) -> Result<Iter<WindowStream>, Error> {
        self.iter(self.as_async().aggregate_every(query, every))
    }

    /// Follows the writes to a policy; `None` is the database's default policy. The iterator waits
    /// for each event, and ends when any thread closes the client.
    ///
    /// # Errors
    /// As [`crate::Client::subscribe_with`].
    pub fn subscribe_with(
        &self,
        database: &str,
        policy: Option<&str>,
        options: SubscribeOptions,
    ) -> Result<Iter<Subscription>, Error> {
        self.iter(self.as_async().subscribe_with(database, policy, options))
    }

    /// Flushes all writers, waits for copies in progress, and closes this client with all of its
    /// clones. Returns true only if nothing was lost; see [`crate::Client::close`].
    pub fn close(&self) -> bool {
        self.block_on(self.as_async().close())
    }

    /// The wrapped async client, for the methods that have no blocking version. Run those methods
    /// with [`Self::block_on`]. A clone of the async client is closed together with this client.
    #[must_use]
    pub fn as_async(&self) -> &crate::Client {
        &self.1
    }

    /// Runs a future with this client's runtime, and waits for its result.
    ///
    /// ```no_run
    /// # fn example(client: quorate_client::blocking::Client) -> Result<(), quorate_client::Error> {
    /// let names = client.block_on(client.as_async().admin().databases())?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        self.0.runtime.block_on(future)
    }

    /// Turns a stream into an iterator, which waits for each item with this client's runtime.
    pub fn block_on_stream<S>(&self, stream: S) -> Iter<S> {
        Iter { stream, client: self.clone() }
    }

    fn iter<S: Send>(
        &self,
        start: impl Future<Output = Result<S, Error>> + Send,
    ) -> Result<Iter<S>, Error> {
        Ok(self.block_on_stream(self.block_on(start)?))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_async().fmt(f)
    }
}

/// The results of a query or a subscription. The iterator yields the items of the stream `S`. It
/// continues after a row that cannot be converted to the requested Rust type, and ends after any
/// other error. Dropping it cancels the rest of the request. Needs the feature `blocking`.
#[derive(Debug)]
#[must_use = "errors of the request arrive through the iterator"]
pub struct Iter<S> {
    stream: S,
    client: Client,
}

impl Iter<Subscription> {
    /// As [`Subscription::take_missing_times`].
    pub fn take_missing_times(&mut self) -> Vec<Range<i64>> {
        self.stream.take_missing_times()
    }
}

impl<S: Stream<Item: Send> + Send + Unpin> Iterator for Iter<S> {
    type Item = S::Item;

    fn next(&mut self) -> Option<S::Item> {
        self.client.block_on(poll_fn(|context| Pin::new(&mut self.stream).poll_next(context)))
    }
}
