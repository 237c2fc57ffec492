//! The shards of a running node: their state in memory, their open files, and their recovery at the start.
//!
//! Invariant: every shard with data has a [`slot`], whether or not it is open. Only a limited number of shards are open
//! at once: the [`pool`] opens a [`handle`] on demand. [`recovery`] creates the slots when the store opens.

pub(super) mod handle;
pub(super) mod pool;
pub(super) mod recovery;
pub(super) mod slot;
