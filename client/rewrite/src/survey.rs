//! The *survey* is the first phase of `quorate rewrite` and `quorate delete --where`. It reads the
//! values that the command selects, computes their replacements, and saves both to local files. It
//! also collects *obstacles*, which are reasons why the command must not go on.
//!
//! The values are read in *pieces* that fit into memory, each with some series in some time range.
//! The *target* of a series is the series to which its values are rewritten.
//!
//! Invariants:
//!
//! - A survey changes nothing in the cluster.
//! - All series with the same target are read together. So two values that would overwrite each
//!   other are always in the same piece, where the conflict is found.
//! - Memory holds only one piece, and the keys of the selected series.
//! - A dry run goes on after an obstacle, so that it finds all obstacles.

use std::{collections::BTreeSet, ops::Range};

use quorate_client::{Bytes, Query};
use quorate_protocol::{
    boxed,
    point::key::{SeriesName, measurement_of},
    rows::Rows,
    select::{Condition, Grid, Matcher},
};

use super::{
    Counts, Error, Example, Mend, Preview, Result,
    followers::spans,
    impact::QueryImpacts,
    job::RewriteProcedure,
    journal::SavedFiles,
    matching::RunDirection,
    metrics::{self, CompanionSchema},
    overlap,
    plan::{PiecePlan, PiecePlanner},
    points::{PointSet, TimedValue, covering_range, measurement_name},
    preview::ValueProblem,
    records::record_bytes,
    scaled::{EarlierScalings, SuspectValues},
    senders::{LIVE_WRITE_RANGE, UnsettledPoints},
    side::{KEY_BYTES, PIECE_BYTES, StorageLocation, scan},
    state::RewritePiece,
};

/// The number of values that should be read and saved at a time, as one piece.
const PIECE_VALUES: u64 = 100_000;
/// The maximum memory for the list of selected series, in bytes.
const LIST_BYTES: usize = 256 << 20;
/// The maximum number of values with timestamps close to the present that one run deletes. Each
/// needs a deletion record of its own. If there are more, they are all left for a later run.
const MAX_RECENT_VALUES: u64 = 1_000;
const MAX_EXAMPLES: usize = 3;

/// A series, with the number and the time range of its values that a query selects.
pub(super) struct SurveyedSeries {
    pub(super) key: Bytes,
    pub(super) values: u64,
    pub(super) times: Range<i64>,
}

/// A series that the command changes, with the key of the series that receives its values.
struct SourceSeries {
    series: SurveyedSeries,
    target: Bytes,
}

/// The findings of a survey, which is the read-only first phase of a rewrite, across all retention
/// policies.
pub(super) struct RewriteSurvey {
    pub(super) preview: Preview,
    scalings: EarlierScalings,
    impacts: QueryImpacts,
}

/// The state of the survey of one retention policy, whose values are read in several pieces.
struct PolicySurvey<'a> {
    policy: &'a str,
    companion_schema: CompanionSchema,
    unsettled: UnsettledPoints,
    /// The time range around the present to which running applications may still write. It is empty
    /// unless the command deletes values.
    recent: Range<i64>,
    /// Whether the values within `recent` are left unchanged.
    leaves_recent: bool,
    /// The number of selected values that were read so far, out of `total`. `held` counts the
    /// values that are left unchanged because an application may still overwrite them.
    done: u64,
    total: u64,
    held: u64,
}

/// The stored values that were read for one piece of a rewrite, which covers some series in a time
/// range.
#[derive(Default)]
pub(super) struct PieceValues {
    pub(super) selected: PointSet,
    /// The values of the same series that the command does not select.
    pub(super) others: PointSet,
    /// The values that are already stored in the series to which the selected values are rewritten.
    pub(super) taken: PointSet,
}

impl Mend<'_> {
    /// Checks the cluster, and saves the selected values to files, unless an earlier run has saved
    /// them. Returns a preview of the change. If the preview lists obstacles, [`Self::apply`]
    /// refuses to make the change.
    #[boxed]
    pub async fn survey(&mut self) -> Result<Preview> {
        let mut preview = Preview::default();
        preview.is_resumed = self.is_resumed;
        preview.obstacles.extend(self.refusal.clone());
        if self.is_new() {
            self.check_role().await?;
            preview.obstacles.extend(self.replica_obstacle().await?);
        } else {
            self.check_same_decisions(&mut preview)?;
        }
        self.check_unless_dry_run(&preview)?;

        let procedure = self.job().procedure();
        if self.is_resumed && !matches!(procedure, RewriteProcedure::Retype(_)) {
            return self.with_saved_plans(preview).await;
        }
        let impacts = QueryImpacts::new(self.queries().await?);
        let mut survey = RewriteSurvey { preview, scalings: self.scalings().await?, impacts };

        if let RewriteProcedure::Retype(kind) = procedure {
            self.survey_for_retype(kind, &mut survey).await?;
        } else {
            for policy in self.policies()? {
                self.survey_policy(&policy, &mut survey).await?;
            }
        }
        let RewriteSurvey { mut preview, mut impacts, .. } = survey;

        if self.job().skips_scaled(self.choices) {
            self.state.spared +=
                preview.count(ValueProblem::Scaled) + preview.count(ValueProblem::Recomputed);
        }
        self.state.spared += preview.count(ValueProblem::Corrected);
        self.report_troubles(&mut preview);
        self.check_condition_spares_results(&impacts, &mut preview)?;
        self.check_deletion_capacity(&mut preview).await?;

        if self.is_resumed {
            return self.with_saved_plans(preview).await;
        }

        // A stop lists the colliding results too, because one flag decides on them and on points.
        let has_collisions = impacts.0.iter().any(|(_, impact)| !impact.collisions.is_empty());
        if self.choices.dry_run || preview.obstacles.is_empty() || has_collisions {
            preview.results = self.plan_deferred(&mut impacts).await?;
            preview.results.extend(self.plan_results(RunDirection::Apply, impacts).await?);
            self.report_conflicting_results(&mut preview);
        }
        Ok(preview)
    }

    /// Continues with the plans for the results that an earlier process has made. A run of 0.1.9
    /// has none, and gets them now.
    async fn with_saved_plans(&mut self, mut preview: Preview) -> Result<Preview> {
        let impacts = self.saved_impacts(RunDirection::Apply).await?;
        preview.results = self.plan_results(RunDirection::Apply, impacts).await?;
        Ok(preview)
    }

    /// Fails if `preview` already lists a reason why the command must not go on, so that no more
    /// time is spent on saving values. A dry run continues.
    pub(super) fn check_unless_dry_run(&self, preview: &Preview) -> Result<()> {
        if self.choices.dry_run { Ok(()) } else { preview.check() }
    }

    /// Lists the series in which `query` selects at least one value.
    pub(super) async fn series(&self, query: Query) -> Result<Vec<SurveyedSeries>> {
        let mut all = Vec::new();
        if query.from >= query.to {
            return Ok(all);
        }
        let mut bytes = 0;
        let mut stream = self.client.aggregate_by(query, Grid::WHOLE).await?;
        while let Some(found) = stream.next().await.transpose()? {
            // Count the key twice, because the key of the series that will receive the values is
            // also kept, and is about as long.
            bytes += size_of::<SourceSeries>() + 2 * found.key.len();
            if bytes > LIST_BYTES {
                return Err(Error::new(format!(
                    "this command selects more than {} series",
                    all.len()
                ))
                .help("select fewer series at a time, with --tag"));
            }
            let windows = found.fields.iter().flat_map(|field| &field.windows);
            let values = windows.clone().map(|(_, window)| window.count).sum();
            let times =
                windows.map(|(_, window)| window.first.0..window.last.0 + 1).reduce(covering_range);
            if let Some(times) = times.filter(|_| values > 0) {
                all.push(SurveyedSeries { key: Bytes::copy_from_slice(&found.key), values, times });
            }
        }
        Ok(all)
    }

    /// Counts the values that `query` selects and that the command would change now.
    pub(super) async fn count(&self, query: Query) -> Result<u64> {
        let job = self.job();
        let moves_only_series = job.moves_only_series(query.policy.as_deref().unwrap_or_default());
        let mut all = self.series(query).await?;
        if moves_only_series {
            all.retain(|series| !job.target_series(&series.key).is_ok_and(|key| key == series.key));
        }
        Ok(all.iter().map(|series| series.values).sum())
    }

    /// Returns the series that the command changes, sorted by the key of the series that receives
    /// their values.
    fn sources(
        &self,
        policy: &str,
        all: Vec<SurveyedSeries>,
        preview: &mut Preview,
    ) -> Vec<SourceSeries> {
        let job = self.job();
        let mut sources = Vec::new();
        for series in all {
            match job.target_series(&series.key) {
                Err(why) => preview.add_obstacle("series key", why),
                Ok(target) if target != series.key || !job.moves_only_series(policy) => {
                    sources.push(SourceSeries { series, target });
                }
                // The series would receive scaled values beside its own. If the command were run
                // again, it could not tell the two apart.
                Ok(_) if job.scale().is_some() => {
                    let key = String::from_utf8_lossy(&series.key);
                    let why =
                        Error::new(format!("{key:?} is both a source and the target of --scale"))
                            .help("leave the series out with --not-tag");
                    preview.add_obstacle("own target", why);
                }
                Ok(_) => {}
            }
        }
        sources.sort_by(|one, other| one.target.cmp(&other.target));
        sources
    }

    pub(super) async fn survey_policy(
        &mut self,
        policy: &str,
        survey: &mut RewriteSurvey,
    ) -> Result<()> {
        (self.progress)("counting", 0, 0);
        let preview = &mut survey.preview;
        let procedure = self.job().procedure();
        let query = self.job().query(policy);

        // Near the present, each deleted value needs a record of its own, so their number is
        // limited.
        let mut recent = i64::MAX..i64::MAX;
        let mut leaves_recent = false;
        if procedure == RewriteProcedure::Relocate {
            let now = self.now();
            recent = now + LIVE_WRITE_RANGE.start..now + LIVE_WRITE_RANGE.end;
            let Range { start: from, end: to } = overlap(&self.job().times, &recent);
            let count = self.count(Query { from, to, ..query.clone() }).await?;
            leaves_recent = count > MAX_RECENT_VALUES;
            if leaves_recent {
                preview.notes.push(format!(
                    "{count} values of the last 15 minutes stay in policy {policy:?}, because a sender may still write between them"
                ));
            }
        }

        let mut all = self.series(query).await?;
        let companion_schema = self.survey_metrics(policy, &mut all, preview).await?;
        let sources = self.sources(policy, all, preview);
        let total = sources.iter().map(|source| source.series.values).sum();
        if procedure == RewriteProcedure::Overwrite && self.job().filter.is_some() {
            let unfiltered = self.count(self.job().unfiltered_query(policy)).await?;
            self.state.spared += unfiltered.saturating_sub(total);
        }

        let mut unsettled = UnsettledPoints::default();
        if !sources.is_empty() && !matches!(procedure, RewriteProcedure::Retype(_)) {
            unsettled = self.find_unsettled(policy).await?;
        }
        tokio::time::sleep(unsettled.wait).await;

        let mut policy_survey = PolicySurvey {
            policy,
            companion_schema,
            unsettled,
            recent,
            leaves_recent,
            done: 0,
            total,
            held: 0,
        };
        for sources in by_measurement(&sources) {
            self.survey_measurement(sources, &mut policy_survey, survey).await?;
        }

        if policy_survey.held > 0 {
            survey.preview.notes.push(format!(
                "of the newest values in policy {policy:?}, {} must stay, because a sender that rounds its times may still replace them",
                policy_survey.held
            ));
        }
        Ok(())
    }

    async fn survey_measurement(
        &mut self,
        sources: &[SourceSeries],
        policy_survey: &mut PolicySurvey<'_>,
        survey: &mut RewriteSurvey,
    ) -> Result<()> {
        let policy = policy_survey.policy;
        let first = &sources[0].series.key;
        let mut counts = Counts {
            policy: policy.to_owned(),
            measurement: measurement_name(first),
            field: self.field_in(&self.client.map(), policy).map(|field| field.id),
            ..Counts::default()
        };
        let mut cut_results = counts.clone();
        let tag_keys = self.source(policy).tag_keys(first, &self.job().times).await?;

        let step = if self.choices.dry_run { "reading" } else { "saving" };
        for group in groups(sources) {
            let mut seen = BTreeSet::new();
            let mut open = windows(group, &policy_survey.recent);
            open.retain(|times| {
                !(policy_survey.leaves_recent && policy_survey.recent.contains(&times.start))
            });
            while let Some(times) = open.pop() {
                (self.progress)(
                    step,
                    policy_survey.done.min(policy_survey.total),
                    policy_survey.total,
                );

                // A piece that does not fit into memory is split in half by time.
                let Some(mut found) = self.read_piece(policy_survey, group, &times).await? else {
                    let middle = times.start.midpoint(times.end);
                    open.extend([middle..times.end, times.start..middle]);
                    continue;
                };

                policy_survey.held +=
                    policy_survey.unsettled.hold_back(&mut found.selected, &mut found.others);

                let cut =
                    survey.impacts.cut_results(self.job(), &self.place(policy), &found.selected);
                cut_results.values += cut.count();
                found.selected.subtract(&cut);
                found.others.absorb(cut);

                let suspects =
                    survey.scalings.suspects(self.source(policy), &found.selected).await?;
                let after = self.plan_piece(policy_survey, &mut found, &suspects, survey)?;
                if found.selected.is_empty() && after.is_empty() {
                    continue;
                }

                let mut piece = RewritePiece {
                    policy: policy.to_owned(),
                    field: counts.field,
                    values: found.selected.count(),
                    between: found.selected.count_in_gaps(&found.others),
                    is_recent: policy_survey.recent.contains(&times.start),
                    undo_weight: 0,
                    frames: Vec::new(),
                };
                self.save_piece(&mut piece, &found, after, &tag_keys, &mut survey.preview)?;

                survey.impacts.add_selected(self.job(), policy, &found.selected, None)?;
                seen.extend(found.selected.series());
                counts.values += piece.values;
                counts
                    .times
                    .extend(found.selected.tracks.values().flat_map(|values| spans(values)));
                policy_survey.done += piece.values;
                self.state.pieces.push(piece);
            }
            counts.series += seen.len() as u64;
        }

        if matches!(self.job().procedure(), RewriteProcedure::Retype(_)) {
            let measurement = SeriesName::parse(first).measurement.into();
            let field = self.job().field.clone().map(Bytes::from);
            survey.preview.records += 1;
            survey.preview.deletion_record_bytes +=
                record_bytes(measurement, field, Condition::default());
        }
        if counts.values > 0 {
            self.state.counts.push(counts);
        }
        if cut_results.values > 0 {
            self.state.cut_results.push(cut_results);
        }
        Ok(())
    }

    /// Reads the values that the series in `group` have within `times`. Returns `None` if they need
    /// too much memory, so that the caller must split the time range.
    async fn read_piece(
        &self,
        policy_survey: &PolicySurvey<'_>,
        group: &[SourceSeries],
        times: &Range<i64>,
    ) -> Result<Option<PieceValues>> {
        let job = self.job();
        let mut found = PieceValues::default();

        let mut keys = BTreeSet::new();
        let mut targets = BTreeSet::new();
        for source in group.iter().filter(|source| !overlap(&source.series.times, times).is_empty())
        {
            keys.insert(source.series.key.clone());
            targets.insert(source.target.clone());
        }
        let keys: Vec<Bytes> = keys.into_iter().collect();
        let targets: Vec<Bytes> = targets.into_iter().collect();
        if keys.is_empty() {
            return Ok(Some(found));
        }

        // A single timestamp cannot be split further, so it gets no limit.
        let limit = if times.start + 1 < times.end { PIECE_BYTES } else { usize::MAX };
        let filter = job.filter.as_ref().map(Matcher::new).transpose();
        let filter = filter.map_err(Error::new)?;
        let reads_rows = policy_survey.companion_schema.reads_whole_rows;

        // Besides the selected field, read the fields that the filter or a metric needs.
        let mut query = self.source(policy_survey.policy).query(&keys[0], times);
        if reads_rows {
            query.fields.clear();
        } else if let Some(filter) = job.filter.as_ref().filter(|_| job.field.is_some()) {
            let fields: BTreeSet<Bytes> = query.fields.into_iter().chain(filter.fields()).collect();
            query.fields = fields.into_iter().collect();
        }

        let mut sort = |key: &Bytes, rows: &Rows| {
            let Some(filter) = &filter else { return found.selected.add_rows(key, rows) };
            let matches = filter.rows(key, rows);
            let misses: Vec<bool> = matches.iter().map(|is_match| !is_match).collect();
            found.selected.add_rows(key, &rows.filter(&matches));
            found.others.add_rows(key, &rows.filter(&misses));
        };
        if !scan(self.client, &query, &keys, limit, &mut sort).await? {
            return Ok(None);
        }

        // Those extra fields are not selected.
        if let Some(field) = &job.field {
            for (track, values) in std::mem::take(&mut found.selected).tracks {
                let is_selected = track.field == *field;
                let points = if is_selected { &mut found.selected } else { &mut found.others };
                points.add(track, values);
            }
        }

        // For a move, also read the values that the targets already have.
        if !job.moves_values() || (found.selected.is_empty() && !reads_rows) {
            return Ok(Some(found));
        }
        let target = self.target(policy_survey.policy);
        let query = if reads_rows {
            Query { fields: Vec::new(), ..target.query(&targets[0], times) }
        } else {
            target.query(&targets[0], &found.selected.times())
        };
        let mut keep = |key: &Bytes, rows: &Rows| found.taken.add_rows(key, rows);
        let fits = scan(self.client, &query, &targets, limit, &mut keep).await?;
        Ok(fits.then_some(found))
    }

    /// Computes the new values for the selected values in `found`. Afterwards, `found.selected` has
    /// exactly the old values that will be deleted or overwritten.
    fn plan_piece(
        &self,
        policy_survey: &PolicySurvey<'_>,
        found: &mut PieceValues,
        suspects: &SuspectValues,
        survey: &mut RewriteSurvey,
    ) -> Result<PointSet> {
        let job = self.job();
        let RewriteSurvey { preview, impacts, .. } = survey;
        if job.change.is_none() {
            self.add_examples(&found.selected, &PointSet::default(), preview)?;
            return Ok(PointSet::default());
        }

        metrics::set_annotations_aside(job, found);
        let mut planner = PiecePlanner {
            job,
            choices: self.choices,
            policy: policy_survey.policy,
            earliest_accepted_time: self.target(policy_survey.policy).earliest_accepted_time(),
            taken: &found.taken,
            suspects,
            preview,
            impacts,
        };
        let PiecePlan { mut after, skipped } = planner.plan(&found.selected)?;

        // Values that the plan skips normally stay as they are. But a change of type drops the
        // whole field, including those values, so they stay selected and are saved too.
        if !matches!(job.procedure(), RewriteProcedure::Retype(_)) {
            found.selected.subtract(&skipped);
            found.others.absorb(skipped);
        }
        self.add_examples(&found.selected, &after, planner.preview)?;

        // The companions of a metric (see `metrics`) are copied to the target. They are deleted
        // from the source only if no remaining value needs them.
        let mut companions =
            policy_survey.companion_schema.companions(job, policy_survey.policy, found);
        let carried = planner.plan(&companions)?;
        companions.subtract(&carried.skipped);
        after.absorb(carried.after);
        metrics::check_temporality(job, policy_survey.policy, found, preview)?;

        let leaving =
            policy_survey.companion_schema.no_longer_needed(job, &companions, &found.others);
        found.others.subtract(&leaving);
        found.selected.absorb(leaving);
        Ok(after)
    }

    fn add_examples(
        &self,
        before: &PointSet,
        after: &PointSet,
        preview: &mut Preview,
    ) -> Result<()> {
        let tracks = before.tracks.iter();
        let all = tracks.flat_map(|(track, values)| values.iter().map(move |old| (track, old)));
        for (track, old) in all.take(MAX_EXAMPLES - preview.examples.len()) {
            let target = self.job().target(track)?;
            let new = after.cursor(&target).at(old.time).cloned();
            let after = new.map(|value| target.show(&TimedValue { time: old.time, value }));
            preview.examples.push(Example { before: track.show(old), after });
        }
        Ok(())
    }

    /// Appends the old and new values of a piece to the command's local files, and counts the
    /// deletion records that the piece will need.
    fn save_piece(
        &self,
        piece: &mut RewritePiece,
        found: &PieceValues,
        mut after: PointSet,
        tag_keys: &BTreeSet<Vec<u8>>,
        preview: &mut Preview,
    ) -> Result<()> {
        let source = self.source(&piece.policy);
        let target = self.target(&piece.policy);
        let relocates = self.job().procedure() == RewriteProcedure::Relocate;
        StorageLocation::check_names(&found.selected, preview);
        StorageLocation::check_names(&after, preview);
        let replaced = found.taken.select(&after, |_, new| new.is_some());
        if !self.choices.dry_run {
            let values = SavedFiles { before: &found.selected, after: &after, replaced: &replaced };
            piece.frames = self.journal.append(&self.state, &piece.policy, &values)?;
        }
        if relocates {
            target.check_types(&after, preview);
            let records = source.records(&found.selected, &found.others, piece.is_recent);
            preview.records += records.len();
            preview.deletion_record_bytes +=
                records.iter().map(|record| record.record_bytes(tag_keys)).sum::<usize>();

            // An undo deletes the new values, except where it restores a replaced value.
            after.subtract(&replaced);
            let records = target.records(&after, &found.taken, piece.is_recent);
            piece.undo_weight = records.iter().map(|record| record.record_bytes(tag_keys)).sum();
        }
        Ok(())
    }
}

fn by_measurement(sources: &[SourceSeries]) -> Vec<&[SourceSeries]> {
    let is_same = |one: &SourceSeries, next: &SourceSeries| {
        measurement_of(&one.series.key) == measurement_of(&next.series.key)
    };
    sources.chunk_by(is_same).collect()
}

/// Splits the series into groups of about `PIECE_VALUES` values, whose keys fit into one request.
/// Series that are rewritten to the same series always stay in one group.
fn groups(sources: &[SourceSeries]) -> Vec<&[SourceSeries]> {
    let mut values = 0;
    let mut bytes = 0;
    let is_joined = |one: &SourceSeries, next: &SourceSeries| {
        values += one.series.values;
        bytes += one.series.key.len() + 2;
        let fits = values + next.series.values <= PIECE_VALUES && bytes < KEY_BYTES;
        let is_joined = fits || one.target == next.target;
        if !is_joined {
            values = 0;
            bytes = 0;
        }
        is_joined
    };
    sources.chunk_by(is_joined).collect()
}

/// Splits the time range of some series into ranges of about `PIECE_VALUES` values each, the latest
/// first. Each range lies completely inside or completely outside `recent`.
fn windows(group: &[SourceSeries], recent: &Range<i64>) -> Vec<Range<i64>> {
    let spans = group.iter().map(|source| source.series.times.clone());
    let Range { start, end } = spans.reduce(covering_range).unwrap_or_default();
    let pieces =
        group.iter().map(|source| source.series.values).sum::<u64>().div_ceil(PIECE_VALUES);
    let even =
        (0..pieces).map(|at| start.saturating_add_unsigned(end.abs_diff(start) / pieces * at));
    let cuts = even.chain([end, recent.start, recent.end]).map(|cut| cut.clamp(start, end));
    let cuts: Vec<i64> = cuts.collect::<BTreeSet<i64>>().into_iter().collect();
    cuts.windows(2).rev().map(|pair| pair[0]..pair[1]).collect()
}
