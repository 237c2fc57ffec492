//! The reasons why an import cannot start or continue.
//!
//! Invariant: no error contains a password, or a URL as the user typed it.

use std::{fmt, io, path::PathBuf};

use quorate_client::error::{Code, WriteError};

use crate::quoting::quote;

/// Something in InfluxDB that cannot be copied as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// What is wrong, and where.
    pub text: String,
    /// The solution, in terms of the flags of `quorate import influx`. Problems of one kind have
    /// the same remedy.
    pub remedy: &'static str,
}

/// Why an import cannot start or continue.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL or an option is invalid.
    #[error("{0}")]
    Options(String),
    /// The check has found things that cannot be copied as they are. Nothing was changed.
    #[error("nothing was copied, because the check has found problems")]
    Problems(Vec<Problem>),
    /// InfluxDB cannot be reached, is overloaded, or broke off an answer.
    #[error("no complete answer from InfluxDB: {0}")]
    Connection(String),
    /// InfluxDB wants other credentials.
    #[error("InfluxDB denies access: {0}")]
    Denied(String),
    /// InfluxDB answered a statement with an error.
    #[error("InfluxDB refuses a query: {0}")]
    Statement(String),
    /// The server does not answer as InfluxDB 1.4 or later does.
    #[error("{0}")]
    Unexpected(String),
    /// InfluxDB has no database of the chosen name that the user may read.
    #[error("InfluxDB shows no database {name:?} (it shows {})", listed(known))]
    DatabaseNotFound {
        /// The chosen name.
        name: String,
        /// The databases that InfluxDB shows.
        known: Vec<String>,
    },
    /// A field got another type in InfluxDB after the check.
    #[error("{0} changed its type in InfluxDB during the import")]
    TypeChanged(String),
    /// The cluster cannot hold all measurements or fields. No point was copied.
    #[error("{0}")]
    Limit(String),
    /// The state file cannot be read or written.
    #[error("cannot use the state file {}: {source}", path.display())]
    State {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// InfluxDB's files cannot be read, are in use, or have changed during the import.
    #[error(transparent)]
    Files(#[from] quorate_influx_files::Error),
    /// A call to the cluster failed.
    #[error(transparent)]
    Client(Box<quorate_client::Error>),
    /// The cluster did not store a batch.
    #[error("Quorate did not store a batch: {0}")]
    Write(#[from] WriteError),
    /// A task of the import panicked, or its runtime shut down.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        Self::Client(Box::new(error))
    }
}

fn listed(names: &[String]) -> String {
    if names.is_empty() {
        return "none".to_owned();
    }
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}

impl Error {
    /// What the user can do about this error, with one remedy in each entry. A wrapped error of the
    /// client has [its own](quorate_client::Error::advice), each [`Problem`] has its remedy, and
    /// the text of [`Self::Options`] names the option that corrects it.
    #[must_use]
    pub fn advice(&self) -> Vec<String> {
        let advice = match self {
            Self::Denied(_) => {
                "set INFLUX_USERNAME and INFLUX_PASSWORD to a user who may read the databases"
            }
            Self::Statement(_) => {
                "raise InfluxDB's limit if the error names one, or leave the measurement out with \
                 --exclude"
            }
            Self::Unexpected(_) => {
                "the URL must be that of the HTTP API of InfluxDB 1.4 or a later 1.x, such as \
                 http://localhost:8086"
            }
            Self::TypeChanged(_) => "run the import again",
            Self::Limit(_) => "--exclude MEASUREMENT leaves a measurement out",
            Self::State { .. } => "choose another file with --state",
            Self::Files(error) => return error.advice(),
            _ => return Vec::new(),
        };
        vec![advice.to_owned()]
    }

    /// Adds the measurement to an error of InfluxDB about one of its queries.
    pub(crate) fn reading(self, database: &str, source: impl fmt::Display) -> Self {
        let reading = format!("reading {}.{source}", quote(database));
        match self {
            Self::Statement(message) => Self::Statement(format!("{message} ({reading})")),
            Self::Connection(why) => Self::Connection(format!("{why} ({reading})")),
            Self::Unexpected(why) => Self::Unexpected(format!("{why} ({reading})")),
            other => other,
        }
    }

    /// Whether the server does not implement the statement, as is the case for some statements in
    /// InfluxDB 2.
    pub(crate) fn is_not_implemented(&self) -> bool {
        matches!(self, Self::Statement(message) if message.contains("not implemented"))
    }

    /// Whether a write failed because a deletion with a later version covers it.
    pub(crate) fn is_deleted(&self) -> bool {
        matches!(self, Self::Write(error) if error.failed.iter().any(|rows| rows.code == Code::Deleted))
    }

    /// An answer that does not have the form that InfluxDB gives it.
    pub(crate) fn malformed() -> Self {
        Self::Unexpected("the server's answer is malformed".to_owned())
    }
}
