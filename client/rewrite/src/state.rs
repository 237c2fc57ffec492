//! The state of a *run*, which is one `quorate rewrite` or `quorate delete --where`, as the file
//! `state.json` stores it. A later process reads it to resume or undo the run.
//!
//! Invariant: the states of all releases can be read. A field that 0.1.7 lacks has a default.

use std::ops::Range;

use quorate_influxql::continuous::Place;
use quorate_protocol::{
    id::{FieldId, Version},
    ranges::Ranges,
};
use serde::{Deserialize, Serialize};

use super::{
    Choices, Job, MINUTE, job::RewriteProcedure, preview::ProblemDecisions, windows::WindowSet,
};

/// How far a run has got. A `New` run has changed nothing, and its state is not stored yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RewriteStage {
    New,
    Applying,
    Finished,
    Undoing,
    Undone,
}

#[derive(Serialize, Deserialize)]
pub(super) struct RewriteState {
    /// Identifies the cluster and the database; see [`super::owner`].
    pub(super) owner: String,
    pub(super) job: Job,
    pub(super) stage: RewriteStage,
    /// When the state was stored.
    pub(super) at: i64,
    /// The cluster's time before the first change.
    pub(super) began: Option<i64>,
    /// The cluster's time before the first change of the undo.
    #[serde(default)]
    pub(super) undo_began: Option<i64>,
    /// For a scaling, the texts of the continuous queries at that time.
    #[serde(default)]
    pub(super) queries: Vec<String>,
    /// The number that `--again` has given the run, or zero.
    #[serde(default)]
    pub(super) again: u32,
    /// The flags on which the saved values depend.
    pub(super) decisions: Option<ProblemDecisions>,
    /// The number of pieces, from the first on, that are applied. The next one may be applied in
    /// part.
    pub(super) done: usize,
    /// The number of pieces that the undo covers, once that has begun.
    pub(super) undo_from: Option<usize>,
    /// The number of saved values that the run, or its undo, has not written.
    pub(super) unwritten: u64,
    /// The number of values in the selected series and times that a scaling in place leaves
    /// unchanged on purpose.
    pub(super) spared: u64,
    /// The results in those series and times that are not selected, because `--to` cuts their
    /// window.
    #[serde(default)]
    pub(super) cut_results: Vec<Counts>,
    /// The cluster's time after the last change of the run, and of its undo.
    #[serde(default)]
    pub(super) ended: Option<i64>,
    #[serde(default)]
    pub(super) undo_ended: Option<i64>,
    /// The saved results of continuous queries, in the order in which they were written.
    #[serde(default)]
    pub(super) results: Vec<ResultPiece>,
    pub(super) counts: Vec<Counts>,
    pub(super) pieces: Vec<RewritePiece>,
}

impl RewriteState {
    pub(super) fn new(owner: String, job: Job, choices: Choices) -> Self {
        Self {
            owner,
            job,
            stage: RewriteStage::New,
            at: 0,
            began: None,
            undo_began: None,
            queries: Vec::new(),
            again: choices.again.unwrap_or(0),
            decisions: Some(ProblemDecisions::new()),
            done: 0,
            undo_from: None,
            unwritten: 0,
            spared: 0,
            cut_results: Vec::new(),
            ended: None,
            undo_ended: None,
            results: Vec::new(),
            counts: Vec::new(),
            pieces: Vec::new(),
        }
    }

    /// The time by which runs are ordered.
    pub(super) fn ordering_time(&self) -> i64 {
        self.began.unwrap_or(self.at)
    }

    /// Whether the run or its undo may have made a deletion at this time of the cluster.
    pub(super) fn may_have_deleted(&self, time: i64) -> bool {
        // An interrupted process may have made deletions after it last stored the state.
        let is_over = matches!(self.stage, RewriteStage::Finished | RewriteStage::Undone);
        let last = if is_over { self.at + MINUTE } else { i64::MAX };
        let applied = self.ordering_time()..=self.ended.unwrap_or(last);
        let undone = self.undo_began.map(|began| began..=self.undo_ended.unwrap_or(last));
        applied.contains(&time) || undone.is_some_and(|times| times.contains(&time))
    }

    /// The pieces that the run may have changed.
    pub(super) fn begun_pieces(&self) -> &[RewritePiece] {
        let count = match (self.stage, self.job.procedure()) {
            (RewriteStage::Undoing | RewriteStage::Undone, _) => {
                self.undo_from.unwrap_or(self.done)
            }
            // A change of type first drops the field, which deletes the values of all pieces.
            (_, RewriteProcedure::Retype(_)) => self.pieces.len(),
            _ => self.done + 1,
        };
        &self.pieces[..count.min(self.pieces.len())]
    }
}

/// The saved values of one measurement in one policy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Counts {
    /// The name of the policy.
    pub policy: String,
    /// The name of the measurement.
    pub measurement: String,
    /// The number of series.
    pub series: u64,
    /// The number of values.
    pub values: u64,
    /// Ranges that include the times of all values.
    pub times: Ranges,
    pub(super) field: Option<FieldId>,
}

/// The unit in which values are saved and applied. It covers some series within a time range.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct RewritePiece {
    pub(super) policy: String,
    /// The id that the job's field had. A drop retires it.
    pub(super) field: Option<FieldId>,
    pub(super) values: u64,
    /// The number of unselected values that lay between the saved values during the survey.
    pub(super) between: u64,
    /// Whether live senders may write at its times.
    pub(super) is_recent: bool,
    /// The total size of the deletion records that its undo needs, in bytes.
    pub(super) undo_weight: usize,
    /// Its byte range in each file, in the order of [`SavedFile`](super::journal::SavedFile). A dry
    /// run has none.
    pub(super) frames: Vec<ChecksummedRange>,
}

/// The old and the new results of a continuous query in some windows.
#[derive(Serialize, Deserialize)]
pub(super) struct ResultPiece {
    /// The id of the query.
    pub(super) query: u64,
    pub(super) place: Place,
    pub(super) windows: WindowSet,
    /// The version of the new results, if it is known beforehand.
    pub(super) version: Version,
    pub(super) old_values: u64,
    pub(super) is_of_undo: bool,
    /// Whether the new results were not written, and wait for the conversion of their field.
    #[serde(default)]
    pub(super) is_deferred: bool,
    /// Its byte ranges in the files of the old and of the new results.
    pub(super) frames: [ChecksummedRange; 2],
}

/// A byte range of a file, with its checksum. The state file stores it as a pair.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "(Range<u64>, u32)", into = "(Range<u64>, u32)")]
pub(super) struct ChecksummedRange {
    pub(super) bytes: Range<u64>,
    pub(super) checksum: u32,
}

impl From<(Range<u64>, u32)> for ChecksummedRange {
    fn from(pair: (Range<u64>, u32)) -> Self {
        let (bytes, checksum) = pair;
        Self { bytes, checksum }
    }
}

impl From<ChecksummedRange> for (Range<u64>, u32) {
    fn from(frame: ChecksummedRange) -> Self {
        (frame.bytes, frame.checksum)
    }
}
