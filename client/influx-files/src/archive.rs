//! Unpacks the TSM and tombstone files of a shard's tar archives into the temporary file.
//!
//! A name in an archive only gives a file's number, and never becomes a path. Reading ends at the
//! first damage. InfluxDB archives a tombstone before its TSM file, so no file that is kept has
//! lost its deletions.
//!
//! A run with `-start` or `-end` saves only some blocks of a file, under the file's own name. So
//! each distinct copy of a file is kept, with the deletions of its own run and of later ones.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, BufRead, BufReader, Read},
    ops::Range,
    sync::{Arc, atomic::AtomicBool},
};

use flate2::bufread::MultiGzDecoder;
use tar::EntryType;

use crate::{
    Error, PolicyName,
    error::fail_if_stopped,
    report::{DamageReport, PrintableBytes},
    scratch::ScratchFile,
    set::{NamedPlace, TsmFile},
    store::{ByteLocation, ListedFile},
    tsm::FileNumber,
};

const BUFFER_BYTES: usize = 64 << 10;

/// The limit for a header that carries a long path.
const MAX_EXTENSION_BYTES: u64 = 64 << 10;

/// The archive of one shard from one run of a backup.
#[derive(Clone, Debug)]
pub(crate) struct ShardArchive {
    pub(crate) file: Arc<ListedFile>,
    pub(crate) is_gzip: bool,
    /// The shard that its name or its manifest gives.
    pub(crate) shard: u64,
}

impl ShardArchive {
    /// The database and policy in the path of its first file, if it has one that can be read.
    pub(crate) fn owner(&self) -> Option<PolicyName> {
        let path = self.first_path().ok()??;
        let mut components = path.rsplit(['/', '\\']).skip(2);

        let policy = components.next()?;
        Some(PolicyName::new(components.next()?, policy))
    }

    /// Whether it is sound and has no file, as for a shard without values.
    pub(crate) fn is_empty(&self) -> bool {
        self.file.size > 0 && matches!(self.first_path(), Ok(None))
    }

    fn first_path(&self) -> io::Result<Option<String>> {
        let file = BufReader::new(File::open(&self.file.path)?);
        let reader: Box<dyn Read> =
            if self.is_gzip { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };

        // The limit bounds the memory for a header with a long path.
        let mut archive = tar::Archive::new(reader.take(2 * MAX_EXTENSION_BYTES));
        for entry in archive.entries()? {
            let entry = entry?;
            if entry.header().entry_type() == EntryType::Regular {
                return Ok(Some(String::from_utf8_lossy(&entry.path_bytes()).into_owned()));
            }
        }
        Ok(None)
    }
}

/// Unpacks the archives of a shard, which are ordered from old to new. Returns its files, from
/// the one that loses to the one that wins.
pub(crate) fn unpack(
    archives: &[ShardArchive],
    scratch: &mut ScratchFile,
    report: &mut DamageReport,
    stop: &AtomicBool,
) -> Result<Vec<TsmFile>, Error> {
    let mut unpacker = ArchiveUnpacker::new(scratch, stop);

    // Of equal copies of a file, only the first one that is read is kept.
    for archive in archives.iter().rev() {
        let path = &archive.file.path;
        if archive.file.size == 0 {
            report.damage(format_args!(
                "the archive {} is empty, so the values of its shard are left out",
                path.display()
            ));
            continue;
        }

        let file = File::open(path).map_err(|source| Error::of_listed(path, source))?;

        let mut failure = None;
        let reader =
            BufReader::with_capacity(BUFFER_BYTES, DiskReader { file, failure: &mut failure });
        let name = path.display().to_string();
        unpacker.read_archive(reader, archive.is_gzip, Some(archive.shard), &name, report)?;

        if let Some(source) = failure {
            return Err(Error::io(path, source));
        }
    }

    Ok(unpacker.finish())
}

/// The copies of one TSM file and of its tombstone that are found so far, from new to old.
#[derive(Default)]
struct TsmFileCopies {
    tsm: Vec<ArchiveMember>,
    tombstones: Vec<ArchiveMember>,
    /// The age of the oldest run that has the TSM file.
    oldest_run_age: usize,
}

/// A file of an archive.
struct ArchiveMember {
    name: String,
    /// Its place in the temporary file.
    bytes: Range<u64>,
    /// The position of its run, counted from the newest one.
    age: usize,
    is_cut: bool,
}

impl ArchiveMember {
    fn place(&self) -> NamedPlace {
        NamedPlace { name: self.name.clone(), place: ByteLocation::Scratch(self.bytes.clone()) }
    }
}

impl TsmFileCopies {
    /// The tombstones for a copy of the TSM file. A tombstone only grows, so the newest one stands
    /// for all later runs. Returns `None` if one is cut off, so that no deleted point returns.
    fn tombstones_of(&self, copy: &ArchiveMember) -> Option<Vec<NamedPlace>> {
        let newest = self.tombstones.first().filter(|tombstone| tombstone.age < copy.age);
        let own = self.tombstones.iter().find(|tombstone| tombstone.age == copy.age);

        let both = newest.into_iter().chain(own);
        both.map(|tombstone| (!tombstone.is_cut).then(|| tombstone.place())).collect()
    }
}

/// Why the reading of an archive has ended early.
enum UnpackInterruption {
    Damage(io::Error),
    Failure(Error),
}

impl From<io::Error> for UnpackInterruption {
    fn from(error: io::Error) -> Self {
        Self::Damage(error)
    }
}

impl From<Error> for UnpackInterruption {
    fn from(error: Error) -> Self {
        Self::Failure(error)
    }
}

pub(crate) struct ArchiveUnpacker<'a> {
    scratch: &'a mut ScratchFile,
    stop: &'a AtomicBool,
    files: BTreeMap<FileNumber, TsmFileCopies>,
    archives_read: usize,
    /// The shard of the present archive, if it is known.
    shard: Option<u64>,
    buffer: Vec<u8>,
}

impl<'a> ArchiveUnpacker<'a> {
    pub(crate) fn new(scratch: &'a mut ScratchFile, stop: &'a AtomicBool) -> Self {
        Self {
            scratch,
            stop,
            files: BTreeMap::new(),
            archives_read: 0,
            shard: None,
            buffer: vec![0; BUFFER_BYTES],
        }
    }

    /// Reads an archive that is older than those before.
    pub(crate) fn read_archive(
        &mut self,
        mut reader: impl BufRead,
        is_gzip: bool,
        shard: Option<u64>,
        name: &str,
        report: &mut DamageReport,
    ) -> Result<(), Error> {
        self.archives_read += 1;
        self.shard = shard;
        let result = if is_gzip {
            self.read_tar(&mut MultiGzDecoder::new(reader), name)
        } else {
            self.read_tar(&mut reader, name)
        };

        match result {
            Ok(()) => Ok(()),
            Err(UnpackInterruption::Failure(error)) => Err(error),
            Err(UnpackInterruption::Damage(error)) => {
                let reason = error.to_string();
                report.damage(format_args!(
                    "the archive {name} is damaged or cut off ({}), so values of its shard may be left out",
                    PrintableBytes(reason.as_bytes())
                ));
                Ok(())
            }
        }
    }

    /// Returns the files from the one that loses to the one that wins. As in InfluxDB, the higher
    /// number wins, and of two copies the newer run.
    ///
    /// A shard that was emptied or restored begins its numbers again. A run from then on wins over
    /// all earlier runs.
    pub(crate) fn finish(self) -> Vec<TsmFile> {
        let restarts = self.numbering_restarts();
        let mut ranked = Vec::new();

        for (number, found) in &self.files {
            for copy in &found.tsm {
                let Some(tombstones) = found.tombstones_of(copy) else { continue };
                let rank = (restarts.range(copy.age..).count(), *number, Reverse(copy.age));
                ranked.push((rank, TsmFile { values: copy.place(), tombstones }));
            }
        }

        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, file)| file).collect()
    }

    /// The ages of the runs that have a new file with a lower number than a file of an older run.
    /// The output of a compaction does not count, because it takes the number of its inputs.
    fn numbering_restarts(&self) -> BTreeSet<usize> {
        let mut restarts = BTreeSet::new();
        let mut oldest_above = 0;

        for (number, found) in self.files.iter().rev().filter(|(_, found)| !found.tsm.is_empty()) {
            if !number.is_compacted() && found.oldest_run_age < oldest_above {
                restarts.insert(found.oldest_run_age);
            }
            oldest_above = oldest_above.max(found.oldest_run_age);
        }
        restarts
    }

    fn read_tar(
        &mut self,
        reader: &mut dyn Read,
        archive_name: &str,
    ) -> Result<(), UnpackInterruption> {
        let mut archive = tar::Archive::new(reader);
        let mut long_path = None;
        let mut has_entries = false;

        // In raw mode the library does not read extension headers, whose size it would not limit.
        for entry in archive.entries()?.raw(true) {
            fail_if_stopped(self.stop)?;
            let mut entry = entry?;
            has_entries = true;

            match entry.header().entry_type() {
                EntryType::XHeader => long_path = pax_path(&read_extension(&mut entry)?),
                EntryType::GNULongName => long_path = Some(read_extension(&mut entry)?),
                EntryType::Regular => {
                    let path = long_path
                        .take()
                        .unwrap_or_else(|| entry.header().path_bytes().into_owned());
                    let size = entry.size();
                    self.read_member(
                        &mut entry,
                        size,
                        &String::from_utf8_lossy(&path),
                        archive_name,
                    )?;
                }
                _ => long_path = None,
            }
        }

        // An archive that is cut between two files shows that only by its missing end.
        let has_end = self.read_end(archive.into_inner())?;
        if has_entries && !has_end {
            return Err(io::Error::other("its end is missing").into());
        }
        Ok(())
    }

    /// Reads what follows the first block of zeros, and returns whether the second one is there.
    /// This also makes gzip verify its checksum.
    fn read_end(&mut self, rest: &mut dyn Read) -> Result<bool, UnpackInterruption> {
        let mut has_end = false;

        loop {
            fail_if_stopped(self.stop)?;

            let length = rest.read(&mut self.buffer)?;
            if length == 0 {
                return Ok(has_end);
            }
            if self.buffer[..length].iter().any(|&byte| byte != 0) {
                return Err(io::Error::other("a header is missing").into());
            }
            has_end = true;
        }
    }

    fn read_member(
        &mut self,
        content: &mut dyn Read,
        size: u64,
        path: &str,
        archive_name: &str,
    ) -> Result<(), UnpackInterruption> {
        let mut components = path.trim_end_matches('\0').rsplit(['/', '\\']);
        let file_name = components.next().unwrap_or_default();
        let directory = components.next().unwrap_or_default();
        if directory.ends_with(".tmp") {
            return Ok(());
        }

        let tombstone_number = FileNumber::parse(file_name, ".tombstone");
        let Some(number) = tombstone_number.or_else(|| FileNumber::parse(file_name, ".tsm")) else {
            return Ok(());
        };
        if let Ok(other) = directory.parse::<u64>()
            && self.shard.is_some_and(|shard| shard != other)
        {
            return Err(io::Error::other(format!("it has the files of shard {other}")).into());
        }

        // Each full run has the same files again, which must not take the space again.
        let age = self.archives_read;
        let copies = self.files.get(&number).filter(|_| tombstone_number.is_none());
        let twin = copies.and_then(|found| {
            found.tsm.iter().rfind(|copy| copy.bytes.end - copy.bytes.start == size)
        });
        let twin = twin.map(|copy| copy.bytes.clone());

        let start = self.scratch.len();
        let result = self.copy(content, size, twin.clone());
        let bytes = start..self.scratch.len();
        let is_duplicate = twin.is_some() && bytes.is_empty();
        let name = format!("{file_name} in {archive_name}");
        let member = ArchiveMember { name, bytes, age, is_cut: result.is_err() };

        let found = self.files.entry(number).or_default();
        if tombstone_number.is_some() {
            found.tombstones.push(member);
            return result;
        }

        // A file that is cut off may still have a part of its index.
        found.oldest_run_age = age;
        if !is_duplicate {
            found.tsm.push(member);
        }
        result
    }

    /// Appends a file to the temporary file, unless it equals the bytes at `twin`.
    fn copy(
        &mut self,
        content: &mut dyn Read,
        size: u64,
        mut twin: Option<Range<u64>>,
    ) -> Result<(), UnpackInterruption> {
        let mut stored = Vec::new();
        let mut copied = 0;

        while copied < size {
            fail_if_stopped(self.stop)?;

            let length = content.read(&mut self.buffer)?;
            if length == 0 {
                return Err(io::Error::other("it ends within a file").into());
            }

            if let Some(start) = twin.as_ref().map(|twin| twin.start) {
                stored.resize(length, 0);
                self.scratch.read_at(start + copied, &mut stored)?;
                if stored != self.buffer[..length] {
                    self.repeat(start..start + copied)?;
                    twin = None;
                }
            }
            if twin.is_none() {
                self.scratch.append(&self.buffer[..length])?;
            }
            copied += length as u64;
        }

        Ok(())
    }

    /// Appends bytes that the temporary file has already.
    fn repeat(&mut self, bytes: Range<u64>) -> Result<(), Error> {
        let mut buffer = vec![0; BUFFER_BYTES];

        for offset in bytes.clone().step_by(BUFFER_BYTES) {
            fail_if_stopped(self.stop)?;
            buffer.truncate((bytes.end - offset).min(BUFFER_BYTES as u64) as usize);
            self.scratch.read_at(offset, &mut buffer)?;
            self.scratch.append(&buffer)?;
        }
        Ok(())
    }
}

fn read_extension<R: Read>(entry: &mut tar::Entry<'_, R>) -> io::Result<Vec<u8>> {
    if entry.size() > MAX_EXTENSION_BYTES {
        return Err(io::Error::other("a header is too long"));
    }

    let mut bytes = Vec::new();
    entry.read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn pax_path(header: &[u8]) -> Option<Vec<u8>> {
    let path =
        tar::PaxExtensions::new(header).flatten().find(|record| record.key_bytes() == b"path")?;
    Some(path.value_bytes().to_vec())
}

/// Keeps a failure of the disk aside, so that it is not taken for damage of the content.
struct DiskReader<'a> {
    file: File,
    failure: &'a mut Option<io::Error>,
}

impl Read for DiskReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.file.read(buffer) {
                Ok(length) => return Ok(length),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => {
                    *self.failure = Some(error);
                    return Err(io::ErrorKind::Other.into());
                }
            }
        }
    }
}
