//! A spool is a directory that buffers points while the cluster does not accept them. It survives
//! restarts of the application.
//!
//! ```no_run
//! use quorate_client::{Client, Point, spool::Spool};
//!
//! # async fn example(client: Client, now_ns: i64) -> Result<(), Box<dyn std::error::Error>> {
//! let spool = Spool::at("/var/lib/app/spool").writer(client.writer_config());
//! let writer = client.spooled_writer("metrics", spool)?;
//! let point = Point::builder("door").tag("room", "7").field("open", true).at(now_ns)?;
//! // The point is now in the cluster or synced in the spool, so a crash of this process cannot lose it.
//! writer.write(&point).await?;
//! writer.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! The result [`Pushed::Written`] means that the cluster has the point. The result
//! [`Pushed::Spooled`] means that the point is synced in the spool, which sends it as soon as the
//! cluster accepts it. A spooled point keeps the version of its push: it overwrites values that
//! were written before the push, and never values that were written later. The spool may send a
//! point twice, which is harmless.
//!
//! Refused points also wait in the spool, if time or an operator can remove the cause. Such causes
//! are a clock that is too far ahead, a missing database or policy, or a missing right. Once a
//! clock that was too far ahead is corrected, its points get new versions, below those of the
//! client's later writes.
//!
//! Points that the cluster refuses permanently, for example because a field has another type, do
//! not hold up other points. The spool saves them in its subdirectory `refused/` as line protocol,
//! together with the reason, and the log says what to do. Their push fails too, unless it has
//! already returned `Spooled`. The refusal is synced before the push fails, so the spool never
//! sends such a point, also after a restart.
//!
//! [`Pushed::Written`]: crate::writer::Pushed::Written
//! [`Pushed::Spooled`]: crate::writer::Pushed::Spooled

// Reading order: `store` is an open spool, `directory` claims and lists its files, `entry` is the
// content of a record, `log` appends records, `catalog` reads them, and `replay` sends them to the
// cluster. `refusal` decides which points wait, `renewals` has their new versions after a clock
// correction, and `room` decides how much of the disk the spool may use.

mod catalog;
mod directory;
mod entry;
#[doc(hidden)]
pub mod fuzzing;
mod log;
mod reasons;
mod refusal;
mod renewals;
mod replay;
mod room;
mod store;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod vectors;

use std::{path::PathBuf, sync::Arc, time::Duration};

use quorate_segment::{
    disk::{Disk, PrivateDisk},
    executor::Executor,
};

pub(crate) use self::{
    directory::SpoolOwner, entry::SpoolEntry, refusal::is_permanent_refusal, replay::SpoolReplay,
    store::SpoolStore,
};
use crate::{
    admin::PolicyOptions,
    config::{FOREVER, writer::WriterConfig},
    error::SpoolError,
};

/// The directory and settings of a writer's spool. Pass it to
/// [`Client::spooled_writer`](crate::Client::spooled_writer).
///
/// A directory belongs to one database of one cluster, and only one writer at a time can use it.
#[derive(Clone, Debug)]
#[must_use = "nothing is kept before Client::spooled_writer"]
pub struct Spool {
    directory: PathBuf,
    max_bytes: u64,
    cluster_timeout: Duration,
    close_timeout: Duration,
    pub(crate) writer: WriterConfig,
    pub(crate) create_database: Option<PolicyOptions>,
    disk: Arc<dyn Disk>,
    executor: Executor,
    /// False in simulations, whose directories cannot be locked.
    is_system_disk: bool,
}

impl Spool {
    /// A spool in this directory, which is created if it is missing. Only this user can read the
    /// spool's files.
    pub fn at(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            max_bytes: 1 << 30,
            cluster_timeout: Duration::from_millis(500),
            close_timeout: Duration::from_secs(5),
            writer: WriterConfig::default(),
            create_database: None,
            disk: Arc::new(PrivateDisk),
            executor: Executor::Thread,
            is_system_disk: true,
        }
    }

    /// Sets the maximum total size of the spool's files. Default 1 GiB, which holds about ten
    /// million small points. When the spool is full, pushes that the cluster does not accept fail
    /// with [`Code::Busy`](quorate_protocol::code::Code::Busy). The spool also leaves 24 to 32 MiB
    /// of its disk free, or half of a small disk, or about `bytes`, whichever is least. At that
    /// limit, such pushes fail with [`Code::DiskFull`](quorate_protocol::code::Code::DiskFull).
    pub fn max_bytes(self, bytes: u64) -> Self {
        Self { max_bytes: bytes, ..self }
    }

    /// Sets how long a push waits for a slow cluster before its point is spooled. Default 500 ms. A
    /// shorter timeout answers sooner, and a longer timeout writes less to the disk. A push does
    /// not wait if the cluster is known to be down, or if an earlier push has timed out and the
    /// cluster has accepted nothing since. An outage therefore causes this delay only once.
    pub fn patience(self, timeout: Duration) -> Self {
        Self { cluster_timeout: timeout.min(FOREVER), ..self }
    }

    /// Sets how long [`Writer::close`](crate::Writer::close) may take to connect and to send
    /// spooled points. Default 5 s. It returns sooner if the spool is empty, if every seed is down,
    /// or if the cluster accepts nothing.
    pub fn close_timeout(self, timeout: Duration) -> Self {
        Self { close_timeout: timeout, ..self }
    }

    /// Sets how the writer makes batches. The settings `attempts`, `backoff` and
    /// `options.retry_for` are ignored: points with a retryable error are spooled, and the spool
    /// retries them until they succeed.
    pub fn writer(self, writer: WriterConfig) -> Self {
        Self { writer, ..self }
    }

    /// Has the writer create its database with these settings when it first reaches a cluster that
    /// lacks it, as [`Client::creating_writer`](crate::Client::creating_writer) does. That needs
    /// the role `admin`.
    pub fn create_database(self, policy: PolicyOptions) -> Self {
        Self { create_database: Some(policy), ..self }
    }

    /// Replaces the file system and the executor for blocking work, for simulations. The directory
    /// is then not locked.
    pub fn files(self, disk: Arc<dyn Disk>, executor: Executor) -> Self {
        Self { disk, executor, is_system_disk: false, ..self }
    }
}

/// Statistics of a spool: its size, and the points that it could not deliver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpoolStats {
    /// Points that wait for the cluster.
    pub points: u64,
    /// Bytes of all files, including damaged ones and those in `refused/`.
    pub bytes: u64,
    /// Points that the cluster has refused permanently since the spool was opened. They are saved
    /// in `refused/`.
    pub refused: u64,
    /// Unreadable records found since the spool was opened. The spool keeps the files that contain
    /// them.
    pub damaged: u64,
}
