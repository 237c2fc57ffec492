//! The reasons why a load cannot start, or ends before its input does.
//!
//! Invariant: a bad line or a failed batch is not an error, unless a resumable load would lose it
//! by continuing.

use std::{
    io,
    path::{Path, PathBuf},
};

use quorate_client::error::WriteError;

/// Why a load cannot start or continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An option is invalid, or does not fit the format of the input.
    #[error("{0}")]
    Options(String),
    /// The input or the state file cannot be read, or is damaged.
    #[error("cannot read {name}: {source}")]
    Read {
        /// The name of the input, or the path of the file.
        name: String,
        /// The cause.
        source: io::Error,
    },
    /// The input is ambiguous, or does not fit the options.
    #[error("{name}: {reason}")]
    Content {
        /// The name of the input.
        name: String,
        /// What is wrong, and which option corrects it.
        reason: String,
    },
    /// The rejects file or the state file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The output of a dry run cannot be written.
    #[error("cannot write the output: {0}")]
    Output(#[source] io::Error),
    /// The lock file beside the state file cannot be created or locked.
    #[error("cannot lock {} with a .lock file in the same directory: {source}", path.display())]
    Lock {
        /// The state file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Another load is using this state file.
    #[error("{} is in use by another load", .0.display())]
    StateInUse(PathBuf),
    /// The state file belongs to a load with another input or other options.
    #[error(
        "{} is the state file of a load of {input} into {database}, but {reason}",
        path.display()
    )]
    StateMismatch {
        /// The state file.
        path: PathBuf,
        /// What differs.
        reason: String,
        /// The input that the state file names.
        input: String,
        /// The database that the state file names.
        database: String,
    },
    /// The database does not exist.
    #[error("database {0:?} not found")]
    DatabaseNotFound(String),
    /// The database or a policy cannot be created.
    #[error("--create failed: {0}")]
    Create(#[source] Box<quorate_influxql::Error>),
    /// The client cannot find out whether the database exists.
    #[error(transparent)]
    Client(Box<quorate_client::Error>),
    /// A load with a state file stopped at a batch that may succeed later.
    #[error("stopped before line {line}: {source}")]
    Stopped {
        /// The line at which the load will resume.
        line: usize,
        /// The last failure of the batch.
        source: WriteError,
    },
    /// The load was interrupted, and the batches in flight got their answers.
    #[error("interrupted before line {line}")]
    Interrupted {
        /// The first line that was not sent.
        line: usize,
    },
    /// The load was interrupted while it waited for its last answers. Those batches may or may not
    /// be stored.
    #[error("interrupted twice: some batches are still unacknowledged")]
    Abandoned,
    /// A thread for reading the input cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
    /// The task that wrote a batch panicked, or its runtime shut down.
    #[error(transparent)]
    Task(tokio::task::JoinError),
}

impl Error {
    /// What the user can do about this error, with one remedy in each entry. A wrapped error of the
    /// client has [its own](quorate_client::Error::advice), and the texts of [`Self::Options`] and
    /// [`Self::Content`] name the option that corrects them.
    #[must_use]
    pub fn advice(&self) -> Vec<String> {
        let advice: &[&str] = match self {
            Self::StateInUse(_) => &["wait for the other load, or give another --state"],
            Self::StateMismatch { .. } => {
                &["repeat that load's command line, or choose another --state"]
            }
            Self::DatabaseNotFound(_) => &["create the database before the load"],
            _ => &[],
        };
        advice.iter().copied().map(str::to_owned).collect()
    }

    pub(crate) fn read(path: &Path, source: io::Error) -> Self {
        Self::Read { name: path.display().to_string(), source }
    }

    pub(crate) fn write(path: &Path, source: io::Error) -> Self {
        Self::Write { path: path.to_owned(), source }
    }
}
