//! Why a command failed, and its exit code.
//!
//! Invariant: an error is one line that says what to do next, which [`with_help_lines`] lays out
//! when it is printed. A reader that closes our standard output has seen enough, so that is not an
//! error.

mod help;

use std::{fmt, io};

use quorate_backup::Error as BackupError;
use quorate_client::Error;
use quorate_loader::{Error as LoaderError, LoadError};
use quorate_protocol::code::Code;

pub use self::help::{with_help_lines, without_help};

/// The reason why a command did not do everything that it was asked to do.
#[derive(Debug)]
pub enum Fail {
    /// The command line makes no sense: exit code 2.
    Usage(String),
    /// Something was rejected or failed: exit code 1.
    Failed(String),
    /// Like [`Fail::Failed`], but the command has printed its own explanation already.
    Told,
    /// Nobody reads standard output any more: exit code 0.
    Closed,
}

impl Fail {
    /// A failure with this message.
    pub fn failed(text: impl fmt::Display) -> Self {
        Self::Failed(text.to_string())
    }

    /// A mistake on the command line.
    pub fn usage(text: impl fmt::Display) -> Self {
        Self::Usage(text.to_string())
    }

    /// The failure for a path with InfluxDB's own files or Parquet, if it has those.
    pub fn foreign(path: &std::path::Path) -> Option<Self> {
        let advice = quorate_loader::foreign::recognise(path)?;
        Some(Self::Failed(format!("{}: {advice}", path.display())))
    }

    /// Standard output could not be written.
    pub fn output(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            Self::Closed
        } else {
            Self::Failed(format!("cannot write to standard output: {error}"))
        }
    }
}

impl From<Error> for Fail {
    fn from(error: Error) -> Self {
        let advice = match &error {
            // The text of this error includes its own advice.
            Error::Unreachable { .. } => None,
            _ if error.blocked().is_some() => None,
            Error::ReadLevel { code: Code::Busy, .. } => Some("try again in a moment"),
            Error::ReadLevel { required: 2.., .. } => Some(
                "see 'quorate status'; --consistency one reads a single replica, which may lack points",
            ),
            Error::ReadLevel { .. } => Some("see 'quorate status'"),
            Error::Refused { code: Code::Unavailable, detail }
                if detail.contains("--consistency") =>
            {
                Some("see 'quorate status'")
            }
            other => advice(other.code()),
        };
        Self::Failed(with_advice(&error.to_string(), advice))
    }
}

impl From<BackupError> for Fail {
    fn from(error: BackupError) -> Self {
        match error {
            // The usual advice for a read names --consistency, which these commands do not have.
            BackupError::Cluster(error) if error.retryable() => Self::Failed(with_advice(
                &error.to_string(),
                Some("see 'quorate status', and run the same command again to continue"),
            )),
            BackupError::Cluster(error @ Error::ReadLevel { .. }) => Self::failed(error),
            BackupError::Cluster(error) => error.into(),
            BackupError::NoBackup(ref path) => {
                Self::foreign(path).unwrap_or_else(|| Self::failed(&error))
            }
            other => Self::failed(other),
        }
    }
}

impl From<LoaderError> for Fail {
    fn from(error: LoaderError) -> Self {
        match error {
            LoaderError::Options(text) => Self::Usage(text),
            LoaderError::Output(error) => Self::output(error),
            LoaderError::Client(error) => (*error).into(),
            other => Self::failed(other),
        }
    }
}

impl From<LoadError> for Fail {
    /// Adds how far the load came, or how to continue it.
    fn from(LoadError { cause, report, .. }: LoadError) -> Self {
        let advice = match cause {
            LoaderError::Content { .. } if report.tally.points == 0 => return cause.into(),
            LoaderError::Read { ref source, .. } if source.kind() == io::ErrorKind::Unsupported => {
                return cause.into();
            }
            LoaderError::Content { .. } | LoaderError::Read { .. } => {
                &format!("the lines before line {} were read and sent", report.next_line)
            }
            LoaderError::Interrupted { .. } if report.state.is_none() => {
                "with --state FILE, a load can continue where it was interrupted"
            }
            LoaderError::Interrupted { .. } | LoaderError::Stopped { .. } => {
                "run the same command again to continue from there"
            }
            _ => return cause.into(),
        };
        Self::failed(format!("{cause}; {advice}"))
    }
}

/// Puts the text on one line, and appends the advice if there is any.
pub fn with_advice(text: &str, advice: Option<&str>) -> String {
    let text = text.replace(['\n', '\r'], " ");
    match advice {
        Some(advice) => format!("{text}; {advice}"),
        None => text,
    }
}

/// The next step that a user can take after an error with this code.
pub fn advice(code: Code) -> Option<&'static str> {
    Some(match code {
        Code::DatabaseNotFound => {
            "'quorate db ls' lists databases, 'quorate db create NAME' makes one"
        }
        Code::PolicyNotFound => "'quorate rp ls DB' lists the database's policies",
        Code::Unavailable => {
            "see 'quorate status'; a lower --consistency needs fewer owners to be up"
        }
        Code::NoLeader => {
            "more than half of the nodes must be up to change metadata; see 'quorate status'"
        }
        Code::DeadlineExceeded | Code::NotReady | Code::ShuttingDown => {
            "see 'quorate status' and try again"
        }
        Code::TypeConflict => "'quorate schema DB' shows the types of the fields",
        Code::SeriesLimit => {
            "'quorate usage' shows which tags make the series; use fewer tag values, or raise max_series_per_database in [shard] on the nodes"
        }
        Code::ClockSkew => "set this machine's clock",
        Code::Poisoned | Code::Io | Code::DiskFull => "look at that node's log and disk",
        _ => return None,
    })
}
