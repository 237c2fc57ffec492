//! Saves the old and the new values of one run of `quorate rewrite` or `quorate delete --where`, so
//! that the run can be resumed or undone.
//!
//! Each run has a directory with its state, `state.json`, and three files of compressed line
//! protocol, which `quorate write` can load too. The values are saved in *pieces*, each of which
//! covers some series and times. If continuous queries read the values, two further files
//! have their old and new results, and the run and its undo each have a file of plans.
//!
//! Invariants: the state refers only to bytes that are synced, and those bytes never change. A
//! directory without a state belongs to a run that has changed nothing. Only one process at a time
//! works below a root directory.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    thread,
};

use quorate_client::Batch;
use quorate_influxql::continuous::Place;
use quorate_segment::{
    disk::{self, Disk, SystemDisk},
    lock::StateFileLock,
};

use super::{
    Error, Result,
    matching::{QueryPlan, RunDirection},
    points::{PointSet, parse},
    state::{ChecksummedRange, ResultPiece, RewritePiece, RewriteState},
};

const STATE_FILE: &str = "state.json";
const RESULT_FILES: [&str; 2] = ["results-before.lp.zst", "results-after.lp.zst"];

const fn plans_file(direction: RunDirection) -> &'static str {
    match direction {
        RunDirection::Apply => "plans.json",
        RunDirection::Undo => "undo-plans.json",
    }
}

/// Some results of a continuous query before and after a command. Unlike the values of a piece,
/// they may belong to several measurements.
#[derive(Default)]
pub(super) struct ResultValues {
    pub(super) old: PointSet,
    pub(super) new: PointSet,
}

/// One of the three files in which a rewrite saves values. The fields of `SavedFiles` say what each
/// file holds.
#[derive(Clone, Copy)]
pub(super) enum SavedFile {
    Before,
    After,
    Replaced,
}

impl SavedFile {
    const ALL: [Self; 3] = [Self::Before, Self::After, Self::Replaced];

    const fn file_name(self) -> &'static str {
        match self {
            Self::Before => "before.lp.zst",
            Self::After => "after.lp.zst",
            Self::Replaced => "replaced.lp.zst",
        }
    }
}

/// One `T` for each of the three files in which a rewrite saves values.
pub(super) struct SavedFiles<T> {
    /// The selected values as they were before the rewrite.
    pub(super) before: T,
    /// The new values that the rewrite writes.
    pub(super) after: T,
    /// The existing values that the new values overwrite.
    pub(super) replaced: T,
}

/// The values that one of the three files holds for one piece of a rewrite, both as points and as
/// batches.
pub(super) struct SavedValues {
    pub(super) points: PointSet,
    pub(super) batches: Vec<Batch>,
}

/// Reads the files that a rewrite has saved in its directory. Reading needs no lock.
pub(super) struct SavedRunFiles {
    pub(super) directory: PathBuf,
}

impl SavedRunFiles {
    pub(super) fn has_state(&self) -> bool {
        self.directory.join(STATE_FILE).try_exists().unwrap_or(true)
    }

    pub(super) fn state(&self) -> Result<RewriteState> {
        let path = self.directory.join(STATE_FILE);
        let read = || Ok(serde_json::from_slice(&fs::read(&path)?)?);
        read().map_err(failed("read", &path))
    }

    /// Reads the plans for the results of continuous queries, if the run has any.
    pub(super) fn plans(&self, direction: RunDirection) -> Result<Option<Vec<QueryPlan>>> {
        let path = self.directory.join(plans_file(direction));
        let read = || match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        };
        read().map_err(failed("read", &path))
    }

    pub(super) fn load(&self, piece: &RewritePiece) -> Result<SavedFiles<SavedValues>> {
        self.for_each_file("read", |which, path| {
            decode(&read_frame(path, &piece.frames[which as usize])?)
        })
    }

    pub(super) fn load_file(&self, piece: &RewritePiece, which: SavedFile) -> Result<SavedValues> {
        self.load_frame(which.file_name(), &piece.frames[which as usize])
    }

    pub(super) fn load_results(&self, piece: &ResultPiece) -> Result<ResultValues> {
        let load = |at: usize| self.load_frame(RESULT_FILES[at], &piece.frames[at]);
        Ok(ResultValues { old: load(0)?.points, new: load(1)?.points })
    }

    fn load_frame(&self, name: &str, frame: &ChecksummedRange) -> Result<SavedValues> {
        let path = self.directory.join(name);
        read_frame(&path, frame).and_then(|frame| decode(&frame)).map_err(failed("read", &path))
    }

    /// Calls `work` for each of the three files, on two threads. Printing and parsing line protocol
    /// takes much of the time of a rewrite.
    fn for_each_file<T: Send>(
        &self,
        verb: &str,
        work: impl Fn(SavedFile, &Path) -> io::Result<T> + Sync,
    ) -> Result<SavedFiles<T>> {
        let one = |which: SavedFile| {
            let path = self.directory.join(which.file_name());
            work(which, &path).map_err(failed(verb, &path))
        };
        thread::scope(|scope| {
            let before = scope.spawn(|| one(SavedFile::Before));
            let after = one(SavedFile::After);
            let replaced = one(SavedFile::Replaced);
            let before = before.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok(SavedFiles { before: before?, after: after?, replaced: replaced? })
        })
    }
}

/// Writes the saved values and the state of the rewrite that this process runs. Its lock keeps
/// other processes out.
pub(super) struct RewriteJournal {
    pub(super) files: SavedRunFiles,
    _lock: StateFileLock,
}

impl RewriteJournal {
    /// Begins a new rewrite in a directory that has no state file, and removes any leftover files
    /// there.
    pub(super) fn create(directory: PathBuf, lock: StateFileLock) -> Self {
        let journal = Self { files: SavedRunFiles { directory }, _lock: lock };
        journal.discard_draft();
        journal
    }

    pub(super) fn open(directory: &Path) -> Result<Self> {
        let directory = directory.canonicalize().map_err(failed("read", directory))?;
        let root = disk::directory_of(&directory);
        let lock = try_lock(root)?.ok_or_else(|| in_use(root))?;
        let files = SavedRunFiles { directory };
        // Check for the state file before `Self` exists. Dropping `Self` clears a directory without
        // a state file, and that must not happen to an unrelated directory.
        files.state()?;
        Ok(Self { files, _lock: lock })
    }

    /// Appends the values of one piece, which were read from `policy`, to the three files. Returns
    /// the byte range and the checksum of the piece in each file.
    pub(super) fn append(
        &self,
        state: &RewriteState,
        policy: &str,
        values: &SavedFiles<&PointSet>,
    ) -> Result<Vec<ChecksummedRange>> {
        let directory = &self.files.directory;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.map_err(failed("write", directory)).map_err(suggest_save_in)?;

        let database = &state.job.database;
        let frames = self.files.for_each_file("write", |which, path| {
            let (policy, points) = match which {
                SavedFile::Before => (policy, values.before),
                SavedFile::After => (state.job.target_policy(policy), values.after),
                SavedFile::Replaced => (state.job.target_policy(policy), values.replaced),
            };

            let ends = state.pieces.iter().map(|piece| piece.frames[which as usize].bytes.end);
            append_frame(path, ends.max().unwrap_or(0), database, policy, points)
        });

        let SavedFiles { before, after, replaced } = frames.map_err(suggest_save_in)?;
        Ok(vec![before, after, replaced])
    }

    /// Creates the three files for a run that has no values in them.
    pub(super) fn create_files(&self, state: &RewriteState) -> Result<()> {
        let none = PointSet::default();
        self.append(state, "", &SavedFiles { before: &none, after: &none, replaced: &none })
            .map(drop)
    }

    /// Appends results after the `last` piece of them, and makes them durable.
    pub(super) fn append_results(
        &self,
        last: Option<&ResultPiece>,
        place: &Place,
        values: &ResultValues,
    ) -> Result<[ChecksummedRange; 2]> {
        let (database, policy) = place;
        let append = |at: usize, points| {
            let path = self.files.directory.join(RESULT_FILES[at]);
            let start = last.map_or(0, |piece| piece.frames[at].bytes.end);
            let write = || {
                let frame = append_frame(&path, start, database, policy, points)?;
                File::open(&path)?.sync_all()?;
                SystemDisk.sync_directory(&self.files.directory)?;
                Ok(frame)
            };
            write().map_err(failed("write", &path))
        };
        Ok([append(0, &values.old)?, append(1, &values.new)?])
    }

    /// Makes the files durable, and checks that all pieces can be read from them.
    pub(super) fn seal(&self, pieces: &[RewritePiece]) -> Result<()> {
        self.files.for_each_file("read", |which, path| {
            pieces
                .iter()
                .try_for_each(|piece| read_frame(path, &piece.frames[which as usize]).map(drop))
        })?;
        self.files.for_each_file("write", |_, path| File::open(path)?.sync_all())?;
        let root = disk::directory_of(&self.files.directory);
        for directory in self.files.directory.ancestors() {
            match SystemDisk.sync_directory(directory) {
                Err(error) if directory.starts_with(root) => {
                    return Err(failed("write", directory)(error));
                }
                // The directories above the root may be new too, so they are synced as well. Errors
                // there are ignored, because this user may not be allowed to open the old ones.
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn store(&self, state: &RewriteState) -> Result<()> {
        let path = self.files.directory.join(STATE_FILE);
        let store = || disk::replace(&SystemDisk, &path, &serde_json::to_vec(state)?);
        store().map_err(failed("write", &path))
    }

    pub(super) fn store_plans(&self, direction: RunDirection, plans: &[QueryPlan]) -> Result<()> {
        let path = self.files.directory.join(plans_file(direction));
        let store = || disk::replace(&SystemDisk, &path, &serde_json::to_vec(plans)?);
        store().map_err(failed("write", &path))
    }

    /// Removes the saved values if the directory has no state file, which means that the rewrite
    /// has changed nothing. Errors are ignored, because the next rewrite overwrites any file that
    /// stays.
    fn discard_draft(&self) {
        if !self.files.has_state() {
            for which in SavedFile::ALL {
                let _ = fs::remove_file(self.files.directory.join(which.file_name()));
            }
            let _ = fs::remove_file(self.files.directory.join(plans_file(RunDirection::Apply)));
            let _ = fs::remove_dir(&self.files.directory);
        }
    }
}

impl Drop for RewriteJournal {
    fn drop(&mut self) {
        self.discard_draft();
    }
}

pub(super) fn try_lock(root: &Path) -> Result<Option<StateFileLock>> {
    StateFileLock::take(&root.join("mend")).map_err(failed("write", root))
}

pub(super) fn in_use(root: &Path) -> Error {
    Error::new(format!("another command is using {}", root.display()))
        .help("wait for that command to end")
}

/// Writes values to a file from the byte `start` on. A process that was killed while it saved
/// values may have left bytes after that position, which are cut off.
fn append_frame(
    path: &Path,
    start: u64,
    database: &str,
    policy: &str,
    points: &PointSet,
) -> io::Result<ChecksummedRange> {
    let mut frame = zstd::Encoder::new(Vec::new(), 1)?;
    writeln!(frame, "# CONTEXT-DATABASE:{database}\n# CONTEXT-RETENTION-POLICY:{policy}")?;
    frame.write_all(&points.to_lines())?;
    let frame = frame.finish()?;

    let mut file = File::options().append(true).create(true).open(path)?;
    file.set_len(start)?;
    file.write_all(&frame)?;
    Ok(ChecksummedRange {
        bytes: start..start + frame.len() as u64,
        checksum: crc32fast::hash(&frame),
    })
}

fn decode(frame: &[u8]) -> io::Result<SavedValues> {
    let batches = parse(&zstd::decode_all(frame)?).map_err(io::Error::other)?;
    Ok(SavedValues { points: PointSet::of_batches(&batches), batches })
}

fn read_frame(path: &Path, frame: &ChecksummedRange) -> io::Result<Vec<u8>> {
    let ChecksummedRange { bytes, checksum } = frame;
    let mut frame = vec![0; bytes.end.saturating_sub(bytes.start) as usize];
    File::open(path)?.read_exact_at(&mut frame, bytes.start)?;
    if crc32fast::hash(&frame) != *checksum {
        return Err(io::Error::other("it is damaged"));
    }
    Ok(frame)
}

pub(super) fn suggest_save_in(error: Error) -> Error {
    error.help("--save-in names another place for the saved values")
}

pub(super) fn failed(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::new(format!("cannot {verb} {}: {error}", path.display()))
}
