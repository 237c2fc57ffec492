//! Answers a request.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Method, Response, StatusCode,
    header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue},
};

use super::{MonitoringSource, subject};

const METRICS_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const JSON_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/json");
const TEXT_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

type MonitoringResponse = Response<Full<Bytes>>;

/// hyper leaves the body away where the method is HEAD.
pub(super) fn answer(source: &MonitoringSource, method: &Method, path: &str) -> MonitoringResponse {
    if method != Method::GET && method != Method::HEAD {
        let mut answer =
            text(StatusCode::METHOD_NOT_ALLOWED, TEXT_CONTENT_TYPE, "use GET\n".to_owned());
        answer.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return answer;
    }
    match path {
        "/metrics" => text(StatusCode::OK, METRICS_CONTENT_TYPE, source.page()),
        "/health" => {
            let subject = source.subject.load_full();
            let (is_ok, body) = subject.map_or_else(subject::starting, |subject| subject.health());
            health(is_ok, body)
        }
        "/ready" => {
            let subject = source.subject.load_full();
            let (is_ok, body) =
                subject.map_or_else(subject::starting, |subject| subject.readiness());
            health(is_ok, body)
        }
        _ => text(
            StatusCode::NOT_FOUND,
            TEXT_CONTENT_TYPE,
            "the available paths are /metrics, /health and /ready\n".to_owned(),
        ),
    }
}

/// Builds the answer to `/health` or `/ready` from the result of the check and its JSON body.
fn health(is_ok: bool, body: String) -> MonitoringResponse {
    let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut answer = text(status, JSON_CONTENT_TYPE, body + "\n");
    answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}

fn text(status: StatusCode, kind: HeaderValue, body: String) -> MonitoringResponse {
    let mut answer = Response::new(Full::new(Bytes::from(body)));
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, kind);
    answer
}
