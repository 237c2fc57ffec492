//! Finds the streams of a request that share a series.
//!
//! OpenTelemetry identifies a *stream* by its resource, scope, metric and typed attributes. Tags
//! have no types, no empty values and no levels, so different streams can get the same tags. Their
//! points may lie in different batches, so the search runs before the first batch is sent.
//!
//! Invariants: a request without such streams is traversed once, and only hashed. The work is about
//! linear in the size of the request, and everything that is kept for a data point is reserved in
//! the memory budget first. Data points are numbered in the order of `walk`.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    attributes::{self, HashedTag},
    collisions::{self, CollisionVerdicts, StreamPoint},
    walk::{DATA_POINTS, METRICS_FIELD, OtlpMetric, RESOURCES_FIELD, SCOPE_TAGS, SCOPES_FIELD},
};
use crate::{
    encoding::protobuf::{self, MalformedBody, ProtobufFields},
    http::{
        memory_budget::{MemoryBudget, MemoryBudgetShare},
        refusal::HttpRefusal,
    },
};

/// The numbers of two fields that are not stored: one of a scope, and one of a metric.
const SCHEMA_URL_FIELD: u32 = 3;
const DESCRIPTION_FIELD: u32 = 2;
/// The first capacity of a list with an entry for each data point.
const MIN_CAPACITY: usize = 64;

/// Decides what becomes of the data points of streams that share a series. Returns `None` if
/// there are no such streams.
pub(super) fn search(
    request: &[u8],
    memory_budget: &MemoryBudget,
) -> Result<Option<CollisionVerdicts>, HttpRefusal> {
    let mut share = memory_budget.share();
    let mut pairs = Vec::new();
    for_each_point(request, &mut |point| {
        let pair = (point.series, point.stream);
        if pairs.last() == Some(&pair) { Ok(()) } else { push(&mut pairs, pair, &mut share) }
    })?;

    pairs.sort_unstable();
    pairs.dedup();
    let mut shared_series = Vec::new();
    for streams in pairs.chunk_by(|(one, _), (next, _)| one == next) {
        if let [(series, _), _, ..] = streams {
            push(&mut shared_series, *series, &mut share)?;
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
    /// The level's own tags, sorted by the hashes of their keys.
    tags: Vec<HashedTag>,
    /// The sum of the hashes of all tags that apply at this level.
    series: u64,
    /// The hash of the attributes of this level and those above, as they were sent.
    stream: u64,
}

impl LevelHashes {
    /// Computes the hashes, once `tags` is filled. `identity` is the hash of the level's own
    /// attributes, and `above` has the nearest level first.
    fn complete(&mut self, identity: u64, above: &[&Self]) {
        let (series, stream) = above.first().map_or((0, 0), |level| (level.series, level.stream));
        self.series = series;
        self.stream = xxh3_64_with_seed(&identity.to_le_bytes(), stream);

        attributes::sort_and_dedup(&mut self.tags);
        for &(key, tag) in &self.tags {
            let hidden = above.iter().find_map(|level| level.tag(key)).unwrap_or(0);
            self.series = self.series.wrapping_add(tag).wrapping_sub(hidden);
        }
    }

    fn tag(&self, key: u64) -> Option<u64> {
        let at = self.tags.binary_search_by_key(&key, |(key, _)| *key).ok()?;
        let (_, tag) = self.tags[at];
        Some(tag)
    }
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
        self.resource.complete(identity, &[]);
        Ok(())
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
                    let (key, tag) = attributes::hash_tag(key, value);
                    attributes::add(tags, key, tag)?;
                    identity = identity.wrapping_add(tag);
                }
            }
            identity = identity.wrapping_add(attributes::hash(tags, scope, 3)?);
        }
        self.scope.complete(identity, &[&self.resource]);
        Ok(())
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
            self.point.complete(identity, &[&self.scope, &self.resource]);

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
