//! Computes the windows of a continuous query outside a gateway, such as in the command line tool.
//!
//! Its main use is an *overwrite*, the only exception to the write rule in `rule`: a user asks to
//! replace the results of some windows with results from the current source data.
//!
//! The same code has three other uses. A backfill of selected results follows the write rule. An
//! audit only reports results, and writes nothing. An import computes the windows around the
//! switch from InfluxDB. It follows the write rule, except that it adopts imported results as the
//! query's own, and recomputes deleted results.
//!
//! Invariants: counting the results and replacing them use the same steps. Replacing is idempotent.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
};

use futures_util::StreamExt;
use quorate_client::{Client, admin::Definitions};
use quorate_protocol::{
    boxed,
    definition::{ContinuousQuery, History},
};
use tokio::time::Instant;

use super::{
    AuditStep, Computer, Executor, Outcome, Purpose, Query, Relations, Selection, Stride, Times,
    mode::{ComputeMode, IsImported},
    selection::BackfillFilter,
    signed,
};
use crate::{Engine, Limits, error::Error};

/// Some windows of a continuous query, to be computed in this process.
pub struct Overwrite {
    client: Client,
    purpose: Purpose,
    executor: Arc<Executor>,
    times: Range<i64>,
    /// The due time of the first scheduled run that lies in the future.
    due: i64,
}

impl Overwrite {
    /// Prepares to compute the windows that overlap `times`, even if their source has lost points.
    /// The definitions in `known` must be up to date.
    ///
    /// # Errors
    /// The query cannot be read.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn new(
        client: &Client,
        known: &Definitions,
        query: &ContinuousQuery,
        times: Range<i64>,
    ) -> Result<Self, Error> {
        Self::selected(client, known, query, times, &Selection::default()).await
    }

    /// Like [`Self::new`], for the selected results only.
    ///
    /// # Errors
    /// The query or the selection cannot be read.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn selected(
        client: &Client,
        known: &Definitions,
        query: &ContinuousQuery,
        times: Range<i64>,
        selection: &Selection,
    ) -> Result<Self, Error> {
        let mode = ComputeMode::Backfill(BackfillFilter::new(selection)?);
        let history = stored_history(client, query).await;
        Self::of(client, known, query, times, history, mode, Purpose::Overwrite).await
    }

    /// Like [`Self::selected`], but under the write rule, as a gateway's backfill is.
    ///
    /// # Errors
    /// The query or the selection cannot be read.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn plain(
        client: &Client,
        known: &Definitions,
        query: &ContinuousQuery,
        times: Range<i64>,
        selection: &Selection,
    ) -> Result<Self, Error> {
        let backfill = Self::selected(client, known, query, times, selection).await?;
        Ok(Self { purpose: Purpose::Again, ..backfill })
    }

    /// Like [`Self::selected`], for [`Self::audit`].
    ///
    /// # Errors
    /// The query or the selection cannot be read.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn for_audit(
        client: &Client,
        known: &Definitions,
        query: &ContinuousQuery,
        times: Range<i64>,
        selection: &Selection,
    ) -> Result<Self, Error> {
        let mode = ComputeMode::Audit {
            filter: BackfillFilter::new(selection)?,
            findings: Mutex::default(),
        };
        let history = stored_history(client, query).await;
        Self::of(client, known, query, times, history, mode, Purpose::Overwrite).await
    }

    /// Also covers the windows before `end` that no run has reached yet. Only an audit may do that.
    #[doc(hidden)]
    #[must_use]
    pub fn ahead_of_schedule(mut self, end: i64) -> Self {
        let schedule = &self.executor.query.schedule;
        self.times.end = end;
        self.due = self.due.max(schedule.next_due(schedule.next_due(end)));
        self
    }

    /// Computes the first windows of `times`, which must begin with a window. It writes nothing.
    ///
    /// # Errors
    /// A run has failed as a whole.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn audit(&self, stride: &mut Stride, times: Range<i64>) -> Result<AuditStep, Error> {
        let computable = times.start.max(self.times.start)..times.end.min(self.times.end);
        if computable.is_empty() {
            return Ok(AuditStep { end: times.end, ..AuditStep::default() });
        }

        let step = self.executor.next_step(stride, (computable, self.due)).await;
        let end = step.windows.end;
        let outcome = self.executor.preview(step).await;

        // The findings of a failed step are taken too, so that they do not show up in the next one.
        let findings = self.executor.take_findings();
        Ok(AuditStep { end, findings, outcome: outcome? })
    }

    /// Prepares to compute the windows under the write rule, as after a late point. A result that
    /// the gateway writes meanwhile is kept, and a deleted result is written again. A result whose
    /// version passes `is_imported` counts as the query's own.
    ///
    /// # Errors
    /// The query cannot be read.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn by_the_rule(
        client: &Client,
        known: &Definitions,
        query: &ContinuousQuery,
        times: Range<i64>,
        (history, is_imported): (History, IsImported),
    ) -> Result<Self, Error> {
        let mode = ComputeMode::Import(is_imported);
        Self::of(client, known, query, times, history, mode, Purpose::Again).await
    }

    async fn of(
        client: &Client,
        known: &Definitions,
        query: &ContinuousQuery,
        times: Range<i64>,
        history: History,
        mode: ComputeMode,
        purpose: Purpose,
    ) -> Result<Self, Error> {
        let own = Query::parse(&query.text)?;
        let now = signed(known.now_ns);
        let began = Instant::now();
        let trusted = client.admin().trusted_time(client.options().timeout).await;
        let trusted = trusted.map_or(i64::MIN, signed).min(now);

        // Other queries may feed this query its own results, which makes it unrepeatable.
        let others = known.queries().filter(|stored| stored.id != query.id);
        let others: Vec<_> = others.filter_map(|stored| Query::parse(&stored.text).ok()).collect();
        let relations =
            Relations::of(&[&own].into_iter().chain(&others).collect::<Vec<_>>()).swap_remove(0);

        // The cluster's times were read once, and advance with the local monotonic clock.
        let clock = move || {
            let passed = i64::try_from(began.elapsed().as_nanos()).ok()?;
            Some(Times { now: now.saturating_add(passed), trusted: trusted.saturating_add(passed) })
        };
        let mut computer =
            Computer::new(client.clone(), Engine::new(client.clone(), Limits::default()), clock);
        computer.mode = mode;

        // Skip the time before the source's first shard group, and the future.
        let times = own.first_window(&client.map(), times.start)..times.end.min(now);
        let due = own.schedule.next_due(now);
        let executor = Executor::new(Arc::new(computer), (own, query), Some(history), (now, now));
        executor.relate(relations);
        Ok(Self { client: client.clone(), purpose, executor, times, due })
    }

    /// Computes the windows, and writes the results if `writes` is set. `progress` gets the
    /// percentage that is done.
    ///
    /// # Errors
    /// A run has failed as a whole. The windows before it are done.
    ///
    /// # Cancel safety
    /// If the call is cancelled, some of the results may be written. It is safe to compute them
    /// again.
    pub async fn run(&self, writes: bool, mut progress: impl FnMut(u64)) -> Result<Outcome, Error> {
        let Range { start, end } = self.times.clone();
        let mut all = Outcome::default();
        self.client.read_version_floor().await;
        let mut done = start;
        let mut stride = Stride::default();
        while done < end {
            progress(
                (100 * u128::from(done.abs_diff(start)) / u128::from(end.abs_diff(start))) as u64,
            );
            let step = self.executor.next_step(&mut stride, (done..end, self.due)).await;
            done = step.windows.end;
            let outcome = if writes {
                self.executor.compute(self.purpose, step, None).await?
            } else {
                self.executor.preview(step).await?
            };
            all.tally += outcome.tally;
            all.failures.extend(outcome.failures);
        }
        Ok(all)
    }
}

/// Fetches the query's history from the cluster. The history shows which results come from an
/// earlier query with the same text.
async fn stored_history(client: &Client, query: &ContinuousQuery) -> History {
    let stored = client.admin().checkpoints(client.options().timeout).next().await;
    stored.and_then(|(_, all)| Some(all.of(query.id)?.history.clone())).unwrap_or_default()
}
