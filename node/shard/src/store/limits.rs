//! Computes how many shards may be open at once, from the file descriptors, the address space and
//! the memory that the process has.
//!
//! Invariant: shards that are only read use the resources that written shards leave. They never
//! take the memory of a shard that is written, nor the descriptors that a gateway's default number
//! of connections needs.

use rustix::process::{Resource, getrlimit};

use crate::{config::Config, lmdb};

/// The number of shards that may be open regardless of memory, if `max_open_shards` is not set and
/// there are enough file descriptors.
const ASSURED_SHARDS: usize = 256;
/// The maximum number of open shards beyond [`ASSURED_SHARDS`]. Each takes one of the 65,530 memory
/// maps that Linux allows a process.
const MAX_FURTHER_SHARDS: u64 = 8_192;
/// The file descriptors that those further shards must leave for the node itself and for 4,096
/// connections.
const RESERVED_FILES: u64 = 5_120;
/// If `max_open_shards` is set, at least this many shards may stay open for writing, even if that
/// is more than a quarter of it.
const MIN_WRITABLE: usize = 64;
/// The address space that shards must leave for the metadata's memory map, the threads and the
/// heap.
const RESERVED_ADDRESSES: u64 = 6 << 30;
/// The memory of a shard that is open for reading only.
pub(super) const READER_BYTES: u64 = 5 << 10;
/// The kernel keeps up to one byte of page tables for this many bytes of a map, until the shard is
/// closed.
pub(super) const MAPPED_PER_BYTE: u64 = 512;

/// The descriptors that a store takes for shards beyond the first 256, in a process that may open
/// `limit` files.
#[must_use]
pub fn further_shard_files(limit: Option<u64>) -> u64 {
    (limit.unwrap_or(u64::MAX).saturating_sub(RESERVED_FILES) / 8).min(MAX_FURTHER_SHARDS)
}

/// The limits of a pool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenShardLimits {
    /// The number of shards that may be open regardless of memory.
    pub(crate) guaranteed_open: usize,
    /// The maximum number of open shards.
    pub(crate) most: usize,
    /// The maximum number of shards that are open for writing.
    pub(crate) writable: usize,
    /// The memory for the writable shards. Read-only shards beyond the assured number get the rest
    /// of it.
    pub(crate) bytes: u64,
    /// The address space for the maps of the open shards. The rest is for their growth, for
    /// rewrites and for the heap.
    pub(crate) address_bytes: usize,
}

impl OpenShardLimits {
    pub(super) fn of(config: &Config) -> Self {
        Self::within(config, getrlimit(Resource::Nofile).current, lmdb::address_space() as u64)
    }

    /// The limits in a process that may open `files` files, and has `addresses` bytes of address
    /// space.
    fn within(config: &Config, files: Option<u64>, addresses: u64) -> Self {
        let (assured, further, writable) = match config.max_open_shards {
            0 => {
                // Below 2,048 descriptors, a gateway takes half. The shards then take three
                // eighths.
                let assured =
                    (files.unwrap_or(u64::MAX) / 4).clamp(4, ASSURED_SHARDS as u64) as usize;
                (assured, further_shard_files(files) as usize, assured / 4)
            }
            chosen => (chosen, 0, MIN_WRITABLE.max(chosen / 4)),
        };
        let address_bytes = (addresses.saturating_sub(RESERVED_ADDRESSES) / 2).max(addresses / 16);
        let bytes = config.writer_bytes();
        let address_bytes = address_bytes as usize;
        Self { guaranteed_open: assured, most: assured + further, writable, bytes, address_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_leave_descriptors_and_address_space_under_low_limits() {
        let within =
            |files, addresses| OpenShardLimits::within(&Config::default(), Some(files), addresses);
        for files in [256, 512, 1_024] {
            let limits = within(files, 1 << 47);
            assert!((limits.most + 2 * limits.writable) as u64 <= files * 3 / 8, "{limits:?}");
        }
        let usual = within(1 << 20, 1 << 47);
        assert_eq!((usual.guaranteed_open, usual.most, usual.writable), (256, 256 + 8_192, 64));
        assert_eq!(within(1_024, 6 << 30).address_bytes, 384 << 20);
        assert_eq!(within(1_024, 512 << 30).address_bytes, 253 << 30);
    }
}
