//! Renames, converts and deletes stored values. `quorate rewrite` and `quorate delete --where` are shells around this module.
//!
//! A mend first surveys its values, and saves them in pieces, each with its values before and after. It then works through
//! the pieces: it writes the new values, reads them back, and deletes the old ones. An undo does the same in reverse.
//!
//! Invariants: nothing changes before all pieces are durable. Every written value comes from the files, so a piece can be
//! repeated any number of times. A value is deleted only if a read has just shown that the files have it.

// Reading order: `job` and `convert` say what becomes of a value, and `points` holds the values of a piece. `survey` fills
// the `journal`, and `checks` asks whether the cluster is ready. `apply` makes the changes, with `records` for deletions and
// `retype` for drops. `senders` looks out for live senders, and `followers` finds the continuous queries and subscriptions.
mod apply;
mod checks;
mod convert;
mod followers;
mod job;
mod journal;
mod points;
mod records;
mod retype;
mod senders;
mod survey;

use std::path::{Path, PathBuf};

use chrono::{DateTime, SecondsFormat};
use quorate_client::Client;
use quorate_protocol::{boxed, map::ClusterMap, name::shell_word};

use self::journal::{Journal, Stage, State};
pub use self::{
    convert::Scale,
    followers::{Backfill, Followers},
    job::{Change, Choices, Job, OnConflict},
    journal::Counts,
    survey::Preview,
};

const MINUTE: i64 = 60_000_000_000;

/// Why a mend does not begin or has stopped, and how to go on.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        Self(error.to_string())
    }
}

type Result<T, E = Error> = std::result::Result<T, E>;

macro_rules! stop {
    ($($text:tt)*) => { return Err($crate::mend::Error(format!($($text)*))) };
}
use stop;

/// Is told the name of each step before it begins, with the finished and the total number of values.
pub type Progress<'a> = &'a (dyn Fn(&'static str, u64, u64) + Sync);

/// One run of a [`Job`], which may span several processes.
pub struct Mend<'a> {
    client: &'a Client,
    choices: Choices,
    progress: Progress<'a>,
    journal: Journal,
    state: State,
}

/// What a finished mend or undo has not changed.
#[derive(Clone, Copy, Debug)]
pub struct Outcome {
    /// Selected values that were skipped, or have arrived since the survey.
    pub left: u64,
    /// Saved values that were not written, because they were skipped, have expired, or their place has got another value.
    pub unwritten: u64,
}

impl<'a> Mend<'a> {
    /// Continues the unfinished run of this job below the directory `root`, or else begins one. Runs below the `usual` roots count
    /// too, and those roots remember `root`.
    #[boxed]
    pub async fn open(
        client: &'a Client,
        job: Job,
        (root, usual): (&Path, &[PathBuf]),
        choices: Choices,
        progress: Progress<'a>,
    ) -> Result<Self> {
        job.check()?;
        let owner = owner(&*client.current_map(client.options().timeout).await?, &job.database)?;
        let (journal, state) = Journal::find(root, usual, State::new(owner, job), choices)?;
        Ok(Self { client, choices, progress, journal, state })
    }

    /// Opens the run in a directory, for [`Self::undo`].
    #[boxed]
    pub async fn reopen(
        client: &'a Client,
        directory: &Path,
        choices: Choices,
        progress: Progress<'a>,
    ) -> Result<Self> {
        let (journal, state) = Journal::open(directory)?;
        let database = &state.job.database;
        if state.owner != owner(&*client.current_map(client.options().timeout).await?, database)? {
            stop!(
                "this was saved from another cluster, or from an earlier database {database:?}; check --connect"
            );
        }
        if state.stage == Stage::Undone {
            stop!("this was already undone at {}", date(state.at));
        }
        Ok(Self { client, choices, progress, journal, state })
    }

    /// Whether no earlier process has begun this run.
    pub fn is_new(&self) -> bool {
        self.state.stage == Stage::New
    }

    pub fn job(&self) -> &Job {
        &self.state.job
    }

    /// The directory of the saved values.
    pub fn directory(&self) -> &Path {
        &self.journal.directory
    }

    /// The saved values, by policy and measurement.
    pub fn counts(&self) -> &[Counts] {
        &self.state.counts
    }

    /// The command line that undoes this run.
    pub fn undo_command(&self) -> String {
        undo_command(self.directory())
    }

    fn now(&self) -> i64 {
        self.client.env().clock.wall_ns().cast_signed()
    }

    async fn map(&self) -> Result<std::sync::Arc<ClusterMap>> {
        Ok(self.client.current_map(self.client.options().timeout).await?)
    }
}

/// Identifies a database among all clusters, and among all that have had its name.
fn owner(map: &ClusterMap, database: &str) -> Result<String> {
    let Some(found) = map.database_named(database) else {
        stop!("there is no database {database:?}; 'quorate db ls' lists the databases")
    };
    Ok(format!("{:x}-{}", map.cluster.0, found.id.0))
}

fn undo_command(directory: &Path) -> String {
    format!("quorate rewrite --undo {}", shell_word(&directory.to_string_lossy()))
}

fn date(ns: i64) -> String {
    DateTime::from_timestamp_nanos(ns).to_rfc3339_opts(SecondsFormat::Secs, true)
}
