//! Converts the data points of an OTLP request into batches of rows. The rows follow
//! `telegraf-prometheus-v1`, the default schema of the OpenTelemetry Collector's exporter for
//! InfluxDB: a measurement for each metric, and a field for each value of a data point.
//!
//! Invariant: every data point of a request is in a batch, part of another point's row, left out
//! because it has no value, or refused with a reason. A point with the flag for no recorded value
//! becomes a row that has only the annotation [`STALE`]. No float field can hold NaN or an
//! infinity, so their bits go into an integer field, as in remote write. Exemplars are not stored:
//! each would be a series of its own.

use quorate_client::{Batch, read::FieldType, write::Value};
use quorate_protocol::map::Schema;
use quorate_protocol::{
    batch::{MeasurementBuilder, RowRef, SeriesRef},
    point::{MAX_KEY_LEN, PointError, check_key_len},
};

use super::{
    annotations::{Annotation, BITS_SUFFIX, DELTA, SAMPLE_BITS, STALE, START},
    attributes::{self, AttributeTag},
    collisions::{CollisionVerdict, CollisionVerdicts},
    hidden,
    identity::SeriesIdentity,
    number::{InexactNumber, fit},
    point::{DataPoint, MAX_BUCKETS},
    walk::{OtlpWalk, OtlpWalkStep},
};
use crate::{
    encoding::{escape, protobuf::MalformedBody},
    http::causes::RefusalCause,
    store::{known_series::CachedBatch, quoted, series_index::SeriesSlot},
    write::{
        batching::{self, BatchIntake, BatchSource},
        cached::CachingSource,
    },
};

/// The field names for `DataPoint::totals`, in the same order.
const TOTAL_FIELD_NAMES: [&str; 4] = ["count", "sum", "min", "max"];
/// The cost of a field that is new to a batch, in bytes.
const FIELD_COST: usize = 320;
/// The cost of a value, in bytes.
const VALUE_COST: usize = 16;

/// Why a data point cannot be stored.
#[derive(Debug, thiserror::Error)]
enum DataPointFault {
    #[error(
        "data points whose values cannot be added up have the same tags and time, so only one is \
         stored; they may differ in an empty attribute, the type of an attribute, or their unit or \
         kind, or come from replicas that need an attribute such as service.instance.id"
    )]
    Collision,
    #[error("a data point has no time")]
    NoTime,
    #[error("a data point has more than {MAX_BUCKETS} buckets or quantiles")]
    Buckets,
    #[error("a histogram must have as many buckets as bounds, or one more")]
    Bounds,
    #[error("the attributes take more than {MAX_KEY_LEN} bytes")]
    TooLong,
    #[error(transparent)]
    Inexact(#[from] InexactNumber),
    #[error(transparent)]
    Point(#[from] PointError),
}

impl DataPointFault {
    const fn cause(&self) -> RefusalCause {
        match self {
            Self::Collision | Self::Inexact(InexactNumber::Integer(_)) => RefusalCause::Unsupported,
            Self::Buckets
            | Self::TooLong
            | Self::Point(PointError::KeyTooLong { .. } | PointError::StringTooLong { .. }) => {
                RefusalCause::Limit
            }
            Self::Inexact(InexactNumber::Field(..)) => RefusalCause::TypeConflict,
            Self::NoTime | Self::Bounds | Self::Point(_) => RefusalCause::Malformed,
        }
    }
}

/// Turns a request into batches.
#[derive(Debug)]
pub(super) struct OtlpRowMapping<'a> {
    walk: OtlpWalk<'a>,
    /// The fields of the policy, for their types.
    schema: Option<Schema<'a>>,
    /// The attributes of the data point that is being read, and its values.
    point_tags: Vec<AttributeTag<'a>>,
    point: DataPoint,
    /// The cache's key for the series of that data point, and its place if the cache knows it.
    identity: SeriesIdentity,
    slot: Option<SeriesSlot>,
    names: BucketNames,
    collisions: Option<CollisionVerdicts>,
    pub(super) intake: BatchIntake,
}

impl<'a> OtlpRowMapping<'a> {
    pub(super) fn new(
        request: &'a [u8],
        schema: Option<Schema<'a>>,
        collisions: Option<CollisionVerdicts>,
        cached: CachedBatch,
    ) -> Self {
        Self {
            walk: OtlpWalk::new(request),
            schema,
            point_tags: Vec::new(),
            point: DataPoint::default(),
            identity: SeriesIdentity::default(),
            slot: None,
            names: BucketNames::default(),
            collisions,
            intake: BatchIntake::with(cached),
        }
    }

    /// Reads data points until the batch is full, or the request ends.
    pub(super) fn fill_batch(&mut self) -> Result<(), MalformedBody> {
        while !self.intake.is_full() {
            match self.walk.step()? {
                Some(OtlpWalkStep::Point(message)) => self.add(message)?,
                Some(OtlpWalkStep::Entered(cost)) => self.intake.spend(cost),
                None => break,
            }
        }
        Ok(())
    }

    /// Whether the filled first batch has the whole request, and no two data points of one series.
    pub(super) fn has_each_series_once(&self) -> bool {
        let mut series = Vec::new();
        let has_distinct_series = |measurement: &MeasurementBuilder| {
            series.clear();
            series.extend(measurement.rows().map(|(_, series, _)| series));
            series.sort_unstable();
            series.dedup();
            series.len() == measurement.len()
        };
        !self.intake.is_full()
            && self.intake.rejected.points == 0
            && self.intake.batch.measurements().iter().all(has_distinct_series)
    }

    /// Parses one data point, and adds its row to the batch or records why it has none.
    fn add(&mut self, message: &'a [u8]) -> Result<(), MalformedBody> {
        self.intake.count(1);
        let metric = self.walk.metric;
        self.read_series(message)?;
        self.point.read(&metric, message)?;

        let added = match self.collisions.as_mut().and_then(CollisionVerdicts::next_point) {
            None => self.row(),
            Some(CollisionVerdict::Total(total)) => {
                self.point = *total;
                self.row()
            }
            Some(CollisionVerdict::Included) => Ok(true),
            Some(CollisionVerdict::Refused) => Err(DataPointFault::Collision),
        };
        match added {
            Ok(true) => {}
            Ok(false) => self.intake.left_out += 1,
            Err(fault) => {
                let reason = || format!("metric {}: {fault}", quoted(metric.name));
                self.intake.rejected.refuse(fault.cause(), 1, reason);
            }
        }
        Ok(())
    }

    /// Finds the series of a data point in the cache, or else parses its attributes.
    fn read_series(&mut self, message: &'a [u8]) -> Result<(), MalformedBody> {
        self.slot = None;
        let index = &mut self.intake.series_index;
        if index.is_on() {
            self.identity.read(index, &self.walk, message)?;
            self.slot = index.find(self.identity.key());
        }

        if self.slot.is_none() {
            let number = self.walk.metric.kind.attributes_field();
            self.point_tags.clear();
            attributes::read(&mut self.point_tags, &mut 0, message, number)?;
            attributes::sort_and_dedup(&mut self.point_tags);
            self.intake.spend(hidden::keep(&self.walk.tags, &mut self.point_tags)?);
        }
        Ok(())
    }

    /// Adds the row of the data point that has been read. Returns false if the point has no value.
    fn row(&mut self) -> Result<bool, DataPointFault> {
        let metric = self.walk.metric;
        let point = &self.point;
        if point.empty {
            return self.end_series();
        }
        if !point.has_value() {
            return Ok(false);
        }

        check(point)?;
        let name = metric.main_field();
        let field = || Some(self.schema?.field(metric.name, name.as_bytes())?.kind);
        let finite = point.number.as_ref().filter(|number| is_finite(number));
        let number = finite.map(|number| fit(number, field())).transpose()?;
        let main_type = number.as_ref().map_or(FieldType::Float, Value::field_type);
        self.intake
            .spend(VALUE_COST * (point.bounds.len() + self.names.build_names(&point.bounds)));

        let NewRow { measurement_index, series, row } = self.begin_row(self.names.longest)?;
        let point = &self.point;
        let measurement = self.intake.batch.measurement_mut(measurement_index);
        if let (None, Some(Value::Float(value))) = (&number, &point.number) {
            set_bits(measurement, row, SAMPLE_BITS, *value)?;
            return Ok(true);
        }

        let known_columns = measurement.columns().len();
        fill(measurement, row, point, name, number, &self.names.field_names)?;
        if metric.is_delta && metric.is_monotonic {
            set_annotation(measurement, row, DELTA)?;
        }

        // The cost of a series covers the few fields of a point without buckets.
        let new_columns = measurement.columns().len() - known_columns;
        let field_cost = FIELD_COST * new_columns.min(point.bounds.len());
        if self.slot.is_none() {
            let field = measurement.column(name.as_bytes(), main_type)?;
            let slot = SeriesSlot { measurement: measurement_index as u32, series, field };
            self.intake.learn(self.identity.key(), slot);
        }
        self.intake.spend(field_cost);
        Ok(true)
    }

    /// Adds the row that ends the series of the data point. Returns false if the point has no time.
    fn end_series(&mut self) -> Result<bool, DataPointFault> {
        if self.point.time == 0 {
            return Ok(false);
        }
        let NewRow { measurement_index, row, .. } = self.begin_row(0)?;
        set_annotation(self.intake.batch.measurement_mut(measurement_index), row, STALE)?;
        Ok(true)
    }

    /// Adds a row without values for the data point. `longest` is the length of the longest name of
    /// a bucket; no other name is longer than [`START`].
    fn begin_row(&mut self, longest: usize) -> Result<NewRow, DataPointFault> {
        let (measurement_index, series) = self.find_series()?;
        let measurement = self.intake.batch.measurement_mut(measurement_index);
        check_key_len(
            measurement.series_key(series).len(),
            START.len().max(longest + BITS_SUFFIX.len()),
        )?;

        // A time beyond the range of an `i64` is also beyond the range of points, so it is refused
        // there.
        let row = measurement.row(series, i64::try_from(self.point.time).unwrap_or(i64::MAX))?;
        Ok(NewRow { measurement_index, series, row })
    }

    /// Finds or creates the series of the data point, and returns it after the index of its
    /// measurement.
    fn find_series(&mut self) -> Result<(usize, SeriesRef), DataPointFault> {
        let intake = &mut self.intake;
        if let Some(SeriesSlot { measurement, series, .. }) = self.slot {
            let index = measurement as usize;
            let key_len = intake.batch.measurements()[index].series_key(series).len();
            intake.spend(batching::SERIES_COST + key_len);
            intake.lookups.hits += 1;
            return Ok((index, series));
        }

        let tags = tags(&self.walk.tags, &self.point_tags, intake)?;
        let index = intake.batch.measurement_index(self.walk.metric.name)?;
        let series = escape::series(intake.batch.measurement_mut(index), &tags)?;
        Ok((index, series))
    }
}

/// The place of a row in its batch.
struct NewRow {
    measurement_index: usize,
    series: SeriesRef,
    row: RowRef,
}

fn set_annotation(
    measurement: &mut MeasurementBuilder,
    row: RowRef,
    annotation: Annotation,
) -> Result<(), PointError> {
    let value = Value::from(annotation.text);
    let column = measurement.column(annotation.field.as_bytes(), value.field_type())?;
    measurement.set(row, column, value)
}

impl BatchSource for OtlpRowMapping<'_> {
    fn next_batch(&mut self) -> Result<Option<Batch>, MalformedBody> {
        self.fill_batch()?;
        Ok(if self.intake.is_full() { Some(self.intake.take()) } else { self.intake.rest() })
    }

    fn intake(&mut self) -> &mut BatchIntake {
        &mut self.intake
    }

    fn kept_bytes(&self) -> usize {
        let names = self.names.field_names.len() * (FIELD_COST + self.names.longest);
        self.walk.memory() + attributes::memory(&self.point_tags) + self.identity.memory() + names
    }
}

impl CachingSource for OtlpRowMapping<'_> {
    fn bound_memory(&mut self) -> usize {
        // Only a request that has been read to its end is known to cost less than a full batch.
        let intake = &self.intake;
        let is_read = intake.cost() > 0 && !intake.is_full();
        self.kept_bytes() + if is_read { intake.cost() } else { intake.limits.cost }
    }
}

/// The keys and values of a row's tags.
type RowTagPairs<'t> = Vec<(&'t [u8], &'t [u8])>;

/// The tags of a data point: its own attributes, and the attributes of its scope and resource that
/// it does not override. An attribute with an empty value gives no tag.
fn tags<'t>(
    above: &'t [AttributeTag<'t>],
    point_tags: &'t [AttributeTag<'t>],
    intake: &mut BatchIntake,
) -> Result<RowTagPairs<'t>, DataPointFault> {
    let missing = |(key, _): &&AttributeTag<'t>| attributes::find(point_tags, key).is_none();
    let all = above.iter().filter(missing).chain(point_tags);
    let all = all.map(|(key, value)| (&key[..], &value[..])).filter(|(_, value)| !value.is_empty());
    let mut tags = Vec::with_capacity(above.len() + point_tags.len());
    tags.extend(all);

    let bytes: usize = tags.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
    intake.spend(batching::SERIES_COST + bytes.min(MAX_KEY_LEN));
    if bytes > MAX_KEY_LEN {
        return Err(DataPointFault::TooLong);
    }
    Ok(tags)
}

/// Refuses a data point that cannot become a row.
fn check(point: &DataPoint) -> Result<(), DataPointFault> {
    if point.time == 0 {
        return Err(DataPointFault::NoTime);
    }
    if point.values.len() > MAX_BUCKETS {
        return Err(DataPointFault::Buckets);
    }
    if point.bounds.len() != point.values.len() {
        return Err(DataPointFault::Bounds);
    }
    Ok(())
}

/// Sets all values of a data point: its number as `number_name`, and its buckets or quantiles as
/// `names`.
fn fill(
    measurement: &mut MeasurementBuilder,
    row: RowRef,
    point: &DataPoint,
    number_name: &str,
    number: Option<Value>,
    names: &[String],
) -> Result<(), PointError> {
    let start = i64::try_from(point.start).ok().filter(|start| *start > 0);
    let numbers = [(number_name, number), (START, start.map(Value::Integer))];
    let totals =
        TOTAL_FIELD_NAMES.into_iter().zip(point.totals.map(|total| total.map(Value::Float)));
    // A summary without recent observations has NaN as its quantiles.
    let buckets = names.iter().zip(&point.values).filter(|(_, value)| !value.is_nan());
    let buckets = buckets.map(|(name, value)| (name.as_str(), (*value).into()));
    let scalars =
        numbers.into_iter().chain(totals).filter_map(|(name, value)| Some((name, value?)));
    for (name, value) in scalars.chain(buckets) {
        match value {
            Value::Float(value) if !value.is_finite() => {
                set_bits(measurement, row, &format!("{name}{BITS_SUFFIX}"), value)?;
            }
            value => {
                let column = measurement.column(name.as_bytes(), value.field_type())?;
                measurement.set(row, column, value)?;
            }
        }
    }
    Ok(())
}

/// Stores a value that is not finite.
#[cold]
fn set_bits(
    measurement: &mut MeasurementBuilder,
    row: RowRef,
    field: &str,
    value: f64,
) -> Result<(), PointError> {
    let column = measurement.column(field.as_bytes(), FieldType::Integer)?;
    measurement.set_integer(row, column, value.to_bits().cast_signed())
}

/// Whether a field of the value's type can hold it.
fn is_finite(value: &Value) -> bool {
    !matches!(value, Value::Float(value) if !value.is_finite())
}

/// The field names of buckets or quantiles. They are cached, because most data points have the same
/// ones as their predecessor.
#[derive(Debug, Default)]
struct BucketNames {
    bounds: Vec<u64>,
    field_names: Vec<String>,
    longest: usize,
}

impl BucketNames {
    /// Builds the names for these bounds or quantiles, unless they are cached. Returns how many
    /// names were built.
    fn build_names(&mut self, bounds: &[u64]) -> usize {
        if self.bounds == bounds {
            return 0;
        }
        self.bounds.clear();
        self.bounds.extend(bounds);
        self.field_names =
            bounds.iter().map(|bits| attributes::plain(f64::from_bits(*bits))).collect();
        self.longest = self.field_names.iter().map(String::len).max().unwrap_or(0);
        bounds.len()
    }
}
