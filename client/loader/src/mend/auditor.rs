//! Compares the stored results of a continuous query with those that its source gives now, and decides which of them a
//! backfill must keep.
//!
//! Invariant: an audit writes nothing. It covers no window whose source has begun to expire.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use quorate_client::{Bytes, Client, admin::Definitions};
use quorate_influxql::continuous::{Finding, Overwrite, Query, Removal, Selection};
use quorate_protocol::{
    id::{DatabaseId, DeletionId},
    ranges::Ranges,
};
use serde::{Deserialize, Serialize};

use super::{
    Error, Result,
    followers::{Defined, Footprint, MOST_RANGES},
    points::measurement_name,
    recomputed::narrowest_tag,
    runs::SavedRun,
};

/// How often an audit is tried. Any deletion in the source interrupts it.
const ATTEMPTS: usize = 3;
const PAUSE: Duration = Duration::from_secs(1);

/// Why no advised backfill writes a result. Saved baselines have these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Reason {
    Lost,
    Corrected,
    Deleted,
    Expired,
    MovedOut,
    Added,
    Unchecked,
    Outdated,
}

impl Reason {
    pub(super) const fn words(self) -> &'static str {
        match self {
            Self::Lost => "their source had lost other points before",
            Self::Corrected => "they were corrected by hand, or come from another writer",
            Self::Deleted => "they were deleted",
            Self::Expired => "their source has begun to expire",
            Self::MovedOut => "they include values that the query no longer reads",
            Self::Added => "they may include the added results already, under other names",
            Self::Unchecked => "they could not be compared with their source",
            Self::Outdated => {
                "they were outdated before the rename; if an earlier command has printed a backfill for them, run it with their new names"
            }
        }
    }
}

/// Is given each finding, with the key of its series as a [`Footprint`] has it.
pub(super) type Visit<'v> = &'v mut (dyn FnMut(&Bytes, &Finding) + Send);

pub(super) struct Auditor<'a> {
    pub(super) client: &'a Client,
    pub(super) known: Definitions,
    /// The times in which saved runs were at work.
    pub(super) mends: Vec<Range<i64>>,
    /// The deletions that the user is correcting the results for.
    pub(super) settled: BTreeSet<(DatabaseId, DeletionId)>,
    progress: Box<dyn Fn() + Send + Sync + 'a>,
}

impl<'a> Auditor<'a> {
    pub(super) async fn new(
        client: &'a Client,
        runs: &[Arc<SavedRun>],
        progress: Box<dyn Fn() + Send + Sync + 'a>,
    ) -> Result<Self> {
        client.current_map(client.options().timeout).await?;
        let known = client.admin().definitions().await?;
        let mends = runs.iter().map(|run| run.state.moment()..run.state.at).collect();
        Ok(Self { client, known, mends, settled: BTreeSet::new(), progress })
    }

    /// The cluster's time when the audit began.
    pub(super) const fn now(&self) -> i64 {
        self.known.now_ns.cast_signed()
    }

    pub(super) fn first_unexpired(&self, query: &Query) -> i64 {
        query.first_unexpired(&self.client.map(), self.now())
    }

    /// The times that an audit of these results covers.
    pub(super) fn spans(&self, query: &Query, results: &Footprint) -> Ranges {
        let unexpired = self.first_unexpired(query)..i64::MAX;
        let mut spans = Ranges::default();
        for times in results.series.values() {
            spans.extend(times.within(unexpired.clone()));
        }
        spans.coarsen(MOST_RANGES);
        spans
    }

    /// Audits these series of results in all their [spans](Self::spans). Returns why some cannot be computed, if so.
    pub(super) async fn audit(
        &self,
        defined: &Defined,
        results: &Footprint,
        visit: Visit<'_>,
    ) -> Result<Option<String>> {
        let selection = selection_of(results);
        let mut own = |series: &Bytes, finding: &Finding| {
            if results.series.contains_key(series) {
                visit(series, finding);
            }
        };

        let mut failure = None;
        for times in self.spans(&defined.query, results).as_slice() {
            let failed = self.audit_times(defined, times, &selection, false, &mut own).await?;
            failure = failure.or(failed);
        }
        Ok(failure)
    }

    /// Audits the selected results within some times. With `is_ahead`, that includes windows which no run has reached.
    pub(super) async fn audit_times(
        &self,
        defined: &Defined,
        times: &Range<i64>,
        selection: &Selection,
        is_ahead: bool,
        visit: Visit<'_>,
    ) -> Result<Option<String>> {
        let Some(stored) = self.known.queries().find(|stored| stored.id == defined.id) else {
            return Ok(None);
        };
        let mut each = |findings: Vec<Finding>| {
            (self.progress)();
            for same in findings.chunk_by(|one, next| one.series == next.series) {
                let series = defined.project(&same[0].series);
                same.iter().for_each(|finding| visit(&series, finding));
            }
        };

        let mut attempts = 1;
        loop {
            let work =
                Overwrite::for_audit(self.client, &self.known, stored, times.clone(), selection);
            let outcome = match work.await {
                Ok(work) if is_ahead => work.ahead_of_schedule(times.end).audit(&mut each).await,
                Ok(work) => work.audit(&mut each).await,
                Err(error) => Err(error),
            };
            match outcome {
                Ok(outcome) => return Ok(outcome.failures.into_values().next()),
                Err(error) if !error.may_pass() => return Ok(Some(error.to_string())),
                Err(error) if attempts == ATTEMPTS => return Err(Error(error.to_string())),
                Err(_) => attempts += 1,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Why a backfill must keep a result, judged by a finding from before a change. If the source gives the stored result,
    /// then computing it after the change alters it by that change alone.
    pub(super) fn reason_to_keep(&self, query: &Query, finding: &Finding) -> Option<Reason> {
        let deletions = &finding.source_deletions;
        let has_lost =
            finding.has_other_loss || deletions.iter().any(|deletion| self.is_loss(deletion));
        let Some(stored) = finding.stored else {
            if self.is_deleted(finding) {
                return Some(Reason::Deleted);
            }
            return has_lost.then_some(Reason::Lost);
        };

        if stored.is_equal {
            // A maximum can outlast a loss. It then hides that the next highest value is gone.
            let is_uncounted = |deletion: &Removal| {
                self.is_loss(deletion) && !(stored.is_own && stored.version > deletion.version)
            };
            let may_hide_loss = (finding.has_other_loss || deletions.iter().any(is_uncounted))
                && !query.counts_every_point(&String::from_utf8_lossy(&finding.field));
            return may_hide_loss.then_some(Reason::Lost);
        }

        if !stored.is_own && !has_lost {
            return Some(Reason::Corrected);
        }
        // The query's own result may differ just by a late point, unless any command has taken points away.
        let is_complete = deletions.iter().all(|deletion| self.settled.contains(&deletion.id));
        (has_lost || !is_complete).then_some(Reason::Lost)
    }

    /// Whether a missing result was deleted for its own sake.
    pub(super) fn is_deleted(&self, finding: &Finding) -> bool {
        finding.may_be_erased
            || finding.result_deletions.iter().any(|deletion| self.is_loss(deletion))
    }

    /// Whether a deletion is neither a step of a saved run nor the reason for the present correction.
    fn is_loss(&self, deletion: &Removal) -> bool {
        let is_of_mend =
            deletion.is_narrow && self.mends.iter().any(|times| times.contains(&deletion.made_at));
        !is_of_mend && !self.settled.contains(&deletion.id)
    }
}

/// A selection that has all of these series, and few others.
pub(super) fn selection_of(results: &Footprint) -> Selection {
    let series: Vec<Bytes> = results.series.keys().cloned().collect();
    let names: BTreeSet<String> = series.iter().map(|key| measurement_name(key)).collect();
    Selection {
        measurements: names.into_iter().collect(),
        tags: narrowest_tag(&series).into_iter().collect(),
        fields: Vec::new(),
    }
}
