//! Client of a Quorate cluster: maps points to shards, writes them to every owner, and waits for
//! consistency itself.
//!
//! ```no_run
//! use std::time::{Duration, SystemTime};
//!
//! use quorate_client::{Batch, Client, Point, WriteOptions};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder()
//!     .seed("n1.example:7100")
//!     .certificates("/etc/quorate/certs") // made by `quorate certs client`
//!     .connect()
//!     .await?;
//! client.create_database("metrics").await?; // if it is not there
//!
//! let mut batch = Batch::new();
//! let point = Point::builder("cpu").tag("host", "a").field("usage", 12.5);
//! batch.push(&point.at_time(SystemTime::now())?);
//!
//! // Tries again while nodes restart, and sends only the rows that did not reach a quorum.
//! let options = WriteOptions { retry_for: Duration::from_secs(120), ..WriteOptions::default() };
//! let receipt = client.write("metrics", &batch, &options).await?;
//! // Durable on a quorum; and now on every owner.
//! client.converged(&receipt, Duration::from_secs(30)).await?;
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::write_lines`] writes line protocol, a [`Writer`] takes single points from many tasks, and
//! [`Client::query`] reads. [`trait@ToPoint`] turns an application's own types into points. The programs in
//! `client/examples` show each of these. What applications rarely need is in [`protocol`] and [`certs`].
//!
//! Reading order: [`Client`] here, how it is made in `builder` and `variables`; [`config`]; `topology` follows the map,
//! and `current` proves it up to date;
//! `write` brings a batch to its owners: in its folder, `route` splits it, `part` and `copy` send it, `copy_progress`
//! and `converged` follow it afterwards, `resend` sends the rest, `sent` frees the batch early. [`receipt`] and [`error`]
//! say what came of it, [`history`] how it went; `lines`, [`writer`] and [`spool`] are other ways in. `databases` makes what is written to,
//! `tokens` what senders without a certificate show to a gateway. `query` and `scan` read back, `aggregate` sums up,
//! [`subscribe`] follows what is written. `nodes` asks single ones: `shard` compares replicas, `survey` asks how all
//! nodes are, `hints` looks at what is on its way. Clients and nodes make all calls through [`pool`], [`connection`]
//! and `lane`. Clock, randomness and sockets come through [`mod@env`].
//!
//! A [`Batch`] is filled by [points](Point), by lines ([`line::parse_into`]), or, fastest, by the
//! handles of a [`Layout`], which are made once:
//!
//! ```
//! use quorate_client::{Batch, Layout};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cpu = Layout::builder("cpu").float("usage").integer("procs").build()?;
//! let host = cpu.series(&[("host", "a"), ("region", "eu")])?;
//!
//! let mut batch = Batch::new();
//! batch.fill(&cpu).push(&host, 1_700_000_000_000_000_000, (12.5, 311_i64))?;
//! // `client.write("metrics", &batch, &options).await`, then the next rows into the same batch:
//! batch.clear_rows();
//! batch.fill(&cpu).push_series(&host, &[10, 20], &[&[12.5, 13.0], &[311_i64, 312]])?;
//! assert_eq!(batch.rows(), 2);
//! # Ok(())
//! # }
//! ```
//!
//! # Features
//!
//! - `derive` (default): `#[derive(ToPoint)]`.
//! - `authority` (default): making certificates, in [`certs`]; it needs `rcgen`. Without it a client does everything
//!   else.
//!
//! # Beside other users of rustls
//!
//! A client uses a cryptography provider of its own, aws-lc. If the crates of your application bring several providers,
//! [`rustls`] panics in the crates that leave the choice to it. So choose one at the beginning of `main`:
//!
//! ```
//! let provider = quorate_client::rustls::crypto::aws_lc_rs::default_provider();
//! provider.install_default().expect("nobody has chosen one yet");
//! ```

pub mod aggregate;
mod any_node;
#[cfg(feature = "blocking")]
pub mod blocking;
mod builder;
pub mod certificates;
mod cluster;
pub mod config;
mod core;
mod current;
mod databases;
pub mod error;
mod grants;
mod health;
pub mod hints;
pub mod history;
mod lines;
mod nodes;
pub mod query;
pub mod receipt;
#[cfg(feature = "recorder")]
pub mod recorder;
mod recovery;
pub mod repair;
mod scan;
mod series;
mod several;
pub mod shard;
pub mod spool;
pub mod subscribe;
pub mod survey;
mod times;
mod to_point;
mod tokens;
mod topology;
pub mod traffic;
mod usage;
mod variables;
mod versions;
mod writable;
mod write;
pub mod writer;

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use quorate_protocol::aggregate::Windows;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

pub use bytes::Bytes;
#[doc(inline)]
pub use quorate_certs::{Credentials, Identity, Role, Roles};
#[cfg(feature = "derive")]
pub use quorate_derive::ToPoint;
#[doc(inline)]
pub use quorate_protocol::{
    aggregate::{FieldWindows, Function, Partial, SumOverflow},
    batch::{
        Batch, Cell, CellSlice, Cells, Column, FillError, Filler, Layout, LayoutBuilder, Series,
    },
    change::{Change, Outcome, PolicyChange, PolicySpec},
    code::Code,
    consistency::Level,
    grant::{Access, ClientGrants, GrantScope},
    id::{DatabaseId, NodeId, ShardId, Version},
    line,
    map::{ClusterMap, Database, Policy},
    point::{
        Point, PointBuilder, PointError, Value, ValueRef,
        key::SeriesName,
        time::{system_time, unix_ns},
    },
    rows::Rows,
    schema::FieldType,
    token::{Token, TokenHash},
};
#[doc(inline)]
pub use quorate_transport::{backoff, connection, env, lane, pool};
#[doc(no_inline)]
pub use {quorate_certs as certs, quorate_protocol as protocol, rustls};

pub use crate::{
    aggregate::{SeriesWindows, WindowStream},
    builder::{ClientBuilder, SetupError},
    config::{ClientConfig, WriteOptions},
    databases::PolicyOptions,
    env::Env,
    error::{Error, WriteError},
    hints::HintStream,
    history::WriteHistory,
    lines::{LineOptions, LinesError, LinesReceipt},
    query::{Query, QueryBuilder, QueryError, RowStream},
    receipt::Receipt,
    repair::{RepairRange, RepairReport},
    shard::{BucketDigest, DigestRange},
    spool::{Spool, SpoolError, SpoolStats},
    subscribe::{Event, Gap, GapReason, StoredBatch, SubscribeOptions, Subscription},
    survey::ClusterReport,
    to_point::{PointTime, ToPoint},
    tokens::{TokenNews, TokenRights, TokenSecret, token_hash},
    traffic::NodeTraffic,
    usage::{ConnectionUsage, PeerUsage, Usage},
    write::{
        converged::{Lacking, NotConverged},
        sent::Sent,
    },
    writer::{GivenUp, Pending, PushError, Pushed, Writer, WriterConfig, WriterStats},
};
use crate::{core::Core, write::Full};

// What the derive macro writes names this crate.
#[cfg(test)]
extern crate self as quorate_client;

/// The first program of the README compiles.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// A handle to a cluster. Clones are cheap and share connections, budget and background work.
///
/// [`Self::close`] waits until the points of writers and copies in progress have arrived, for at most `close_timeout`. Dropping the last
/// clone does not wait, and gives up copies that no node takes at once.
#[derive(Clone)]
pub struct Client {
    core: Arc<Core>,
    _last: Arc<StopOnDrop>,
}

/// Ends the background tasks when the last clone of a client is gone, without waiting for them.
struct StopOnDrop(CancellationToken);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Client {
    /// Collects the settings of a client; [`ClientBuilder::connect`] creates it.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::new()
    }

    /// The default write options of this client.
    #[must_use]
    pub fn options(&self) -> &WriteOptions {
        &self.core.config.write
    }

    /// Waits until a node of the cluster has been reached. Only a client of [`ClientBuilder::connect_lazy`] may not
    /// have reached any yet.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if that takes longer than `patience`, with the seeds and a reason.
    pub async fn connected(&self, patience: Duration) -> Result<(), Error> {
        self.core.reached(Instant::now() + patience).await
    }

    /// The newest map this client has; an empty one before it has reached any node.
    #[must_use]
    pub fn map(&self) -> Arc<ClusterMap> {
        self.core.topology.map()
    }

    /// Follows the map.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.core.topology.watch()
    }

    /// Writes a batch, and waits until every shard that it touches has reached the level. Dropping the future
    /// does not stop what was already sent.
    ///
    /// # Errors
    /// [`WriteError`] names the rows that did not reach the level and says whether they can still
    /// appear; [`Client::resend`] sends them again. Rows beyond retention are no error: the receipt
    /// reports them.
    pub async fn write(
        &self,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        write::write(&self.core, database, batch, None, options, Full::Wait).await
    }

    /// Like [`Client::write`], but fails at once if the budget of the client is full.
    ///
    /// # Errors
    /// As [`Client::write`]; rows without room fail with [`Code::Busy`].
    pub async fn try_write(
        &self,
        database: &str,
        batch: &Batch,
        options: &WriteOptions,
    ) -> Result<Receipt, WriteError> {
        write::write(&self.core, database, batch, None, options, Full::Refuse).await
    }

    /// Makes later writes of this client win over a write of another client. Returns false if they do not,
    /// because the other client's clock is ahead by more than `max_clock_skew`.
    pub fn observe(&self, receipt: &Receipt) -> bool {
        self.core.observe(receipt.version, receipt.meta_index)
    }

    /// Changes metadata, and waits until this client's map has the change.
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the refusal, or of the failure if there was no leader
    /// within `config.meta_timeout`.
    pub async fn change(&self, change: Change) -> Result<Outcome, Error> {
        let deadline = Instant::now() + self.core.config.meta_timeout;
        self.core.reached(deadline).await?;
        topology::propose(&self.core, change, deadline).await.map(|proposed| proposed.outcome)
    }

    /// Reads rows. [`Query::builder`] creates a query. At quorum and all, the rows include every write that was
    /// acknowledged at quorum before this call. Without a majority of the voting nodes, such a read fails unless all of
    /// its times lie in shard groups that the client knows.
    ///
    /// # Errors
    /// [`Error::Query`] if it makes no sense, before anything is sent. If the database, policy or node is not
    /// there. Failures to read come through the stream.
    pub async fn query(&self, query: Query) -> Result<RowStream, Error> {
        let doubt = current::prepare(&self.core, &query).await?;
        query::start(&self.core, &query, None, doubt)
    }

    /// Follows what is written to a policy; `None` is the database's default policy. From now on every batch
    /// that an owner has synced arrives at least once, or a gap is reported. See [`subscribe`].
    ///
    /// # Errors
    /// [`Error::Refused`] if the database or policy is not there, if nodes are too old
    /// ([`Code::Unsupported`]) or have too many followers ([`Code::Busy`]); [`Code::Unavailable`] if no
    /// owner of a shard is up.
    ///
    /// [`Code::Unsupported`]: quorate_protocol::code::Code::Unsupported
    /// [`Code::Busy`]: quorate_protocol::code::Code::Busy
    /// [`Code::Unavailable`]: quorate_protocol::code::Code::Unavailable
    pub async fn subscribe(
        &self,
        database: &str,
        policy: Option<&str>,
    ) -> Result<Subscription, Error> {
        self.subscribe_with(database, policy, SubscribeOptions::default()).await
    }

    /// Like [`Client::subscribe`], with other limits.
    ///
    /// # Errors
    /// As [`Client::subscribe`].
    pub async fn subscribe_with(
        &self,
        database: &str,
        policy: Option<&str>,
        options: SubscribeOptions,
    ) -> Result<Subscription, Error> {
        subscribe::start(self, database, policy, options).await
    }

    /// Aggregates the rows of a query over windows of `every` ns, aligned like shard groups; 0 is one window
    /// over all times. At level one, or for a single node, the nodes compute the windows. At quorum and all,
    /// this client first merges the rows of the replicas. The time of a window is its start, even if `from` lies
    /// within it.
    ///
    /// # Errors
    /// As [`Self::query`].
    pub async fn aggregate(&self, query: Query, every: u64) -> Result<WindowStream, Error> {
        let doubt = current::prepare(&self.core, &query).await?;
        aggregate::start(&self.core, &query, Windows::new(every), doubt)
    }

    /// As [`Self::aggregate`], with the length of a window as a [`Duration`]; zero for one window over all times.
    ///
    /// # Errors
    /// As [`Self::query`].
    pub async fn aggregate_every(
        &self,
        query: Query,
        every: Duration,
    ) -> Result<WindowStream, Error> {
        self.aggregate(query, times::ns(every)).await
    }

    /// The nodes this client has a live connection to.
    #[must_use]
    pub fn up(&self) -> Vec<NodeId> {
        self.core.live()
    }

    /// Waits until the background work of earlier writes has ended, for at most `patience`.
    pub async fn settle(&self, patience: Duration) -> bool {
        let all = u32::try_from(self.core.config.budget_bytes).unwrap_or(u32::MAX);
        let everything = self.core.budget.acquire_many(all);
        tokio::time::timeout(patience, everything).await.is_ok()
    }

    /// Flushes and closes every [`Writer`] of this client, also those that were dropped, and waits for copies in
    /// progress. Both together take at most [`close_timeout`](ClientConfig::close_timeout); what is left then is given
    /// up. Then it closes this client and all of its clones.
    ///
    /// Returns true only if nothing was given up: every copy was stored, hinted or marked for repair, no point of a
    /// writer failed during this call, and none failed earlier after its [`Pending`] was dropped. Points in the folder
    /// of a spool are not given up: the next writer that opens the folder sends them.
    pub async fn close(&self) -> bool {
        let deadline = Instant::now() + self.core.config.close_timeout.min(config::FOREVER);
        let writers = self.core.writers.close();
        // Points that are left at the deadline fail below, or go to their spool.
        let _ = tokio::time::timeout_at(deadline, writers.flush()).await;
        let settled = self.settle(deadline.saturating_duration_since(Instant::now())).await;
        if !settled {
            let bytes = self.usage().budget_bytes;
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

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("up", &self.up()).finish_non_exhaustive()
    }
}
