//! Answers a request.

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    HeaderMap, Method, Response, StatusCode,
    header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue},
};
use quorate_gateway::is_foreign_page;
use serde_json::json;

use super::{MonitoringSource, subject};

const METRICS_CONTENT_TYPE: HeaderValue =
    HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
const JSON_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/json");
const TEXT_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

const FOREIGN_PAGE: &str = "a browser may read this only under localhost, a loopback address or a \
    name in the gateway's setting allowed_hosts, and not from another page";

type MonitoringResponse = Response<Full<Bytes>>;

/// hyper leaves the body away where the method is HEAD.
pub(super) fn answer(
    source: &MonitoringSource,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> MonitoringResponse {
    if method != Method::GET && method != Method::HEAD {
        let mut answer =
            text(StatusCode::METHOD_NOT_ALLOWED, TEXT_CONTENT_TYPE, "use GET\n".to_owned());
        answer.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return answer;
    }

    let allowed_hosts = source.allowed_hosts.get().map_or(&[][..], Vec::as_slice);
    let is_foreign = is_foreign_page(method, headers, allowed_hosts);
    // Some probes look like browsers, and they need only the status.
    let health = |is_ok, body| {
        health(
            is_ok,
            if is_foreign { json!({ "withheld": FOREIGN_PAGE }).to_string() } else { body },
        )
    };
    match path {
        "/metrics" if is_foreign => {
            text(StatusCode::FORBIDDEN, TEXT_CONTENT_TYPE, format!("{FOREIGN_PAGE}\n"))
        }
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
