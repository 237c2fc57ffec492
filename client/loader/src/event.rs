//! The events that a load reports to its caller while it runs.
//!
//! Invariant: warnings, rejected lines, traces and progress are reported in the order of their
//! batches.

use std::{fmt, sync::Arc, time::Duration};

use quorate_client::{
    Advice,
    error::{Explanation, WriteError},
    write::WriteHistory,
};

/// Something that happened during a load; see
/// [`LoadOptions::on_event`](crate::LoadOptions::on_event).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Event<'a> {
    /// The load continues from its state file.
    Resumed {
        /// The line at which it continues.
        line: usize,
        /// The points that earlier runs have written.
        points: usize,
    },
    /// One or more batches have their results.
    Progress(Progress),
    /// Something in the input is suspicious, or was skipped without being rejected. Each warning is
    /// reported once. After ten warnings, a last one says that there are more. Those about fields
    /// that have several types or hide a tag have no such limit.
    Warning(&'a str),
    /// A line could not be parsed, or its point was refused or failed.
    Rejected(RejectedLine<'a>),
    /// A batch failed and is sent again. This is reported once a minute during an outage, however
    /// many batches wait.
    Retrying {
        /// The failure.
        error: &'a WriteError,
        /// How long the load keeps trying. [`Duration::MAX`] means for as long as its input, which
        /// is a stream, stays open.
        limit: Duration,
    },
    /// A batch failed or was slow; see [`LoadOptions::trace`](crate::LoadOptions::trace).
    Trace {
        /// The number of the batch in this run, from 1.
        batch: u64,
        /// Whether the batch failed.
        failed: bool,
        /// The steps of its last attempt.
        history: &'a WriteHistory,
    },
}

/// How far a load has come.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The bytes of the input that were read for the finished batches, before decompression.
    /// Compare this with [`Loader::size`](crate::Loader::size). It is none for blocks, and before
    /// the header of CSV.
    pub bytes: Option<u64>,
    /// The points that this run has written.
    pub points: usize,
    /// The time since this run began.
    pub elapsed: Duration,
}

/// A line that was not written. It is displayed as its position, the reason and the advice.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RejectedLine<'a> {
    /// The name of its block, if it came through a [`BlockLoader`](crate::BlockLoader).
    pub block: Option<&'a str>,
    /// The line number, from 1.
    pub line: usize,
    /// The column of the fault in bytes, from 1.
    pub column: usize,
    /// Why the line was not written.
    pub reason: &'a str,
    /// What may remedy a refusal by the cluster.
    pub advice: &'a [Advice],
    /// The line without its newline; empty if it exceeds the length limit of 8 MiB.
    pub text: &'a [u8],
}

impl RejectedLine<'_> {
    /// The position and the reason, on one line and without the advice.
    #[must_use]
    pub fn facts(&self) -> String {
        let block = self.block.map(|block| format!("{block} ")).unwrap_or_default();
        let reason = self.reason.replace(['\n', '\r'], " ");
        format!("{block}line {} column {}: {reason}", self.line, self.column)
    }
}

impl fmt::Display for RejectedLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The advice can quote names, and must not end the comment in a file of rejected lines.
        let line = format!("{:#}", Explanation::new(self.facts()).advise(self.advice.to_vec()));
        f.write_str(&line.replace(['\n', '\r'], " "))
    }
}

type LoadEventCallback = dyn Fn(Event<'_>) + Send + Sync;

/// The caller's callback, if there is one.
#[derive(Clone, Default)]
pub(crate) struct LoadObserver(Option<Arc<LoadEventCallback>>);

impl LoadObserver {
    pub(crate) fn new(callback: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(callback)))
    }

    pub(crate) fn emit(&self, event: Event<'_>) {
        if let Some(callback) = &self.0 {
            callback(event);
        }
    }
}
