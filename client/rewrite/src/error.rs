//! Why a mend does not begin or has stopped.
//!
//! Invariant: the text of an error states facts. Its remedies stay apart from them, also when a
//! later step adds to both.

use std::fmt;

use quorate_client::{Advice, error::WriteError};

/// Why a mend does not begin or has stopped, and how to go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{facts}")]
pub struct Error {
    facts: String,
    advice: Vec<Advice>,
}

impl Error {
    pub(super) fn new(facts: impl fmt::Display) -> Self {
        Self { facts: facts.to_string(), advice: Vec::new() }
    }

    /// The error of a write that has failed.
    pub(super) fn of_write(error: &WriteError) -> Self {
        Self::of_client(error, error.advice())
    }

    /// A mend chooses its consistency levels itself, so advice about them does not apply.
    fn of_client(facts: impl fmt::Display, mut advice: Vec<Advice>) -> Self {
        advice
            .retain(|advice| !matches!(advice, Advice::ReadOneReplica | Advice::LowerConsistency));
        Self { facts: facts.to_string(), advice }
    }

    /// One error for all obstacles of a run. A resumed run has changed values already.
    pub(super) fn before_any_change(obstacles: &[Self], is_resumed: bool) -> Self {
        let further = if is_resumed { "further " } else { "" };
        let facts: Vec<&str> = obstacles.iter().map(|obstacle| obstacle.facts.as_str()).collect();
        let error =
            Self::new(format!("stopped before any {further}change: {}", facts.join("; and ")));
        obstacles.iter().flat_map(Self::advice).cloned().fold(error, Self::advise)
    }

    /// Adds a remedy, unless the error has it already.
    pub(super) fn help(self, remedy: impl fmt::Display) -> Self {
        self.advise(Advice::Other(remedy.to_string()))
    }

    fn advise(mut self, advice: Advice) -> Self {
        if !self.advice.contains(&advice) {
            self.advice.push(advice);
        }
        self
    }

    /// Adds how far the run has come.
    pub(super) fn with_progress(self, progress: impl fmt::Display) -> Self {
        Self { facts: format!("{} ({progress})", self.facts), advice: self.advice }
    }

    /// What the user can do about this error, with one remedy in each entry.
    #[must_use]
    pub fn advice(&self) -> &[Advice] {
        &self.advice
    }

    /// The facts and the remedies on one line, for output that has a single string for both.
    #[must_use]
    pub fn with_advice(&self) -> String {
        let mut clauses = vec![self.facts.clone()];
        clauses.extend(self.advice.iter().map(Advice::to_string));
        clauses.join("; ")
    }
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Self {
        Self::of_client(&error, error.advice())
    }
}
