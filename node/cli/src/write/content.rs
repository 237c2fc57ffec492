//! What the lines of an input are, and which of them are wanted.
//!
//! Invariant: the result depends on the input and on what was asked for. What earlier lines say about later ones is
//! kept in the mark of a load, so that it can continue there.

use std::sync::Arc;

use quorate_protocol::{line::Precision, map::Database};
use serde::{Deserialize, Serialize};

use super::{
    chunk::{Chunk, Form},
    contexts::{Contexts, Position},
    csv::{Heading, Tables},
    cutter::Cutter,
    scan::Scan,
};

/// The lines of an input.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    Lines(Contexts),
    Rows(Tables),
}

/// What earlier lines say about those behind a mark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Before {
    Context(Position),
    Heading(Heading),
}

/// What a chunk consists of.
#[derive(Debug, Default)]
pub(crate) struct Sorted {
    /// The lines that are to be read.
    pub(crate) chunks: Vec<Chunk>,
    /// What people should know of the others.
    pub(crate) notes: Vec<String>,
    pub(crate) stop: Option<Stop>,
}

/// Why nothing is read any more.
#[derive(Debug)]
pub(crate) struct Stop {
    /// What stands before that place in the chunk.
    pub(crate) before: Vec<u8>,
    pub(crate) line: usize,
    pub(crate) reason: String,
}

impl Sorted {
    /// All lines of a chunk.
    pub(super) fn all(chunk: Chunk) -> Self {
        Self { chunks: vec![chunk], ..Self::default() }
    }
}

impl Content {
    /// The types that fields have already.
    pub(crate) fn set_database(&mut self, database: Option<&Arc<Database>>) {
        if let Self::Rows(tables) = self {
            tables.set_database(database);
        }
    }

    /// The unit of times that are numbers.
    pub(super) fn set_precision(&mut self, precision: Precision) {
        if let Self::Rows(tables) = self {
            tables.set_precision(precision);
        }
    }

    /// Cuts the rest of the input, which begins with this line.
    pub(super) fn cutter(&self, line: usize) -> Cutter {
        match self {
            Self::Lines(contexts) => Cutter::new(Scan::default()).at(line, contexts.form.clone()),
            Self::Rows(tables) => Cutter::new(tables.form().scan()).at(line, tables.form()),
        }
    }

    /// Continues behind a mark.
    pub(super) fn resume(&mut self, before: Option<&Before>) {
        match (self, before) {
            (Self::Lines(contexts), Some(Before::Context(position))) => contexts.resume(position),
            (Self::Rows(tables), Some(Before::Heading(heading))) => tables.resume(heading),
            _ => {}
        }
    }

    /// For a mark behind the last chunk.
    pub(super) fn before(&self) -> Option<Before> {
        match self {
            Self::Lines(contexts) => contexts.position().cloned().map(Before::Context),
            Self::Rows(tables) => tables.heading().cloned().map(Before::Heading),
        }
    }

    pub(super) fn sort(&mut self, chunk: Chunk) -> Sorted {
        match (self, &chunk.form) {
            // It cannot be divided, and its place is known only at its end.
            (_, Form::Long(_)) => Sorted::all(chunk),
            (Self::Lines(contexts), _) => contexts.sort(chunk),
            (Self::Rows(tables), _) => tables.sort(chunk),
        }
    }

    /// At the end of the input: what was asked for and not found.
    pub(super) fn missing(&self) -> Option<String> {
        match self {
            Self::Lines(contexts) => contexts.missing(),
            Self::Rows(tables) => tables.missing(),
        }
    }
}
