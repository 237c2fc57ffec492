//! Recognises InfluxDB's own files and Parquet, which a load cannot read, and explains how to get
//! their points into Quorate.
//!
//! Invariant: a file that a load could read is never mistaken for such a file, regardless of its
//! name.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::Read,
    path::Path,
};

use crate::input::DecompressingReader;

/// The maximum number of entries that are examined below a directory.
const MAX_ENTRIES: usize = 10_000;
/// The number of bytes that are read to recognise a file. It is the size of a tar header, which is
/// enough for all other kinds too.
const HEAD_BYTES: u64 = 512;

/// A kind of file that a load cannot read. If a directory has several kinds, the variant that is
/// declared first wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ForeignFileKind {
    Influx2Data,
    Influx2Backup,
    PortableBackup,
    LegacyBackup,
    Data,
    Parquet,
    Archive,
}

impl ForeignFileKind {
    /// Recognises a file by its first bytes, after decompression.
    pub(crate) fn of_head(head: &[u8]) -> Option<Self> {
        match head {
            // The magic number of a TSM file, in which InfluxDB stores its points.
            [0x16, 0xd1, 0x16, 0xd1, ..] => Some(Self::Data),
            [b'P', b'A', b'R', b'1', 0x15, ..] => Some(Self::Parquet),
            // A tar header has its magic at byte 257, and begins with the name of its first file.
            _ if matches!(head.get(257..265)?, b"ustar\x0000" | b"ustar  \0") => {
                let is_shard = memchr::memmem::find(head.get(..100)?, b".tsm").is_some();
                Some(if is_shard { Self::PortableBackup } else { Self::Archive })
            }
            _ => None,
        }
    }

    /// Recognises a file by the names that InfluxDB gives to its files and backups.
    fn of_name(path: &Path) -> Option<Self> {
        let is_number = |component: &str| component.parse::<u64>().is_ok();
        let is_time = |component: &str| component.len() == 16 && component.ends_with('Z');
        let components: Vec<_> = path.file_name()?.to_str()?.split('.').collect();
        Some(match components[..] {
            ["influxd", "bolt"] => Self::Influx2Data,
            [time, "bolt" | "sqlite", ..] if is_time(time) => Self::Influx2Backup,
            [time, "manifest" | "meta"] | [time, _, "tar", "gz"] if is_time(time) => {
                Self::PortableBackup
            }
            ["meta", number] if is_number(number) => Self::LegacyBackup,
            ["meta", "db"] | [_, "tsm"] => Self::Data,
            [name, "wal"] if name.strip_prefix('_').is_some_and(is_number) => Self::Data,
            [.., _, "parquet"] => Self::Parquet,
            _ => return None,
        })
    }

    /// Recognises a directory by the names of its entries, down to `levels` levels below it.
    fn of_directory(path: &Path, levels: usize) -> Option<Self> {
        let mut open = VecDeque::from([(path.to_owned(), 0)]);
        let mut left = MAX_ENTRIES;
        let mut found = None;
        while let Some((directory, level)) = open.pop_front() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(left) {
                left -= 1;
                found = found.into_iter().chain(Self::of_name(&entry.path())).min();
                if level < levels && entry.file_type().is_ok_and(|file_type| file_type.is_dir()) {
                    open.push_back((entry.path(), level + 1));
                }
            }
        }
        found
    }

    fn of_file(path: &Path) -> Option<Self> {
        let mut head = Vec::new();
        DecompressingReader::new(File::open(path).ok()?)
            .0
            .take(HEAD_BYTES)
            .read_to_end(&mut head)
            .ok()?;

        // The name counts only if the content is JSON or binary, and so cannot be points.
        let has_no_lines = head.starts_with(b"{") || head.iter().any(|byte| (1..9).contains(byte));
        match Self::of_head(&head).or_else(|| Self::of_name(path).filter(|_| has_no_lines))? {
            // Every kind of backup has such archives, so the other files in the directory decide
            // the kind.
            own @ Self::PortableBackup => {
                let around = Self::of_directory(&path.with_file_name("."), 0);
                Some(
                    around
                        .filter(|kind| matches!(kind, Self::Influx2Backup | Self::LegacyBackup))
                        .unwrap_or(own),
                )
            }
            own => Some(own),
        }
    }

    /// Returns the message that says what such a file or directory holds, and how to get its points
    /// into Quorate.
    pub(crate) fn advice(self) -> String {
        let influx1_advice = |what: &str, directory: &str| {
            format!(
                "it holds {what}; run 'quorate import influx DIR', where DIR is the directory with {directory}; \
                 the manual has the steps in docs/migrating/influxdb-files.md"
            )
        };

        match self {
            Self::Influx2Data => "it holds data files of InfluxDB 2; run 'quorate import influx DIR --recover-shards --dry-run', \
                                  where DIR is the directory engine; the manual has the steps in docs/migrating/from-influxdb-2.md"
                .to_owned(),
            Self::Influx2Backup => "it holds a backup of InfluxDB 2, which only InfluxDB reads; load it into a temporary InfluxDB 2 \
                                    with 'influx restore DIR', and then run 'quorate import influx URL'; the manual has the steps in \
                                    docs/migrating/from-influxdb-2.md#a-running-server-or-a-backup"
                .to_owned(),
            Self::PortableBackup => influx1_advice("a backup of InfluxDB", "its .manifest file"),
            Self::LegacyBackup => influx1_advice("a backup of InfluxDB", "its file meta.00"),
            Self::Data => influx1_advice("data files of InfluxDB", "meta, data and wal"),
            Self::Parquet => "it holds Parquet, which Quorate does not read; make CSV of it, for example with DuckDB's \
                              \"COPY (FROM 'FILE') TO 'points.csv'\", and load that with \
                              'quorate write DB points.csv --measurement NAME --tags COLUMN,...'".to_owned(),
            Self::Archive => {
                "it is a tar archive; unpack it, and name a file or directory in it".to_owned()
            }
        }
    }
}

/// Says what a regular file or a directory holds, and what to do with it, if it is one of those
/// that a load cannot read.
#[must_use]
pub fn recognise(path: &Path) -> Option<String> {
    // Reading a pipe or a device would take the bytes away from the load.
    let is_regular = path.is_file() && !path.starts_with("/dev");
    if is_regular { ForeignFileKind::of_file(path) } else { ForeignFileKind::of_directory(path, 5) }
        .map(ForeignFileKind::advice)
}
