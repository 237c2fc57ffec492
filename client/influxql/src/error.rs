//! The errors with which a statement can fail.
//!
//! Invariant: the text of an error is safe to show to the author of the statement. Where clients of
//! InfluxDB match on a text, such as `database not found`, the text begins with the same words.

use std::fmt;

use quorate_client::error::{Advice, Blocked, Code, Explanation, RowError, WriteError};

use crate::{syntax::ParseError, written::Written};

/// Why a statement has failed. Rows that came before the error are correct, but incomplete. `?`
/// converts this into the client's [`Error`](quorate_client::Error). `{}` prints the facts, and
/// `{:#}` adds the [advice](Self::advice).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The statement has no meaning, or uses something that is not supported.
    #[error("{0}")]
    Statement(String),
    /// Neither the statement nor its request names a database.
    #[error("database name required")]
    NoDatabase,
    /// The database does not exist.
    #[error("database not found: {0}")]
    DatabaseNotFound(String),
    /// The retention policy does not exist.
    #[error("retention policy not found: {0}")]
    PolicyNotFound(String),
    /// The statement needs more than one of the [`Limits`](crate::Limits) allows.
    #[error(fmt = write_limit)]
    Limit {
        /// Which limit it is.
        limit: Limit,
        /// The value of its setting.
        most: u64,
    },
    /// The cluster could not be read, or has refused a change.
    #[error(transparent)]
    Cluster(#[from] quorate_client::Error),
    /// The cluster has not stored what `INTO` wrote.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// This many points of one batch of `INTO` were too old for the target's retention policy.
    #[error(fmt = write_beyond_retention)]
    BeyondRetention(usize),
    /// The task that ran the statement has ended before the statement did.
    #[error(fmt = write_interrupted)]
    Interrupted,
    /// A row of the answer does not fit the type that it is read as.
    #[error(transparent)]
    Row(#[from] RowError),
    /// A `SELECT INTO` has failed after it has written rows, or may have. After any other error, it
    /// has written none.
    #[error(fmt = write_unfinished)]
    #[non_exhaustive]
    Unfinished {
        /// Why it has failed.
        cause: Box<Self>,
        /// What it has written.
        written: Written,
    },
    /// The retention policy that a statement creates exists with other settings.
    #[error("{0}")]
    PolicyConflict(String),
}

const LIMIT_TIME_RANGE: &str = "limit the statement's time range to the target policy's retention";
const SEND_AGAIN: &str = "send it again";

fn write_limit(limit: &Limit, most: &u64, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let facts = format!("{} (limit {} = {most})", limit.cause(), limit.setting());
    write_advised(f, &facts, limit.advice())
}

fn write_beyond_retention(points: &usize, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let facts = format!(
        "partial write: points beyond retention policy dropped={points}; INTO has stopped there"
    );
    write_advised(f, &facts, remedy(LIMIT_TIME_RANGE))
}

fn write_interrupted(f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write_advised(f, "the query was interrupted, so its answer is incomplete", remedy(SEND_AGAIN))
}

fn write_unfinished(cause: &Error, written: &Written, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    write_advised(f, &format!("{cause}; {written}"), unfinished_advice(cause, written))
}

/// Writes the facts, and for `{:#}` also the advice.
fn write_advised(f: &mut fmt::Formatter<'_>, facts: &str, advice: Vec<Advice>) -> fmt::Result {
    fmt::Display::fmt(&Explanation::new(facts).advise(advice), f)
}

fn remedy(text: &str) -> Vec<Advice> {
    vec![Advice::Other(text.to_owned())]
}

fn unfinished_advice(cause: &Error, written: &Written) -> Vec<Advice> {
    if !written.reads_target {
        return cause.advice();
    }

    // The advice of the cause is left out, because following it means running the statement again.
    remedy(
        "find those rows first, and change the others with 'quorate rewrite', which is safe to \
         repeat",
    )
}

impl From<ParseError> for Error {
    fn from(error: ParseError) -> Self {
        Self::Statement(format!("error parsing query: {error}"))
    }
}

impl From<ParseError> for quorate_client::Error {
    fn from(error: ParseError) -> Self {
        Error::from(error).into()
    }
}

impl From<Error> for quorate_client::Error {
    /// Keeps the advice, and whether the error is retryable.
    fn from(error: Error) -> Self {
        let code = error.code();
        let why = match error {
            Error::Cluster(error) => return error,
            Error::Write(error) => return error.into(),
            Error::Row(error) => return error.into(),
            Error::DatabaseNotFound(name) | Error::PolicyNotFound(name) => name.into(),
            other => Explanation {
                facts: other.to_string(),
                advice: other.advice(),
                blocked: other.blocked(),
            },
        };
        Self::refused(code, why)
    }
}

impl Error {
    /// An error in the statement itself.
    pub fn statement(text: impl Into<String>) -> Self {
        Self::Statement(text.into())
    }

    /// The cause of [`Self::Unfinished`], and otherwise the error itself.
    #[must_use]
    pub fn reason(&self) -> &Self {
        if let Self::Unfinished { cause, .. } = self { cause } else { self }
    }

    /// The code of the client's error into which this one converts.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::Cluster(error) => error.code(),
            Self::Write(error) => error.code(),
            Self::DatabaseNotFound(_) => Code::DatabaseNotFound,
            Self::PolicyNotFound(_) => Code::PolicyNotFound,
            Self::PolicyConflict(_) => Code::AlreadyExists,
            Self::Limit { .. } if self.retryable() => Code::Busy,
            Self::Limit { .. } => Code::LimitExceeded,
            Self::Interrupted => Code::Cancelled,
            Self::Unfinished { written, .. } if written.reads_target => Code::Invalid,
            Self::Unfinished { cause, .. } => cause.code(),
            Self::Statement(_) | Self::NoDatabase | Self::BeyondRetention(_) | Self::Row(_) => {
                Code::Invalid
            }
        }
    }

    /// Whether the statement failed because other queries hold the memory that it needs.
    pub(crate) const fn is_crowded(&self) -> bool {
        matches!(self, Self::Limit { limit: Limit::TotalMemory, .. })
    }

    /// Whether the same statement may succeed later, and is safe to repeat.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            Self::Statement(_) | Self::NoDatabase | Self::BeyondRetention(_) => false,
            Self::DatabaseNotFound(_) | Self::PolicyNotFound(_) | Self::Row(_) => false,
            Self::PolicyConflict(_) => false,
            Self::Limit { limit, .. } => {
                matches!(limit, Limit::TotalMemory | Limit::Running | Limit::Waiting)
            }
            Self::Cluster(error) => error.retryable() && error.code() != Code::DatabaseNotFound,
            Self::Write(error) => error.retryable(),
            Self::Interrupted => true,
            Self::Unfinished { cause, written } => !written.reads_target && cause.retryable(),
        }
    }

    /// What may remedy the failure. The list is empty for an error in the statement itself, whose
    /// text shows how to write it.
    #[must_use]
    pub fn advice(&self) -> Vec<Advice> {
        match self {
            Self::Limit { limit, .. } => limit.advice(),
            Self::Cluster(error) => error.advice(),
            Self::Write(error) => error.advice(),
            Self::Row(error) => error.advice(),
            Self::BeyondRetention(_) => remedy(LIMIT_TIME_RANGE),
            Self::Interrupted => remedy(SEND_AGAIN),
            Self::Unfinished { cause, written } => unfinished_advice(cause, written),
            _ => Vec::new(),
        }
    }

    /// Returns the reason why the client cannot make any call, if that caused the error.
    #[must_use]
    pub fn blocked(&self) -> Option<Blocked> {
        match self.reason() {
            Self::Cluster(error) => error.blocked(),
            Self::Write(error) => error.blocked(),
            _ => None,
        }
    }

    /// Whether the statement may succeed later or through another client, so that a server must not
    /// blame its author.
    #[doc(hidden)]
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.retryable() || self.blocked().is_some()
    }
}

/// One of the [`Limits`](crate::Limits).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    /// The windows of one series.
    Windows,
    /// The series that one query reads or returns.
    Series,
    /// The rows of one answer.
    Rows,
    /// The memory of one query.
    Memory,
    /// The memory of all queries together.
    TotalMemory,
    /// The time of one query.
    Time,
    /// The queries that run at once.
    Running,
    /// The queries that wait to run.
    Waiting,
}

impl Limit {
    /// The name of the setting.
    #[must_use]
    pub const fn setting(self) -> &'static str {
        match self {
            Self::Windows => "query.max_windows",
            Self::Series => "query.max_series",
            Self::Rows => "query.max_rows",
            Self::Memory => "query.memory_bytes",
            Self::TotalMemory => "query.total_memory_bytes",
            Self::Time => "query.timeout_ms",
            Self::Running => "query.max_running",
            Self::Waiting => "query.max_waiting",
        }
    }

    const fn cause(self) -> &'static str {
        match self {
            Self::Windows => "GROUP BY time() makes too many windows",
            Self::Series => "the query has too many series",
            Self::Rows => "the answer has too many rows",
            Self::Memory => "the query needs too much memory",
            Self::TotalMemory => "all running queries together need too much memory",
            Self::Time => "the query took too long",
            Self::Running => {
                "the query took too long, because too many other queries were competing for the CPU"
            }
            Self::Waiting => "too many queries are waiting to run",
        }
    }

    fn advice(self) -> Vec<Advice> {
        let mut advice = remedy(self.remedy());
        // These limits are derived from the memory of the process.
        if matches!(self, Self::Memory | Self::TotalMemory | Self::Waiting) {
            advice.extend(quorate_memory::describe_limit().map(Advice::Other));
        }
        advice
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Windows => {
                "use longer windows, or a shorter range such as WHERE time > now() - 1h; if most windows are \
                 empty, fill(none) leaves those out"
            }
            Self::Series => "select fewer series by their tags in WHERE",
            Self::Rows => "add LIMIT, shorten the time range, or aggregate with GROUP BY time()",
            Self::Memory | Self::Time => "shorten the time range, or select fewer series",
            Self::TotalMemory | Self::Running | Self::Waiting => "send it again later",
        }
    }
}
