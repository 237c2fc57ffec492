//! Describes the *job* of a `quorate rewrite` or `quorate delete --where`: which values the command
//! selects, and where it puts them. The *target* of a value is the policy, series and field that
//! receive it.
//!
//! Invariant: a change sets names to constants, so applying it to a target gives the same target.
//! Therefore no value can move to a place from which another value moves away.

use std::{collections::BTreeMap, ops::Range};

use quorate_client::{Bytes, Point, Query};
use quorate_influxql::annotations::NAME_TAG;
use quorate_influxql::continuous;
use quorate_protocol::{
    point::key::{SeriesName, series_key},
    schema::FieldType,
    select::Condition,
};
use serde::{Deserialize, Serialize};

use super::{
    Backfill, Error, Result, Scale,
    points::{PointSet, PointSetBuilder, SeriesField},
    stop,
};

/// The values that a mend selects, and the change to them. A name that is `None` selects every
/// policy, measurement or field.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// The name of the database.
    pub database: String,
    /// The selected policy.
    pub policy: Option<String>,
    /// The selected measurement.
    pub measurement: Option<String>,
    /// The selected field.
    pub field: Option<String>,
    /// The conditions on tags, which must all hold.
    pub tags: Vec<Condition>,
    /// The condition on the fields of a point.
    pub filter: Option<Condition>,
    /// The selected times, in nanoseconds.
    pub times: Range<i64>,
    /// The time range with `now` taken as the Unix epoch. It lets a command with `now-1h` recognise
    /// its earlier run.
    pub typed_times: Range<i64>,
    /// `None` deletes the values.
    pub change: Option<Change>,
    /// Whether the names and annotations of metrics move with their values. It is false for a run
    /// of 0.1.7, which is resumed and undone without them.
    #[serde(default)]
    pub knows_metrics: bool,
    /// If set, the job selects no values. It overwrites results of a continuous query in its times.
    #[serde(default)]
    pub backfill: Option<Backfill>,
}

/// What a rewrite changes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// The policy that the values move to.
    pub policy: Option<String>,
    /// The new name of the measurement.
    pub measurement: Option<String>,
    /// The new name of the field.
    pub field: Option<String>,
    /// The new values of tags. `None` removes a tag.
    pub tags: BTreeMap<String, Option<String>>,
    /// How numbers are scaled.
    pub scale: Option<Scale>,
    /// The new type of the values.
    pub kind: Option<FieldType>,
}

/// The decisions that only the user can make. Each field is the flag of the same name.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choices {
    /// Only show what would change.
    pub dry_run: bool,
    /// What to do if the target already has a different value.
    pub on_conflict: Option<OnConflict>,
    /// Round the values that their new type cannot hold exactly.
    pub round: bool,
    /// Leave out the values that cannot be converted.
    pub skip_invalid: bool,
    /// Leave out the values that are older than the retention of the target.
    pub skip_expired: bool,
    /// Leave out the values that an earlier run has scaled.
    pub skip_scaled: bool,
    /// No sender writes the old type any more, although the field has recent values.
    pub senders_stopped: bool,
    /// Continue if values have changed since they were saved, and leave those as they are.
    pub keep_changed: bool,
    /// The number of a further run of a finished job, or zero for the next one.
    pub again: Option<u32>,
}

/// What happens to a value if its target already has another value at that time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnConflict {
    /// It stays where it is.
    Skip,
    /// It replaces the other value.
    Overwrite,
}

/// How a job changes the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RewriteProcedure {
    /// It writes the values to their target, if they have one, and deletes them.
    Relocate,
    /// It writes scaled values over the old ones.
    Overwrite,
    /// It drops the field, and loads it again with this type.
    Retype(FieldType),
}

impl Job {
    /// Returns a job that deletes every value of a database. Callers set its fields to narrow or
    /// change it.
    pub fn all(database: &str) -> Self {
        Self {
            database: database.to_owned(),
            policy: None,
            measurement: None,
            field: None,
            tags: Vec::new(),
            filter: None,
            times: i64::MIN..i64::MAX,
            typed_times: i64::MIN..i64::MAX,
            change: None,
            knows_metrics: true,
            backfill: None,
        }
    }

    /// Whether the job multiplies values where they are, so that a second run would multiply them
    /// again.
    pub fn scales_in_place(&self) -> bool {
        self.procedure() == RewriteProcedure::Overwrite
    }

    /// Whether the job writes values to another place.
    pub(super) fn moves_values(&self) -> bool {
        self.change.is_some() && self.procedure() == RewriteProcedure::Relocate
    }

    /// Whether the job skips values that are already scaled. A change of type cannot skip them,
    /// because it drops the whole field.
    pub(super) fn skips_scaled(&self, choices: Choices) -> bool {
        choices.skip_scaled && !matches!(self.procedure(), RewriteProcedure::Retype(_))
    }

    /// The time of the query's result whose window `--to` cuts, if the job would change it. That
    /// result also stands for points after the bound, so it is not selected. A cut by `--from`
    /// needs no rule, because that result lies before the bound.
    pub(super) fn cut_result_time(&self, query: &continuous::Query) -> Option<i64> {
        let is_retype = matches!(self.procedure(), RewriteProcedure::Retype(_));
        if self.change.is_none() || is_retype || self.times.end == i64::MAX {
            return None;
        }
        Some(query.schedule.window(self.times.end).start).filter(|start| *start < self.times.end)
    }

    pub(super) fn scale(&self) -> Option<Scale> {
        self.change.as_ref()?.scale
    }

    /// Whether the job moves values to another policy, measurement or field.
    pub(super) fn leaves_field(&self) -> bool {
        let Some(change) = &self.change else { return false };
        let differs = |new: &Option<String>, old: &Option<String>| new.is_some() && new != old;
        differs(&change.policy, &self.policy)
            || differs(&change.measurement, &self.measurement)
            || differs(&change.field, &self.field)
    }

    pub(super) fn procedure(&self) -> RewriteProcedure {
        let Some(change) = &self.change else { return RewriteProcedure::Relocate };
        let leaves_field = self.leaves_field();
        match change.kind {
            Some(kind) if !leaves_field => RewriteProcedure::Retype(kind),
            _ if !leaves_field && change.tags.is_empty() => RewriteProcedure::Overwrite,
            _ => RewriteProcedure::Relocate,
        }
    }

    /// Refuses a job that is invalid whatever the cluster holds.
    pub(super) fn check(&self) -> Result<()> {
        let Some(change) = &self.change else { return Ok(()) };
        let changes_field =
            change.field.is_some() || change.scale.is_some() || change.kind.is_some();
        if changes_field && (self.field.is_none() || self.measurement.is_none()) {
            stop!("--to-field, --scale and --as need --measurement and --field");
        }
        if change.measurement.is_some() && self.measurement.is_none() {
            stop!("--to-measurement needs --measurement");
        }
        if change.policy.is_some() && self.policy.is_none() {
            stop!("--to-rp needs --rp, which names the policy that the values come from");
        }

        let is_whole =
            self.tags.is_empty() && self.filter.is_none() && self.times == (i64::MIN..i64::MAX);
        match self.procedure() {
            RewriteProcedure::Overwrite if change.scale.is_none() => {
                return Err(Error::new("this command changes nothing").help(
                    "give --to-measurement, --to-field, --to-rp, --set-tag, --remove-tag, --scale \
                     or --as",
                ));
            }
            RewriteProcedure::Retype(_) if !is_whole || !change.tags.is_empty() => {
                return Err(Error::new("a type changes only for a whole field")
                    .help("leave out the options for tags, times and values, or add --to-field"));
            }
            _ => {}
        }

        let set = change.tags.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        if set.clone().map(|(key, _)| key).chain(&change.field).any(|name| name == "time") {
            return Err(Error::new("queries cannot read a tag or field that is named \"time\"")
                .help("choose another name"));
        }

        // Building a sample point checks the new names by the rules for any write.
        let point = Point::builder(change.measurement.as_deref().unwrap_or("m"));
        let point = set.fold(point, |point, (key, value)| point.tag(key, value));
        let point = point.field(change.field.as_deref().unwrap_or("f"), true).at(0);
        point.map(drop).map_err(|why| Error::new(format!("a new name is not valid: {why}")))
    }

    /// Whether two jobs come from equivalent commands, regardless of when they were typed and of
    /// the order of their tags.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let within = |one: &Self, other: &Self| one.tags.iter().all(|tag| other.tags.contains(tag));

        // `rest` is `other` with the ignored fields copied from `self`, so that `==` compares only
        // the remaining fields.
        let rest = Self {
            tags: self.tags.clone(),
            times: self.times.clone(),
            knows_metrics: self.knows_metrics,
            ..other.clone()
        };
        within(self, other) && within(other, self) && *self == rest
    }

    /// Returns the query that reads the selected values of a policy.
    pub(super) fn query(&self, policy: &str) -> Query {
        Query {
            policy: Some(policy.to_owned()),
            measurement: self.measurement.clone().map(Bytes::from),
            fields: self.field.iter().cloned().map(Bytes::from).collect(),
            condition: self.tags.iter().chain(&self.filter).cloned().reduce(Condition::and),
            from: self.times.start,
            to: self.times.end,
            ..Query::all(&self.database)
        }
    }

    /// Like [`Self::query`], but without the condition on fields.
    pub(super) fn unfiltered_query(&self, policy: &str) -> Query {
        Query { condition: self.tags.iter().cloned().reduce(Condition::and), ..self.query(policy) }
    }

    pub(super) fn target_policy<'a>(&'a self, source: &'a str) -> &'a str {
        self.change.as_ref().and_then(|change| change.policy.as_deref()).unwrap_or(source)
    }

    pub(super) fn target_measurement<'a>(&'a self, source: &'a str) -> &'a str {
        self.change.as_ref().and_then(|change| change.measurement.as_deref()).unwrap_or(source)
    }

    pub(super) fn target_field(&self) -> Option<&str> {
        self.change.as_ref().and_then(|change| change.field.as_deref()).or(self.field.as_deref())
    }

    /// Returns the key of the series that receives the values of the series `key`.
    pub(super) fn target_series(&self, key: &Bytes) -> Result<Bytes> {
        let renames = |change: &&Change| change.measurement.is_some() || !change.tags.is_empty();
        let Some(change) = self.change.as_ref().filter(renames) else { return Ok(key.clone()) };
        let SeriesName { measurement, mut tags } = SeriesName::parse(key);
        let name = change.measurement.as_ref().map_or(&measurement[..], String::as_bytes);
        // The tag that holds the name of a Prometheus metric is renamed together with the
        // measurement.
        for (key, value) in &mut tags {
            if self.knows_metrics && key == NAME_TAG.as_bytes() && *value == measurement {
                *value = name.to_vec();
            }
        }

        for (name, value) in &change.tags {
            tags.retain(|(old, _)| old != name.as_bytes());
            tags.extend(value.clone().map(|value| (name.clone().into(), value.into())));
        }
        series_key(name, &tags).map(Bytes::from).map_err(|why| {
            let key = String::from_utf8_lossy(key);
            Error::new(format!("series {key:?} cannot be renamed: {why}"))
                .help("leave the series out with --not-tag")
        })
    }

    pub(super) fn target(&self, track: &SeriesField) -> Result<SeriesField> {
        // Only the selected field is renamed. The annotations and markers of a metric keep their
        // names.
        let is_selected = self.field.as_ref().is_some_and(|field| track.field == *field);
        let field = match self.target_field().filter(|_| is_selected) {
            Some(field) => field.to_owned().into(),
            None => track.field.clone(),
        };
        Ok(SeriesField { series: self.target_series(&track.series)?, field })
    }

    /// Returns the same values under the series and fields of their targets.
    pub(super) fn at_targets(&self, points: &PointSet) -> Result<PointSet> {
        let mut moved = PointSetBuilder::default();
        for (track, values) in &points.tracks {
            moved.add(self.target(track)?, values.clone());
        }
        Ok(moved.finish())
    }

    /// Whether the job changes only series keys. A series that is its own target then has nothing
    /// to move.
    pub(super) fn moves_only_series(&self, policy: &str) -> bool {
        self.moves_values()
            && self.target_policy(policy) == policy
            && self.target_field() == self.field.as_deref()
    }
}
