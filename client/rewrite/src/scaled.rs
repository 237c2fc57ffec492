//! Determines which of the values that `quorate rewrite --scale` selects were already scaled by an
//! earlier run, so that no value is multiplied twice by mistake. Each run has saved its old and new
//! values to files, in chunks that are called *pieces*. A *track* is one field of one series.
//!
//! A value counts as scaled if an earlier run has saved its series and time, unless it equals the
//! first saved old value again. The series is followed through all later moves. A restore gives a
//! database a new id and perhaps a new name, so the runs of other databases count too if this
//! database has their values.
//!
//! Invariant: memory holds one piece of an earlier run, and only an outline of each other piece.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use quorate_influxql::continuous::Place;
use quorate_protocol::select::{Condition, Matcher};

use super::{
    Error, Mend, Result,
    convert::is_close,
    feeders::FeedingQuery,
    followers::SeriesFootprint,
    overlap, owner,
    points::{PointSet, PointSetSummary, SeriesField, measurement_name, span},
    preview::ValueProblem,
    recomputed::{QualifiedField, SuspectResults},
    runs::SavedRun,
    side::StorageLocation,
    state::{RewritePiece, RewriteStage},
};

/// How directly a stored value is linked to an earlier scaling. This decides the verdict on a value
/// that equals neither the old nor the new value of that run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ScalingLink {
    /// The run wrote this same series, field and time, so the value derives from the scaled value.
    Direct,
    /// A move or a restore has happened since, which may have put an unrelated value there.
    Indirect,
    /// The run or a move was undone, or the move was in another database. A value counts as scaled
    /// only if it equals the run's new value.
    Remote,
}

/// A later run that has moved values.
pub(super) struct MovingRun {
    pub(super) run: Arc<SavedRun>,
    tags: Matcher,
    link: ScalingLink,
}

/// A policy and track in which some scaled values are or were stored, with their time range.
#[derive(Clone, PartialEq)]
struct ScaledValueAlias {
    policy: String,
    track: SeriesField,
    times: Range<i64>,
    link: ScalingLink,
}

/// The old and the new values of a scaled piece, under one of the names that they have had.
#[derive(Default)]
struct OldAndNewValues {
    old: PointSet,
    new: PointSet,
}

/// An earlier run that has scaled values.
pub(super) struct EarlierScaling {
    pub(super) run: Arc<SavedRun>,
    /// The database in which its values are looked for.
    pub(super) database: String,
    link: ScalingLink,
    pub(super) moves: Vec<MovingRun>,
    /// For each piece, a summary of its series and times in the field of the current job.
    summaries: Vec<PointSetSummary>,
}

/// The earlier scalings that concern a job.
#[derive(Default)]
pub(super) struct EarlierScalings {
    runs: Vec<EarlierScaling>,
    pub(super) results: SuspectResults,
}

/// The values of a piece that may be scaled already, each with its verdict. `None` stands for a
/// value that equals its saved old value.
#[derive(Default)]
pub(super) struct SuspectValues {
    pub(super) verdicts: BTreeMap<SeriesField, BTreeMap<i64, Option<ValueProblem>>>,
}

impl SuspectValues {
    pub(super) fn of(&self, track: &SeriesField, time: i64) -> Option<ValueProblem> {
        *self.verdicts.get(track)?.get(&time)?
    }

    /// Classifies values by one trace. The traces must come in the order of their runs.
    fn classify(&mut self, points: &PointSet, trace: &OldAndNewValues, link: ScalingLink) {
        for (track, values) in
            points.tracks.iter().filter(|(track, _)| trace.new.tracks.contains_key(*track))
        {
            let verdicts = self.verdicts.entry(track.clone()).or_default();
            let mut olds = trace.old.cursor(track);
            let mut news = trace.new.cursor(track);
            for timed in values {
                let Some((old, new)) = olds.at(timed.time).zip(news.at(timed.time)) else {
                    continue;
                };
                let is_old = is_close(&timed.value, old);
                let is_new = !is_old && is_close(&timed.value, new);
                let verdict = match link {
                    _ if is_new => Some(ValueProblem::Scaled),
                    ScalingLink::Remote => continue,
                    _ if is_old => None,
                    ScalingLink::Direct => Some(ValueProblem::Scaled),
                    ScalingLink::Indirect => Some(ValueProblem::Unclear),
                };

                // The earliest run decides, except that a later run can settle an unclear verdict.
                let known = verdicts.entry(timed.time).or_insert(verdict);
                if *known == Some(ValueProblem::Unclear) && verdict == Some(ValueProblem::Scaled) {
                    *known = verdict;
                }
            }
        }
    }
}

impl MovingRun {
    fn new(run: &Arc<SavedRun>, database: &str) -> Result<Self> {
        let job = &run.state.job;
        let tags = Matcher::new(&Condition::All(job.tags.clone()));
        let is_near = run.state.stage != RewriteStage::Undone && job.database == database;
        Ok(Self {
            run: Arc::clone(run),
            tags: tags.map_err(Error::new)?,
            link: if is_near { ScalingLink::Indirect } else { ScalingLink::Remote },
        })
    }

    fn selects(&self, measurement: &str, field: &[u8]) -> bool {
        let job = &self.run.state.job;
        job.measurement.as_ref().is_none_or(|own| own == measurement)
            && job.field.as_ref().is_none_or(|own| own.as_bytes() == field)
    }

    /// Returns the alias to which this run has moved the values of `alias`, if it has selected
    /// them.
    fn follow(&self, alias: &ScaledValueAlias) -> Option<ScaledValueAlias> {
        let job = &self.run.state.job;
        let times = overlap(&alias.times, &job.times);
        let is_selected = !times.is_empty()
            && job.policy.as_ref().is_none_or(|own| *own == alias.policy)
            && self.selects(&measurement_name(&alias.track.series), &alias.track.field)
            && self.tags.decide(&alias.track.series) == Some(true);
        if !is_selected {
            return None;
        }
        let policy = job.target_policy(&alias.policy).to_owned();
        let track = job.target(&alias.track).ok()?;
        Some(ScaledValueAlias { policy, track, times, link: alias.link.max(self.link) })
    }

    /// The column to which this run has moved some of these results, with their new series.
    pub(super) fn follow_results(
        &self,
        column: &QualifiedField,
        results: &SeriesFootprint,
    ) -> Option<(QualifiedField, SeriesFootprint)> {
        let job = &self.run.state.job;
        let (database, policy) = &column.place;
        let is_selected = job.policy.as_ref().is_none_or(|own| own == policy)
            && self.selects(&column.measurement, column.field.as_bytes());
        if !is_selected {
            return None;
        }
        let mut moved = SeriesFootprint::default();
        for (series, times) in &results.series {
            if self.tags.decide(series) == Some(true)
                && let Ok(target) = job.target_series(series)
            {
                moved.add(target, times.within(job.times.clone()));
            }
        }
        let target = QualifiedField {
            place: (database.clone(), job.target_policy(policy).to_owned()),
            measurement: job.target_measurement(&column.measurement).to_owned(),
            field: job.target_field().unwrap_or(&column.field).to_owned(),
        };
        Some((target, moved))
    }
}

impl EarlierScaling {
    /// Returns the measurements and fields under which the scaled values may be stored now. It uses
    /// only the jobs, and reads no values.
    fn names(&self) -> BTreeSet<(&str, &str)> {
        let job = &self.run.state.job;
        let measurement = job.measurement.as_deref().map(|name| job.target_measurement(name));
        let mut names: BTreeSet<_> = measurement.zip(job.target_field()).into_iter().collect();
        for later in &self.moves {
            let job = &later.run.state.job;
            for (measurement, field) in names.clone() {
                if later.selects(measurement, field.as_bytes()) {
                    names.insert((
                        job.target_measurement(measurement),
                        job.target_field().unwrap_or(field),
                    ));
                }
            }
        }
        names
    }

    fn may_be_read_by(&self, feeder: &FeedingQuery) -> bool {
        let names = self.names();
        let query = &feeder.defined.query;
        let (scaled, _) = feeder.as_written(&(self.database.clone(), String::new()));
        let mut sources = query.sources().filter(|(database, _)| *database == scaled);
        sources.any(|(database, policy)| {
            names.iter().any(|(measurement, field)| {
                query.reads((database, policy), measurement, Some(field))
            })
        })
    }

    /// Loads a piece, and returns its values under every name that they have had since the scaling.
    fn traces(
        &self,
        piece: &RewritePiece,
    ) -> Result<BTreeMap<(ScalingLink, QualifiedField), OldAndNewValues>> {
        let job = &self.run.state.job;
        let saved = self.run.files.load(piece)?;
        let old = job.at_targets(&saved.before.points)?;

        let mut traces = BTreeMap::<_, OldAndNewValues>::new();
        for (track, new) in
            saved.after.points.tracks.iter().filter(|(track, _)| !job.moves_companion(&track.field))
        {
            let policy = job.target_policy(&piece.policy).to_owned();
            let mut aliases = vec![ScaledValueAlias {
                policy,
                track: track.clone(),
                times: span(new),
                link: ScalingLink::Direct,
            }];
            for later in &self.moves {
                let moved: Vec<ScaledValueAlias> =
                    aliases.iter().filter_map(|alias| later.follow(alias)).collect();
                for alias in moved {
                    if !aliases.contains(&alias) {
                        aliases.push(alias);
                    }
                }
            }

            for ScaledValueAlias { policy, track: place, times, link } in aliases {
                let column = QualifiedField {
                    place: (self.database.clone(), policy),
                    measurement: measurement_name(&place.series),
                    field: String::from_utf8_lossy(&place.field).into_owned(),
                };
                let trace = traces.entry((link.max(self.link), column)).or_default();
                let inside = old.of(track).iter().filter(|timed| times.contains(&timed.time));
                trace.old.add(place.clone(), inside.cloned().collect());
                let inside = new.iter().filter(|timed| times.contains(&timed.time));
                trace.new.add(place, inside.cloned().collect());
            }
        }
        Ok(traces)
    }
}

/// Whether a database stores old or new values of a run. It is needed if the run may have been made
/// in another database.
#[derive(Default)]
struct ScalingEvidence {
    has_old: bool,
    has_new: bool,
}

impl Mend<'_> {
    /// Finds the earlier scalings whose values the job may select, directly or as the results of
    /// continuous queries.
    pub(super) async fn scalings(&self) -> Result<EarlierScalings> {
        let job = self.job();
        let mut scalings = EarlierScalings::default();
        let names = job.measurement.as_deref().zip(job.field.as_deref());
        let Some((measurement, field)) = names.filter(|_| job.scale().is_some()) else {
            return Ok(scalings);
        };

        let queries = self.queries().await?;
        let places: Vec<Place> = self.policies()?.iter().map(|policy| self.place(policy)).collect();
        let is_writer = |feeder: &FeedingQuery| {
            let query = &feeder.defined.query;
            let mut written = places.iter().map(|place| feeder.as_written(place));
            written.any(|place| query.writes(&place, measurement, Some(field)))
        };

        for mut scaling in self.candidates()? {
            // The queries matter only if one writes the job's field, or if a move may have put
            // their results there.
            let mut feeders = FeedingQuery::all(&scaling.run, &scaling.database, &queries);
            if scaling.moves.is_empty() && !feeders.iter().any(is_writer) {
                feeders.clear();
            }

            let counts = &scaling.run.state.counts;
            let is_selected = scaling.database == job.database
                && scaling.names().contains(&(measurement, field))
                && counts.iter().any(|counts| counts.times.overlaps(&job.times));
            if !is_selected && !feeders.iter().any(|feeder| scaling.may_be_read_by(feeder)) {
                continue;
            }

            if let Some(footprints) = self.outline(&mut scaling).await? {
                scalings.results.derived.extend(self.derive(&scaling, footprints, &feeders));
                scalings.runs.push(scaling);
            }
        }
        Ok(scalings)
    }

    /// Returns the runs that have scaled values. A run in another database is listed twice, because
    /// this database may be a restored copy of that database, and because a query may write from
    /// that database into this one.
    fn candidates(&self) -> Result<Vec<EarlierScaling>> {
        let map = self.client.map();
        let mut all = Vec::new();
        for (index, run) in self.others.iter().enumerate() {
            if run.state.job.scale().is_none() {
                continue;
            }
            for database in BTreeSet::from([&self.job().database, &run.state.job.database]) {
                let Ok(owner) = owner(&map, database) else { continue };
                let link = match run.state.stage {
                    RewriteStage::Undone => ScalingLink::Remote,
                    _ if run.state.owner == owner => ScalingLink::Direct,
                    _ => ScalingLink::Indirect,
                };
                let later =
                    self.others[index + 1..].iter().filter(|later| later.state.job.moves_values());
                all.push(EarlierScaling {
                    run: Arc::clone(run),
                    database: database.clone(),
                    link,
                    moves: later
                        .map(|later| MovingRun::new(later, database))
                        .collect::<Result<_>>()?,
                    summaries: Vec::new(),
                });
            }
        }
        Ok(all)
    }

    /// Fills the outlines of a scaling, and returns where its values lie. Returns `None` if it does
    /// not concern this database.
    async fn outline(
        &self,
        scaling: &mut EarlierScaling,
    ) -> Result<Option<BTreeMap<QualifiedField, SeriesFootprint>>> {
        let job = self.job();
        let run = Arc::clone(&scaling.run);
        let mut footprints = BTreeMap::<QualifiedField, SeriesFootprint>::new();
        let mut evidence =
            ScalingEvidence { has_new: scaling.link == ScalingLink::Direct, has_old: false };
        for piece in &run.state.pieces {
            (self.progress)("counting", 0, 0);
            let mut summary = PointSetSummary::default();
            for ((_, column), trace) in scaling.traces(piece)? {
                if !evidence.has_new {
                    self.collect_evidence(&column, &trace, &mut evidence).await?;
                }
                if column.is_selected_by(job) {
                    summary.add(column.policy(), &trace.new);
                }
                footprints.entry(column).or_default().add_points(&trace.new);
            }
            scaling.summaries.push(summary);
        }
        // The values of an earlier database with this name may all have expired, or have been
        // computed again.
        let is_same_name = run.state.job.database == scaling.database;
        let may_be_restored =
            is_same_name && scaling.link == ScalingLink::Indirect && !evidence.has_old;
        // An undo leaves the results that were computed meanwhile.
        let was_undone = is_same_name && run.state.stage == RewriteStage::Undone;
        Ok((evidence.has_new || may_be_restored || was_undone).then_some(footprints))
    }

    /// Reads the stored values of a trace, and records whether any equals its old or its new value.
    async fn collect_evidence(
        &self,
        column: &QualifiedField,
        trace: &OldAndNewValues,
        evidence: &mut ScalingEvidence,
    ) -> Result<()> {
        let (database, policy) = &column.place;
        let map = self.client.map();
        let schema = map.schema_named(database, Some(policy)).unwrap_or_default();
        if schema.field(column.measurement.as_bytes(), column.field.as_bytes()).is_none() {
            return Ok(());
        }
        let location =
            StorageLocation { client: self.client, database, policy, field: Some(&column.field) };
        let stored = location.read_stored(&trace.new).await?;
        let equal_to = |saved: &PointSet| {
            stored.select(saved, |found, saved| {
                saved.is_some_and(|saved| is_close(&found.value, saved))
            })
        };
        // A value that the factor does not change, such as zero, proves nothing.
        let old = equal_to(&trace.old);
        let new = equal_to(&trace.new);
        evidence.has_old |= !old.missing_in(&new).is_empty();
        evidence.has_new |= !new.missing_in(&old).is_empty();
        Ok(())
    }
}

impl EarlierScalings {
    /// Classifies the selected values of a piece, which must have been read before.
    pub(super) async fn suspects(
        &self,
        source: StorageLocation<'_>,
        points: &PointSet,
    ) -> Result<SuspectValues> {
        let mut suspects = SuspectValues::default();
        if self.runs.is_empty() || points.is_empty() {
            return Ok(suspects);
        }
        let mut summary = PointSetSummary::default();
        summary.add(source.policy, points);
        for scaling in &self.runs {
            let pieces = scaling.run.state.pieces.iter().zip(&scaling.summaries);
            for (piece, _) in pieces.filter(|(_, bounds)| bounds.meets(&summary)) {
                for ((link, column), trace) in scaling.traces(piece)? {
                    if column.policy() == source.policy {
                        suspects.classify(points, &trace, link);
                    }
                }
            }
        }
        self.results.mark(source, points, &mut suspects).await?;
        Ok(suspects)
    }
}
