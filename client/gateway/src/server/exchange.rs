//! Handles one HTTP request, from its headers to its response.
//!
//! Invariants:
//!
//! - A caller that fails authentication is refused before the body is parsed, and nothing is sent
//!   to the cluster for that caller.
//! - Logs and metrics name only endpoints and outcomes. They never contain a URL or a header,
//!   because those may hold passwords.
//! - Every HTTP write that loses points is recorded here in `SharedGatewayState::refusals`, which
//!   reports the loss to the operator.

use std::{mem::replace, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use hyper::{
    HeaderMap, Method, Request as HttpRequest, StatusCode,
    body::Incoming,
    header::{ALLOW, CONTENT_TYPE, HeaderValue},
    http::request::Parts,
};
use tokio::time::Instant;

use super::route::{NoEndpoint, endpoint, is_misplaced_otlp};
use crate::{
    access::{self, CallerIdentity},
    http::{
        answer::{self, HttpAnswer, InfluxDialect},
        body::{self, RequestBody},
        causes::RefusalTallies,
        content::UnsentBytes,
        endpoint::HttpEndpoint,
        memory_budget::MemoryBudget,
        parameters::{MAX_ENCODED_BYTES, RequestParameters},
        refusal::HttpRefusal,
        timeouts::PhaseTracker,
    },
    monitoring::{health, overview, page, statistics, usage},
    read::{remote_read, statements},
    request::{AdmittedRequest, destination},
    shared::{SharedGatewayState, refusals::WriteOrigin},
    write::{lines, otlp, prometheus},
};

const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";
const MULTIPART_CONTENT_TYPE: &str = "multipart/form-data";
const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

const MISPLACED_OTLP: &str = "the sender has appended /v1/metrics to the parameters of its \
    endpoint; remove them and send the header X-Quorate-Database, or put the whole URL into \
    OTEL_EXPORTER_OTLP_METRICS_ENDPOINT or the Collector's metrics_endpoint";

/// The unread body of a request, with the connection on which it arrives.
struct UnreadBody {
    /// The address of the client.
    peer: SocketAddr,
    /// Tracks the phase that the connection is in, so that the right timeout applies.
    phase_tracker: PhaseTracker,
    /// The body, which has not been read yet.
    incoming: Incoming,
    /// The time at which the gateway began to handle the request.
    started_at: Instant,
}

/// Routes an HTTP request to its endpoint, and returns the response.
///
/// `url_parameters` is set if the query string was removed from the URL and parsed beforehand,
/// because hyper would have rejected it as too long or badly encoded.
pub(crate) async fn answer(
    shared: Arc<SharedGatewayState>,
    peer: SocketAddr,
    phase_tracker: PhaseTracker,
    request: HttpRequest<Incoming>,
    url_parameters: Option<RequestParameters>,
) -> HttpAnswer {
    let started_at = Instant::now();
    let (head, incoming) = request.into_parts();
    let headers = &head.headers;
    let route = if is_misplaced_otlp(&head.method, &head.uri) {
        Ok(HttpEndpoint::Otlp)
    } else {
        endpoint(&head.method, head.uri.path())
    };

    let mut answer = match route {
        _ if head.method == Method::OPTIONS => answer::options(),
        Ok(endpoint) => {
            let parameters = url_parameters
                .unwrap_or_else(|| RequestParameters::read(head.uri.query().unwrap_or_default()));
            let unread_body = UnreadBody { peer, phase_tracker, incoming, started_at };
            let answering = handle_endpoint(&shared, endpoint, &head, parameters, unread_body);
            if !endpoint.reads() {
                return answering.await;
            }
            // The whole request runs under the query scheduler, so that encoding and compressing
            // the response count as the query's work.
            let scheduler = shared.engine.governor().scheduler();
            let answer = scheduler.run(pin!(answering)).await;
            return answer.map(|body| body.map_stream(|pieces| scheduler.clone().stream(pieces)));
        }
        Err(error) => {
            body::discard(headers, incoming, &shared.config).await;
            routing_error_answer(error, head.uri.path(), headers)
        }
    };

    answer::allow_cross_origin(&mut answer, headers);
    answer::finish(answer, headers)
}

/// Authenticates the caller if the endpoint needs that, and runs the endpoint. It then records the
/// outcome in the metrics, and adds the common headers to the response.
async fn handle_endpoint(
    shared: &SharedGatewayState,
    endpoint: HttpEndpoint,
    head: &Parts,
    parameters: RequestParameters,
    unread_body: UnreadBody,
) -> HttpAnswer {
    let peer = unread_body.peer;
    let started_at = unread_body.started_at;
    let headers = &head.headers;

    let is_anonymous_read = endpoint.reads() && !access::shows_secret(headers, &parameters);
    let mut origin = None;
    let result = match endpoint {
        HttpEndpoint::Ping => Ok(health::ping(&parameters)),
        HttpEndpoint::Health => Ok(health::health(shared)),
        HttpEndpoint::Ready => Ok(health::ready(shared)),
        HttpEndpoint::Page => page::asset(head.uri.path())
            .map(|asset| page::answer(asset, headers))
            .ok_or_else(|| HttpRefusal::missing("path not found")),
        _ => {
            let mut authenticated =
                shared.access.log_in(peer, &head.method, headers, &parameters).await;
            let caller = authenticated.as_ref().ok();
            origin = destination::named(&shared.config, &parameters, headers, caller, endpoint)
                .map(|database| WriteOrigin::new(endpoint, &database, peer.ip(), headers, caller));
            if authenticated.is_ok() && is_misplaced_otlp(&head.method, &head.uri) {
                authenticated = Err(HttpRefusal::invalid(MISPLACED_OTLP));
            }

            let method = head.method.clone();
            dispatch(
                shared,
                endpoint,
                authenticated,
                method,
                headers.clone(),
                parameters,
                unread_body,
            )
            .await
        }
    };

    let mut unsent = UnsentBytes::new(shared.engine.governor());
    let result = match result {
        Ok(answer) => answer::begin(answer, &mut unsent).await,
        refused => refused,
    };
    let mut answer = result.unwrap_or_else(|refusal| refusal_answer(endpoint, headers, &refusal));

    let status = answer.status();
    match (&origin, answer.extensions().get::<RefusalTallies>()) {
        (Some(origin), Some(losses)) => shared.refusals.note(origin, losses),
        (Some(origin), None) if status.is_success() => shared.refusals.note_success(origin),
        _ => {}
    }

    if status == StatusCode::UNAUTHORIZED && access::is_browser(&head.method, headers) {
        answer::avoid_dialog(&mut answer);
    }
    shared.counters.count(endpoint, status);

    // Without CORS headers, a foreign web page can read neither the gateway's own page nor the
    // refusal of an anonymous read.
    let is_denied = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
    if !(endpoint == HttpEndpoint::Page || (is_anonymous_read && is_denied)) {
        answer::allow_cross_origin(&mut answer, headers);
    }

    let name = endpoint.name();
    let status = status.as_str().to_owned();
    metrics::counter!("quorate_gateway_requests_total", "endpoint" => name, "status" => status)
        .increment(1);
    metrics::histogram!("quorate_gateway_request_seconds", "endpoint" => name)
        .record(started_at.elapsed().as_secs_f64());

    let is_compressed = answer::should_compress(&answer, headers);
    answer::finish(answer, headers).map(|body| body.counted(unsent, is_compressed))
}

/// Builds the error response for a refusal, in the format that the endpoint's clients expect.
fn refusal_answer(
    endpoint: HttpEndpoint,
    headers: &HeaderMap,
    refusal: &HttpRefusal,
) -> HttpAnswer {
    tracing::debug!(endpoint = endpoint.name(), status = refusal.status.as_u16(), "refused");
    match endpoint {
        HttpEndpoint::Otlp => otlp::refused(headers, refusal),
        HttpEndpoint::Prometheus => prometheus::refused(headers, refusal),
        HttpEndpoint::Query | HttpEndpoint::Lines(InfluxDialect::V1)
            if statements::preferred(headers) == answer::MESSAGE_PACK =>
        {
            answer::refused_in_message_pack(refusal)
        }
        _ => answer::refused(refusal, endpoint.dialect()),
    }
}

/// Reads the body of an authenticated request, and calls the endpoint's handler. If the request is
/// refused before that, the body is discarded.
async fn dispatch(
    shared: &SharedGatewayState,
    endpoint: HttpEndpoint,
    authenticated: Result<CallerIdentity, HttpRefusal>,
    method: Method,
    headers: HeaderMap,
    mut parameters: RequestParameters,
    unread_body: UnreadBody,
) -> Result<HttpAnswer, HttpRefusal> {
    let UnreadBody { peer, phase_tracker, incoming, started_at } = unread_body;
    let authenticated = authenticated.and_then(|caller| match endpoint {
        // Prometheus remote write and remote read decompress their bodies themselves, so their
        // `Content-Encoding` is not checked here.
        HttpEndpoint::Prometheus => Ok(caller),
        HttpEndpoint::RemoteRead => caller.may_query().map(|()| caller),
        HttpEndpoint::Overview | HttpEndpoint::Usage | HttpEndpoint::Variables => {
            caller.may_query().map(|()| caller)
        }
        _ => body::check_encoding(&headers).map(|()| caller),
    });
    let caller = match authenticated {
        Ok(caller) => caller,
        Err(refusal) => {
            body::discard(&headers, incoming, &shared.config).await;
            return Err(refusal);
        }
    };

    // The timeout of a query starts again here. A slow password check may have used it up, and an
    // interactive shell does not retry its statement.
    let started_at = if endpoint == HttpEndpoint::Query { Instant::now() } else { started_at };

    let memory_budget = if endpoint.reads() {
        shared.memory_budget.for_query()
    } else {
        shared.memory_budget.for_request()
    };
    let mut body = body::read(&headers, incoming, &memory_budget, &shared.config).await?;

    let content_type = headers
        .get(CONTENT_TYPE)
        .and_then(|content_type| content_type.to_str().ok())
        .unwrap_or_default();
    if endpoint == HttpEndpoint::Query {
        let form = replace(&mut body, RequestBody::empty(&memory_budget));
        let content_type = content_type.to_owned();
        let memory_budget = memory_budget.clone();
        let parsing = body::work(form.bytes.len(), move || {
            let added =
                add_form_parameters(&mut parameters, &content_type, &form.bytes, &memory_budget);
            drop(form);
            added.map(|()| parameters)
        });
        parameters = parsing.await?;
    }

    let deadline = request_deadline(started_at, Instant::now(), shared.config.timeout());
    let request = AdmittedRequest {
        headers,
        method,
        parameters,
        body,
        memory_budget,
        caller,
        peer,
        phase_tracker,
        deadline,
    };
    match endpoint {
        HttpEndpoint::Lines(dialect) => lines::write(shared, request, dialect).await,
        HttpEndpoint::Query => statements::answer(shared, request).await,
        HttpEndpoint::Prometheus => prometheus::write(shared, request).await,
        HttpEndpoint::Otlp => otlp::write(shared, request).await,
        HttpEndpoint::Metrics => metrics_answer(shared, &request.caller),
        HttpEndpoint::RemoteRead => {
            request.phase_tracker.begin_query();
            remote_read::answer(shared, request).await
        }
        HttpEndpoint::Overview => overview::answer(shared, &request.caller).await,
        HttpEndpoint::Variables => statistics::variables(shared, &request.caller).await,
        HttpEndpoint::Usage => {
            request.phase_tracker.begin_query();
            usage::answer(shared, &request).await
        }
        HttpEndpoint::Ping | HttpEndpoint::Health | HttpEndpoint::Ready | HttpEndpoint::Page => {
            Ok(answer::done())
        }
    }
}

/// Returns the deadline of a request whose body has been read completely at `now`.
///
/// The timeout counts from `started_at`, as the client's own timeout does. But at least a quarter
/// of it remains after the body, because otherwise a slow upload could never be stored.
fn request_deadline(started_at: Instant, now: Instant, timeout: Duration) -> Instant {
    (started_at + timeout).max(now + timeout / 4)
}

/// Parses a URL-encoded or multipart form, and adds its fields to `parameters`. A body with any
/// other content type is ignored.
fn add_form_parameters(
    parameters: &mut RequestParameters,
    content_type: &str,
    form: &[u8],
    memory_budget: &MemoryBudget,
) -> Result<(), HttpRefusal> {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    let is_multipart = media_type.eq_ignore_ascii_case(MULTIPART_CONTENT_TYPE);
    if !is_multipart && !media_type.eq_ignore_ascii_case(FORM_CONTENT_TYPE) {
        return Ok(());
    }
    if form.len() > MAX_ENCODED_BYTES {
        return Err(HttpRefusal::too_large("the form has more than 6 MiB; a query may have 1 MiB"));
    }

    let form = String::from_utf8_lossy(form);
    if is_multipart {
        let message =
            "the body is not a complete multipart form with the boundary of its Content-Type";
        let added = parameters.add_counted(&form, memory_budget, |parameters, form| {
            parameters.add_multipart(content_type, form)
        })?;
        return added.ok_or_else(|| HttpRefusal::invalid(message));
    }
    parameters.add_counted(&form, memory_budget, RequestParameters::add)
}

/// Answers `/metrics` with the page that the hosting program renders.
fn metrics_answer(
    shared: &SharedGatewayState,
    caller: &CallerIdentity,
) -> Result<HttpAnswer, HttpRefusal> {
    caller.may_query()?;
    caller.may_monitor()?;
    let page = shared.metrics.get();
    let page = page.ok_or_else(|| HttpRefusal::missing("this program serves no metrics"))?;
    Ok(answer::body(StatusCode::OK, METRICS_CONTENT_TYPE, page().into()))
}

/// Builds the response for an unknown path, or for a method that the path does not allow.
fn routing_error_answer(error: NoEndpoint, path: &str, headers: &HeaderMap) -> HttpAnswer {
    match error {
        NoEndpoint::Method(allowed) => {
            let mut answer = answer::text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            answer.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
            answer
        }
        // This is the path of Flux queries. InfluxDB 1.8 also returns 403 here while Flux is
        // disabled.
        NoEndpoint::Path if path == "/api/v2/query" => {
            let text = "Flux is not supported; send InfluxQL to /query";
            if headers.contains_key(CONTENT_TYPE) {
                return answer::refused(&HttpRefusal::forbidden(text), InfluxDialect::V2);
            }
            // Chronograf probes for Flux without a `Content-Type`, and takes any JSON response as a
            // sign that Flux works. So this response is plain text.
            answer::text(StatusCode::FORBIDDEN, &format!("{text}\n"))
        }
        NoEndpoint::Path if path.split('/').take(4).eq(["", "api", "v2", "buckets"]) => {
            let text = "/api/v2/buckets is not supported; send SHOW, CREATE, ALTER or DROP for \
                        databases and retention policies to /query";
            answer::refused(&HttpRefusal::missing(text), InfluxDialect::V2)
        }
        NoEndpoint::Path if path.trim_end_matches('/') == "/api/v2/delete" => {
            let text = "/api/v2/delete is not supported; send DELETE to /query, where it applies \
                        to all policies of the database, or use 'quorate delete'";
            answer::refused(&HttpRefusal::missing(text), InfluxDialect::V2)
        }
        NoEndpoint::Path if path.starts_with("/api/") => {
            answer::refused(&HttpRefusal::missing("path not found"), InfluxDialect::V2)
        }
        NoEndpoint::Path => answer::text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_that_a_body_takes_counts_and_leaves_some() {
        let started_at = Instant::now();
        let second = Duration::from_secs(1);
        for (body, answer) in [(0, 4), (2, 4), (3, 4), (4, 5), (30, 31)] {
            let now = started_at + body * second;
            assert_eq!(
                request_deadline(started_at, now, 4 * second),
                started_at + answer * second,
                "{body} s"
            );
        }
    }

    #[test]
    fn a_multipart_form_is_read_like_any_other() {
        let form = "ignored\r\n--b 1\r\ncontent-disposition: form-data; filename=\"name=db\"; name=\"q\"\r\n\
                    Content-Type: text/plain\r\n\r\nSHOW\r\n\r\n100%+\r\n\
                    --b 1\r\nContent-Disposition: form-data; name=db\r\n\r\nmine\r\n--b 1--\r\n";
        let read = |content_type, form: &str| {
            let mut parameters = RequestParameters::default();
            add_form_parameters(
                &mut parameters,
                content_type,
                form.as_bytes(),
                &MemoryBudget::new(1_000),
            )
            .map(|()| parameters)
        };
        let content_type = "Multipart/Form-Data; charset=utf-8; boundary=\"b 1\"";
        let parameters = read(content_type, form).unwrap();
        assert_eq!(
            (parameters.get("q"), parameters.get("db")),
            (Some("SHOW\r\n\r\n100%+"), Some("mine"))
        );
        // A truncated statement may still be valid, so a truncated form must be refused.
        for (content_type, form) in
            [(content_type, &form[..form.len() - 12]), (MULTIPART_CONTENT_TYPE, form)]
        {
            assert_eq!(read(content_type, form).err().unwrap().status, StatusCode::BAD_REQUEST);
        }
    }

    #[test]
    fn a_form_is_read_up_to_a_bound() {
        let mut parameters = RequestParameters::default();
        let memory_budget = MemoryBudget::new(8 << 20);
        let form = |length: usize| format!("q={}", "x".repeat(length - 2)).into_bytes();
        let refused = add_form_parameters(
            &mut parameters,
            FORM_CONTENT_TYPE,
            &form(MAX_ENCODED_BYTES + 1),
            &memory_budget,
        )
        .unwrap_err();
        assert_eq!(refused.status, StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(parameters.get("q"), None);
        add_form_parameters(
            &mut parameters,
            FORM_CONTENT_TYPE,
            &form(MAX_ENCODED_BYTES),
            &memory_budget,
        )
        .unwrap();
        assert!(parameters.get("q").is_some());
        assert!(memory_budget.max_additional_bytes() < 2 << 20, "the text is counted");
    }
}
