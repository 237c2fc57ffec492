//! Builds the *catalog*, which is the schema that an import plans with, from InfluxDB's files. It
//! combines their metadata with the *survey*, which decodes each set of shards once, in stages, and
//! counts the values. An *extent* is the values of one measurement in one set of shards.
//!
//! Invariant: a measurement, field, type or tag is listed only if it has a value left within the
//! times of the import. InfluxDB's indexes are never asked.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use humantime::format_duration;
use quorate_influx_files::{self as format, Kind, ShardSet};
use quorate_protocol::{growth::MOST_SERIES, schema::FieldType};

use super::{
    CatalogDatabase, CatalogMeasurement, CatalogPolicy, MeasurementOrigin, TagKeyFindings,
    TypesByField, choose_databases, merge_tags, policy_spec,
    survey::{MAX_NAMED_DAMAGE, SurveyStage, survey},
    warn_of_write_limits,
};
use crate::{
    checkpoints::StepCheckpoints,
    error::Error,
    extent::{MeasurementExtents, ShardSetExtent},
    files::SourceFiles,
    options::{Event, ImportOptions, Phase},
    tasks::BoundedTaskPool,
};

/// The maximum number of sets of shards that are surveyed at once, because each takes memory.
const MAX_SURVEY_JOBS: usize = 4;

/// The databases in the files, and the damage that the survey has found.
pub(crate) struct FileCatalog {
    pub(crate) databases: Vec<CatalogDatabase>,
    /// The places whose values cannot be read.
    pub(crate) damage: Vec<String>,
}

/// What the survey has found of one measurement in one policy.
#[derive(Default)]
struct CollectedMeasurement {
    extents: Vec<ShardSetExtent>,
    series: usize,
    tags: TagKeyFindings,
    /// The time of the latest value of each field and type.
    latest_times: BTreeMap<(Arc<[u8]>, FieldType), i64>,
}

/// Collects the stages of the survey, one policy at a time.
struct SurveyCollector<'a> {
    files: &'a Arc<SourceFiles>,
    options: &'a ImportOptions,
    measurements: BTreeMap<Bytes, CollectedMeasurement>,
    /// The ids of the policy's first series, up to the number that decides whether its shard groups
    /// may grow.
    series: HashSet<u64>,
    damage: Vec<String>,
    damage_count: u64,
}

/// Reads the databases that the options choose.
pub(crate) async fn read(
    files: &Arc<SourceFiles>,
    options: &ImportOptions,
    checkpoints: &Arc<StepCheckpoints>,
) -> Result<FileCatalog, Error> {
    for remark in files.source.remarks() {
        emit_remark(options, &remark.to_string(), remark.is_warning());
    }

    // At a container's first start, this check was already made as the owner of the files.
    if !options.is_first_start && !files.source.can_see_server() {
        options.emit(Event::Warning(
            "this user cannot see whether InfluxDB is running on these files. Make sure that it \
             is stopped, because the import notices only the writes that arrive while it runs",
        ));
    }

    let all = &files.meta().databases;
    let known = all.iter().map(|database| database.name.clone()).collect();
    let names = choose_databases(known, options)?;
    let chosen: Vec<_> = all.iter().filter(|database| names.contains(&database.name)).collect();
    if chosen.is_empty() {
        options.emit(Event::Warning("these files have no database to copy"));
    }

    let mut bytes = 0;
    for database in &chosen {
        let sets =
            database.policies.iter().flat_map(|policy| sets(files, database, policy, options));
        bytes += sets.map(ShardSet::bytes).sum::<u64>();
    }
    options.emit(Event::Began(Phase::Reading, bytes));

    let mut collector = SurveyCollector {
        files,
        options,
        measurements: BTreeMap::new(),
        series: HashSet::new(),
        damage: Vec::new(),
        damage_count: 0,
    };
    let mut databases = Vec::new();
    for database in chosen {
        databases.push(collector.database(database, checkpoints).await?);
    }

    let mut damage = collector.damage;
    let unnamed = collector.damage_count - damage.len() as u64;
    if unnamed > 0 {
        damage.push(format!("InfluxDB's files are damaged in {unnamed} more places"));
    }
    Ok(FileCatalog { databases, damage })
}

/// The sets of a policy that may have values within the times of the import.
fn sets<'a>(
    files: &'a SourceFiles,
    database: &format::Database,
    policy: &format::Policy,
    options: &ImportOptions,
) -> Vec<&'a ShardSet> {
    let is_wanted =
        |set: &&ShardSet| options.span.clip(*set.times().start(), *set.times().end()).is_some();
    files.source.shard_sets(&database.name, &policy.name).iter().filter(is_wanted).collect()
}

fn emit_remark(options: &ImportOptions, text: &str, is_warning: bool) {
    options.emit(if is_warning { Event::Warning(text) } else { Event::Note(text) });
}

impl SurveyCollector<'_> {
    async fn database(
        &mut self,
        database: &format::Database,
        checkpoints: &Arc<StepCheckpoints>,
    ) -> Result<CatalogDatabase, Error> {
        let mut found =
            CatalogDatabase { name: database.name.clone(), ..CatalogDatabase::default() };
        for policy in &database.policies {
            self.survey(sets(self.files, database, policy, self.options), checkpoints).await?;
            let collected = self.policy(&mut found, policy);
            let is_default = policy.name == database.default_policy;
            found.policies.insert(if is_default { 0 } else { found.policies.len() }, collected);
        }

        let source = &self.files.source;
        let has_shards =
            |policy: &format::Policy| !source.shard_sets(&database.name, &policy.name).is_empty();
        if source.kind() != Kind::Directory && !database.policies.iter().any(has_shards) {
            self.options.emit(Event::Note(&format!(
                "this backup has the policies of database {:?}, but none of its points",
                database.name
            )));
        }
        Ok(found)
    }

    /// Surveys the sets of one policy.
    async fn survey(
        &mut self,
        sets: Vec<&ShardSet>,
        checkpoints: &Arc<StepCheckpoints>,
    ) -> Result<(), Error> {
        let options = Arc::new(self.options.clone());
        let mut pool = BoundedTaskPool::new(options.jobs.min(MAX_SURVEY_JOBS));
        for set in sets {
            let stages = survey(
                Arc::clone(self.files),
                set.clone(),
                Arc::clone(&options),
                Arc::clone(checkpoints),
            );
            let set = set.clone();
            pool.spawn(async move { Ok((set, stages.await?)) }).await?;
            for (set, stages) in pool.drain() {
                self.add(&set, stages);
            }
        }

        for (set, stages) in pool.finish().await? {
            self.add(&set, stages);
        }
        Ok(())
    }

    fn add(&mut self, set: &ShardSet, stages: Vec<SurveyStage>) {
        for stage in stages {
            for (text, is_warning) in &stage.remarks {
                emit_remark(self.options, text, *is_warning);
            }
            let free = MAX_NAMED_DAMAGE - self.damage.len();
            self.damage.extend(stage.damage.into_iter().take(free));
            self.damage_count += stage.damage_count;

            for (name, surveyed) in stage.measurements {
                let name = Bytes::from(name);
                let collected = self.measurements.entry(name.clone()).or_default();

                // Beyond `MOST_SERIES`, the exact number does not matter, so the ids are not kept.
                for series in surveyed.series {
                    if self.series.len() > MOST_SERIES || self.series.insert(series) {
                        collected.series += 1;
                    }
                }
                merge_tags(&mut collected.tags, surveyed.tags);

                let extent = ShardSetExtent {
                    files: Arc::clone(self.files),
                    set: set.clone(),
                    measurement: name,
                    pieces: surveyed.pieces,
                };
                collected.add(extent);
            }
        }
    }

    /// Builds a policy from the surveys of its sets, and resets the collector for the next policy.
    fn policy(&mut self, database: &mut CatalogDatabase, policy: &format::Policy) -> CatalogPolicy {
        let spec = policy_spec(
            policy.name.clone(),
            policy.retention_ns,
            policy.group_duration_ns,
            policy.replication,
        );
        if let Some(limits) = write_limits(policy) {
            warn_of_write_limits(self.options, &database.name, &policy.name, &limits);
        }

        self.series.clear();
        let mut measurements = BTreeMap::new();
        while let Some((name, mut collected)) = self.measurements.pop_first() {
            let fields = collected.fields();
            database.add_tags(&policy.name, &name, collected.tags, &fields, self.options);

            collected.extents.sort_by_key(|extent| *extent.set.times().start());
            let all = collected.extents.into_iter().map(Arc::new).collect();
            let extents = MeasurementExtents { all, series: collected.series };
            let spans = extents.spans(self.options.span).into();
            let origin = MeasurementOrigin::Files(Arc::new(extents));
            measurements.insert(name, CatalogMeasurement { fields, spans, origin });
        }
        CatalogPolicy { spec, measurements }
    }
}

impl CollectedMeasurement {
    /// Adds the findings of one stage. The stages of a set arrive consecutively.
    fn add(&mut self, mut extent: ShardSetExtent) {
        for piece in &mut extent.pieces {
            piece.counts.shrink_to_fit();
            for count in &mut piece.counts {
                // All counts of a field share one copy of its name.
                let newest = self.latest_times.entry((Arc::clone(&count.field), count.kind));
                count.field = Arc::clone(&newest.key().0);
                let last = newest.or_insert(count.last);
                *last = count.last.max(*last);
            }
        }

        match self.extents.last_mut() {
            Some(last) if last.set.times() == extent.set.times() => {
                last.pieces.extend(extent.pieces);
            }
            _ => {
                extent.pieces.shrink_to_fit();
                self.extents.push(extent);
            }
        }
    }

    /// Returns the types of each field, with the type of its latest value first.
    fn fields(&self) -> TypesByField {
        let mut kinds: Vec<_> = self.latest_times.iter().collect();
        kinds.sort_by_key(|(_, last)| Reverse(**last));

        let mut fields = TypesByField::new();
        for ((name, kind), _) in kinds {
            fields.entry(Bytes::copy_from_slice(name)).or_default().push(*kind);
        }
        fields
    }
}

fn write_limits(policy: &format::Policy) -> Option<String> {
    let mut limits = Vec::new();
    for (word, limit) in [("FUTURE", policy.future_limit_ns), ("PAST", policy.past_limit_ns)] {
        if limit > 0 {
            limits.push(format!("{word} LIMIT {}", format_duration(Duration::from_nanos(limit))));
        }
    }
    (!limits.is_empty()).then(|| limits.join(" and "))
}
