//! Finds the saved runs of this user and machine, and checks whether a later run has changed the
//! values of an earlier run.
//!
//! A *run* is one `quorate rewrite` or `quorate delete --where`. It saves its values in chunks,
//! called *pieces*, in a directory `mend-N` below a *root* directory.
//!
//! Invariant: a root directory is linked into the usual roots before a run is saved in it, so every
//! command sees the same runs.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_segment::disk::{self, Disk, SystemDisk};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    Error, Mend, Result, date,
    journal::{SavedRunFiles, failed, suggest_save_in},
    points::{PointSet, PointSetSummary},
    state::{RewritePiece, RewriteStage, RewriteState},
    undo_command,
};

/// The prefix of the name of a symbolic link to another root.
const LINK_PREFIX: &str = "elsewhere-";

/// The directories below which runs are saved.
#[derive(Clone, Debug)]
pub struct Roots {
    /// The root for a new run.
    pub chosen: PathBuf,
    /// The roots that every command searches. Each gets a link to the chosen root.
    pub usual: Vec<PathBuf>,
}

impl Roots {
    /// Creates the chosen root, links it into the usual ones, and returns its canonical path.
    pub(super) fn prepare(&self) -> Result<PathBuf> {
        let root = fs::create_dir_all(&self.chosen).and_then(|()| self.chosen.canonicalize());
        let root = root.map_err(failed("write", &self.chosen)).map_err(suggest_save_in)?;
        let name = format!("{LINK_PREFIX}{:x}", xxh3_64(root.as_os_str().as_encoded_bytes()));
        for place in &self.usual {
            if !place.canonicalize().is_ok_and(|place| place == root) {
                // Errors are ignored, because the user may have chosen another root for the very
                // reason that this root is not writable.
                let _ = fs::create_dir_all(place)
                    .and_then(|()| symlink(&root, place.join(&name)))
                    .and_then(|()| SystemDisk.sync_directory(place));
            }
        }
        Ok(root)
    }
}

/// A run that an earlier process has saved.
pub(super) struct SavedRun {
    pub(super) files: SavedRunFiles,
    pub(super) state: RewriteState,
}

impl SavedRun {
    pub(super) fn undo_command(&self) -> String {
        undo_command(&self.files.directory)
    }
}

/// Lists the runs below `root` and all other known roots, in the order in which they began. Fails
/// if a run below `root` is unreadable.
pub(super) fn list(root: &Path, usual: &[PathBuf]) -> Result<Vec<Arc<SavedRun>>> {
    let mut own = Vec::new();
    for files in directories(root).map_err(failed("read", root))? {
        own.push(SavedRun { state: files.state()?, files });
    }
    let mut others = known_roots(usual);
    others.remove(root);
    Ok(in_order(own.into_iter().chain(readable(&others))))
}

/// Lists the readable runs beside `directory` and below all known roots, in the order in which they
/// began.
pub(super) fn list_beside(directory: &Path, usual: &[PathBuf]) -> Vec<Arc<SavedRun>> {
    let mut roots = known_roots(usual);
    roots.insert(disk::directory_of(directory).to_owned());
    in_order(readable(&roots).filter(|run| run.files.directory != directory))
}

/// The directory for a new run below `root`.
pub(super) fn next_directory(root: &Path, runs: &[Arc<SavedRun>]) -> PathBuf {
    let directories = runs.iter().map(|run| run.files.directory.as_path());
    let last = directories.filter(|path| path.parent() == Some(root)).filter_map(number).max();
    root.join(format!("mend-{}", last.unwrap_or(0) + 1))
}

/// Returns the N of a directory that is named `mend-N`.
fn number(directory: &Path) -> Option<u32> {
    directory.file_name()?.to_str()?.strip_prefix("mend-")?.parse().ok()
}

fn in_order(runs: impl Iterator<Item = SavedRun>) -> Vec<Arc<SavedRun>> {
    let mut runs: Vec<Arc<SavedRun>> = runs.map(Arc::new).collect();
    runs.sort_by_key(|run| (run.state.ordering_time(), number(&run.files.directory)));
    runs
}

fn readable(roots: &BTreeSet<PathBuf>) -> impl Iterator<Item = SavedRun> {
    let all = roots.iter().flat_map(|root| directories(root).unwrap_or_default());
    all.filter_map(|files| Some(SavedRun { state: files.state().ok()?, files }))
}

/// Lists the directories of runs below `root` that have a state file.
fn directories(root: &Path) -> io::Result<Vec<SavedRunFiles>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(root)? {
        let files = SavedRunFiles { directory: entry?.path() };
        if number(&files.directory).is_some() && files.has_state() {
            all.push(files);
        }
    }
    Ok(all)
}

/// The usual roots, and all roots that they have links to.
fn known_roots(usual: &[PathBuf]) -> BTreeSet<PathBuf> {
    let entries = usual.iter().filter_map(|place| fs::read_dir(place).ok()).flatten().flatten();
    let links =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(LINK_PREFIX));
    let all = usual.iter().cloned().chain(links.map(|entry| entry.path()));
    all.filter_map(|root| root.canonicalize().ok()).collect()
}

/// Values that a piece has removed from one policy, or written to it.
struct ChangedValues {
    policy: String,
    points: PointSet,
}

fn changes(
    files: &SavedRunFiles,
    state: &RewriteState,
    piece: &RewritePiece,
) -> Result<Vec<ChangedValues>> {
    let saved = files.load(piece)?;
    let target = state.job.target_policy(&piece.policy).to_owned();
    Ok(vec![
        ChangedValues { policy: piece.policy.clone(), points: saved.before.points },
        ChangedValues { policy: target, points: saved.after.points },
    ])
}

fn outline(changes: &[ChangedValues]) -> PointSetSummary {
    let mut outline = PointSetSummary::default();
    for changed in changes {
        outline.add(&changed.policy, &changed.points);
    }
    outline
}

/// Finds a value of `own` whose policy, series, field and time also occur in `theirs`, and formats
/// it as a line.
fn shared_value(own: &[ChangedValues], theirs: &[ChangedValues]) -> Option<String> {
    own.iter().find_map(|own| {
        let mut near = theirs.iter().filter(|theirs| theirs.policy == own.policy);
        near.find_map(|theirs| own.points.select(&theirs.points, |_, at| at.is_some()).example())
    })
}

/// Whether two runs have a measurement of a policy in common, by their states alone.
fn may_share_values(one: &RewriteState, other: &RewriteState) -> bool {
    fn measurements(state: &RewriteState) -> BTreeSet<(&str, &str)> {
        let mut all = BTreeSet::new();
        for counts in &state.counts {
            let policy = state.job.target_policy(&counts.policy);
            all.insert((policy, state.job.target_measurement(&counts.measurement)));
            all.insert((counts.policy.as_str(), counts.measurement.as_str()));
        }
        all
    }
    one.owner == other.owner && !measurements(one).is_disjoint(&measurements(other))
}

impl Mend<'_> {
    /// Whether `run` began after this run. Below one root, the numbers of the directories decide,
    /// so clock changes do not matter.
    fn precedes(&self, run: &SavedRun) -> bool {
        let theirs = &run.files.directory;
        match number(self.directory()).filter(|_| self.directory().parent() == theirs.parent()) {
            Some(own) => number(theirs) > Some(own),
            None => run.state.ordering_time() > self.state.ordering_time(),
        }
    }

    /// Fails if a later run, which is not undone, has changed any value of this run. The error
    /// names the latest such run.
    pub(super) fn check_no_later_run(&self) -> Result<()> {
        let is_suspect = |run: &&Arc<SavedRun>| {
            run.state.stage != RewriteStage::Undone
                && self.precedes(run)
                && may_share_values(&self.state, &run.state)
        };
        let later: Vec<&Arc<SavedRun>> = self.others.iter().filter(is_suspect).collect();
        if later.is_empty() {
            return Ok(());
        }

        // An outline summarises the series and times of a piece. Two pieces are compared value by
        // value only if their outlines meet.
        let own_changes = |piece| changes(&self.journal.files, &self.state, piece);
        let mut outlines = Vec::new();
        for piece in self.state.begun_pieces() {
            outlines.push((piece, outline(&own_changes(piece)?)));
        }

        for run in later.into_iter().rev() {
            for their_piece in run.state.begun_pieces() {
                let theirs = changes(&run.files, &run.state, their_piece)?;
                let bounds = outline(&theirs);
                for (piece, _) in outlines.iter().filter(|(_, own)| own.meets(&bounds)) {
                    if let Some(line) = shared_value(&own_changes(piece)?, &theirs) {
                        return Err(Error::new(format!(
                            "a later command, at {}, has changed the same values, such as {line}",
                            date(run.state.ordering_time())
                        ))
                        .help(format!("undo it first, with '{}'", run.undo_command())));
                    }
                }
            }
        }
        Ok(())
    }
}
