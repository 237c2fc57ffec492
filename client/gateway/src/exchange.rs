//! One request, from its head to its answer.
//!
//! Invariants: who may not write is told so before the body is read, and nothing is sent to the cluster for them. Logs and
//! metrics name endpoints and outcomes, never a URL or a header, because those hold passwords.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use hyper::{
    HeaderMap, Method, Request as HttpRequest, StatusCode,
    body::Incoming,
    header::{ALLOW, CONTENT_TYPE, HeaderValue},
};
use tokio::time::Instant;

use crate::{
    access::{Access, Caller},
    answer::{self, Answer, Dialect},
    body::{self, Body},
    config::GatewayConfig,
    health, lines, otlp,
    parameters::Parameters,
    prometheus::{self, KnownSeries},
    refusal::Refusal,
    room::Room,
    route::{Endpoint, NoEndpoint, endpoint},
    statements,
    store::Store,
};

const FORM: &str = "application/x-www-form-urlencoded";
const MULTIPART: &str = "multipart/form-data";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Bytes of a form, which takes several times as much when it is read. The longest query fits, in most spellings.
const MAX_FORM: usize = 2 << 20;

/// What all requests share.
pub(crate) struct Shared {
    pub(crate) config: GatewayConfig,
    pub(crate) store: Store,
    pub(crate) access: Access,
    pub(crate) room: Room,
    pub(crate) known_series: KnownSeries,
    pub(crate) started: (SystemTime, Instant),
    /// Makes the page of `/metrics`, if the program has one.
    pub(crate) metrics: OnceLock<Box<dyn Fn() -> String + Send + Sync>>,
}

impl Shared {
    /// A request's deadline after work that grows with its body. Some time is left, or a large body would never be stored.
    pub(crate) fn with_time_left(&self, deadline: Instant) -> Instant {
        deadline.max(Instant::now() + self.config.timeout() / 4)
    }
}

/// A request that has been let in, with everything it brought.
pub(crate) struct Request {
    pub(crate) headers: HeaderMap,
    pub(crate) method: Method,
    /// Of the URL, and of the form if the body is one.
    pub(crate) parameters: Parameters,
    pub(crate) body: Body,
    pub(crate) room: Room,
    pub(crate) caller: Caller,
    /// By when it must have its answer.
    pub(crate) deadline: Instant,
}

/// Answers whatever comes.
pub(crate) async fn answer(
    shared: Arc<Shared>,
    peer: SocketAddr,
    request: HttpRequest<Incoming>,
) -> Answer {
    let begun = Instant::now();
    let (head, incoming) = request.into_parts();
    let headers = head.headers.clone();
    if head.method == Method::OPTIONS {
        return answer::finish(answer::options(), &headers);
    }
    let endpoint = match endpoint(&head.method, head.uri.path()) {
        Ok(endpoint) => endpoint,
        Err(none) => {
            body::discard(&headers, incoming, &shared.config).await;
            return answer::finish(nowhere(none, head.uri.path()), &headers);
        }
    };
    let parameters = Parameters::read(head.uri.query().unwrap_or_default());
    let answered = match endpoint {
        Endpoint::Ping => Ok(health::ping(&parameters)),
        Endpoint::Health => Ok(health::health(&shared)),
        Endpoint::Ready => Ok(health::ready(&shared)),
        _ => {
            let admitted = shared.access.admit(peer, &head.method, &headers, &parameters);
            let asked = (head.method, headers.clone(), parameters);
            serve(&shared, endpoint, admitted, asked, (incoming, begun)).await
        }
    };
    let answer = answered.unwrap_or_else(|refusal| {
        tracing::debug!(endpoint = endpoint.name(), status = refusal.status.as_u16(), "refused");
        match endpoint {
            Endpoint::Otlp => otlp::refused(&headers, &refusal),
            Endpoint::Prometheus => prometheus::refused(&headers, &refusal),
            _ => answer::refused(&refusal, endpoint.dialect()),
        }
    });
    let (name, status) = (endpoint.name(), answer.status().as_str().to_owned());
    metrics::counter!("quorate_gateway_requests_total", "endpoint" => name, "status" => status)
        .increment(1);
    metrics::histogram!("quorate_gateway_request_seconds", "endpoint" => name)
        .record(begun.elapsed().as_secs_f64());
    answer::finish(answer, &headers)
}

async fn serve(
    shared: &Shared,
    endpoint: Endpoint,
    admitted: Result<Caller, Refusal>,
    (method, headers, mut parameters): (Method, HeaderMap, Parameters),
    (incoming, begun): (Incoming, Instant),
) -> Result<Answer, Refusal> {
    let admitted = admitted.and_then(|caller| match endpoint {
        // It unpacks its bodies itself.
        Endpoint::Prometheus => Ok(caller),
        _ => body::check_encoding(&headers).map(|()| caller),
    });
    let caller = match admitted {
        Ok(caller) => caller,
        Err(refusal) => {
            body::discard(&headers, incoming, &shared.config).await;
            return Err(refusal);
        }
    };
    let room = shared.room.for_request();
    let body = body::read(&headers, incoming, &room, &shared.config).await?;
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if endpoint == Endpoint::Query {
        add_form(&mut parameters, kind, &body.bytes)?;
    }
    let deadline = deadline(begun, Instant::now(), shared.config.timeout());
    let request = Request { headers, method, parameters, body, room, caller, deadline };
    match endpoint {
        Endpoint::Lines(dialect) => lines::write(shared, request, dialect).await,
        Endpoint::Query => statements::answer(shared, &request).await,
        Endpoint::Prometheus => prometheus::write(shared, request).await,
        Endpoint::Otlp => otlp::write(shared, request).await,
        Endpoint::Metrics => scrape(shared, &request.caller),
        Endpoint::Ping | Endpoint::Health | Endpoint::Ready => Ok(answer::done()),
    }
}

/// By when a request must have its answer that began then and is complete now. Its sender counts from the beginning. After
/// a slow body some time is left all the same, or it would never be stored.
fn deadline(begun: Instant, now: Instant, patience: Duration) -> Instant {
    (begun + patience).max(now + patience / 4)
}

/// Adds the parameters of a body of this content type, if it is a form.
fn add_form(parameters: &mut Parameters, kind: &str, form: &[u8]) -> Result<(), Refusal> {
    let media = kind.split(';').next().unwrap_or_default().trim();
    let is_multipart = media.eq_ignore_ascii_case(MULTIPART);
    if !is_multipart && !media.eq_ignore_ascii_case(FORM) {
        return Ok(());
    }
    if form.len() > MAX_FORM {
        return Err(Refusal::too_large("the form has more than 2 MiB"));
    }
    let form = String::from_utf8_lossy(form);
    if is_multipart {
        let told = "the body is no complete multipart form with the boundary of its Content-Type";
        return parameters.add_multipart(kind, &form).ok_or_else(|| Refusal::invalid(told));
    }
    parameters.add(&form);
    Ok(())
}

fn scrape(shared: &Shared, caller: &Caller) -> Result<Answer, Refusal> {
    caller.may_monitor()?;
    let page = shared.metrics.get();
    let page = page.ok_or_else(|| Refusal::missing("this program serves no metrics"))?;
    Ok(answer::body(StatusCode::OK, METRICS, page().into()))
}

fn nowhere(none: NoEndpoint, path: &str) -> Answer {
    match none {
        NoEndpoint::Method(allowed) => {
            let mut answer = answer::text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
            answer.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
            answer
        }
        NoEndpoint::Path if path.starts_with("/api/") => {
            answer::refused(&Refusal::missing("path not found"), Dialect::V2)
        }
        NoEndpoint::Path => answer::text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_that_a_body_takes_counts_and_leaves_some() {
        let (begun, second) = (Instant::now(), Duration::from_secs(1));
        for (body, answer) in [(0, 4), (2, 4), (3, 4), (4, 5), (30, 31)] {
            let now = begun + body * second;
            assert_eq!(deadline(begun, now, 4 * second), begun + answer * second, "{body} s");
        }
    }

    #[test]
    fn a_multipart_form_is_read_like_any_other() {
        let form = "ignored\r\n--b 1\r\ncontent-disposition: form-data; filename=\"name=db\"; name=\"q\"\r\n\
                    Content-Type: text/plain\r\n\r\nSHOW\r\n\r\n100%+\r\n\
                    --b 1\r\nContent-Disposition: form-data; name=db\r\n\r\nmine\r\n--b 1--\r\n";
        let read = |kind, form: &str| {
            let mut parameters = Parameters::default();
            add_form(&mut parameters, kind, form.as_bytes()).map(|()| parameters)
        };
        let kind = "Multipart/Form-Data; charset=utf-8; boundary=\"b 1\"";
        let all = read(kind, form).unwrap();
        assert_eq!((all.get("q"), all.get("db")), (Some("SHOW\r\n\r\n100%+"), Some("mine")));
        // A statement that is cut short may still be a valid one.
        for (kind, form) in [(kind, &form[..form.len() - 12]), (MULTIPART, form)] {
            assert_eq!(read(kind, form).err().unwrap().status, StatusCode::BAD_REQUEST);
        }
    }

    #[test]
    fn a_form_is_read_up_to_a_bound() {
        let mut parameters = Parameters::default();
        let form = |length: usize| format!("q={}", "x".repeat(length - 2)).into_bytes();
        let refused = add_form(&mut parameters, FORM, &form(MAX_FORM + 1)).unwrap_err();
        assert_eq!(refused.status, StatusCode::PAYLOAD_TOO_LARGE);
        assert_eq!(parameters.get("q"), None);
        add_form(&mut parameters, FORM, &form(MAX_FORM)).unwrap();
        assert!(parameters.get("q").is_some());
    }
}
