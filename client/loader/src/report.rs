//! The result of a load.
//!
//! Invariants: every point counts once, as written, rejected, dropped or failed. State files store
//! the [`Tally`] by its field names, so the stored names never change.

use quorate_client::{
    error::{Certainty, WriteError},
    write::{Dropped, Receipt},
};
use quorate_protocol::{
    code::{Class, Code},
    line::Precision,
};
use serde::{Deserialize, Serialize};

use crate::{
    parse::precision::{self, join},
    read::ParsedBatch,
};

/// What a load has done. With a state file, it includes the earlier runs.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Report {
    /// What happened to the points.
    pub tally: Tally,
    /// The time that the load took.
    pub seconds: f64,
    /// The number of the first line that has no result. It stays 1 for blocks.
    pub next_line: usize,
    /// The unit that the times most likely have, if all of them suggest another unit than the
    /// load's precision.
    pub suggested_precision: Option<Precision>,
    /// Whether CSV was read without a time format, and all its times lie within a year of
    /// 1970-01-01. Then the time column probably has durations or counts.
    pub times_near_epoch: bool,
    /// What the state file says, if the load has one.
    pub state: Option<SavedState>,
    /// From a dry run: a sentence for each field that has several types, so that a load would
    /// reject some of its lines.
    pub type_conflicts: Vec<String>,
}

/// The content of a state file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedState {
    /// Whether the input was loaded to its end.
    pub finished: bool,
    /// The line at which the next run resumes.
    pub line: usize,
    /// The bytes of decoded text before that line.
    pub offset: u64,
    /// The line at which this run resumed; none for the first run.
    pub resumed_at_line: Option<usize>,
}

/// The counts of a load.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Tally {
    /// Points that reached their consistency level, or that a dry run would write.
    pub points: usize,
    /// Batches that were sent.
    pub batches: usize,
    /// Lines that could not be parsed, and points that the cluster will never accept.
    pub rejected: usize,
    /// Points that were left out because they are older than their policy's retention.
    pub dropped: usize,
    /// Points that failed and may succeed when they are written again.
    #[serde(rename = "errors")]
    pub failed: usize,
    /// The rejected and failed points of this run that may have been stored anyway.
    #[doc(hidden)]
    #[serde(skip)]
    pub in_doubt: usize,
    /// Hints that were stored for nodes that are down, as far as known when the writes were
    /// answered.
    pub hints: usize,
    /// Copies that their owners had not synced when the writes were answered.
    pub buffered: usize,
    /// The earliest and the latest time of the dropped points, in nanoseconds since the Unix epoch.
    #[serde(rename = "range")]
    pub dropped_times: Option<(i64, i64)>,
    /// The earliest and the latest time that the lines state, in nanoseconds since the Unix epoch.
    #[serde(default)]
    pub times: Option<(i64, i64)>,
    /// The rejected rows of CSV that have the tags and time of an earlier row, but other values.
    #[serde(default)]
    pub repeated: usize,
}

impl Report {
    /// `guesses_times` says whether the input is CSV without a time format.
    pub(crate) fn new(
        tally: Tally,
        seconds: f64,
        next_line: usize,
        precision: Precision,
        guesses_times: bool,
    ) -> Self {
        Self {
            suggested_precision: precision::suggest(tally.times, precision),
            times_near_epoch: guesses_times && precision::is_near_epoch(tally.times),
            tally,
            seconds,
            next_line,
            state: None,
            type_conflicts: Vec::new(),
        }
    }
}

impl Tally {
    /// Whether every line that was read was written.
    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.rejected == 0 && self.dropped == 0 && self.failed == 0
    }

    /// Counts what parsing has found in a batch, apart from its points.
    pub(crate) fn count_parsed(&mut self, parsed: &ParsedBatch) {
        self.rejected += parsed.errors.len();
        self.times = self.times.into_iter().chain(parsed.times).reduce(join);
        self.repeated += parsed.repeated;
    }

    /// Counts a batch as written although it was not sent, as a dry run does.
    pub(crate) fn count_unsent(&mut self, points: usize) {
        self.points += points;
        self.batches += usize::from(points > 0);
    }

    /// Counts a batch of `points` points. `receipts` has all attempts, except a last attempt that
    /// ended in `error`.
    pub(crate) fn count_sent(
        &mut self,
        points: usize,
        receipts: &[Receipt],
        error: Option<&WriteError>,
    ) {
        self.batches += 1;
        let mut lost = 0;
        // Dropped points are not sent again, so no point counts in two receipts.
        for receipt in receipts.iter().chain(error.map(|error| &*error.receipt)) {
            self.count_receipt(receipt);
            lost += receipt.dropped.map_or(0, |dropped| dropped.points);
        }
        for group in error.iter().flat_map(|error| &error.failed) {
            lost += group.rows.len();
            if group.certainty == Certainty::Indefinite && group.code != Code::Deleted {
                self.in_doubt += group.rows.len();
            }
            if group.code.class() == Class::Never {
                self.rejected += group.rows.len();
            } else {
                self.failed += group.rows.len();
            }
        }
        self.points += points.saturating_sub(lost);
    }

    fn count_receipt(&mut self, receipt: &Receipt) {
        self.hints += receipt.hints();
        self.buffered += receipt.buffered();
        if let Some(Dropped { points, min_time, max_time, .. }) = receipt.dropped {
            self.dropped += points;
            let (min, max) = self.dropped_times.unwrap_or((min_time, max_time));
            self.dropped_times = Some((min.min(min_time), max.max(max_time)));
        }
    }
}
