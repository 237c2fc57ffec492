//! Backs a Quorate cluster up into a directory, and restores it. `quorate backup` and
//! `quorate restore` are built on this crate.
//!
//! ```no_run
//! use quorate_backup::{BackupOptions, Restore, RestoreOptions};
//! use quorate_client::Client;
//!
//! # async fn example(old: Client, new: Client) -> Result<(), quorate_backup::Error> {
//! let dir = std::path::Path::new("/backup/quorate");
//! let snapshot = quorate_backup::backup(&old, dir, &BackupOptions::default()).await?;
//! println!("snapshot {} has {} values", snapshot.number, snapshot.values);
//!
//! let restore = Restore::prepare(&new, dir, RestoreOptions::default()).await?;
//! for policy in restore.expiring() {
//!     println!("retention will delete {} values of {}", policy.values, policy.database);
//! }
//! restore.run().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Both need a client with the role `admin`. Either future may be dropped, or its process killed,
//! at any moment; the same call then continues the work. [`list`], [`verify()`] and [`prune()`]
//! need no cluster, and block.

// Invariant: a snapshot exists only once all of its files are durable, and no file changes after it
// has got its name.
//
// Reading order: `format` and `directory` are the files. `backup` writes them, and `restore` reads
// them. `transfer` has what these two share: progress, the rate and retries.

mod backup;
mod directory;
mod error;
mod format;
#[doc(hidden)]
pub mod fuzzing;
mod prune;
mod restore;
mod snapshot;
#[cfg(test)]
mod tests;
mod transfer;
mod verify;

pub use self::{
    backup::{BackupOptions, backup},
    error::{Damage, Error},
    prune::{Pruned, prune},
    restore::{Expiring, Restore, RestoreOptions, Restored},
    snapshot::{LostShard, Snapshot, list},
    transfer::{Event, Phase, Progress, Transfer},
    verify::{Verified, verify},
};
