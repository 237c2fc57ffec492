//! The record that one attempt of a write leaves for the next: the rows that are still pending,
//! their versions, and which of them may be stored already.
//!
//! A write with `retry_for`, a resend, a writer and a spool each decide which failed rows to send
//! again, and when. All of them hand those rows to the next attempt in a [`PendingRows`], and every
//! [`WriteError`] is made from one.
//!
//! Invariants:
//!
//! - A row that any attempt may have stored never fails definitely. Any other row that an attempt
//!   fails definitely stays definite.
//! - An error passes on everything that its attempt was given, however often the rows fail.

use std::{collections::HashSet, mem};

use quorate_protocol::id::Version;

use super::write::{FailedRows, RowId, WriteError, WriteErrorKind};
use crate::{certainty::Certainty, receipt::Receipt, shard_versions::ResendVersions};

/// The rows of a batch that an attempt must write, and what earlier attempts have left of them.
#[derive(Clone)]
pub(crate) struct PendingRows {
    /// The rows, or `None` for the whole batch.
    pub(crate) rows: Option<Vec<RowId>>,
    /// The version of the rows, or `None` if the attempt takes a new one.
    pub(crate) version: Option<Version>,
    /// The version in each shard, if `version` is not enough.
    pub(crate) by_shard: Option<ResendVersions>,
    may_be_stored: HashSet<RowId>,
    /// Whether other rows of the write have reached their level.
    follows_partial_write: bool,
}

impl PendingRows {
    /// All rows of a batch, before the first attempt.
    pub(crate) fn all(version: Option<Version>) -> Self {
        Self {
            rows: None,
            version,
            by_shard: None,
            may_be_stored: HashSet::new(),
            follows_partial_write: false,
        }
    }

    /// What an attempt leaves for the next, which sends the rows of these of its `failures`.
    pub(crate) fn after<'f>(
        error: &WriteError,
        failures: impl IntoIterator<Item = &'f FailedRows>,
    ) -> Self {
        let mut pending = Self {
            by_shard: error.versions.as_deref().cloned(),
            follows_partial_write: error.kind() == WriteErrorKind::Partial,
            ..Self::all(Some(error.receipt.version))
        };
        pending.retry(failures);
        pending
    }

    /// Makes the rows of these failures the pending ones.
    pub(crate) fn retry<'f>(&mut self, failures: impl IntoIterator<Item = &'f FailedRows>) {
        let mut rows = Vec::new();
        for failed in failures {
            self.note_failure(failed);
            rows.extend_from_slice(&failed.rows);
        }
        self.rows = Some(rows);
    }

    /// Remembers whether failed rows may be stored, before they are sent again.
    pub(crate) fn note_failure(&mut self, failed: &FailedRows) {
        if failed.certainty == Certainty::Indefinite {
            self.note_stored(&failed.rows);
        }
    }

    /// Remembers that values of these rows may be stored, before the rows are sent again.
    pub(crate) fn note_stored<'r>(&mut self, rows: impl IntoIterator<Item = &'r RowId>) {
        self.may_be_stored.extend(rows);
    }

    /// The error of the attempt that was given these rows, and in which some have `failed`.
    pub(crate) fn into_error(self, receipt: Receipt, failed: Vec<FailedRows>) -> WriteError {
        let failed = failed.into_iter().flat_map(|failed| self.split_off_doubtful(failed));
        WriteError {
            receipt: Box::new(receipt),
            failed: failed.flatten().collect(),
            versions: self.by_shard.map(Box::new),
            follows_partial_write: self.follows_partial_write,
        }
    }

    /// Divides a definite failure into the rows that an earlier attempt may have stored, whose
    /// failure is indefinite, and the others.
    fn split_off_doubtful(&self, mut failed: FailedRows) -> [Option<FailedRows>; 2] {
        let is_doubtful = |row: &RowId| self.may_be_stored.contains(row);
        if failed.certainty == Certainty::Indefinite || !failed.rows.iter().any(is_doubtful) {
            return [Some(failed), None];
        }

        let (rows, others): (Vec<_>, Vec<_>) =
            mem::take(&mut failed.rows).into_iter().partition(is_doubtful);
        let doubtful = FailedRows { rows, certainty: Certainty::Indefinite, ..failed.clone() };
        let definite = (!others.is_empty()).then_some(FailedRows { rows: others, ..failed });
        [Some(doubtful), definite]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_protocol::{
        code::Code,
        consistency::Level,
        id::{MetaIndex, ShardId},
    };

    use super::*;
    use crate::shard_versions::ShardVersions;

    fn rows(rows: &[u32]) -> Vec<RowId> {
        rows.iter().map(|row| RowId { measurement: 0, row: *row }).collect()
    }

    fn failure(rows: Vec<RowId>, code: Code, certainty: Certainty) -> FailedRows {
        FailedRows::new(rows, None, code, certainty, "why".into())
    }

    fn fail(pending: PendingRows, failed: Vec<FailedRows>) -> WriteError {
        let version = pending.version.unwrap_or(Version(7));
        pending.into_error(Receipt::unsent(version, MetaIndex(1), Level::Quorum), failed)
    }

    /// Tries every way in which three attempts can fail three rows.
    #[test]
    fn a_row_fails_indefinitely_exactly_if_an_attempt_may_have_stored_it() {
        let all = rows(&[0, 1, 2]);
        for doubts in 0..1_u32 << 9 {
            let mut pending = PendingRows::all(None);
            let mut expected: BTreeMap<_, _> =
                all.iter().map(|row| (*row, Certainty::Definite)).collect();

            for attempt in 0..3 {
                let (doubtful, definite): (Vec<RowId>, Vec<RowId>) =
                    all.iter().partition(|row| doubts & (1 << (3 * attempt + row.row)) != 0);
                expected.extend(doubtful.iter().map(|row| (*row, Certainty::Indefinite)));
                let mut failed = vec![
                    failure(definite, Code::Busy, Certainty::Definite),
                    failure(doubtful, Code::DeadlineExceeded, Certainty::Indefinite),
                ];
                failed.retain(|failed| !failed.rows.is_empty());

                let error = fail(pending, failed);
                let mut reported = Vec::new();
                for failed in &error.failed {
                    assert!(!failed.rows.is_empty());
                    reported.extend(failed.rows.iter().map(|row| (*row, failed.certainty)));
                }
                reported.sort();
                let wanted: Vec<_> = expected.clone().into_iter().collect();
                assert_eq!(reported, wanted, "{doubts:09b}, attempt {attempt}");

                pending = PendingRows::after(&error, &error.failed);
            }
        }
    }

    #[test]
    fn only_the_chosen_failures_are_pending() {
        let failed = vec![
            failure(rows(&[0, 2]), Code::TypeConflict, Certainty::Definite),
            failure(rows(&[1]), Code::Busy, Certainty::Definite),
        ];
        let error = fail(PendingRows::all(None), failed);
        let pending = PendingRows::after(&error, &error.failed[1..]);
        assert_eq!((pending.rows, pending.version), (Some(rows(&[1])), Some(Version(7))));
    }

    #[test]
    fn versions_and_a_partial_write_outlast_attempts_that_send_nothing() {
        let pinned_versions = vec![(Some(ShardId(1)), Version(5))];
        let versions =
            ResendVersions::AtOnce(ShardVersions { highest: Version(9), pinned_versions });
        let mut pending = PendingRows {
            by_shard: Some(versions.clone()),
            follows_partial_write: true,
            ..PendingRows::all(Some(Version(5)))
        };

        for _ in 0..3 {
            let error = fail(pending, vec![failure(rows(&[0]), Code::Busy, Certainty::Definite)]);
            assert_eq!(
                (error.kind(), error.highest_version()),
                (WriteErrorKind::Partial, Version(9))
            );
            pending = PendingRows::after(&error, &error.failed);
        }
        assert_eq!((pending.version, pending.by_shard), (Some(Version(5)), Some(versions)));
    }
}
