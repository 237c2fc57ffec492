//! The directory of a run: three files of compressed line protocol, which `quorate write` can load too, and the state.
//!
//! Invariants: the state names only bytes that are synced, and those never change. A directory without a state belongs to a
//! run that has changed nothing. One process at a time works below a root.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    thread,
};

use quorate_client::Batch;
use quorate_protocol::{id::FieldId, ranges::Ranges};
use quorate_segment::disk::{self, Disk, SystemDisk};
use serde::{Deserialize, Serialize};

use super::{
    Error, Job, Result, date,
    points::{Points, parse},
    stop, undo_command,
};
use crate::state::lock::Lock;

const STATE: &str = "state.json";
/// The values of the source, the new values, and what the target had in their places.
const FILES: [&str; 3] = ["before.lp.zst", "after.lp.zst", "replaced.lp.zst"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    New,
    Applying,
    Finished,
    Undoing,
    Undone,
}

#[derive(Serialize, Deserialize)]
pub(super) struct State {
    pub(super) owner: String,
    pub(super) job: Job,
    pub(super) stage: Stage,
    /// When the state was stored.
    pub(super) at: i64,
    /// The number of pieces, from the first on, that are applied. The next one may be applied in part.
    pub(super) done: usize,
    pub(super) unwritten: u64,
    pub(super) counts: Vec<Counts>,
    pub(super) pieces: Vec<Piece>,
}

impl State {
    pub(super) fn new(owner: String, job: Job) -> Self {
        Self {
            owner,
            job,
            stage: Stage::New,
            at: 0,
            done: 0,
            unwritten: 0,
            counts: Vec::new(),
            pieces: Vec::new(),
        }
    }

    fn read(directory: &Path) -> Result<Self> {
        let path = directory.join(STATE);
        let read = || Ok(serde_json::from_slice(&fs::read(&path)?)?);
        read().map_err(failed("read", &path))
    }
}

/// The saved values of one measurement in one policy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    pub policy: String,
    pub measurement: String,
    pub series: u64,
    pub values: u64,
    /// These include the times of all values.
    pub times: Ranges,
    pub(super) field: Option<FieldId>,
}

/// The values of some series within some times.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Piece {
    pub(super) policy: String,
    /// The id that the job's field had. A drop retires it.
    pub(super) field: Option<FieldId>,
    pub(super) values: u64,
    /// The number of values that lay between the saved ones.
    pub(super) between: u64,
    /// Whether live senders may write at its times.
    pub(super) is_recent: bool,
    /// The weight of the deletion records that its undo needs.
    pub(super) undo_weight: usize,
    /// Its bytes in each file, with their checksum.
    pub(super) frames: Vec<(Range<u64>, u32)>,
}

/// What one file has of a piece.
pub(super) struct Saved {
    pub(super) points: Points,
    pub(super) batches: Vec<Batch>,
}

pub(super) struct Journal {
    pub(super) directory: PathBuf,
    _lock: Lock,
}

impl Journal {
    /// Finds the unfinished run of a job, or a free directory for the `new` one.
    pub(super) fn find(root: &Path, new: State, again: Option<u32>) -> Result<(Self, State)> {
        let root = &fs::create_dir_all(root)
            .and_then(|()| root.canonicalize())
            .map_err(failed("write", root))?;
        let (_lock, mut runs) = (lock(root)?, Vec::new());
        for entry in fs::read_dir(root).map_err(failed("read", root))? {
            let entry = entry.map_err(failed("read", root))?;
            let number = entry
                .file_name()
                .to_str()
                .and_then(|it| it.strip_prefix("mend-")?.parse::<u32>().ok());
            runs.extend(number.filter(|_| has_state(&entry.path())));
        }
        runs.sort_unstable();
        let (mut finished, path) = (Vec::new(), |number: u32| root.join(format!("mend-{number}")));
        let mut in_the_way = None;
        for directory in runs.iter().copied().map(path) {
            let state = State::read(&directory)?;
            let is_same = state.job.is_same(&new.job);
            match state.stage {
                _ if state.owner != new.owner => {}
                Stage::Applying if is_same => return Ok((Self { directory, _lock }, state)),
                Stage::Finished if is_same => finished.push((state.at, undo_command(&directory))),
                Stage::Applying | Stage::Undoing
                    if is_same || meets_scaling(&state.job, &new.job) =>
                {
                    in_the_way = Some((state.at, undo_command(&directory)));
                }
                _ => {}
            }
        }
        if let Some((at, undo)) = in_the_way {
            stop!(
                "a command for these values stopped half-way at {}; repeat it as it was typed, or run '{undo}'",
                date(at)
            );
        }
        // With its number, the command line of a further run is as safe to repeat as that of the first.
        let (next, needs_number) = (finished.len() as u32 + 1, new.job.scales_in_place());
        if let Some((at, undo)) = finished.last()
            && again != Some(next)
            && (needs_number || again != Some(0))
        {
            let flag = if needs_number {
                format!("--again={next} scales the same values")
            } else {
                "--again runs it".to_owned()
            };
            stop!(
                "this command already ran, at {}; {flag} once more, and '{undo}' undoes it",
                date(*at)
            );
        }
        let journal = Self { directory: path(runs.last().map_or(1, |it| it + 1)), _lock };
        journal.discard_draft();
        Ok((journal, new))
    }

    pub(super) fn open(directory: &Path) -> Result<(Self, State)> {
        let directory = directory.canonicalize().map_err(failed("read", directory))?;
        let (_lock, state) = (lock(disk::directory_of(&directory))?, State::read(&directory)?);
        Ok((Self { directory, _lock }, state))
    }

    /// Adds the values of a piece to the files, each with its policy. Returns its frames.
    pub(super) fn append(
        &self,
        state: &State,
        parts: [(&str, &Points); 3],
    ) -> Result<Vec<(Range<u64>, u32)>> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .map_err(failed("write", &self.directory))?;
        let frames = self.for_each_file("write", |at, path| {
            let ((policy, points), database) = (parts[at], &state.job.database);
            let mut frame = zstd::Encoder::new(Vec::new(), 1)?;
            writeln!(frame, "# CONTEXT-DATABASE:{database}\n# CONTEXT-RETENTION-POLICY:{policy}")?;
            frame.write_all(&points.to_lines())?;
            let frame = frame.finish()?;
            // A killed survey may have left bytes behind the last piece.
            let start = state.pieces.iter().map(|it| it.frames[at].0.end).max().unwrap_or(0);
            let mut file = File::options().append(true).create(true).open(path)?;
            file.set_len(start)?;
            file.write_all(&frame)?;
            Ok((start..start + frame.len() as u64, crc32fast::hash(&frame)))
        });
        frames.map(Vec::from)
    }

    /// Makes the files durable, and checks that all pieces can be read from them.
    pub(super) fn seal(&self, pieces: &[Piece]) -> Result<()> {
        self.for_each_file("read", |at, path| {
            pieces.iter().try_for_each(|it| frame(path, &it.frames[at]).map(drop))
        })?;
        self.for_each_file("write", |_, path| File::open(path)?.sync_all())?;
        for directory in self.directory.ancestors() {
            match SystemDisk.sync_directory(directory) {
                Err(error) if directory.starts_with(disk::directory_of(&self.directory)) => {
                    return Err(failed("write", directory)(error));
                }
                // The directories above the root may be new too, but this user may not be able to open the old ones.
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads the values before, the values after, and the replaced values.
    pub(super) fn load(&self, piece: &Piece) -> Result<[Saved; 3]> {
        self.for_each_file("read", |at, path| {
            let lines = zstd::decode_all(&frame(path, &piece.frames[at])?[..])?;
            let batches = parse(&lines).map_err(io::Error::other)?;
            Ok(Saved { points: Points::of_batches(&batches), batches })
        })
    }

    pub(super) fn store(&self, state: &State) -> Result<()> {
        let path = self.directory.join(STATE);
        let store = || disk::replace(&SystemDisk, &path, &serde_json::to_vec(state)?);
        store().map_err(failed("write", &path))
    }

    /// Works on the files in parallel, because printing and parsing lines takes much of the time of a mend.
    fn for_each_file<T: Send>(
        &self,
        verb: &str,
        work: impl Fn(usize, &Path) -> io::Result<T> + Sync,
    ) -> Result<[T; 3]> {
        let one = |at: usize| {
            let path = self.directory.join(FILES[at]);
            work(at, &path).map_err(failed(verb, &path))
        };
        thread::scope(|scope| {
            let (before, after, replaced) = (scope.spawn(|| one(0)), one(1), one(2));
            Ok([
                before.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?,
                after?,
                replaced?,
            ])
        })
    }

    /// Removes the files of a run that has not begun. A file that stays is overwritten by the next run.
    fn discard_draft(&self) {
        if !has_state(&self.directory) {
            FILES.iter().for_each(|name| drop(fs::remove_file(self.directory.join(name))));
            let _ = fs::remove_dir(&self.directory);
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.discard_draft();
    }
}

/// Whether a job may select values of which an unfinished one has scaled only some.
fn meets_scaling(unfinished: &Job, new: &Job) -> bool {
    let meets = |one: &Option<String>, other: &Option<String>| other.is_none() || one == other;
    unfinished.scales_in_place()
        && meets(&unfinished.measurement, &new.measurement)
        && meets(&unfinished.field, &new.field)
}

fn has_state(directory: &Path) -> bool {
    directory.join(STATE).try_exists().unwrap_or(true)
}

fn lock(root: &Path) -> Result<Lock> {
    let lock = Lock::take(&root.join("mend")).map_err(failed("write", root))?;
    lock.ok_or_else(|| {
        Error(format!("another command is using {}; wait for it to end", root.display()))
    })
}

fn frame(path: &Path, (bytes, checksum): &(Range<u64>, u32)) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; bytes.end.saturating_sub(bytes.start) as usize];
    File::open(path)?.read_exact_at(&mut frame, bytes.start)?;
    if crc32fast::hash(&frame) == *checksum {
        Ok(frame)
    } else {
        Err(io::Error::other("it is damaged"))
    }
}

fn failed(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error(format!("cannot {verb} {}: {error}", path.display()))
}
