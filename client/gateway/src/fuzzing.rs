//! The gateway's parsers, for the fuzz targets in `tests/harness/fuzz`. Applications must not use
//! this module, because it can change with any version.
//!
//! Invariant: each function reads its input with the code of the endpoint, and needs no cluster.

use futures_util::FutureExt;
use hyper::{HeaderMap, Method};

use crate::{
    access,
    config::GatewayConfig,
    http::{
        answer::InfluxDialect, body, head, memory_budget::MemoryBudget,
        parameters::RequestParameters,
    },
    request::destination,
    server::route,
};
pub use crate::{
    listeners::fuzzing::{collectd, graphite},
    read::remote_read::fuzzing::remote_read,
    write::{
        otlp::fuzzing::{otlp_json, otlp_protobuf},
        prometheus::fuzzing::{remote_write, remote_write_cached},
    },
};

/// Reads bytes as a head that is too long for hyper. Returns whether the head is accepted.
#[must_use]
pub fn long_head(bytes: &[u8]) -> bool {
    // A longer head would be decoded on another thread.
    let bytes = &bytes[..bytes.len().min(128 << 10)];
    let config = GatewayConfig::default();
    head::read(bytes, MemoryBudget::new(1 << 20), &config)
        .now_or_never()
        .is_some_and(|result| result.is_ok())
}

/// Parses the target, the headers and the form of a request. Returns whether the request presents a
/// secret.
pub fn request<'a>(
    target: &str,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    form: &str,
) -> bool {
    let headers: HeaderMap =
        headers.filter_map(|(name, value)| name.parse().ok().zip(value.parse().ok())).collect();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut parameters = RequestParameters::read(query);
    let kind = headers.get("content-type").and_then(|kind| kind.to_str().ok());
    if parameters.add_multipart(kind.unwrap_or_default(), form).is_none() {
        parameters.add(form);
    }
    for method in [Method::GET, Method::POST] {
        let _ = (route::endpoint(&method, path), access::is_browser(&method, &headers));
    }
    for dialect in [InfluxDialect::V1, InfluxDialect::V2] {
        let _ = destination::of_lines(
            &GatewayConfig::default(),
            &parameters,
            &HeaderMap::new(),
            dialect,
        );
    }
    let _ = body::check_encoding(&headers);
    access::fuzzing::shows_secret(&headers, &parameters)
}
