//! Defines [`Client`], the handle through which an application uses a cluster. Most of its methods
//! are in `connecting`, `writing` and `reading`. Each method delegates to the module for its job.
//!
//! Invariant: the background tasks run until the client is closed, or until its last clone, writer
//! and subscription are gone.

// Rustdoc lists the methods of these modules in the order of their declarations, and then those of
// this file. The blank line keeps rustfmt from sorting them.
mod connecting;
mod writing;

mod builder;
mod early_clock;
mod reading;
mod variables;

use std::{fmt, ops::Range, sync::Arc, time::Duration};

use quorate_protocol::{boxed, consistency::Level, id::ShardId, map::ClusterMap};
use quorate_transport::env::Env;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

pub use self::builder::ClientBuilder;
use crate::{
    admin::Admin,
    core::{ClientCore, cluster},
    error::Error,
    error::Explanation,
    read::{StoredRows, run::TimeLimit},
    write::SharedWrites,
    writer::WriterRegistry,
};

/// A handle to a cluster. Clones are cheap, and share connections, the write budget and background
/// work.
///
/// ```no_run
/// use std::time::SystemTime;
///
/// use quorate_client::{Batch, Client, Point};
///
/// # async fn example() -> Result<(), quorate_client::Error> {
/// let client = Client::builder().seed("n1.example:7100").certificates("pki/app").connect().await?;
///
/// let mut batch = Batch::new();
/// batch.push(&Point::builder("cpu").field("usage", 12.5).at_time(SystemTime::now())?);
/// client.write("metrics", &batch, client.options()).await?;
///
/// client.close().await;
/// # Ok(())
/// # }
/// ```
///
/// The methods are grouped into [connecting](#connecting), [writing](#writing), [reading](#reading)
/// and [the cluster](#the-cluster).
///
/// Call [`Self::close`] before the program ends: it waits for the points of writers and for copies
/// in progress. (A write returns at its consistency level, and its remaining copies are sent in the
/// background.) Dropping the last clone does not wait, and abandons the copies that no node takes
/// at once.
///
/// A client works as long as the Tokio runtime in which it was created. After that, its calls fail
/// at once.
#[derive(Clone)]
pub struct Client {
    pub(crate) core: Arc<ClientCore>,
    /// Cancels the background tasks when its last holder is dropped, without waiting for them.
    pub(crate) alive: Arc<DropGuard>,
    writers: Arc<WriterRegistry>,
    shared_writes: Arc<SharedWrites>,
    read_time: TimeLimit,
}

/// # The cluster
impl Client {
    /// Returns the administrative calls: databases, deletions, tokens, status, repairs and hints.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// client.admin().create_database("metrics").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn admin(&self) -> Admin<'_> {
        Admin::new(&self.core)
    }

    /// Reads the rows of one shard in a range of times, with the version of each value. Backups use
    /// this.
    ///
    /// # Errors
    /// [`Code::ShardGone`](crate::error::Code::ShardGone) if [`Self::map`] does not have the shard.
    #[doc(hidden)]
    pub fn stored_rows(
        &self,
        shard: ShardId,
        times: Range<i64>,
        level: Level,
    ) -> Result<StoredRows, Error> {
        StoredRows::new(&self.core, shard, times, level, &self.read_time)
    }

    /// The clock, randomness and network that this client uses.
    #[doc(hidden)]
    #[must_use]
    pub fn env(&self) -> &Env {
        &self.core.env
    }

    /// The newest cluster map that this client has: nodes, databases, shards and fields. The map is
    /// empty until the client has reached a node.
    #[must_use]
    pub fn map(&self) -> Arc<ClusterMap> {
        self.core.topology.map()
    }

    /// Returns a receiver that is notified of every new map.
    #[doc(hidden)]
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.core.topology.watch()
    }

    /// Returns a map that has every change of metadata which was complete before this call.
    /// [`Self::map`] may be a moment behind, or far behind if the node that sends it map updates is
    /// cut off from the cluster. Reads at quorum and all do this by themselves.
    ///
    /// # Errors
    /// [`Code::Unavailable`](crate::error::Code::Unavailable) if no majority of the voting nodes
    /// confirms a map within about `timeout`.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn current_map(&self, timeout: Duration) -> Result<Arc<ClusterMap>, Error> {
        cluster::current::current_map(&self.core, timeout).await
    }

    /// Returns the reason why this client cannot write points of the present time at this level, if
    /// there is one: too few nodes are connected, they have just refused writes because of their
    /// disks, the client is locked out or closed, or its runtime has stopped. No node is asked, so
    /// health checks may call this often.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// if let Some(reason) = client.cannot_write(quorate_client::Level::Quorum) {
    ///     eprintln!("not ready: {reason}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn cannot_write(&self, level: Level) -> Option<String> {
        self.write_obstacle(level).map(|why| format!("{why:#}"))
    }

    /// Like [`Self::cannot_write`], with the advice as values.
    #[doc(hidden)]
    #[must_use]
    pub fn write_obstacle(&self, level: Level) -> Option<Explanation> {
        cluster::cannot_write(&self.core, level)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("up", &self.core.live()).finish_non_exhaustive()
    }
}
