//! A folder that keeps points which the cluster does not take at once, also through a restart of the application.
//!
//! ```no_run
//! use quorate_client::{Client, Point, Spool};
//!
//! # async fn example(client: Client, now_ns: i64) -> Result<(), Box<dyn std::error::Error>> {
//! let writer = client.spooled_writer("metrics", Spool::at("/var/lib/app/spool"))?;
//! let point = Point::builder("door").tag("room", "7").field("open", true).at(now_ns)?;
//! // In the cluster, or synced in the folder: nothing that happens to this process can lose it now.
//! writer.write(&point).await?;
//! writer.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! A point with the outcome [`Pushed::Written`] was never in the folder, unless the cluster was slow. A point with the
//! outcome [`Pushed::Spooled`] is synced in the folder, and is sent from there as soon as the cluster takes it. It
//! keeps the version of its push: it overwrites what was written before the push, and nothing that was written later.
//! It may be sent twice, which changes nothing.
//!
//! Points that the cluster refuses for good, for example because a field has another type, hold up no others. If their
//! push was already answered with `Spooled`, they are kept in `refused/` in the folder, as lines with the reason, and
//! the log says what to do.
//!
//! Reading order: [`Spool`] here; `store` has all that is open, `folder` whose it is and what was there, `entry` what a
//! record holds, `log` the writing side, `shelf` the reading side, `drain` sends.
//!
//! [`Pushed::Written`]: crate::Pushed::Written
//! [`Pushed::Spooled`]: crate::Pushed::Spooled

mod catalog;
mod directory;
mod drain;
mod entry;
mod log;
mod store;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod vectors;

use std::{path::PathBuf, sync::Arc, time::Duration};

use quorate_segment::{
    disk::{Disk, SystemDisk},
    executor::Executor,
};

pub(crate) use self::{directory::Owner, drain::Drain, entry::Entry, store::Store};
#[doc(hidden)]
pub use crate::error::SpoolError;
use crate::{admin::PolicyOptions, config::FOREVER, writer::WriterConfig};

/// The folder of a writer, for points that the cluster does not take at once.
///
/// One writer at a time uses a folder, and only for one database of one cluster.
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
    /// Whether the disk is the system's.
    is_system_disk: bool,
}

impl Spool {
    /// A spool in this folder, which is created if it is missing.
    pub fn at(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            max_bytes: 1 << 30,
            cluster_timeout: Duration::from_millis(500),
            close_timeout: Duration::from_secs(5),
            writer: WriterConfig::default(),
            create_database: None,
            disk: Arc::new(SystemDisk),
            executor: Executor::Thread,
            is_system_disk: true,
        }
    }

    /// Sets how many bytes the files may have together. Default 1 GiB, room for some ten million small points. When
    /// it is full, pushes that the cluster does not take fail, with [`Code::Busy`](quorate_protocol::code::Code::Busy).
    /// The spool leaves 24 MiB of its disk free, or `bytes` if that is less. Without more room, such pushes fail with
    /// [`Code::DiskFull`](quorate_protocol::code::Code::DiskFull).
    pub fn max_bytes(self, bytes: u64) -> Self {
        Self { max_bytes: bytes, ..self }
    }

    /// Sets how long a push waits for a slow cluster before its point goes to the disk. Default 500 ms. Less answers
    /// sooner, more writes less to the disk. A push does not wait if the cluster is known to be down, or if an earlier
    /// push has waited in vain and the cluster has taken nothing since. So an outage costs this time once.
    pub fn patience(self, timeout: Duration) -> Self {
        Self { cluster_timeout: timeout.min(FOREVER), ..self }
    }

    /// Sets how long [`Writer::close`](crate::Writer::close) goes on to send what is in the folder. Default 5 s.
    /// It returns sooner when all is sent, or when the cluster takes nothing.
    pub fn close_timeout(self, timeout: Duration) -> Self {
        Self { close_timeout: timeout, ..self }
    }

    /// Sets how the writer makes batches. Its `attempts`, its `backoff` and the `retry_for` of its options are not
    /// used: points that fail and may still succeed go to the folder, and are sent from there until they succeed.
    pub fn writer(self, writer: WriterConfig) -> Self {
        Self { writer, ..self }
    }

    /// Has the writer create its database with these settings when it first reaches a cluster that lacks it, as
    /// [`Client::creating_writer`](crate::Client::creating_writer) does. That needs the role `admin`.
    pub fn create_database(self, policy: PolicyOptions) -> Self {
        Self { create_database: Some(policy), ..self }
    }

    /// Sets what the files are made with and where blocking work runs, for simulations. The folder is not locked then.
    pub fn files(self, disk: Arc<dyn Disk>, executor: Executor) -> Self {
        Self { disk, executor, is_system_disk: false, ..self }
    }
}

/// What a spool contains, and how its other points ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SpoolStats {
    /// Points that wait for the cluster.
    pub points: u64,
    /// Bytes of all files, including damaged ones and those in `refused/`.
    pub bytes: u64,
    /// Points that the cluster has refused for good since the spool was opened; they are in `refused/`.
    pub refused: u64,
    /// Records that could not be read since the spool was opened; the files that had them are kept.
    pub damaged: u64,
}
