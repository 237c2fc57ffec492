//! Handles input files in which one field has values of several types, although a stored field has
//! only one type. It finds such fields, and moves the values of the extra types into fields of
//! their own, such as `usage_string`, as `--mixed-types` says.
//!
//! Invariants: a converted batch has the same measurements and rows in the same order, so a refused
//! row can still be traced to its line. Only values of a field's chosen type keep the field's name,
//! so a resumed load chooses the same type. Memory grows with the number of fields.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use quorate_influxql::{
    Bytes,
    mixed_types::{MixedTypes, Targets, conflict},
};
use quorate_protocol::{
    batch::{Batch, MeasurementBuilder},
    line::Options,
    map::ClusterMap,
    point::{PointError, key::SeriesName},
    schema::FieldType,
};
use tokio::time::Instant;

use crate::{
    error::Error,
    event::{Event, Progress},
    input::OpenInput,
    options::LoadOptions,
    read::{self, BatchSize, ParsedBatch},
};

/// A value for each field. The outer key is the retention policy, if the input names one, and the
/// measurement. The inner key is the field's name.
type ByField<T> = BTreeMap<(Option<String>, Bytes), BTreeMap<Bytes, T>>;

/// The types of the fields of an input.
#[derive(Default)]
pub(crate) struct FieldTypeSurvey(ByField<ObservedFieldTypes>);

/// The types that one field has in an input.
#[derive(Default)]
struct ObservedFieldTypes {
    /// The types in the order in which they first appear, each with the latest timestamp of a value
    /// of that type.
    kinds: Vec<(FieldType, i64)>,
    /// Whether some value would be rejected if the field were created with the first type in
    /// `kinds`.
    has_conflict: bool,
}

impl FieldTypeSurvey {
    pub(crate) fn add(&mut self, parsed: &ParsedBatch) {
        for measurement in parsed.batch.measurements() {
            let times: Vec<_> = measurement.rows().map(|(.., time)| time).collect();
            let fields =
                self.0.entry((parsed.policy.clone(), measurement.name().clone())).or_default();
            for column in measurement.columns() {
                let Some(&time) = column.rows().filter_map(|row| times.get(row)).max() else {
                    continue;
                };
                let ObservedFieldTypes { kinds, has_conflict } =
                    fields.entry(column.name().clone()).or_default();
                if let Some(&(first, _)) = kinds.first()
                    && first != column.kind()
                {
                    *has_conflict |= !parsed.is_line_protocol()
                        || column.values().any(|(_, value)| value.convert_to(first).is_none());
                }
                match kinds.iter_mut().find(|(kind, _)| *kind == column.kind()) {
                    Some((_, latest)) => *latest = time.max(*latest),
                    None => kinds.push((column.kind(), time)),
                }
            }
        }
    }

    /// For each field with several types, chooses which field receives the values of each type.
    /// Also returns a message about each such field. Without `--mixed-types`, a field is included
    /// only if a load would reject some of its values.
    pub(crate) fn plan(
        self,
        options: &LoadOptions,
        map: Option<&ClusterMap>,
    ) -> (MixedTypeMoves, Vec<String>) {
        let mut moves = MixedTypeMoves::default();
        let mut described = Vec::new();
        let way = options.reading.mixed_types;

        for (place, fields) in self.0 {
            let policy = place.0.as_deref().or(options.write.retention_policy.as_deref());
            let schema = map.and_then(|map| map.schema_named(&options.database, policy));
            let stored = schema.and_then(|schema| schema.measurement(&place.1));
            let mut names: BTreeSet<_> = fields.keys().cloned().collect();
            let stored_kind = |name: &str| Some(stored?.field(name.as_bytes())?.kind);

            // Finds a free name for a new field. `wanted` ends with the field's type, as in
            // `usage_string`. A stored field with that name and type is reused, because an earlier
            // load may have created it.
            let mut unused = |wanted: String| {
                let mut name = wanted.clone();
                while stored_kind(&name).is_some_and(|kind| !wanted.ends_with(kind.name()))
                    || !names.insert(name.clone().into())
                {
                    name.push('_');
                }
                name
            };

            for (field, ObservedFieldTypes { mut kinds, has_conflict }) in fields {
                if way.is_none() && !has_conflict {
                    continue;
                }

                kinds.sort_by_key(|&(_, latest)| Reverse(latest));
                let kinds: Vec<_> = kinds.iter().map(|&(kind, _)| kind).collect();
                let known = stored
                    .and_then(|measurement| measurement.field(&field))
                    .map(|field| field.kind);
                let Some(conflict) = conflict(&kinds, "the input", known) else { continue };
                let name = String::from_utf8_lossy(&field);
                let of = String::from_utf8_lossy(&place.1);

                let targets = Targets::new(
                    &kinds,
                    (&name, known),
                    way == Some(MixedTypes::Float),
                    &mut unused,
                );

                let within =
                    policy.map(|policy| format!(" in policy {policy:?}")).unwrap_or_default();
                let taken =
                    targets.all[1..].iter().filter(|(_, target)| stored_kind(target).is_some());
                let taken = taken.map(|(_, target)| {
                    format!("; {target:?} exists, and its values at the same times are replaced")
                });
                let taken: String = taken.collect();
                let solution =
                    way.map(|_| format!("; {}{taken}", targets.solution())).unwrap_or_default();
                described
                    .push(format!("the field {name:?} of {of:?}{within} {conflict}{solution}"));

                moves.0.entry(place.clone()).or_default().insert(field, targets);
            }
        }
        (moves, described)
    }
}

/// For each field that has several types in the input, the fields that receive its values, one for
/// each type.
#[derive(Default)]
pub(crate) struct MixedTypeMoves(ByField<Targets>);

impl MixedTypeMoves {
    /// Reads the whole input to find the fields that have several types. It emits a warning for
    /// each field whose values will be moved to other fields. If the input cannot be read or
    /// parsed, the search just ends there, and the load reports the error later.
    pub(crate) async fn find(
        input: OpenInput,
        options: &LoadOptions,
        parsing: Options,
        map: Option<&ClusterMap>,
    ) -> Result<Self, Error> {
        let mut survey = FieldTypeSurvey::default();
        let started = Instant::now();
        let mut batches = read::start(input, BatchSize::new(options.batch), parsing)?;
        while let Some(Ok(parsed)) = batches.recv().await {
            survey.add(&parsed);
            let bytes = parsed.end.map(|(_, bytes)| bytes);
            let elapsed = started.elapsed();
            options.observer.emit(Event::Progress(Progress { bytes, points: 0, elapsed }));
        }
        let (moves, described) = survey.plan(options, map);
        for warning in &described {
            options.observer.emit(Event::Warning(warning));
        }
        Ok(moves)
    }

    /// Rewrites a batch, so that each value of a field with several types is in the field that was
    /// chosen for its type.
    pub(crate) fn apply(&self, parsed: &mut ParsedBatch) -> Result<(), Error> {
        let targets = |measurement: &MeasurementBuilder| {
            self.0.get(&(parsed.policy.clone(), measurement.name().clone()))
        };
        let all = parsed.batch.measurements();
        if self.0.is_empty() || all.iter().all(|measurement| targets(measurement).is_none()) {
            return Ok(());
        }
        let mut moved = Batch::new();
        for measurement in all {
            copy(measurement, targets(measurement), &mut moved).map_err(|cause| {
                Error::Content {
                    name: format!("measurement {:?}", String::from_utf8_lossy(measurement.name())),
                    reason: format!("--mixed-types cannot move its values: {cause}"),
                }
            })?;
        }
        parsed.batch = moved;
        Ok(())
    }
}

/// Copies the rows of one measurement into `batch`, with each value in the field that `moves` gives
/// it.
fn copy(
    from: &MeasurementBuilder,
    moves: Option<&BTreeMap<Bytes, Targets>>,
    batch: &mut Batch,
) -> Result<(), PointError> {
    let to = batch.measurement(from.name())?;
    let targets: Vec<_> = from.columns().iter().map(|column| moves?.get(column.name())).collect();
    let mut copies = vec![None; from.series_count()];
    for (old, series, time) in from.rows() {
        let copy = match &mut copies[series.index() as usize] {
            Some(copy) => *copy,
            empty => *empty.insert(to.series(&SeriesName::parse(from.series_key(series)).tags)?),
        };
        let new = to.row(copy, time)?;
        for (column, targets) in from.columns().iter().zip(&targets) {
            let Some(value) = column.get(old) else { continue };
            let placed = targets.and_then(|targets| targets.place(value.to_value()));
            let (at, value) = placed.unwrap_or_else(|| (0, value.to_value()));
            // Target 0 is the original field. Take its name from the column, because that name need
            // not be UTF-8.
            let other = targets.and_then(|targets| targets.all.get(at)).filter(|_| at > 0);
            let name = other.map_or(&column.name()[..], |(_, target)| target.as_bytes());
            let field = to.column(name, value.field_type())?;
            to.set(new, field, value)?;
        }
    }
    Ok(())
}
