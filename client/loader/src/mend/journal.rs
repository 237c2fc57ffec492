//! The directory of a run: three files of compressed line protocol, which `quorate write` can load too, and the state.
//!
//! Invariants: the state names only bytes that are synced, and those never change. A directory without a state belongs to a
//! run that has changed nothing. One process at a time works below a root.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder, File},
    io::{self, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, FileExt, symlink},
    path::{Path, PathBuf},
    thread,
};

use quorate_client::Batch;
use quorate_protocol::{id::FieldId, ranges::Ranges};
use quorate_segment::disk::{self, Disk, SystemDisk};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Choices, Error, Job, Result, date,
    job::Removal,
    points::{Points, parse},
    stop, undo_command,
};
use crate::state::lock::Lock;

const STATE: &str = "state.json";
/// The start of the name of a link to another root.
const LINK: &str = "elsewhere-";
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
    /// The values of the selected series and times that a scaling in place need not touch.
    pub(super) spared: u64,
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
            spared: 0,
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
    /// Where its new values lie, if they are scaled.
    pub(super) scaled: Option<Extent>,
    /// Its bytes in each file, with their checksum.
    pub(super) frames: Vec<(Range<u64>, u32)>,
}

/// Bounds some values, by their times and by the beginnings of their first and last series keys.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Extent {
    times: Range<i64>,
    keys: [Vec<u8>; 2],
}

impl Extent {
    pub(super) fn of(points: &Points) -> Option<Self> {
        let ends = [points.0.first_key_value()?, points.0.last_key_value()?];
        let keys = ends.map(|it| it.0.series.iter().copied().take(256).collect());
        Some(Self { times: points.times(), keys })
    }

    fn meets(&self, other: &Self) -> bool {
        let reaches =
            |from: &Self, to: &Self| from.times.start < to.times.end && from.keys[0] <= to.keys[1];
        reaches(self, other) && reaches(other, self)
    }
}

/// What one file has of a piece.
pub(super) struct Saved {
    pub(super) points: Points,
    pub(super) batches: Vec<Batch>,
}

pub(super) struct Journal {
    pub(super) directory: PathBuf,
    /// The earlier runs that have scaled the same field by the same factor.
    scalings: Vec<(PathBuf, State)>,
    _lock: Lock,
}

impl Journal {
    /// Finds the unfinished run of a job, or a free directory for the `new` one.
    pub(super) fn find(
        root: &Path,
        usual: &[PathBuf],
        new: State,
        choices: Choices,
    ) -> Result<(Self, State)> {
        let root = &fs::create_dir_all(root)
            .and_then(|()| root.canonicalize())
            .map_err(failed("write", root))
            .map_err(advise_place)?;
        let (_lock, own) = (lock(root)?, runs(root).map_err(failed("read", root))?);
        let directory = root.join(format!("mend-{}", own.last().map_or(1, |it| it.0 + 1)));
        let others =
            other_roots(root, usual).into_iter().flat_map(|it| runs(&it).unwrap_or_default());
        let (mut finished, mut scalings, mut in_the_way) = (BTreeSet::new(), Vec::new(), None);
        for (_, directory) in own.into_iter().chain(others) {
            let is_own = directory.parent() == Some(root);
            let state = match State::read(&directory) {
                Ok(state) if state.owner == new.owner && state.stage != Stage::Undone => state,
                Err(error) if is_own => return Err(error),
                _ => continue,
            };
            let (is_same, run) =
                (state.job.is_same(&new.job), (state.at, undo_command(&directory)));
            match state.stage {
                Stage::Applying if is_same && is_own => {
                    return Ok((Self { directory, scalings, _lock }, state));
                }
                Stage::Applying if is_same => return Self::open(&directory),
                Stage::Finished if is_same => _ = finished.insert(run),
                Stage::Applying | Stage::Undoing if is_same || blocks(&state, &new.job) => {
                    in_the_way = Some(run)
                }
                _ => {}
            }
            if new.job.scale().is_some()
                && state.job.scale() == new.job.scale()
                && state.job.target_field() == new.job.field.as_deref()
            {
                scalings.push((directory, state));
            }
        }
        if let Some((at, undo)) = in_the_way {
            stop!(
                "a command for these values stopped half-way at {}; repeat it as it was typed, or run '{undo}'",
                date(at)
            );
        }
        // With its number, the command line of a further run is as safe to repeat as that of the first.
        let (next, again) = (finished.len() as u32 + 1, choices.again);
        let needs_number = new.job.scales_in_place() && !choices.skip_scaled;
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
        if again.is_some_and(|it| it > next) {
            stop!("this command has not run yet, or was undone; leave out --again");
        }
        if choices.skip_scaled && scalings.is_empty() {
            stop!(
                "--skip-scaled finds no saved run that has scaled this field by this factor; name its place with --save-in"
            );
        }
        let journal = Self { directory, scalings, _lock };
        journal.discard_draft();
        Ok((journal, new))
    }

    pub(super) fn open(directory: &Path) -> Result<(Self, State)> {
        let directory = directory.canonicalize().map_err(failed("read", directory))?;
        let (_lock, state) = (lock(disk::directory_of(&directory))?, State::read(&directory)?);
        Ok((Self { directory, scalings: Vec::new(), _lock }, state))
    }

    /// Those of the values of a policy that an earlier run with the same factor has written.
    pub(super) fn scaled_among(&self, policy: &str, points: &Points) -> Result<Points> {
        let mut scaled = Points::default();
        let Some(extent) = Extent::of(points) else { return Ok(scaled) };
        for (directory, state) in &self.scalings {
            for piece in
                state.pieces.iter().filter(|it| state.job.target_policy(&it.policy) == policy)
            {
                if piece.scaled.as_ref().is_some_and(|it| it.meets(&extent)) {
                    let path = directory.join(FILES[1]);
                    let after = saved(&path, &piece.frames[1]).map_err(failed("read", &path))?;
                    let same = points.select(&after.points, |own, theirs| theirs == Some(&own.1));
                    same.0.into_iter().for_each(|(track, values)| scaled.add(track, values));
                }
            }
        }
        Ok(scaled)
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
            .map_err(failed("write", &self.directory))
            .map_err(advise_place)?;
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
        frames.map(Vec::from).map_err(advise_place)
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
        self.for_each_file("read", |at, path| saved(path, &piece.frames[at]))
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

/// Whether a job may select values of which an unfinished run has scaled only some, or which it has dropped.
fn blocks(unfinished: &State, new: &Job) -> bool {
    let meets = |one: &Option<String>, other: &Option<String>| other.is_none() || one == other;
    let is_torn = match unfinished.job.removal() {
        Removal::Delete => false,
        Removal::Overwrite => true,
        // An undo may need another command, to move a sender's values out of its way.
        Removal::Drop(_) => unfinished.stage == Stage::Applying,
    };
    is_torn
        && meets(&unfinished.job.measurement, &new.measurement)
        && meets(&unfinished.job.field, &new.field)
}

/// The numbers and directories of the runs below a root.
fn runs(root: &Path) -> io::Result<BTreeSet<(u32, PathBuf)>> {
    let mut runs = BTreeSet::new();
    for entry in fs::read_dir(root)? {
        let path = entry?.path();
        let number =
            path.file_name().and_then(|it| it.to_str()?.strip_prefix("mend-")?.parse::<u32>().ok());
        runs.extend(number.filter(|_| has_state(&path)).map(|it| (it, path)));
    }
    Ok(runs)
}

/// Links `root` into the usual roots, and returns those and all other roots that they have links to.
fn other_roots(root: &Path, usual: &[PathBuf]) -> BTreeSet<PathBuf> {
    let name = format!("{LINK}{:x}", xxh3_64(root.as_os_str().as_encoded_bytes()));
    let mut all = usual.to_vec();
    for place in usual {
        if !place.canonicalize().is_ok_and(|it| it == root) {
            // The user may have chosen another root because this one cannot be written.
            let _ = fs::create_dir_all(place)
                .and_then(|()| symlink(root, place.join(&name)))
                .and_then(|()| SystemDisk.sync_directory(place));
        }
        let entries = fs::read_dir(place).into_iter().flatten().flatten();
        all.extend(
            entries
                .filter(|it| it.file_name().to_string_lossy().starts_with(LINK))
                .map(|it| it.path()),
        );
    }
    all.iter().filter_map(|it| it.canonicalize().ok()).filter(|it| it != root).collect()
}

fn advise_place(Error(why): Error) -> Error {
    Error(format!("{why}; --save-in names another place for the saved values"))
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

fn saved(path: &Path, place: &(Range<u64>, u32)) -> io::Result<Saved> {
    let lines = zstd::decode_all(&frame(path, place)?[..])?;
    let batches = parse(&lines).map_err(io::Error::other)?;
    Ok(Saved { points: Points::of_batches(&batches), batches })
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
