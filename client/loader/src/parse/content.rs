//! Selects the lines of an input that are loaded, for line protocol and for CSV.
//!
//! The other lines are headers and annotations of CSV, and the points of an export by
//! `influx_inspect` that belong to an unwanted *context*, which is a database and policy.
//!
//! Invariant: the selection depends only on the input and the options. A checkpoint stores the
//! state that earlier lines have set for later lines, so that a load can resume there.

use std::sync::Arc;

use quorate_protocol::{line::Precision, map::Database};
use serde::{Deserialize, Serialize};

use super::{
    chunk::{ChunkFormat, LineChunk},
    contexts::{DestinationPolicy, ExportContexts, ExportPosition},
    csv::{CsvTables, TableContext, TagLookup},
    cutter::ChunkCutter,
    scan::LineEndScanner,
};

/// The selector for the format of an input.
#[derive(Clone, Debug)]
pub(crate) enum LineSelector {
    Lines(ExportContexts),
    Rows(CsvTables),
}

/// The parser state that the lines before a checkpoint have set for the lines after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ParserContext {
    Context(ExportPosition),
    Heading(TableContext),
}

impl ParserContext {
    /// See [`TableContext::has_unchecked_table`].
    pub(crate) fn has_unchecked_table(&self) -> bool {
        matches!(self, Self::Heading(heading) if heading.has_unchecked_table())
    }
}

/// The result of selecting from one chunk.
#[derive(Debug, Default)]
pub(crate) struct SelectedLines {
    /// The lines to parse.
    pub(crate) chunks: Vec<LineChunk>,
    /// Warnings about the other lines.
    pub(crate) notes: Vec<String>,
    pub(crate) stop: Option<LoadStop>,
}

/// The position at which a load must end, and the reason.
#[derive(Debug)]
pub(crate) struct LoadStop {
    /// The text of the chunk before that position.
    pub(crate) before: Vec<u8>,
    pub(crate) line: usize,
    pub(crate) reason: String,
}

impl SelectedLines {
    /// Selects all lines of a chunk.
    pub(crate) fn all(chunk: LineChunk) -> Self {
        Self { chunks: vec![chunk], ..Self::default() }
    }
}

impl LineSelector {
    /// Sets the target database, whose existing fields keep their types.
    pub(crate) fn set_database(&mut self, database: Option<&Arc<Database>>) {
        if let Self::Rows(tables) = self {
            tables.set_database(database);
        }
    }

    /// Sets the lookup for the tags of the target database. A column with the name of such a tag is
    /// loaded as a tag.
    pub(crate) fn set_tags(&mut self, tags: TagLookup) {
        if let Self::Rows(tables) = self {
            tables.set_tags(tags);
        }
    }

    /// Sets the policy that receives the points of an export.
    pub(crate) fn set_destination(&mut self, destination: DestinationPolicy) {
        if let Self::Lines(contexts) = self {
            contexts.destination = destination;
        }
    }

    /// The contexts of an export; none for CSV.
    pub(crate) const fn contexts(&self) -> Option<&ExportContexts> {
        match self {
            Self::Lines(contexts) => Some(contexts),
            Self::Rows(_) => None,
        }
    }

    /// Sets the unit of numeric times, and whether the user has given it.
    pub(crate) fn set_precision(&mut self, precision: Precision, is_given: bool) {
        if let Self::Rows(tables) = self {
            tables.set_precision(precision);
            if is_given {
                tables.trust_precision();
            }
        }
    }

    /// A cutter for the rest of the input, which begins with line `line`.
    pub(crate) fn cutter(&self, line: usize) -> ChunkCutter {
        match self {
            Self::Lines(contexts) => {
                ChunkCutter::new(LineEndScanner::default()).at(line, contexts.format.clone())
            }
            Self::Rows(tables) => ChunkCutter::new(tables.form().scan()).at(line, tables.form()),
        }
    }

    /// Restores the context of a checkpoint.
    pub(crate) fn resume(&mut self, before: Option<&ParserContext>) {
        match (self, before) {
            (Self::Lines(contexts), Some(ParserContext::Context(position))) => {
                contexts.resume(position)
            }
            (Self::Rows(tables), Some(ParserContext::Heading(heading))) => tables.resume(heading),
            _ => {}
        }
    }

    /// The context for a checkpoint after the last chunk.
    pub(crate) fn before(&self) -> Option<ParserContext> {
        match self {
            Self::Lines(contexts) => contexts.position().cloned().map(ParserContext::Context),
            Self::Rows(tables) => tables.checkpoint_context().cloned().map(ParserContext::Heading),
        }
    }

    pub(crate) fn select(&mut self, chunk: LineChunk) -> SelectedLines {
        match (self, &chunk.format) {
            // Only the last piece of an overlong line is left, so it cannot be examined. It is
            // passed on to be rejected.
            (_, ChunkFormat::OverlongEnd(_)) => SelectedLines::all(chunk),
            (Self::Lines(contexts), _) => contexts.select(chunk),
            (Self::Rows(tables), _) => tables.select(chunk),
        }
    }

    /// At the end of the input: the error message if the chosen context or a header was never
    /// found.
    pub(crate) fn missing(&self) -> Option<String> {
        match self {
            Self::Lines(contexts) => contexts.missing(),
            Self::Rows(tables) => tables.missing(),
        }
    }
}
