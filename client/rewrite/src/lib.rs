//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! Renames, converts and deletes stored values. Such a rewrite is called a *mend* here.
//! `quorate rewrite` and `quorate delete --where` are thin wrappers around this crate.
//!
//! A mend works like an undo/redo log. It first surveys the selected values, and saves them to
//! files in pieces, each with its old and new values. It then applies the pieces by one of three
//! procedures: it moves the values, overwrites them, or drops their field and loads it again. Each
//! procedure has its own undo.
//!
//! Invariants: nothing changes before all pieces are durable. Every written value comes from the
//! files, so applying a piece is idempotent. A value is deleted only if a read has just shown that
//! the files have it.

// Reading order:
// - `job` and `convert` say how a value changes. `points` holds the values of a piece, and `side`
//   reads them from the cluster.
// - `state` and `journal` store the directory of a run. `runs` finds the other runs, and `repeat`
//   decides whether they allow a command.
// - `survey` reads the pieces, `plan` computes their new values, and `preview` lists the obstacles.
//   They ask `checks` about the cluster, `senders` about live senders, `scaled` and `recomputed`
//   about earlier scalings, and `metrics` about Prometheus and OTLP.
// - `apply` runs one of the procedures `relocate`, `overwrite` and `retype`. Those write with
//   `transfer`, and delete with `records`.
// - `followers` finds the affected continuous queries, and `impact` their affected results.
//   `compare` pairs those results with what their points give: for `matching` before a change, and
//   for `correction` after it. `kept` names the results that stay, and `deferred` stores those
//   that had to wait for the conversion of their field.
// - `backfill` makes a run of `quorate cq backfill --overwrite`, and `evidence` decides what it
//   may prune.
// - `follow_up` finds the values that senders have written after a scaling. `selectors` builds the
//   `--tag` options for some series, and `windows` is a set of times.
mod apply;
mod backfill;
mod checks;
mod compare;
mod convert;
mod correction;
mod deferred;
mod error;
mod evidence;
mod feeders;
mod follow_up;
mod followers;
mod impact;
mod job;
mod journal;
mod kept;
mod matching;
mod metrics;
mod overwrite;
mod pairs;
mod plan;
mod points;
mod preview;
mod recomputed;
mod records;
mod relocate;
mod repeat;
mod retype;
mod runs;
mod scaled;
mod selectors;
mod senders;
mod side;
mod state;
mod survey;
mod transfer;
mod windows;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_client::Client;
use quorate_protocol::{boxed, map::ClusterMap, shell};

pub use self::{
    backfill::{Backfill, Overwritten},
    convert::Scale,
    error::Error,
    follow_up::Rerun,
    followers::Followers,
    job::{Change, Choices, Job, OnConflict},
    kept::{Conversion, QueryReport, Remark},
    preview::{Example, Preview},
    runs::Roots,
    state::Counts,
};
use self::{
    journal::RewriteJournal,
    matching::QueryPlan,
    repeat::RepetitionVerdict,
    runs::SavedRun,
    state::{RewriteStage, RewriteState},
};

const SECOND: i64 = 1_000_000_000;
const MINUTE: i64 = 60 * SECOND;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(250);

type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns from the function with an `Error` that has this formatted message.
macro_rules! stop {
    ($($text:tt)*) => { return Err($crate::Error::new(format!($($text)*))) };
}
use stop;

/// A callback that receives the name of each step before it begins, with the finished and the total
/// number of values.
pub type Progress<'a> = &'a (dyn Fn(&'static str, u64, u64) + Sync);

/// One run of a [`Job`], which may span several processes.
pub struct Mend<'a> {
    client: &'a Client,
    choices: Choices,
    progress: Progress<'a>,
    journal: RewriteJournal,
    state: RewriteState,
    /// Whether an earlier process has begun this run.
    is_resumed: bool,
    /// All other saved runs, of any database, in the order in which they began.
    others: Vec<Arc<SavedRun>>,
    /// The reason why the other runs forbid this run. Only a dry run continues despite such a
    /// reason.
    refusal: Option<Error>,
    /// What happens to the results of continuous queries, once that is decided.
    plans: Option<Arc<[QueryPlan]>>,
}

/// The result of a finished mend or undo: the values that it has not changed, and the commands to
/// run next.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Selected values that were skipped, or have arrived since the survey.
    pub left: u64,
    /// Saved values that were not written, because they were skipped or have expired, or because
    /// another value is now stored at their series and time.
    pub unwritten: u64,
    /// What remains to be done.
    pub advice: Advice,
}

/// The effect of a mend on continuous queries, and the commands that complete it.
#[derive(Clone, Debug, Default)]
pub struct Advice {
    /// The repetitions that cover values which arrived later.
    pub reruns: Vec<Rerun>,
    /// The fields of results that need another type.
    pub conversions: Vec<Conversion>,
    /// Each query comes after those that feed it.
    pub results: Vec<QueryReport>,
}

impl<'a> Mend<'a> {
    /// Continues the unfinished run of this job, or else begins one.
    #[boxed]
    pub async fn open(
        client: &'a Client,
        job: Job,
        roots: &Roots,
        choices: Choices,
        progress: Progress<'a>,
    ) -> Result<Self> {
        job.check()?;
        let owner = owner(&*client.current_map(client.options().timeout).await?, &job.database)?;

        let root = roots.prepare()?;

        let lock = loop {
            match journal::try_lock(&root)? {
                Some(lock) => break lock,
                None if job.backfill.is_none() => return Err(journal::in_use(&root)),
                // Scripts run backfills side by side, so those wait for their turn.
                None => progress("waiting for another command to finish saving values", 0, 100),
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        };
        let others = runs::list(&root, &roots.usual)?;

        let state = RewriteState::new(owner, job, choices);
        let refusal = match repeat::decide(&others, &state, choices) {
            RepetitionVerdict::Begin => None,
            RepetitionVerdict::Refuse(why) if choices.dry_run => Some(why),
            RepetitionVerdict::Refuse(why) => return Err(why),
            RepetitionVerdict::Continue(directory) => {
                drop(lock);
                let mend = Self::resume(client, &directory, others, choices, progress)?;
                // Another process may have continued the run while no lock was held.
                if mend.state.stage != RewriteStage::Applying {
                    return Err(Error::new(format!(
                        "another command has just used {}",
                        directory.display()
                    ))
                    .help("run the command again"));
                }
                return Ok(mend);
            }
        };

        let journal = RewriteJournal::create(runs::next_directory(&root, &others), lock);
        Ok(Self {
            client,
            choices,
            progress,
            journal,
            state,
            is_resumed: false,
            others,
            refusal,
            plans: None,
        })
    }

    /// Opens the run in a directory, for [`Self::undo`]. It looks for later runs beside that
    /// directory, and below the `usual` roots.
    #[boxed]
    pub async fn reopen(
        client: &'a Client,
        directory: &Path,
        usual: &[PathBuf],
        choices: Choices,
        progress: Progress<'a>,
    ) -> Result<Self> {
        let mut mend = Self::resume(client, directory, Vec::new(), choices, progress)?;
        let database = &mend.job().database;
        if mend.state.owner != owner(&*mend.map().await?, database)? {
            return Err(Error::new(format!(
                "these values were saved from another cluster, or from an earlier database \
                 {database:?}"
            ))
            .help("check --connect"));
        }
        if mend.state.stage == RewriteStage::Undone {
            stop!("this run was already undone at {}", date(mend.state.at));
        }
        mend.others = runs::list_beside(mend.directory(), usual);
        Ok(mend)
    }

    fn resume(
        client: &'a Client,
        directory: &Path,
        mut others: Vec<Arc<SavedRun>>,
        choices: Choices,
        progress: Progress<'a>,
    ) -> Result<Self> {
        let journal = RewriteJournal::open(directory)?;
        let state = journal.files.state()?;
        others.retain(|run| run.files.directory != journal.files.directory);
        Ok(Self {
            client,
            choices,
            progress,
            journal,
            state,
            is_resumed: true,
            others,
            refusal: None,
            plans: None,
        })
    }

    /// Whether no earlier process has begun this run.
    pub fn is_new(&self) -> bool {
        !self.is_resumed
    }

    /// The job that this run carries out.
    pub fn job(&self) -> &Job {
        &self.state.job
    }

    /// The directory of the saved values.
    pub fn directory(&self) -> &Path {
        &self.journal.files.directory
    }

    /// The saved values, by policy and measurement.
    pub fn counts(&self) -> &[Counts] {
        &self.state.counts
    }

    /// Whether the run has nothing to change or to undo.
    pub fn is_empty(&self) -> bool {
        self.state.counts.is_empty() && self.state.results.is_empty()
    }

    /// The command line that undoes this run.
    pub fn undo_command(&self) -> String {
        undo_command(self.directory())
    }

    fn now(&self) -> i64 {
        self.client.env().clock.wall_ns().cast_signed()
    }

    async fn cluster_time(&self) -> Result<i64> {
        Ok(self.client.admin().definitions().await?.now_ns.cast_signed())
    }

    async fn map(&self) -> Result<Arc<ClusterMap>> {
        Ok(self.client.current_map(self.client.options().timeout).await?)
    }
}

/// Returns an id that distinguishes a database from those of other clusters, and from earlier
/// databases of the same name.
fn owner(map: &ClusterMap, database: &str) -> Result<String> {
    let Some(found) = map.database_named(database) else {
        return Err(Error::new(format!("there is no database {database:?}"))
            .help("'quorate db ls' lists the databases"));
    };
    Ok(format!("{:x}-{}", map.cluster.0, found.id.0))
}

fn undo_command(directory: &Path) -> String {
    format!("quorate rewrite {}", shell::option("--undo", &directory.to_string_lossy()))
}

fn date(ns: i64) -> String {
    quorate_influxql::dates::format_second(ns)
}

/// Returns the intersection of two time ranges, which may be empty.
fn overlap(one: &Range<i64>, other: &Range<i64>) -> Range<i64> {
    one.start.max(other.start)..one.end.min(other.end)
}
