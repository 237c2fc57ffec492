//! The shards of a running node: their state in memory, their open files, and their recovery at the
//! start.
//!
//! Invariant: every shard with data has a [`slot`], its state in memory, whether or not its file is
//! open. Only a limited number of shards are open at once: the [`pool`] opens a [`handle`] on
//! demand, within its [`limits`].
//!
//! [`recovery`] creates the slots when the store opens. [`idle`] closes unused shards that take
//! much memory, and [`outline`]s let reads skip closed shards. [`delete_copy`] deletes the copy of
//! a shard that has moved away. [`versions`] caches the version tables of all open shards.
//! [`page_cache`] tells whether the shards fit into the kernel's page cache.

mod delete_copy;
mod disk_usage;
pub(super) mod handle;
pub(super) mod idle;
pub(super) mod limits;
pub(super) mod outline;
pub(super) mod page_cache;
pub(super) mod pool;
pub(super) mod recovery;
mod registry;
pub(super) mod slot;
mod versions;
