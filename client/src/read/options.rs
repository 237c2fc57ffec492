//! The settings of one read, for callers inside this project that compose a query of several reads.
//!
//! Invariant: the default options give the reads that applications get.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::select::{Evaluator, Output, Selection};

use super::{
    query::{Query, compile},
    run::{Deadline, TimeLimit},
};
use crate::{core::ClientCore, error::QueryError};

/// The settings of one read.
#[derive(Clone, Debug, Default)]
pub struct ReadOptions {
    /// The memory for all buffers of the read, in place of
    /// [`query_bytes`](crate::config::ClientConfig::query_bytes) and
    /// [`read_ahead_bytes`](crate::config::ClientConfig::read_ahead_bytes). The read then works
    /// only while its caller waits for it. It takes more only if a single row or window is larger
    /// than its share. [`Client::read_bytes`](crate::Client::read_bytes) returns the sensible
    /// range.
    pub bytes: Option<usize>,
    /// The canonical keys of the series whose rows or windows are read, in ascending order; empty
    /// for all. They count towards the size of the query.
    pub series: Vec<Bytes>,
    /// If set, only the rows of the series after this key are read, or only the names after it.
    pub after: Option<Bytes>,
    /// The deadline that the read shares with others, in place of the client's timeout.
    pub deadline: Option<Deadline>,
}

impl ReadOptions {
    /// The options of a read that keeps its buffers within `bytes`.
    #[must_use]
    pub fn within(bytes: usize) -> Self {
        Self { bytes: Some(bytes), ..Self::default() }
    }

    /// The time that the read has, if the client's reads have `usual`.
    pub(crate) fn time_limit(&self, usual: &TimeLimit) -> TimeLimit {
        self.deadline.clone().map_or_else(|| usual.clone(), TimeLimit::Shared)
    }

    /// The memory of the read, in bytes.
    pub(super) fn memory(&self, core: &Arc<ClientCore>) -> usize {
        self.bytes.unwrap_or(core.config.query_bytes)
    }

    pub(super) fn compile(&self, query: &Query, output: Output) -> Result<Evaluator, QueryError> {
        compile(Selection { series: self.series.clone(), ..query.selection(output) }, 0)
    }
}
