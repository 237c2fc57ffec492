//! The summary file of a closed shard. It has the facts that a node needs when it starts, so that
//! it need not open thousands of shards.
//!
//! Invariant: a summary is valid only while `data.mdb` has the length and the modification time
//! that it records. It is removed before the shard is written. It is written after the shard was
//! closed and the modification time is durable, unless the shard is poisoned. So it is missing or
//! outdated for shards that were being written during a crash or whose sync failed, and the start
//! opens those.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::Path,
    time::UNIX_EPOCH,
};

use bytes::Buf;
use quorate_node_disk::platform::OPEN_WITHOUT_ACCESS_TIME;
use quorate_protocol::id::{DeletionId, Sequence, Version};
use rustix::fs::{Mode, OFlags};

const FILE_NAME: &str = "summary";

/// The size of a shard's stored data, as it is cached in memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredSize {
    /// Series in its tables.
    pub(crate) series: u64,
    /// Live runs.
    pub(crate) runs: u64,
    /// Bytes of their blocks.
    pub(crate) bytes: u64,
    /// Whether a run has a damaged block.
    pub(crate) damaged: bool,
    /// Whether the tables have a checksum.
    pub(crate) has_checksum: bool,
    /// The latest time in the runs. It is `None` without runs, and if the summary of an earlier
    /// release did not say.
    pub(crate) latest: Option<i64>,
}

/// The counters of the state record, and the size of the stored data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardSummary {
    pub(crate) applied: Sequence,
    pub(crate) highest_version: Version,
    pub(crate) stored: StoredSize,
    pub(crate) purged: Option<PurgeMark>,
}

/// The last deletion whose values were purged (removed) from the shard's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PurgeMark {
    pub(crate) id: DeletionId,
    /// When that deletion was recorded. This distinguishes it from another deletion with the same
    /// id.
    pub(crate) at_ns: u64,
}

/// The length of a file, and its modification time in ns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileStamp {
    len: u64,
    changed: u64,
}

impl FileStamp {
    /// The stamp of a shard's `data.mdb`.
    pub(crate) fn of(shard: &Path) -> io::Result<Self> {
        let found = fs::metadata(shard.join("data.mdb"))?;
        let changed = found.modified()?.duration_since(UNIX_EPOCH).map_err(io::Error::other)?;
        let changed = u64::try_from(changed.as_nanos()).map_err(io::Error::other)?;
        Ok(Self { len: found.len(), changed })
    }
}

/// Reads the summary of a closed shard, if it has a valid one.
pub(crate) fn read(shard: &Path) -> Option<ShardSummary> {
    let bytes = read_quietly(&shard.join(FILE_NAME)).ok()?;
    let (summary, stamp) = decode(&bytes)?;
    (FileStamp::of(shard).ok()? == stamp).then_some(summary)
}

/// Reads a file without updating its access time, which would make the first read of each shard
/// write to the disk. Only the owner of a file may do so.
fn read_quietly(path: &Path) -> io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OPEN_WITHOUT_ACCESS_TIME;
    let Ok(file) = rustix::fs::open(path, flags, Mode::empty()) else { return fs::read(path) };
    let mut bytes = Vec::new();
    File::from(file).read_to_end(&mut bytes).map(|_| bytes)
}

/// Whether the file of a closed shard has changed since it was closed.
pub(crate) fn is_outdated(shard: &Path) -> bool {
    shard.join(FILE_NAME).exists() && read(shard).is_none()
}

/// Removes the summary of a shard that is about to be written.
pub(crate) fn remove(shard: &Path) {
    // If the removal fails, the next write changes the modification time, which invalidates the
    // summary.
    let _ = fs::remove_file(shard.join(FILE_NAME));
}

/// Writes the summary of a shard that was closed. `opened` is the stamp from before it was opened.
/// Errors are harmless, because the next start opens a shard without a summary.
pub(crate) fn write(
    shard: &Path,
    summary: ShardSummary,
    opened: Option<FileStamp>,
) -> io::Result<()> {
    let stamp = FileStamp::of(shard)?;
    if opened != Some(stamp) {
        // LMDB syncs the data of the file, but not its modification time.
        File::open(shard.join("data.mdb"))?.sync_all()?;
    }
    let draft = shard.join(format!("{FILE_NAME}.new"));
    fs::write(&draft, encode(summary, stamp))?;
    fs::rename(&draft, shard.join(FILE_NAME))
}

fn encode(summary: ShardSummary, stamp: FileStamp) -> Vec<u8> {
    let mut out = vec![0; 4];
    out.extend(summary.applied.0.to_le_bytes());
    out.extend(summary.highest_version.0.to_le_bytes());
    out.extend(summary.stored.series.to_le_bytes());
    out.extend(summary.stored.runs.to_le_bytes());
    out.extend(summary.stored.bytes.to_le_bytes());
    out.extend(u64::from(summary.stored.damaged).to_le_bytes());
    out.extend(stamp.len.to_le_bytes());
    out.extend(stamp.changed.to_le_bytes());
    // Earlier releases ignore a summary that is longer than they expect, and open the shard
    // instead.
    out.extend(summary.stored.latest.unwrap_or_default().to_le_bytes());
    if let Some(PurgeMark { id, at_ns }) = summary.purged {
        out.extend(id.0.to_le_bytes());
        out.extend(at_ns.to_le_bytes());
    }
    if summary.stored.has_checksum {
        out.push(1);
    }
    let crc = crc32fast::hash(&out[4..]);
    out[..4].copy_from_slice(&crc.to_le_bytes());
    out
}

fn decode(mut bytes: &[u8]) -> Option<(ShardSummary, FileStamp)> {
    let crc = bytes.try_get_u32_le().ok()?;

    // Eight words are always there. Up to three more follow, depending on the release that wrote
    // the file, and then one byte if the tables have a checksum.
    if !matches!(bytes.len(), 64 | 65 | 72 | 73 | 80 | 81 | 88 | 89)
        || crc32fast::hash(bytes) != crc
    {
        return None;
    }
    let mut rest = bytes;
    let has_checksum = bytes.len() % 8 == 1;
    let mut next = || rest.try_get_u64_le().ok();
    let applied = Sequence(next()?);
    let highest_version = Version(next()?);
    let series = next()?;
    let runs = next()?;
    let bytes = next()?;
    let damaged = next()? != 0;
    let stamp = FileStamp { len: next()?, changed: next()? };
    let (latest, purged) = match (next(), next(), next()) {
        (Some(latest), Some(id), Some(at_ns)) => {
            (Some(latest), Some(PurgeMark { id: DeletionId(id), at_ns }))
        }
        (Some(latest), None, _) => (Some(latest), None),
        // Ignore the purge mark of an earlier release, which may have skipped deletions of rows
        // after the end of the shard's group.
        _ => (None, None),
    };
    let latest = latest.filter(|_| runs > 0).map(u64::cast_signed);
    let stored = StoredSize { series, runs, bytes, damaged, has_checksum, latest };
    Some((ShardSummary { applied, highest_version, stored, purged }, stamp))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_is_believed_until_the_file_changes_or_it_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let shard = dir.path();
        let data = shard.join("data.mdb");
        fs::write(&data, "rows").unwrap();
        let stored = StoredSize {
            series: 3,
            runs: 2,
            bytes: 99,
            damaged: true,
            has_checksum: true,
            latest: Some(-4),
        };
        let purged = Some(PurgeMark { id: DeletionId(5), at_ns: 6 });
        let summary =
            ShardSummary { applied: Sequence(7), highest_version: Version(9), stored, purged };

        assert_eq!(read(shard), None);
        write(shard, summary, None).unwrap();
        assert_eq!(read(shard), Some(summary));

        let good = fs::read(shard.join(FILE_NAME)).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 4;
            fs::write(shard.join(FILE_NAME), &bad).unwrap();
            assert_eq!(read(shard), None);
        }
        fs::write(shard.join(FILE_NAME), &good).unwrap();
        assert_eq!(read(shard), Some(summary));

        fs::write(&data, "more rows").unwrap();
        assert_eq!(read(shard), None);
        write(shard, summary, None).unwrap();
        remove(shard);
        assert_eq!(read(shard), None);
    }
}
