//! Shards whose groups overlap, and their opening into a list of tables.
//!
//! For one key and time, the later table wins. The tables are ordered by shard id, and within a
//! shard by file number, with the WAL last.

use std::{
    ops::RangeInclusive,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize},
    },
};

use crate::{
    Damage, Error, Keys, Remark,
    archive::{self, ShardArchive},
    digest::StableHasher,
    error::fail_if_stopped,
    pages::FilePageCache,
    report::{DamageReport, DisplayTimeRange},
    scratch::ScratchFile,
    sort::SortLimits,
    store::{ByteLocation, FileStore, ListedFile},
    table::{IndexTable, TableContentKind},
    tombstone::TombstoneCollector,
    tsm::index::{self, TsmIndexScan},
    wal::{WalSegmentReader, replay::WalReplay},
};

/// A seek reads half a span of each table on average.
const MIN_SPAN_BYTES: u64 = 4 << 10;

/// Spans grow if the indexes of a set would have more of them, so that their list stays within 1
/// MiB.
const MAX_SPANS: u64 = 1 << 16;

/// The content of a file, and what messages call it.
#[derive(Clone, Debug)]
pub(crate) struct NamedPlace {
    pub(crate) name: String,
    pub(crate) place: ByteLocation,
}

impl NamedPlace {
    fn of(file: &Arc<ListedFile>) -> Self {
        Self {
            name: file.path.display().to_string(),
            place: ByteLocation::Source(Arc::clone(file)),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct TsmFile {
    pub(crate) values: NamedPlace,
    /// A file from a backup can have the tombstones of two runs.
    pub(crate) tombstones: Vec<NamedPlace>,
}

/// A TSM file in a directory.
#[derive(Clone, Debug)]
pub(crate) struct ListedTsm {
    pub(crate) values: Arc<ListedFile>,
    pub(crate) tombstone: Option<Arc<ListedFile>>,
}

/// The files of a shard. Each list goes from old to new.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardFiles {
    pub(crate) tsm: Vec<ListedTsm>,
    pub(crate) wal: Vec<Arc<ListedFile>>,
    pub(crate) archives: Vec<ShardArchive>,
}

impl ShardFiles {
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<ListedFile>> {
        let tsm =
            self.tsm.iter().flat_map(|file| std::iter::once(&file.values).chain(&file.tombstone));
        tsm.chain(&self.wal).chain(self.archives.iter().map(|archive| &archive.file))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.all().map(|file| file.size).fold(0, u64::saturating_add)
    }

    /// Only a WAL can be empty without being damaged.
    pub(crate) fn is_empty(&self) -> bool {
        self.tsm.is_empty() && self.archives.is_empty() && self.bytes() == 0
    }
}

/// The times to which the values of a table are limited.
#[derive(Clone, Debug)]
pub(crate) struct TableTimeBounds {
    pub(crate) times: RangeInclusive<i64>,
    /// Whether values at other times have an account of their own. Otherwise they are damage.
    pub(crate) has_other_times: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct SourceShard {
    pub(crate) id: u64,
    pub(crate) times: RangeInclusive<i64>,
    pub(crate) files: ShardFiles,
    /// Whether the values that its files have at other times have an account of their own.
    pub(crate) has_other_times: bool,
}

/// Shards of one policy that are read together, because they can have values for the same time.
/// Usually that is one shard.
#[derive(Clone, Debug)]
pub struct ShardSet {
    times: RangeInclusive<i64>,
    /// In the order of their ids.
    shards: Arc<[SourceShard]>,
}

impl ShardSet {
    /// Joins the shards of a policy into disjoint sets, in the order of time.
    pub(crate) fn join(mut shards: Vec<SourceShard>) -> Vec<Self> {
        shards.sort_unstable_by_key(|shard| *shard.times.start());

        let mut sets = Vec::new();
        let mut shards = shards.into_iter().peekable();
        while let Some(earliest) = shards.next() {
            let (first, mut last) = earliest.times.clone().into_inner();
            let mut members = vec![earliest];

            while let Some(shard) = shards.next_if(|shard| *shard.times.start() <= last) {
                last = last.max(*shard.times.end());
                members.push(shard);
            }

            members.sort_unstable_by_key(|shard| shard.id);
            sets.push(Self { times: first..=last, shards: members.into() });
        }

        sets
    }

    pub(crate) fn of(shard: SourceShard) -> Self {
        Self { times: shard.times.clone(), shards: [shard].into() }
    }

    pub(crate) fn shards(&self) -> &[SourceShard] {
        &self.shards
    }

    /// The times of its groups. All values that it returns lie within them.
    #[must_use]
    pub fn times(&self) -> RangeInclusive<i64> {
        self.times.clone()
    }

    /// The size of its files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.files.bytes()).fold(0, u64::saturating_add)
    }

    /// A hash of its shards' ids and times, and of the names, sizes and modification times of its
    /// files.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut digest = StableHasher::default();

        for shard in self.shards.iter() {
            digest.add_number(shard.id);
            digest.add_number(shard.times.start().cast_unsigned());
            digest.add_number(shard.times.end().cast_unsigned());
            for file in shard.files.all() {
                digest.add_file(file);
                digest.add_time(file.modified);
            }
        }

        digest.finish()
    }

    /// Unpacks archives, replays the WAL, reads tombstones and checks the indexes.
    ///
    /// Large data goes into one file without a name in the directory `scratch`, which is created
    /// only if it is needed.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or has changed, if the temporary file fails, or with
    /// [`Error::Stopped`] soon after `stop` is set.
    pub fn open(&self, scratch: &Path, stop: &AtomicBool) -> Result<Arc<OpenSet>, Error> {
        self.open_with(SortLimits::default(), scratch, stop)
    }

    pub(crate) fn open_with(
        &self,
        limits: SortLimits,
        scratch: &Path,
        stop: &AtomicBool,
    ) -> Result<Arc<OpenSet>, Error> {
        fail_if_stopped(stop)?;
        let mut opener = ShardSetOpener::new(ScratchFile::new(scratch), limits, stop);

        for shard in self.shards.iter() {
            for file in archive::unpack(
                &shard.files.archives,
                &mut opener.store.scratch,
                &mut opener.report,
                stop,
            )? {
                opener.add_tsm(file);
            }

            for file in &shard.files.tsm {
                opener.add_tsm(TsmFile {
                    values: NamedPlace::of(&file.values),
                    tombstones: file.tombstone.iter().map(NamedPlace::of).collect(),
                });
            }

            let segments: Vec<_> = shard.files.wal.iter().map(NamedPlace::of).collect();
            opener.add_wal(&segments)?;

            let bounds = TableTimeBounds {
                times: shard.times.clone(),
                has_other_times: shard.has_other_times,
            };
            opener.bounds.resize(opener.tables.len(), bounds);
        }

        opener.finish(self.times())
    }
}

/// Collects the tables of a set, from the one that loses to the one that wins.
pub(crate) struct ShardSetOpener<'a> {
    pub(crate) store: FileStore,
    pub(crate) report: DamageReport,
    limits: SortLimits,
    stop: &'a AtomicBool,
    tables: Vec<IndexTable>,
    bounds: Vec<TableTimeBounds>,
    /// Each tombstone with the number of its table.
    tombstones: Vec<(usize, NamedPlace)>,
    has_sorted_wal: bool,
}

impl<'a> ShardSetOpener<'a> {
    pub(crate) fn new(scratch: ScratchFile, limits: SortLimits, stop: &'a AtomicBool) -> Self {
        Self {
            store: FileStore::new(scratch),
            report: DamageReport::default(),
            limits,
            stop,
            tables: Vec::new(),
            bounds: Vec::new(),
            tombstones: Vec::new(),
            has_sorted_wal: false,
        }
    }

    pub(crate) fn add_tsm(&mut self, file: TsmFile) {
        for tombstone in file.tombstones {
            self.tombstones.push((self.tables.len(), tombstone));
        }

        let NamedPlace { name, place } = file.values;
        self.tables.push(IndexTable {
            name,
            content: TableContentKind::Tsm,
            place,
            spans: Vec::new(),
        });
    }

    pub(crate) fn add_wal(&mut self, segments: &[NamedPlace]) -> Result<(), Error> {
        let mut replay = WalReplay::new(self.limits);
        for segment in segments {
            WalSegmentReader::new(&mut self.store, &segment.place, self.stop).read(
                &segment.name,
                &mut replay,
                &mut self.report,
            )?;
        }

        let Some(newest) = segments.last() else { return Ok(()) };
        let table = replay.finish(
            &mut self.store.scratch,
            format!("the WAL up to {}", newest.name),
            self.stop,
        )?;

        self.has_sorted_wal |= self.store.scratch.has_file();
        self.tables.push(table);
        Ok(())
    }

    pub(crate) fn finish(mut self, times: RangeInclusive<i64>) -> Result<Arc<OpenSet>, Error> {
        self.scan_indexes()?;
        self.read_tombstones()?;
        self.store.scratch.finish()?;
        self.bounds.resize(
            self.tables.len(),
            TableTimeBounds { times: times.clone(), has_other_times: false },
        );

        Ok(Arc::new(OpenSet {
            damage: self.report.take_damage(format_args!("the shards {}", DisplayTimeRange(times))),
            remarks: self.report.into_remarks(),
            has_sorted_wal: self.has_sorted_wal,
            store: self.store,
            pages: FilePageCache::new(),
            tables: self.tables,
            bounds: self.bounds,
            held_bytes: AtomicUsize::new(0),
        }))
    }

    fn scan_indexes(&mut self) -> Result<(), Error> {
        let mut indexes = Vec::new();
        let mut index_bytes = 0_u64;

        for table in self.tables.iter_mut().filter(|table| table.content == TableContentKind::Tsm) {
            fail_if_stopped(self.stop)?;

            let index = index::locate(&self.store, &table.place)?;
            index_bytes = index_bytes.saturating_add(
                index.as_ref().map_or(table.place.len(), |index| index.end - index.start),
            );
            indexes.push((table, index));
        }

        let span_bytes = MIN_SPAN_BYTES.max(index_bytes / MAX_SPANS);
        for (table, index) in indexes {
            table.spans = TsmIndexScan::new(&self.store, &table.place, &table.name, self.stop)
                .run(index, span_bytes, &mut self.report)?;
        }
        Ok(())
    }

    fn read_tombstones(&mut self) -> Result<(), Error> {
        let mut deletions = TombstoneCollector::new(self.limits);

        for (number, tombstone) in &self.tombstones {
            if deletions.read(&mut self.store, &tombstone.place, *number, self.stop)? {
                continue;
            }

            let table = &mut self.tables[*number];
            table.spans = Vec::new();
            self.report.damage(format_args!(
                "{} is damaged, so all values of {} are left out. To get them together with the \
                 points that were deleted there, import a copy of the files without that tombstone",
                tombstone.name, table.name
            ));
        }

        self.tables.push(deletions.finish(&mut self.store.scratch, self.stop)?);
        Ok(())
    }
}

/// A set whose values can be read, by several threads at once.
#[derive(Debug)]
pub struct OpenSet {
    pub(crate) store: FileStore,
    pub(crate) pages: FilePageCache,
    pub(crate) tables: Vec<IndexTable>,
    /// The bounds of each table.
    pub(crate) bounds: Vec<TableTimeBounds>,
    /// The memory of the overlapping blocks that all its columns hold decoded.
    pub(crate) held_bytes: AtomicUsize,
    damage: Vec<Damage>,
    remarks: Vec<Remark>,
    has_sorted_wal: bool,
}

impl OpenSet {
    /// The damage that was found while opening. Damaged blocks are found only by reading them.
    #[must_use]
    pub fn damage(&self) -> &[Damage] {
        &self.damage
    }

    /// Torn ends and holes in the WAL.
    #[must_use]
    pub fn remarks(&self) -> &[Remark] {
        &self.remarks
    }

    /// Whether a WAL was large enough to go into the temporary file.
    #[must_use]
    pub fn has_sorted_wal(&self) -> bool {
        self.has_sorted_wal
    }

    /// A cursor over the keys from `first` on, in bytewise order.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or has changed.
    pub fn keys(self: &Arc<Self>, first: &[u8]) -> Result<Keys, Error> {
        Keys::seek(Arc::clone(self), first)
    }
}
