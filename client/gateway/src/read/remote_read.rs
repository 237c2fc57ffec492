//! `/api/v1/read` and `/api/v1/prom/read`: Prometheus remote read, as samples and as streamed
//! chunks.
//!
//! Invariants: a response has exactly the samples that match, because Prometheus does not filter
//! them again. A request counts as one query under the limits of InfluxQL, and a failure never
//! looks like a complete response. The times in the request's hints narrow the range. With
//! `func="series"`, the response has only the labels of the series that have samples.
//!
//! Reading order: `message` defines the protobuf messages, `naming` turns fields and tags into
//! metrics and `labels`, and `matcher` tests those labels. `selector` reads one selector from the
//! cluster, `values` turns its rows into samples, `totals` adds up its deltas, and `order` sorts
//! its series. `samples` encodes the series as a single response, `chunks` encodes them for
//! streaming, and `resume` streams them. `buffer` accounts for the encoded bytes. `overlaps` keeps
//! metrics of the same name apart. `common_bounds` and `interpolation` let PromQL add up
//! exponential and explicit histograms.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use hyper::header::{CONTENT_ENCODING, HeaderValue, USER_AGENT};
use prost::Message;
use quorate_client::admin::Access;
use quorate_influxql::{
    Error, Governor, Held, Limit,
    source::{Items, Source},
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::query_metrics;
use crate::{
    encoding::protobuf::{MalformedBody, ProtobufFields, ProtobufValue},
    http::{
        answer::{self, HttpAnswer},
        body,
        refusal::HttpRefusal,
    },
    request::{AdmittedRequest, destination},
    shared::SharedGatewayState,
    store::WriteDestination,
};

mod buffer;
mod chunks;
mod common_bounds;
pub(crate) mod fuzzing;
mod interpolation;
mod labels;
mod matcher;
mod message;
mod naming;
mod order;
mod overlaps;
mod prefetch;
mod resume;
mod samples;
mod selector;
#[cfg(test)]
mod tests;
mod totals;
mod values;

use self::{
    matcher::CompiledMatcher,
    message::{ReadRequest, SAMPLES, STREAMED_XOR_CHUNKS},
    naming::ReaderGeneration,
    selector::SeriesSelector,
};

/// The most bytes of a decompressed request.
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// The most matchers of a request, and the memory of a matcher in addition to its text and its
/// pattern. A query without matchers counts as one matcher.
const MAX_MATCHERS: usize = 1_024;
const MATCHER_BYTES: usize = 1 << 10;
/// How often a request that finds no memory for its patterns tries again.
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The form of an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadResponseType {
    Samples,
    Chunks,
}

/// A request that has been decoded.
struct DecodedRequest {
    response_type: ReadResponseType,
    selectors: Arc<[SeriesSelector]>,
    /// The memory of the selectors.
    held: Held,
}

/// Why a request was not decoded.
enum ReadRequestError {
    /// Other queries are using the memory.
    NoMemory(Error),
    Refused(HttpRefusal),
}

impl From<Error> for ReadRequestError {
    fn from(error: Error) -> Self {
        match error {
            Error::Limit { limit: Limit::TotalMemory, .. } => Self::NoMemory(error),
            _ => Self::Refused(refusal(error)),
        }
    }
}

impl From<HttpRefusal> for ReadRequestError {
    fn from(refusal: HttpRefusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Answers a request with the samples that it selects.
pub(crate) async fn answer(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
) -> Result<HttpAnswer, HttpRefusal> {
    let phase_tracker = request.phase_tracker.clone();
    let DecodedRequest { response_type, selectors, held } = receive(shared, request).await?;
    let source = Arc::new(shared.store.client().clone());
    if response_type == ReadResponseType::Chunks {
        // Prometheus reads this stream only when those of its other selectors have begun, which a
        // busy gateway delays.
        phase_tracker.allow_late_reading();
    }

    let is_unread = Arc::new(move || phase_tracker.is_unread());
    let pieces = respond(shared.engine.governor(), response_type, selectors, source, is_unread);
    // The closure owns `held`, so the memory of the selectors stays reserved until the stream is
    // dropped.
    let pieces = pieces.inspect(move |_| _ = held.bytes()).boxed();
    let pieces = query_metrics::metered("remote_read", pieces).map_err(refusal);

    if response_type == ReadResponseType::Chunks {
        let kind = "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse";
        return answer::streamed(kind, pieces).await.map(|answer| encoded(answer, "identity"));
    }
    answer::streamed("application/x-protobuf", pieces).await.map(|answer| encoded(answer, "snappy"))
}

/// Sets the `Content-Encoding` of a response, which also keeps it from being compressed again with
/// gzip.
fn encoded(mut answer: HttpAnswer, encoding: &'static str) -> HttpAnswer {
    answer.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static(encoding));
    answer
}

/// Checks and decodes a request. This consumes the request, so that a long read holds none of the
/// memory for writes.
async fn receive(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
) -> Result<DecodedRequest, HttpRefusal> {
    let level = destination::of_reading(&request.parameters)?;
    let from =
        WriteDestination { level, ..request.metrics_destination(&shared.config, Access::READ)? };
    request.caller.may_read(&from.database)?;

    let agent = request.headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
    let reader = if agent.starts_with(b"Prometheus/2.") {
        ReaderGeneration::Prometheus2
    } else {
        ReaderGeneration::Current
    };
    let body = body::unpack_snappy(request.body, &request.memory_budget, &shared.config).await?;
    let body = Arc::new(body);

    let begun = Instant::now();
    // If the client disconnects, this future is dropped, and the guard stops the blocking thread.
    let gone = CancellationToken::new();
    let _cancels = gone.clone().drop_guard();
    loop {
        let body = Arc::clone(&body);
        let from = from.clone();
        let gone = gone.clone();
        let held = shared.engine.governor().budget().hold();
        // Even a short pattern can take long to compile, so `usize::MAX` forces a blocking thread.
        let decoding = move || Ok(decode(&body.bytes, &from, reader, held, &gone));
        match body::work(usize::MAX, decoding).await? {
            Ok(asked) => return Ok(asked),
            Err(ReadRequestError::Refused(refusal)) => return Err(refusal),
            Err(ReadRequestError::NoMemory(error))
                if begun.elapsed() >= shared.config.body_timeout() =>
            {
                return Err(refusal(error));
            }
            Err(ReadRequestError::NoMemory(_)) => sleep(MEMORY_RETRY_INTERVAL).await,
        }
    }
}

/// Decodes a request and compiles its matchers, unless its client is `gone` meanwhile.
fn decode(
    body: &[u8],
    from: &WriteDestination,
    reader: ReaderGeneration,
    mut held: Held,
    gone: &CancellationToken,
) -> Result<DecodedRequest, ReadRequestError> {
    let invalid = |why: &dyn std::fmt::Display| {
        HttpRefusal::invalid(format!("the body is not a prometheus.ReadRequest: {why}"))
    };
    let too_large = |what| {
        HttpRefusal::too_large(format!("the request has more than {what}; ask for less at once"))
    };

    if body.len() > MAX_REQUEST_BYTES {
        return Err(too_large(format!("{MAX_REQUEST_BYTES} bytes")).into());
    }
    let matchers = count_matchers(body).map_err(|error| invalid(&error))?;
    if matchers > MAX_MATCHERS {
        return Err(too_large(format!("{MAX_MATCHERS} matchers")).into());
    }
    held.set(body.len() + matchers * MATCHER_BYTES)?;

    let ReadRequest { queries, accepted } =
        ReadRequest::decode(body).map_err(|error| invalid(&error))?;
    let response_type =
        match accepted.iter().find(|kind| matches!(**kind, SAMPLES | STREAMED_XOR_CHUNKS)) {
            Some(&STREAMED_XOR_CHUNKS) => ReadResponseType::Chunks,
            None if !accepted.is_empty() => {
                let text = "accept the response type SAMPLES or STREAMED_XOR_CHUNKS";
                return Err(HttpRefusal::invalid(text).into());
            }
            _ => ReadResponseType::Samples,
        };

    let mut selectors = Vec::new();
    for mut query in queries {
        let compiled = query.matchers.drain(..).map(|matcher| {
            if gone.is_cancelled() {
                return Err(Error::Interrupted);
            }
            // Compiling frees the text of a pattern. Operators 0 and 1 are `=` and `!=`, which keep
            // their text.
            let freed = if matcher.operator < 2 { 0 } else { matcher.value.len() };
            let matcher = CompiledMatcher::new(matcher, reader, &mut held)?;
            held.set(held.bytes() - freed).map(|()| matcher)
        });
        let matchers = compiled.collect::<Result<_, _>>()?;
        selectors.push(SeriesSelector::new(&query, matchers, from, reader));
    }
    Ok(DecodedRequest { response_type, selectors: selectors.into(), held })
}

/// Counts the matchers of a request without decoding it. A query without matchers counts as one
/// matcher, and so do 16 response types.
fn count_matchers(body: &[u8]) -> Result<usize, MalformedBody> {
    let mut matchers = 0;
    let mut types = 0;
    for field in ProtobufFields::of(body) {
        // In a `ReadRequest`, field 1 is a query and field 2 has the response types. In a query,
        // field 3 is a matcher.
        match field? {
            (1, ProtobufValue::Bytes(query)) => {
                let mut fields = ProtobufFields::of(query);
                let mut own = 0;
                while fields.next_bytes(3)?.is_some() {
                    own += 1;
                }
                matchers += own.max(1);
            }
            (2, ProtobufValue::Bytes(packed)) => types += packed.len(),
            (2, _) => types += 1,
            _ => {}
        }
    }
    Ok(matchers + types / 16)
}

/// The body of the answer, in pieces.
fn respond(
    governor: &Governor,
    response_type: ReadResponseType,
    selectors: Arc<[SeriesSelector]>,
    source: Arc<dyn Source>,
    is_unread: resume::IsUnread,
) -> Items<Bytes> {
    if response_type == ReadResponseType::Chunks {
        return resume::frames(governor.clone(), selectors, source, is_unread);
    }
    governor.run_repeatable(move |budget| {
        let source = budget.reading(Arc::clone(&source));
        let pieces = samples::answer(Arc::clone(&selectors), source, budget);
        pieces.map_ok(|pieces| stream::iter(pieces).map(Ok)).try_flatten_stream()
    })
}

fn refusal(error: Error) -> HttpRefusal {
    match error {
        // The usual advice for a limit is about InfluxQL.
        Error::Limit { limit, most } if !error.retryable() => HttpRefusal::invalid(format!(
            "the read exceeds the limit {} = {most}; shorten the time range, or select fewer series{}",
            limit.setting(),
            if limit == Limit::Memory { quorate_memory::advice() } else { String::new() }
        )),
        _ => HttpRefusal::of_query(&error),
    }
}
