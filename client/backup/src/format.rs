//! The records of a backup and the names of its files, as `docs/spec/backups.md`, section 20,
//! defines them.
//!
//! An *image* is a node's file of a finished shard. Any other shard is stored as *rows files*,
//! whose digests are kept by *buckets* of time. To *seal* a record is to encode it with a header
//! and a checksum.
//!
//! A [`SnapshotManifest`] names one [`ShardFileIndex`] for each shard, and an index names the files
//! with the shard's values.
//!
//! Invariants: every byte of every file is covered by a checksum. These types are stored, so a
//! change to one of them needs a new format number. Manifests are written in the newest format, and
//! read in all.

pub(crate) mod rows;

use std::{fmt, path::Path, sync::Arc};

use quorate_protocol::{
    aggregate::Windows,
    definition::{Certificate, Definition},
    encoding,
    id::ShardId,
    map::{Database, Group, Policy},
    restore::Metadata,
    rows::digest::Sum,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use xxhash_rust::xxh3::xxh3_128;

use crate::error::Error;

const MAGIC: &[u8; 8] = b"QBACKUP\n";
const FORMAT: u32 = 1;
/// The first format of manifests that has schemas and definitions.
const FORMAT_EXTENDED: u32 = 2;
/// The first format of manifests that has the states of continuous queries.
const FORMAT_WITH_STATES: u32 = 3;
/// The format of new manifests, and of the index of an image that has a later format than 1.
const FORMAT_NEWEST: u32 = 4;
/// The problem of a file whose bytes have changed.
pub(crate) const CHECKSUM_MISMATCH: &str = "does not match its checksum";

/// One snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotManifest {
    /// When the run began, in ns since the Unix epoch.
    pub(crate) began_ns: u64,
    /// The database to which the run was limited.
    pub(crate) only: Option<String>,
    pub(crate) values: u64,
    /// The bytes of all images and rows files of the snapshot.
    pub(crate) bytes: u64,
    /// The bytes that the run has copied.
    pub(crate) copied_bytes: u64,
    /// One entry for each shard in the metadata, ascending.
    pub(crate) shards: Vec<ShardEntry>,
    pub(crate) metadata: Metadata,
    /// The shards that were known to have lost values or could not be read, ascending. The file
    /// has this list behind the other fields.
    #[serde(skip)]
    pub(crate) lost: Vec<ShardId>,
    /// The revoked certificates, ascending by serial number. They follow all other lists, where
    /// versions up to 0.1.11 skip them. The snapshots of those versions have `None`.
    #[serde(skip)]
    pub(crate) revoked: Option<Vec<Certificate>>,
}

impl SnapshotManifest {
    pub(crate) fn is_lost(&self, shard: ShardId) -> bool {
        self.lost.binary_search(&shard).is_ok()
    }

    /// Encodes the manifest's file.
    pub(crate) fn seal(&self) -> std::io::Result<Vec<u8>> {
        let Metadata { schemas, definitions, query_states, .. } = &self.metadata;
        let (growth, others): (Vec<_>, Vec<_>) =
            definitions.iter().partition(|definition| definition.is_growth());

        let lists = (self, &self.lost, schemas, others, query_states, growth);
        match &self.revoked {
            Some(revoked) => seal_as(FORMAT_NEWEST, &(lists, revoked)),
            None => seal_as(FORMAT_NEWEST, &lists),
        }
    }

    /// Reads the file of a complete or an incomplete snapshot.
    pub(crate) fn unseal(file: &[u8], path: &Path, is_complete: bool) -> Result<Self, Error> {
        let (format, record) = open(file, path)?;
        if !(FORMAT..=FORMAT_NEWEST).contains(&format) {
            return Err(Error::Newer(path.to_owned()));
        }

        let (mut manifest, mut rest): (Self, _) = take(record, path)?;
        if format >= FORMAT_EXTENDED || !is_complete {
            (manifest.lost, rest) = take(rest, path)?;
        }
        let metadata = &mut manifest.metadata;
        if format >= FORMAT_EXTENDED {
            ((metadata.schemas, metadata.definitions), rest) = take(rest, path)?;
        }
        if format >= FORMAT_WITH_STATES {
            (metadata.query_states, rest) = take(rest, path)?;
        }
        if format >= FORMAT_WITH_STATES && !rest.is_empty() {
            let growth: Vec<Arc<Definition>>;
            (growth, rest) = take(rest, path)?;
            metadata.definitions.extend(growth);
        }
        if !rest.is_empty() {
            manifest.revoked = Some(decode(rest, path)?);
        }
        Ok(manifest)
    }
}

/// A shard of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardEntry {
    pub(crate) shard: ShardId,
    /// The number of the snapshot for which the index was written.
    pub(crate) number: u64,
    /// The checksum of the index.
    pub(crate) checksum: u128,
    /// Whether the shard was copied after all deletions that may concern it. Otherwise a restore
    /// may find fewer values.
    pub(crate) is_exact: bool,
}

impl ShardEntry {
    pub(crate) const fn index(&self) -> FileName {
        FileName {
            shard: self.shard,
            kind: DataFileKind::Index(self.number),
            checksum: self.checksum,
        }
    }
}

/// The files that together have the values of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ShardFileIndex {
    /// A node's file of the finished shard.
    Image {
        file: FileFingerprint,
        sum: Sum,
        /// The format of the shard. Only the index of a later format than 1 has it, behind the
        /// other fields.
        #[serde(skip, default = "first_format")]
        format: u32,
    },
    /// Rows files, whose buckets do not overlap.
    Rows(Vec<RowsFileEntry>),
}

const fn first_format() -> u32 {
    1
}

/// Identifies the bytes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileFingerprint {
    pub(crate) bytes: u64,
    pub(crate) checksum: u128,
}

/// A rows file, and those of its buckets that are still current.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RowsFileEntry {
    pub(crate) file: FileFingerprint,
    /// The number of values in the file, including superseded ones.
    pub(crate) values: u64,
    /// The length of a bucket in ns, a power of two.
    pub(crate) bucket: u64,
    /// The start and the digest of each current bucket, ascending.
    pub(crate) buckets: Vec<(i64, Sum)>,
}

impl RowsFileEntry {
    pub(crate) fn sum(&self) -> Sum {
        total(self.buckets.iter().map(|(_, sum)| *sum))
    }

    /// Whether the file's rows at this time are still current.
    pub(crate) fn has(&self, time: i64) -> bool {
        let (start, _) = Windows::new(self.bucket).bounds(time);
        self.buckets.binary_search_by_key(&start, |(start, _)| *start).is_ok()
    }
}

impl ShardFileIndex {
    /// Encodes the index's file.
    pub(crate) fn seal(&self) -> std::io::Result<Vec<u8>> {
        match self.shard_format() {
            ..=1 => seal(self),
            later => seal_as(FORMAT_NEWEST, &(self, later)),
        }
    }

    pub(crate) fn unseal(file: &[u8], path: &Path) -> Result<Self, Error> {
        let (FORMAT_NEWEST, record) = open(file, path)? else { return unseal(file, path) };
        match decode(record, path)? {
            (Self::Image { file, sum, .. }, format) => Ok(Self::Image { file, sum, format }),
            (Self::Rows(_), _) => Err(Error::damaged(path, "is malformed: it names no image")),
        }
    }

    /// The format of shards that a cluster must know to restore the files.
    pub(crate) const fn shard_format(&self) -> u32 {
        match self {
            Self::Image { format, .. } => *format,
            Self::Rows(_) => first_format(),
        }
    }

    /// The digest of the shard.
    pub(crate) fn sum(&self) -> Sum {
        match self {
            Self::Image { sum, .. } => *sum,
            Self::Rows(pieces) => total(pieces.iter().map(RowsFileEntry::sum)),
        }
    }

    /// The name and the length of each file.
    pub(crate) fn files(&self, shard: ShardId) -> Vec<(FileName, u64)> {
        let named = |kind, file: &FileFingerprint| (file.name(shard, kind), file.bytes);
        match self {
            Self::Image { file, .. } => vec![named(DataFileKind::Image, file)],
            Self::Rows(pieces) => {
                pieces.iter().map(|piece| named(DataFileKind::Rows, &piece.file)).collect()
            }
        }
    }
}

impl FileFingerprint {
    pub(crate) const fn name(&self, shard: ShardId, kind: DataFileKind) -> FileName {
        FileName { shard, kind, checksum: self.checksum }
    }
}

/// The shards of the groups that are wanted, ascending.
pub(crate) fn shards(
    metadata: &Metadata,
    is_wanted: impl Fn(&Database, &Policy, &Group) -> bool,
) -> Vec<ShardId> {
    let mut shards = Vec::new();
    for database in &metadata.databases {
        for policy in &database.policies {
            let groups = policy.groups.iter().filter(|group| is_wanted(database, policy, group));
            shards.extend(groups.flat_map(|group| &group.shards).map(|shard| shard.id));
        }
    }
    shards.sort_unstable();
    shards
}

pub(crate) fn total(sums: impl IntoIterator<Item = Sum>) -> Sum {
    sums.into_iter().fold(Sum::default(), Sum::plus)
}

/// The kinds of files in `data/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DataFileKind {
    Image,
    Rows,
    /// An index that was written for the snapshot with this number.
    Index(u64),
}

/// The name of a file in `data/`. It includes the XXH3-128 of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileName {
    pub(crate) shard: ShardId,
    pub(crate) kind: DataFileKind,
    pub(crate) checksum: u128,
}

impl FileName {
    /// Returns `None` for a name that no backup writes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (stem, extension) = text.split_once('.')?;
        let (shard, checksum) = stem.split_once('-')?;
        let kind = match extension {
            "image" => DataFileKind::Image,
            "rows" => DataFileKind::Rows,
            other => DataFileKind::Index(other.strip_suffix(".index")?.parse().ok()?),
        };
        let checksum = u128::from_str_radix(checksum, 16).ok()?;
        Some(Self { shard: ShardId(shard.parse().ok()?), kind, checksum })
            .filter(|name| name.to_string() == text)
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:032x}.", self.shard, self.checksum)?;
        match self.kind {
            DataFileKind::Image => f.write_str("image"),
            DataFileKind::Rows => f.write_str("rows"),
            DataFileKind::Index(number) => write!(f, "{number}.index"),
        }
    }
}

/// Encodes a record as a file of the first format, with a checksum.
pub(crate) fn seal(record: &impl Serialize) -> std::io::Result<Vec<u8>> {
    seal_as(FORMAT, record)
}

/// Like [`seal`], in any format.
pub(crate) fn seal_as(format: u32, record: &impl Serialize) -> std::io::Result<Vec<u8>> {
    let head = [&MAGIC[..], &format.to_le_bytes()].concat();
    let mut file = encoding::to_extend(record, head).map_err(std::io::Error::other)?;
    file.extend(xxh3_128(&file).to_le_bytes());
    Ok(file)
}

/// Reads a file that [`seal`] has written. The checksum is verified first, so that a damaged format
/// number is not mistaken for a later format.
pub(crate) fn unseal<T: DeserializeOwned>(file: &[u8], path: &Path) -> Result<T, Error> {
    match open(file, path)? {
        (FORMAT, record) => decode(record, path),
        _ => Err(Error::Newer(path.to_owned())),
    }
}

/// The format and the record of an intact file.
fn open<'f>(file: &'f [u8], path: &Path) -> Result<(u32, &'f [u8]), Error> {
    let is_intact = |(body, sum): &(&[u8], &[u8; 16])| xxh3_128(body).to_le_bytes() == **sum;
    let body = file.split_last_chunk().filter(is_intact).map(|(body, _)| body);
    let (format, record) = body
        .and_then(|body| body.strip_prefix(MAGIC)?.split_first_chunk())
        .ok_or_else(|| Error::damaged(path, CHECKSUM_MISMATCH))?;
    Ok((u32::from_le_bytes(*format), record))
}

fn decode<T: DeserializeOwned>(record: &[u8], path: &Path) -> Result<T, Error> {
    take(record, path).map(|(value, _)| value)
}

/// Decodes the first value of a record, and returns the bytes after it too.
fn take<'r, T: DeserializeOwned>(record: &'r [u8], path: &Path) -> Result<(T, &'r [u8]), Error> {
    encoding::take_from_bytes(record)
        .map_err(|error| Error::damaged(path, format!("is malformed: {error}")))
}
