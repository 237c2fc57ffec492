//! The directory of a run. It holds the state, and three files of compressed line protocol, which
//! `quorate write` can load too.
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
use quorate_segment::disk::{self, Disk, SystemDisk};

use super::{
    Error, Result,
    points::{Points, parse},
    state::{Frame, Piece, State},
};
use crate::state::lock::Lock;

const STATE: &str = "state.json";

/// One of the three files.
#[derive(Clone, Copy)]
pub(super) enum Part {
    Before,
    After,
    Replaced,
}

impl Part {
    const ALL: [Self; 3] = [Self::Before, Self::After, Self::Replaced];

    const fn file_name(self) -> &'static str {
        match self {
            Self::Before => "before.lp.zst",
            Self::After => "after.lp.zst",
            Self::Replaced => "replaced.lp.zst",
        }
    }
}

/// One item for each file.
pub(super) struct Parts<T> {
    /// The values that leave the source.
    pub(super) before: T,
    /// The values that the target gets.
    pub(super) after: T,
    /// The values that the target had in those places.
    pub(super) replaced: T,
}

/// What one file has of a piece.
pub(super) struct Saved {
    pub(super) points: Points,
    pub(super) batches: Vec<Batch>,
}

/// Reads the directory of any run. That needs no lock.
pub(super) struct Files {
    pub(super) directory: PathBuf,
}

impl Files {
    pub(super) fn has_state(&self) -> bool {
        self.directory.join(STATE).try_exists().unwrap_or(true)
    }

    pub(super) fn state(&self) -> Result<State> {
        let path = self.directory.join(STATE);
        let read = || Ok(serde_json::from_slice(&fs::read(&path)?)?);
        read().map_err(failed("read", &path))
    }

    pub(super) fn load(&self, piece: &Piece) -> Result<Parts<Saved>> {
        self.for_each_file("read", |part, path| decode(&read_frame(path, piece, part)?))
    }

    pub(super) fn load_part(&self, piece: &Piece, part: Part) -> Result<Saved> {
        let path = self.directory.join(part.file_name());
        let frame = read_frame(&path, piece, part);
        frame.and_then(|frame| decode(&frame)).map_err(failed("read", &path))
    }

    /// Works on the files in parallel, because printing and parsing lines takes much of the time of a mend.
    fn for_each_file<T: Send>(
        &self,
        verb: &str,
        work: impl Fn(Part, &Path) -> io::Result<T> + Sync,
    ) -> Result<Parts<T>> {
        let one = |part: Part| {
            let path = self.directory.join(part.file_name());
            work(part, &path).map_err(failed(verb, &path))
        };
        thread::scope(|scope| {
            let before = scope.spawn(|| one(Part::Before));
            let after = one(Part::After);
            let replaced = one(Part::Replaced);
            let before = before.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Ok(Parts { before: before?, after: after?, replaced: replaced? })
        })
    }
}

/// Writes the directory of this process's run.
pub(super) struct Journal {
    pub(super) files: Files,
    _lock: Lock,
}

impl Journal {
    /// Takes a directory without a state for a new run.
    pub(super) fn create(directory: PathBuf, lock: Lock) -> Self {
        let journal = Self { files: Files { directory }, _lock: lock };
        journal.discard_draft();
        journal
    }

    pub(super) fn open(directory: &Path) -> Result<Self> {
        let directory = directory.canonicalize().map_err(failed("read", directory))?;
        let lock = lock(disk::directory_of(&directory))?;
        let files = Files { directory };
        // A directory that is no run must not be taken for a draft, and cleared.
        files.state()?;
        Ok(Self { files, _lock: lock })
    }

    /// Adds the values of a piece from `policy` to the files. Returns its frames.
    pub(super) fn append(
        &self,
        state: &State,
        policy: &str,
        values: &Parts<&Points>,
    ) -> Result<Vec<Frame>> {
        let directory = &self.files.directory;
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.map_err(failed("write", directory)).map_err(advise_place)?;
        let database = &state.job.database;
        let frames = self.files.for_each_file("write", |part, path| {
            let (policy, points) = match part {
                Part::Before => (policy, values.before),
                Part::After => (state.job.target_policy(policy), values.after),
                Part::Replaced => (state.job.target_policy(policy), values.replaced),
            };
            let mut frame = zstd::Encoder::new(Vec::new(), 1)?;
            writeln!(frame, "# CONTEXT-DATABASE:{database}\n# CONTEXT-RETENTION-POLICY:{policy}")?;
            frame.write_all(&points.to_lines())?;
            let frame = frame.finish()?;
            // A killed survey may have left bytes behind the last piece.
            let ends = state.pieces.iter().map(|piece| piece.frames[part as usize].bytes.end);
            let start = ends.max().unwrap_or(0);
            let mut file = File::options().append(true).create(true).open(path)?;
            file.set_len(start)?;
            file.write_all(&frame)?;
            Ok(Frame {
                bytes: start..start + frame.len() as u64,
                checksum: crc32fast::hash(&frame),
            })
        });
        let Parts { before, after, replaced } = frames.map_err(advise_place)?;
        Ok(vec![before, after, replaced])
    }

    /// Makes the files durable, and checks that all pieces can be read from them.
    pub(super) fn seal(&self, pieces: &[Piece]) -> Result<()> {
        self.files.for_each_file("read", |part, path| {
            pieces.iter().try_for_each(|piece| read_frame(path, piece, part).map(drop))
        })?;
        self.files.for_each_file("write", |_, path| File::open(path)?.sync_all())?;
        let root = disk::directory_of(&self.files.directory);
        for directory in self.files.directory.ancestors() {
            match SystemDisk.sync_directory(directory) {
                Err(error) if directory.starts_with(root) => {
                    return Err(failed("write", directory)(error));
                }
                // The directories above the root may be new too, but this user may not be able to open the old ones.
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn store(&self, state: &State) -> Result<()> {
        let path = self.files.directory.join(STATE);
        let store = || disk::replace(&SystemDisk, &path, &serde_json::to_vec(state)?);
        store().map_err(failed("write", &path))
    }

    /// Removes the files of a run that has not begun. A file that stays is overwritten by the next run.
    fn discard_draft(&self) {
        if !self.files.has_state() {
            for part in Part::ALL {
                let _ = fs::remove_file(self.files.directory.join(part.file_name()));
            }
            let _ = fs::remove_dir(&self.files.directory);
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.discard_draft();
    }
}

pub(super) fn lock(root: &Path) -> Result<Lock> {
    let lock = Lock::take(&root.join("mend")).map_err(failed("write", root))?;
    lock.ok_or_else(|| {
        Error(format!("another command is using {}; wait for it to end", root.display()))
    })
}

fn decode(frame: &[u8]) -> io::Result<Saved> {
    let batches = parse(&zstd::decode_all(frame)?).map_err(io::Error::other)?;
    Ok(Saved { points: Points::of_batches(&batches), batches })
}

fn read_frame(path: &Path, piece: &Piece, part: Part) -> io::Result<Vec<u8>> {
    let Frame { bytes, checksum } = &piece.frames[part as usize];
    let mut frame = vec![0; bytes.end.saturating_sub(bytes.start) as usize];
    File::open(path)?.read_exact_at(&mut frame, bytes.start)?;
    if crc32fast::hash(&frame) != *checksum {
        return Err(io::Error::other("it is damaged"));
    }
    Ok(frame)
}

pub(super) fn advise_place(error: Error) -> Error {
    Error(format!("{error}; --save-in names another place for the saved values"))
}

pub(super) fn failed(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error(format!("cannot {verb} {}: {error}", path.display()))
}
