//! The shards of a running node: their state in memory, and their open files.
//!
//! Invariant: every shard with data has a [`slot`], its state in memory, whether or not its file is
//! open. Only a limited number of shards are open at once: the [`pool`] opens a [`handle`] on
//! demand, within its [`limits`].
//!
//! A slot has the shard's [`health`], which [`damage`] changes, and its [`backlog`] of compactions.
//! [`deletions`] asks the node's map for a shard's deletions. [`outline`]s let reads skip closed
//! shards. [`series_cache`] and [`versions`] cache the series ids and the version tables of open
//! shards. [`page_cache`] tells whether the shards fit into the kernel's page cache.

pub(super) mod backlog;
mod close;
pub(super) mod damage;
mod deletions;
mod disk_usage;
pub(super) mod handle;
mod health;
pub(super) mod limits;
pub(super) mod outline;
pub(super) mod page_cache;
pub(super) mod pool;
pub(super) mod registry;
pub(super) mod series_cache;
pub(super) mod slot;
mod versions;
