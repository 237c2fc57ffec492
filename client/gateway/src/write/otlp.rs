//! `/v1/metrics`: OpenTelemetry metrics over HTTP, as protobuf or JSON.
//!
//! Invariants: 200 means that every data point with a value has reached the consistency level, or
//! is counted and named in `partial_success`. A request whose data points are all refused gets
//! 400. A response has the encoding of its request.
//!
//! Reading order: `json` converts JSON into protobuf, using the tables in `schema`. `walk` finds
//! the data points, `attributes` builds their tags, and `hidden` keeps those that a point hides.
//! `point` and `exponential` read their values, and `number` converts those to the types of their
//! fields. `streams` finds the points that share a series, and `collisions` adds them up. `mapping`
//! builds the rows, some of them with `annotations`, and finds cached series by their `identity`.
//! `response` builds the response.

use bytes::Bytes;
use hyper::{HeaderMap, header::CONTENT_TYPE};
use quorate_client::admin::Access;
use quorate_protocol::map::Schema;

use super::{
    batching::{BatchIntake, BatchLimits, BatchSource},
    cached,
    pipeline::WriteContext,
};
use crate::{
    http::{answer::HttpAnswer, body, memory_budget::MemoryBudget, refusal::HttpRefusal},
    request::AdmittedRequest,
    shared::SharedGatewayState,
    store::known_series::CachedBatch,
};

pub(crate) mod annotations;
mod attributes;
mod collisions;
pub(crate) mod exponential;
pub(crate) mod fuzzing;
mod hidden;
mod identity;
mod json;
mod mapping;
mod number;
mod point;
mod response;
mod schema;
mod streams;
#[cfg(test)]
mod tests;
mod walk;

use self::{mapping::OtlpRowMapping, response::OtlpEncoding};

/// Writes the metrics of a request.
pub(crate) async fn write(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
) -> Result<HttpAnswer, HttpRefusal> {
    Ok(match encoding(&request.headers) {
        Ok(encoding) => response::of(encoding, store(shared, request, encoding).await),
        Err(refusal) => response::of(OtlpEncoding::Json, Err(refusal)),
    })
}

/// The answer to a request that was refused before it reached [`write()`], such as a request
/// without a token.
pub(crate) fn refused(headers: &HeaderMap, refusal: &HttpRefusal) -> HttpAnswer {
    response::refused(encoding(headers).unwrap_or(OtlpEncoding::Json), refusal)
}

async fn store(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
    encoding: OtlpEncoding,
) -> Result<BatchIntake, HttpRefusal> {
    let to = request.metrics_destination(&shared.config, Access::WRITE)?;
    request.caller.may_write(&to.database)?;

    let author = request.author();
    let mut body = request.body;
    if encoding == OtlpEncoding::Json {
        let memory_budget = request.memory_budget.clone();
        body =
            body::work(body.bytes.len(), move || json::pack(&body.bytes, &memory_budget)).await?;
    }

    let deadline = shared.with_time_left(request.deadline);
    let to = shared.store.find(to, &author, deadline).await?;
    let map = shared.store.client().map();
    let schema = map.schema_named(&to.database, to.policy.as_deref());
    let memory_budget = &request.memory_budget;
    let open = |cached| map_rows(&body.bytes, schema, memory_budget, cached);
    let context = WriteContext { shared, memory_budget, caller: &request.caller };
    let written = cached::write(context, &to, body.bytes.len(), deadline, open).await?;
    written.result?;
    Ok(written.request.intake)
}

/// Prepares the rows of a request. Most requests are one batch in which each series occurs once.
/// Only the others are searched for points that collide.
async fn map_rows<'a>(
    body: &'a Bytes,
    schema: Option<Schema<'a>>,
    memory_budget: &MemoryBudget,
    cached: CachedBatch,
) -> Result<OtlpRowMapping<'a>, HttpRefusal> {
    let limits = BatchLimits::within(memory_budget);
    let mut mapping = OtlpRowMapping::new(body, schema, None, cached);
    mapping.intake.limits = limits;
    let filled = mapping.fill_batch();
    if filled.is_ok() && mapping.has_each_series_once() {
        return Ok(mapping);
    }

    let _kept = memory_budget.take_for_work(mapping.intake.cost() + mapping.kept_bytes())?;
    let bytes = body.clone();
    let memory_budget = memory_budget.clone();
    let collisions =
        body::work(bytes.len(), move || streams::search(&bytes, &memory_budget)).await?;

    // A malformed request is read again, so that the pipeline meets its error.
    if filled.is_err() || collisions.is_some() {
        mapping = OtlpRowMapping::new(body, schema, collisions, mapping.intake.take_cached());
        mapping.intake.limits = limits;
    }
    Ok(mapping)
}

/// The encoding that the content type names.
fn encoding(headers: &HeaderMap) -> Result<OtlpEncoding, HttpRefusal> {
    let kind =
        headers.get(CONTENT_TYPE).and_then(|header| header.to_str().ok()).unwrap_or_default();
    let media = kind.split(';').next().unwrap_or_default().trim();
    match media.to_ascii_lowercase().as_str() {
        "application/x-protobuf" => Ok(OtlpEncoding::Protobuf),
        "application/json" => Ok(OtlpEncoding::Json),
        _ => Err(HttpRefusal::unsupported(
            "send the content type application/x-protobuf or application/json",
        )),
    }
}
