//! Why a command failed, and its exit code.
//!
//! Invariant: the text of a failure is its facts, and then a `help:` line for each remedy. A reader
//! that closes our standard output has seen enough, so that is not an error.

mod help;

use std::{fmt, io};

use quorate_backup::Error as BackupError;
use quorate_client::{Advice, Error, certs::advised::Advised, error::Explanation};
use quorate_loader::{Error as LoaderError, LoadError};

pub use self::help::Diagnostic;

/// The reason why a command did not do everything that it was asked to do.
#[derive(Debug)]
pub enum Fail {
    /// The command line makes no sense: exit code 2.
    Usage(Diagnostic),
    /// Something was rejected or failed: exit code 1.
    Failed(Diagnostic),
    /// Like [`Fail::Failed`], but the command has printed its own explanation already.
    Told,
    /// Nobody reads standard output any more: exit code 0.
    Closed,
}

impl Fail {
    /// A failure with these facts. Convert an error of the client with `?` instead, which words its
    /// advice for the command.
    pub fn failed(facts: impl fmt::Display) -> Self {
        Self::Failed(format!("{facts:#}").into())
    }

    /// A mistake on the command line.
    pub fn usage(facts: impl fmt::Display) -> Self {
        Self::Usage(format!("{facts:#}").into())
    }

    /// The failure for an error of certificates, with its remedy.
    pub fn advised(error: impl Advised) -> Self {
        Self::Failed(Explanation::of(&error).into())
    }

    /// Adds a remedy on a line of its own, unless the failure has that line already.
    #[must_use]
    pub fn help(mut self, remedy: impl fmt::Display) -> Self {
        if let Self::Failed(text) | Self::Usage(text) = &mut self {
            text.add(remedy.to_string());
        }
        self
    }

    /// Adds each of these remedies.
    #[must_use]
    pub fn help_all(self, remedies: impl IntoIterator<Item = String>) -> Self {
        remedies.into_iter().fold(self, Self::help)
    }

    /// Adds the advice of the client library, worded as flags and commands.
    #[must_use]
    pub fn advise(self, advice: impl IntoIterator<Item = Advice>) -> Self {
        self.help_all(advice.into_iter().map(|advice| help::word(&advice)))
    }

    /// Like [`Self::advise`], for a command that has no `--consistency`, and that says itself how
    /// to try again.
    #[must_use]
    pub(crate) fn advise_on_cluster(self, mut advice: Vec<Advice>) -> Self {
        advice.retain(|advice| {
            !matches!(advice, Advice::ReadOneReplica | Advice::LowerConsistency | Advice::TryAgain)
        });
        self.advise(advice)
    }

    /// Replaces the facts, and keeps the lines of help below them.
    #[must_use]
    pub fn map_facts(mut self, edit: impl FnOnce(&str) -> String) -> Self {
        if let Self::Failed(text) | Self::Usage(text) = &mut self {
            text.facts = edit(&text.facts);
        }
        self
    }

    /// The facts of an error, on one line and without any advice.
    pub fn facts_of(error: &impl fmt::Display) -> Self {
        Self::failed(error.to_string().replace(['\n', '\r'], " "))
    }

    /// The failure for a path with InfluxDB's own files or Parquet, if it has those.
    pub fn foreign(path: &std::path::Path) -> Option<Self> {
        let advice = quorate_loader::foreign::recognise(path)?;
        Some(Self::failed(format!("{}: {advice}", path.display())))
    }

    /// Standard output could not be written.
    pub fn output(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            Self::Closed
        } else {
            Self::failed(format!("cannot write to standard output: {error}"))
        }
    }
}

impl From<Error> for Fail {
    fn from(error: Error) -> Self {
        Self::facts_of(&error).advise(error.advice())
    }
}

impl From<BackupError> for Fail {
    fn from(error: BackupError) -> Self {
        if let BackupError::NoBackup(path) = &error
            && let Some(foreign) = Self::foreign(path)
        {
            return foreign;
        }

        match &error {
            BackupError::Cluster(cause) if cause.retryable() => Self::facts_of(cause)
                .advise([Advice::CheckNodes])
                .advise_on_cluster(cause.advice())
                .help("run the same command again to continue"),
            BackupError::Cluster(cause) => Self::facts_of(cause).advise_on_cluster(cause.advice()),
            _ => Self::failed(&error).help_all(error.advice()),
        }
    }
}

impl From<LoaderError> for Fail {
    fn from(error: LoaderError) -> Self {
        let own = error.advice();
        let fail = match error {
            LoaderError::Options(text) => Self::usage(text),
            LoaderError::Output(error) => return Self::output(error),
            LoaderError::Client(error) => (*error).into(),
            LoaderError::Create(ref cause) => Self::facts_of(&error).advise(cause.advice()),
            LoaderError::Stopped { ref source, .. } => {
                Self::facts_of(&error).advise(source.advice())
            }
            other => Self::failed(other),
        };
        fail.help_all(own)
    }
}

impl From<LoadError> for Fail {
    /// Adds how far the load came, or how to continue it.
    fn from(LoadError { cause, report, .. }: LoadError) -> Self {
        match cause {
            LoaderError::Content { .. } if report.tally.points == 0 => cause.into(),
            LoaderError::Read { ref source, .. } if source.kind() == io::ErrorKind::Unsupported => {
                cause.into()
            }
            LoaderError::Content { .. } | LoaderError::Read { .. } => {
                let line = report.next_line;
                Self::from(cause).map_facts(|facts| {
                    format!("{facts}; the lines before line {line} were read and sent")
                })
            }
            LoaderError::Interrupted { .. } if report.state.is_none() => Self::from(cause)
                .help("with --state FILE, a load can continue where it was interrupted"),
            LoaderError::Interrupted { .. } | LoaderError::Stopped { .. } => {
                Self::from(cause).help("run the same command again to continue from there")
            }
            _ => cause.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{code::Code, id::ShardId};

    use super::*;

    fn text(fail: impl Into<Fail>) -> String {
        let (Fail::Failed(text) | Fail::Usage(text)) = fail.into() else { panic!("no text") };
        text.to_string()
    }

    fn unreadable_shard() -> Error {
        let translate = Advice::TranslateAddress("n2:7100".to_owned());
        let why = Explanation::new("quorum needs 2 (no answer from n2)").advise([translate]);
        Error::read_level(ShardId(1), 1, 2, Code::Unavailable, why)
    }

    #[test]
    fn the_status_comes_first_and_a_translation_last() {
        let expected = [
            "cannot read shard 1: 1 replica answered, and quorum needs 2 (no answer from n2)",
            "  help: 'quorate status' shows the state of the nodes",
            "  help: --consistency one reads a single replica, which may lack points",
            "  help: behind a NAT, use QUORATE_TRANSLATE=n2:7100=HOST:PORT or --translate",
        ];
        assert_eq!(text(unreadable_shard()), expected.join("\n"));
    }

    #[test]
    fn a_command_that_cannot_choose_a_level_is_not_told_to() {
        let detail = "the cluster map may be out of date".to_owned();
        let deletion = text(Error::refused(Code::Unavailable, detail));
        let backup = text(BackupError::Cluster(unreadable_shard()));

        for text in [&deletion, &backup] {
            assert!(text.contains("'quorate status'") && !text.contains("--consistency"), "{text}");
        }
        assert!(backup.ends_with("help: run the same command again to continue"), "{backup}");
    }

    #[test]
    fn help_stays_below_the_facts_and_is_not_repeated() {
        let fail = Fail::usage("a").help("x").help("y").help("x");
        let text = text(fail.map_facts(|facts| format!("{facts}, and b")));
        assert_eq!(text, "a, and b\n  help: x\n  help: y");
    }
}
