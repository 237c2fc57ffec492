//! How many shards may be open: their shares of the file descriptors, of the address space and of the memory.
//!
//! Invariant: shards that are only read use what the others leave. They never take the memory of a shard that is written,
//! nor the descriptors that a gateway's default number of connections needs.

use rustix::process::{Resource, getrlimit};

use crate::{config::Config, lmdb};

/// Without a setting, this many shards may always be open.
const ASSURED: usize = 256;
/// The most shards beyond those. Each takes one of the 65,530 maps that Linux allows a process.
const MAX_FURTHER: u64 = 8_192;
/// Further shards get none of the first descriptors, which are for the node itself and for 4,096 connections.
const RESERVED_FILES: u64 = 5_120;
/// This many shards may stay open for writing, even if that is more than their share of the pool.
const MIN_WRITABLE: usize = 64;
/// The memory of a shard that is open for reading only.
pub(super) const READER_BYTES: u64 = 5 << 10;
/// The kernel keeps up to one byte of page tables for this many bytes of a map, until the shard is closed.
pub(super) const MAPPED_PER_BYTE: u64 = 512;

/// The descriptors that a store takes for shards beyond the first 256, in a process that may open `limit` files.
#[must_use]
pub fn further_shard_files(limit: Option<u64>) -> u64 {
    (limit.unwrap_or(u64::MAX).saturating_sub(RESERVED_FILES) / 8).min(MAX_FURTHER)
}

/// The limits of a pool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// This many shards may be open whatever memory the others leave.
    pub(crate) assured: usize,
    /// No more shards than this are open.
    pub(crate) most: usize,
    /// The memory for the written shards. Shards beyond the assured number get what is left of it.
    pub(crate) bytes: u64,
    /// The address space for the maps of the open shards. The rest is for their growth, for rewrites and for the heap.
    pub(crate) address_bytes: usize,
}

impl Limits {
    pub(super) fn of(config: &Config) -> Self {
        let (assured, further) = match config.max_open_shards {
            0 => (ASSURED, further_shard_files(getrlimit(Resource::Nofile).current) as usize),
            chosen => (chosen, 0),
        };
        let (bytes, address_bytes) = (config.writer_bytes(), lmdb::address_space() / 2);
        Self { assured, most: assured + further, bytes, address_bytes }
    }

    /// The number of shards that may be open for writing.
    pub(super) fn writable(&self) -> usize {
        MIN_WRITABLE.max(self.assured / 4)
    }
}
