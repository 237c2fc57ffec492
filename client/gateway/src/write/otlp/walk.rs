//! Traverses an OTLP request, from resource to scope to metric to data point.
//!
//! Invariants: decoding is lazy, and only the tags that the next data point inherits are kept. A
//! tag of a scope overrides the same tag of its resource, which `hidden` keeps under another key.

use std::borrow::Cow;

use super::{
    attributes::{self, AttributeTag},
    hidden,
};
use crate::encoding::protobuf::{self, MalformedBody, ProtobufFields, ProtobufValue};

/// The number of the field that holds the next lower level, in a request and in each kind of
/// metric.
pub(super) const RESOURCES_FIELD: u32 = 1;
pub(super) const DATA_POINTS: u32 = 1;
/// The same number in a resource and in a scope, where field 1 describes the level itself.
pub(super) const SCOPES_FIELD: u32 = 2;
pub(super) const METRICS_FIELD: u32 = 2;

/// The tags for the name and the version of a scope.
pub(super) const SCOPE_TAGS: [&[u8]; 2] = [b"otel.library.name", b"otel.library.version"];

/// The values of `aggregation_temporality`.
const TEMPORALITY_DELTA: u64 = 1;
const TEMPORALITY_CUMULATIVE: u64 = 2;

/// Memory and work for a tag that is copied, in bytes.
const TAG_COST: usize = 64;

/// The kinds of metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OtlpMetricKind {
    /// The metric's kind is unknown or missing. It has no data points.
    #[default]
    Nothing,
    Gauge,
    /// Sums that may fall or begin again with every data point. They are stored like gauges.
    Sum,
    /// Sums that only rise.
    Counter,
    Histogram,
    Exponential,
    Summary,
}

impl OtlpMetricKind {
    /// The number of the field that has the attributes of a data point.
    pub(super) const fn attributes_field(self) -> u32 {
        match self {
            Self::Histogram => 9,
            Self::Exponential => 1,
            _ => 7,
        }
    }
}

/// The metric that is being read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OtlpMetric<'a> {
    pub(super) name: &'a [u8],
    pub(super) unit: &'a [u8],
    pub(super) kind: OtlpMetricKind,
    /// Whether its points count only since the previous export.
    pub(super) is_delta: bool,
    /// Whether it is a monotonic sum or a histogram.
    pub(super) is_monotonic: bool,
}

impl<'a> OtlpMetric<'a> {
    /// Reads a metric, and returns it with the fields that have its data points. `schema` lists the
    /// names of these field numbers.
    pub(super) fn read(message: &'a [u8]) -> Result<(Self, ProtobufFields<'a>), MalformedBody> {
        let mut metric = Self::default();
        let mut data: &[u8] = &[];
        for field in ProtobufFields::of(message) {
            let (number, ProtobufValue::Bytes(bytes)) = field? else { continue };
            match number {
                1 => metric.name = bytes,
                3 => metric.unit = bytes,
                5 => (metric.kind, data) = (OtlpMetricKind::Gauge, bytes),
                7 => (metric.kind, data) = (OtlpMetricKind::Sum, bytes),
                9 => (metric.kind, data) = (OtlpMetricKind::Histogram, bytes),
                10 => (metric.kind, data) = (OtlpMetricKind::Exponential, bytes),
                11 => (metric.kind, data) = (OtlpMetricKind::Summary, bytes),
                _ => {}
            }
        }

        match metric.kind {
            OtlpMetricKind::Sum => {
                let (temporality, is_monotonic) = aggregation(data)?;
                metric.is_delta = temporality == TEMPORALITY_DELTA;
                metric.is_monotonic = is_monotonic;
                if is_monotonic && temporality == TEMPORALITY_CUMULATIVE {
                    metric.kind = OtlpMetricKind::Counter;
                }
            }
            OtlpMetricKind::Histogram | OtlpMetricKind::Exponential => {
                let (temporality, _) = aggregation(data)?;
                metric.is_delta = temporality == TEMPORALITY_DELTA;
                metric.is_monotonic = true;
            }
            _ => {}
        }
        Ok((metric, ProtobufFields::of(data)))
    }

    /// The field that has the value of a data point, or its count of values.
    pub(super) const fn main_field(&self) -> &'static str {
        match self.kind {
            OtlpMetricKind::Nothing | OtlpMetricKind::Gauge | OtlpMetricKind::Sum => "gauge",
            OtlpMetricKind::Counter => "counter",
            _ => "count",
        }
    }
}

/// The position of a traversal.
#[derive(Debug)]
pub(super) struct OtlpWalk<'a> {
    resources: ProtobufFields<'a>,
    scopes: ProtobufFields<'a>,
    metrics: ProtobufFields<'a>,
    points: ProtobufFields<'a>,
    /// The tags of the resource.
    resource: Vec<AttributeTag<'a>>,
    /// The tags of the scope and the resource, sorted by key and without duplicates.
    pub(super) tags: Vec<AttributeTag<'a>>,
    /// How many scopes the walk has entered. `tags` changes only together with this.
    pub(super) scope_number: usize,
    pub(super) metric: OtlpMetric<'a>,
}

/// A step of the walk.
#[derive(Clone, Copy, Debug)]
pub(super) enum OtlpWalkStep<'a> {
    /// A data point of the metric.
    Point(&'a [u8]),
    /// The walk has entered another resource, scope or metric, at this cost in bytes.
    Entered(usize),
}

impl<'a> OtlpWalk<'a> {
    pub(super) fn new(request: &'a [u8]) -> Self {
        Self {
            resources: ProtobufFields::of(request),
            scopes: ProtobufFields::default(),
            metrics: ProtobufFields::default(),
            points: ProtobufFields::default(),
            resource: Vec::new(),
            tags: Vec::new(),
            scope_number: 0,
            metric: OtlpMetric::default(),
        }
    }

    /// The memory that this takes, in bytes.
    pub(super) fn memory(&self) -> usize {
        attributes::memory(&self.resource) + attributes::memory(&self.tags)
    }

    /// Advances by one step. Returns `None` at the end of the request.
    pub(super) fn step(&mut self) -> Result<Option<OtlpWalkStep<'a>>, MalformedBody> {
        if let Some(point) = self.points.next_bytes(DATA_POINTS)? {
            return Ok(Some(OtlpWalkStep::Point(point)));
        }
        if let Some(metric) = self.metrics.next_bytes(METRICS_FIELD)? {
            (self.metric, self.points) = OtlpMetric::read(metric)?;
        } else if let Some(scope) = self.scopes.next_bytes(SCOPES_FIELD)? {
            self.enter_scope(scope)?;
            let copied: usize = self.tags.iter().map(attributes::own_bytes).sum();
            return Ok(Some(OtlpWalkStep::Entered(TAG_COST * (1 + self.tags.len()) + copied)));
        } else if let Some(resource) = self.resources.next_bytes(RESOURCES_FIELD)? {
            self.enter_resource(resource)?;
        } else {
            return Ok(None);
        }
        Ok(Some(OtlpWalkStep::Entered(TAG_COST)))
    }

    fn enter_resource(&mut self, message: &'a [u8]) -> Result<(), MalformedBody> {
        self.resource.clear();
        let mut about = ProtobufFields::of(message);
        let mut generated_bytes = 0;
        while let Some(resource) = about.next_bytes(1)? {
            attributes::read(&mut self.resource, &mut generated_bytes, resource, 1)?;
        }
        attributes::sort_and_dedup(&mut self.resource);
        self.scopes = ProtobufFields::of(message);
        Ok(())
    }

    fn enter_scope(&mut self, message: &'a [u8]) -> Result<(), MalformedBody> {
        self.scope_number += 1;
        self.tags.clear();
        let mut about = ProtobufFields::of(message);
        let mut generated_bytes = 0;
        while let Some(scope) = about.next_bytes(1)? {
            // The scope's name and version are in fields 1 and 2.
            let (name, version) = protobuf::pair(scope)?;
            for (key, value) in SCOPE_TAGS.into_iter().zip([name, version]) {
                if !value.is_empty() {
                    self.tags.push((Cow::Borrowed(key), Cow::Borrowed(value)));
                }
            }
            attributes::read(&mut self.tags, &mut generated_bytes, scope, 3)?;
        }
        attributes::sort_and_dedup(&mut self.tags);
        hidden::keep(&self.resource, &mut self.tags)?;

        self.tags.splice(..0, self.resource.iter().cloned());
        attributes::sort_and_dedup(&mut self.tags);
        self.metrics = ProtobufFields::of(message);
        Ok(())
    }
}

/// The temporality of a sum or a histogram, and whether a sum is monotonic.
fn aggregation(message: &[u8]) -> Result<(u64, bool), MalformedBody> {
    let mut temporality = 0;
    let mut monotonic = false;
    for field in ProtobufFields::of(message) {
        match field? {
            (2, ProtobufValue::Varint(value)) => temporality = value,
            (3, ProtobufValue::Varint(value)) => monotonic = value != 0,
            _ => {}
        }
    }
    Ok((temporality, monotonic))
}
