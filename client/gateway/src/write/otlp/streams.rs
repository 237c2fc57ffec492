//! Finds the series of a request in which data points collide.
//!
//! OpenTelemetry identifies a *stream* by its resource, scope, metric and typed attributes. Tags
//! have no types, no empty values and no levels, so different streams can get the same tags. And
//! replicas with equal resources give one stream several points at one time. Such points may lie in
//! different batches, so the search runs before the first batch is sent.
//!
//! Invariants: a request without such points is traversed once, and only hashed. The work is about
//! linear in the size of the request, and everything that is kept for a data point is reserved in
//! the memory budget first. Data points are numbered in the order of `walk`.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    attributes::{self, HashedTag},
    collisions::{self, CollisionVerdicts, StreamPoint},
    hidden,
    walk::{DATA_POINTS, METRICS_FIELD, OtlpMetric, RESOURCES_FIELD, SCOPE_TAGS, SCOPES_FIELD},
};
use crate::{
    encoding::protobuf::{self, MalformedBody, ProtobufFields, ProtobufValue},
    http::{
        memory_budget::{MemoryBudget, MemoryBudgetShare},
        refusal::HttpRefusal,
    },
};

/// The numbers of two fields that are not stored: one of a scope, and one of a metric.
const SCHEMA_URL_FIELD: u32 = 3;
const DESCRIPTION_FIELD: u32 = 2;
/// The number of the field with the time of a data point.
const TIME_FIELD: u32 = 3;
/// The first capacity of a list with an entry for each data point.
const MIN_CAPACITY: usize = 64;

/// Where a data point goes, and which stream it comes from.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PointPlace {
    series: u64,
    stream: u64,
    time: u64,
}

/// Decides what becomes of the data points that collide. Returns `None` if there are none.
pub(super) fn search(
    request: &[u8],
    memory_budget: &MemoryBudget,
) -> Result<Option<CollisionVerdicts>, HttpRefusal> {
    let mut share = memory_budget.share();
    let mut places = Vec::new();
    for_each_point(request, &mut |StreamPoint { series, stream, message, .. }| {
        push(&mut places, PointPlace { series, stream, time: time_of(message) }, &mut share)
    })?;

    places.sort_unstable();
    let collide = |pair: &[PointPlace]| pair[0].stream != pair[1].stream || pair[0] == pair[1];
    let mut shared_series = Vec::new();
    for series in places.chunk_by(|one, next| one.series == next.series) {
        if series.windows(2).any(collide) {
            push(&mut shared_series, series[0].series, &mut share)?;
        }
    }

    if shared_series.is_empty() {
        return Ok(None);
    }

    let mut points = Vec::new();
    for_each_point(request, &mut |point| match shared_series.binary_search(&point.series) {
        Ok(_) => push(&mut points, point, &mut share),
        Err(_) => Ok(()),
    })?;
    collisions::resolve(&mut points, memory_budget).map(Some)
}

/// The time of a data point, or 0. It is among the first fields, so the others are not parsed.
fn time_of(message: &[u8]) -> u64 {
    let time = ProtobufFields::of(message).map_while(Result::ok).find_map(|field| match field {
        (TIME_FIELD, ProtobufValue::Fixed64(time)) => Some(time),
        _ => None,
    });
    time.unwrap_or(0)
}

/// Appends to a list, and reserves memory before the list grows.
fn push<T>(list: &mut Vec<T>, entry: T, share: &mut MemoryBudgetShare) -> Result<(), HttpRefusal> {
    if list.len() == list.capacity() {
        let more = (list.len() / 2).max(MIN_CAPACITY);
        share.grow(more * size_of::<T>())?;
        list.reserve_exact(more);
    }
    list.push(entry);
    Ok(())
}

/// Why a traversal has ended early.
enum TraversalStop {
    Malformed,
    Refused(HttpRefusal),
}

impl From<MalformedBody> for TraversalStop {
    fn from(_: MalformedBody) -> Self {
        Self::Malformed
    }
}

type PointVisitor<'v, 'a> = &'v mut dyn FnMut(StreamPoint<'a>) -> Result<(), HttpRefusal>;

/// Calls `each` for the data points up to the first malformed part, which `mapping` reports.
fn for_each_point<'a>(request: &'a [u8], each: PointVisitor<'_, 'a>) -> Result<(), HttpRefusal> {
    match StreamTraversal::default().visit_request(request, each) {
        Err(TraversalStop::Refused(refusal)) => Err(refusal),
        Ok(()) | Err(TraversalStop::Malformed) => Ok(()),
    }
}

/// The hashes of a resource, a scope or a data point.
#[derive(Default)]
struct LevelHashes {
    /// The level's own tags and those that it hides, sorted by the hashes of their keys.
    tags: Vec<HashedTag>,
    /// The sum of the hashes of all tags that apply at this level.
    series: u64,
    /// The hash of the attributes of this level and those above, as they were sent.
    stream: u64,
}

impl LevelHashes {
    /// Computes the hashes, once `tags` is filled. `identity` is the hash of the level's own
    /// attributes, and `above` has the nearest level first.
    fn complete(&mut self, identity: u64, above: &[&Self]) -> Result<(), MalformedBody> {
        let (series, stream) = above.first().map_or((0, 0), |level| (level.series, level.stream));
        self.series = series;
        self.stream = xxh3_64_with_seed(&identity.to_le_bytes(), stream);

        attributes::sort_and_dedup(&mut self.tags);
        let inherited =
            |key: &u64| above.iter().find_map(|level| attributes::find(&level.tags, key));
        let kept = hidden::renamed(&self.tags, inherited)?;
        if !kept.is_empty() {
            self.tags.extend(kept.into_iter().map(|(key, value)| (key, *value)));
            self.tags.sort_unstable();
        }

        for &(key, value) in &self.tags {
            let replaced = inherited(&key).map_or(0, |value| combine(key, *value));
            self.series = self.series.wrapping_add(combine(key, value)).wrapping_sub(replaced);
        }
        Ok(())
    }
}

/// The hash of a whole tag. An empty value gives no tag, so its hash is 0.
fn combine(key: u64, value: u64) -> u64 {
    if value == 0 { 0 } else { xxh3_64_with_seed(&value.to_le_bytes(), key) }
}

#[derive(Default)]
struct StreamTraversal {
    resource: LevelHashes,
    scope: LevelHashes,
    point: LevelHashes,
    /// The number of the next data point.
    position: usize,
}

impl StreamTraversal {
    fn visit_request<'a>(
        &mut self,
        request: &'a [u8],
        each: PointVisitor<'_, 'a>,
    ) -> Result<(), TraversalStop> {
        let mut resources = ProtobufFields::of(request);
        while let Some(resource) = resources.next_bytes(RESOURCES_FIELD)? {
            self.enter_resource(resource)?;
            let mut scopes = ProtobufFields::of(resource);
            while let Some(scope) = scopes.next_bytes(SCOPES_FIELD)? {
                self.enter_scope(scope)?;
                let mut metrics = ProtobufFields::of(scope);
                while let Some(metric) = metrics.next_bytes(METRICS_FIELD)? {
                    self.visit_metric(metric, each)?;
                }
            }
        }
        Ok(())
    }

    fn enter_resource(&mut self, message: &[u8]) -> Result<(), MalformedBody> {
        let tags = &mut self.resource.tags;
        tags.clear();
        let mut identity = 0_u64;
        let mut about = ProtobufFields::of(message);
        while let Some(resource) = about.next_bytes(1)? {
            identity = identity.wrapping_add(attributes::hash(tags, resource, 1)?);
        }
        self.resource.complete(identity, &[])
    }

    fn enter_scope(&mut self, message: &[u8]) -> Result<(), MalformedBody> {
        let tags = &mut self.scope.tags;
        tags.clear();
        let schema_url = ProtobufFields::of(message).next_bytes(SCHEMA_URL_FIELD)?;
        let mut identity = xxh3_64(schema_url.unwrap_or_default());
        let mut about = ProtobufFields::of(message);
        while let Some(scope) = about.next_bytes(1)? {
            let (name, version) = protobuf::pair(scope)?;
            for (key, value) in SCOPE_TAGS.into_iter().zip([name, version]) {
                if !value.is_empty() {
                    let (key_hash, value_hash) = attributes::hash_tag(key, value);
                    attributes::add(tags, key_hash, value_hash)?;
                    identity = identity.wrapping_add(xxh3_64_with_seed(value, key_hash));
                }
            }
            identity = identity.wrapping_add(attributes::hash(tags, scope, 3)?);
        }
        self.scope.complete(identity, &[&self.resource])
    }

    fn visit_metric<'a>(
        &mut self,
        message: &'a [u8],
        each: PointVisitor<'_, 'a>,
    ) -> Result<(), TraversalStop> {
        let (metric, mut points) = OtlpMetric::read(message)?;
        // Metrics of one name do not replace each other's values if they have different fields.
        let field = xxh3_64_with_seed(metric.main_field().as_bytes(), xxh3_64(metric.name));
        let kind = [metric.kind as u8, metric.is_delta.into(), metric.is_monotonic.into()];
        let shape = xxh3_64_with_seed(metric.unit, xxh3_64(&kind));
        // An SDK keeps instruments apart that differ only in their description.
        let description = ProtobufFields::of(message).next_bytes(DESCRIPTION_FIELD)?;
        let shape = xxh3_64_with_seed(description.unwrap_or_default(), shape);

        while let Some(message) = points.next_bytes(DATA_POINTS)? {
            self.point.tags.clear();
            let number = metric.kind.attributes_field();
            let identity = attributes::hash(&mut self.point.tags, message, number)?;
            self.point.complete(identity, &[&self.scope, &self.resource])?;

            let point = StreamPoint {
                series: self.point.series.wrapping_add(field),
                stream: self.point.stream.wrapping_add(shape),
                position: self.position,
                metric,
                message,
            };
            each(point).map_err(TraversalStop::Refused)?;
            self.position += 1;
        }
        Ok(())
    }
}
