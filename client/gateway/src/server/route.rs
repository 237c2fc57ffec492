//! Maps the method and path of a request to its endpoint.

use hyper::{Method, Uri};

use crate::{
    http::{answer::InfluxDialect, endpoint::HttpEndpoint},
    monitoring::page,
};

const OTLP_PATH: &str = "/v1/metrics";

/// Why there is no endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoEndpoint {
    /// The path is unknown.
    Path,
    /// The path allows only these methods.
    Method(&'static str),
}

/// Whether a sender of OTLP has appended its path to an endpoint that has parameters, as in
/// `/?db=home/v1/metrics`.
pub(crate) fn is_misplaced_otlp(method: &Method, uri: &Uri) -> bool {
    *method == Method::POST
        && uri.query().is_some_and(|query| query.ends_with(OTLP_PATH))
        && endpoint(method, uri.path()).is_err()
}

/// Finds the endpoint for a method and a path. A trailing slash is ignored.
pub(crate) fn endpoint(method: &Method, path: &str) -> Result<HttpEndpoint, NoEndpoint> {
    let found = match path.trim_end_matches('/') {
        "/ping" => HttpEndpoint::Ping,
        "/health" => HttpEndpoint::Health,
        "/ready" => HttpEndpoint::Ready,
        "/metrics" => HttpEndpoint::Metrics,
        "/write" => HttpEndpoint::Lines(InfluxDialect::V1),
        "/api/v2/write" => HttpEndpoint::Lines(InfluxDialect::V2),
        "/api/v3/write_lp" => HttpEndpoint::Lines(InfluxDialect::V3),
        "/query" => HttpEndpoint::Query,
        "/api/v1/write" | "/api/v1/prom/write" => HttpEndpoint::Prometheus,
        OTLP_PATH => HttpEndpoint::Otlp,
        "/api/v1/read" | "/api/v1/prom/read" => HttpEndpoint::RemoteRead,
        "/api/cluster" => HttpEndpoint::Overview,
        "/debug/vars" => HttpEndpoint::Variables,
        "/api/usage" => HttpEndpoint::Usage,
        _ if page::asset(path).is_some() => HttpEndpoint::Page,
        _ => return Err(NoEndpoint::Path),
    };

    let reads = *method == Method::GET || *method == Method::HEAD;
    let writes = *method == Method::POST;
    let (is_allowed, allowed) = match found {
        HttpEndpoint::Query => (reads || writes, "GET, POST"),
        HttpEndpoint::Lines(_)
        | HttpEndpoint::Prometheus
        | HttpEndpoint::Otlp
        | HttpEndpoint::RemoteRead => (writes, "POST"),
        _ => (reads, "GET, HEAD"),
    };
    if is_allowed { Ok(found) } else { Err(NoEndpoint::Method(allowed)) }
}
