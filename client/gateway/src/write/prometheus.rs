//! `/api/v1/write` and `/api/v1/prom/write`: Prometheus remote write, versions 1.0 and 2.0.
//!
//! Invariants: 204 means that every sample has reached the consistency level. If the cluster can
//! never store a sample, the answer is 400: it names the series and says how many samples are
//! stored, and Prometheus continues with newer samples. The other series of the request are stored.
//! Every answer to version 2.0 counts exactly the samples that have reached the level, and a
//! request of that version gets 400 if it has exemplars, which are not stored.
//!
//! Reading order: `message` parses both versions, `labels` validates the labels of one series, and
//! `mapping` makes rows.

use std::future::ready;

use hyper::{
    HeaderMap,
    header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue},
};
use quorate_client::admin::Access;

use super::{batching::BatchLimits, cached, pipeline::WriteContext};
use crate::{
    http::{
        answer::{self, HttpAnswer, InfluxDialect},
        body,
        causes::RefusalCause,
        refusal::HttpRefusal,
    },
    request::AdmittedRequest,
    shared::SharedGatewayState,
};

pub(crate) mod fuzzing;
mod labels;
mod mapping;
mod message;
#[cfg(test)]
mod tests;

pub(crate) use self::{
    labels::{NAME, NAMELESS},
    mapping::{BITS_FIELD, FIELD, NS_PER_MS},
};
use self::{
    mapping::RemoteWriteMapping,
    message::{RemoteWriteMessage, RemoteWriteVersion},
};

const SAMPLES_HEADER: HeaderName =
    HeaderName::from_static("x-prometheus-remote-write-samples-written");
const HISTOGRAMS_HEADER: HeaderName =
    HeaderName::from_static("x-prometheus-remote-write-histograms-written");
const EXEMPLARS_HEADER: HeaderName =
    HeaderName::from_static("x-prometheus-remote-write-exemplars-written");

/// Writes the samples of a request.
pub(crate) async fn write(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
) -> Result<HttpAnswer, HttpRefusal> {
    let deadline = request.deadline;
    let version = version(&request.headers)?;
    let to = request.metrics_destination(&shared.config, Access::WRITE)?;
    request.caller.may_write(&to.database)?;

    let memory_budget = &request.memory_budget;
    let caller = &request.caller;
    let author = request.author();
    let mut body = body::unpack_snappy(request.body, memory_budget, &shared.config).await?;
    let to = shared.store.find(to, &author, deadline).await?;
    let bytes = body.bytes.clone();
    body.share.grow(RemoteWriteMessage::memory(version, &bytes))?;

    let open = |cached| {
        let mut mapping =
            RemoteWriteMapping::new(RemoteWriteMessage::read(version, &bytes), cached);
        mapping.intake.limits = BatchLimits::within(memory_budget);
        ready(Ok(mapping))
    };
    let context = WriteContext { shared, memory_budget, caller };
    let written = cached::write(context, &to, bytes.len(), deadline, open).await?;
    Ok(answer(&written.request, version, written.result))
}

/// The answer to a request of which nothing was written.
pub(crate) fn refused(headers: &HeaderMap, refusal: &HttpRefusal) -> HttpAnswer {
    let version = message_version(headers).unwrap_or(RemoteWriteVersion::V1);
    with_count_headers(answer::refused(refusal, InfluxDialect::V1), version, 0)
}

/// The protocol version that the headers announce. After a 415, some senders try another version.
fn version(headers: &HeaderMap) -> Result<RemoteWriteVersion, HttpRefusal> {
    let encoding = header(headers, CONTENT_ENCODING).trim();
    if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("snappy") {
        return Err(HttpRefusal::unsupported(
            "send the body compressed with snappy, in its block format",
        ));
    }
    message_version(headers)
}

fn header(headers: &HeaderMap, name: HeaderName) -> &str {
    headers.get(name).and_then(|header| header.to_str().ok()).unwrap_or_default()
}

/// The version that the content type names.
fn message_version(headers: &HeaderMap) -> Result<RemoteWriteVersion, HttpRefusal> {
    let mut kind = header(headers, CONTENT_TYPE).split(';').map(str::trim);
    let media = kind.next().unwrap_or_default();
    if !media.is_empty() && !media.eq_ignore_ascii_case("application/x-protobuf") {
        return Err(HttpRefusal::unsupported("send the content type application/x-protobuf"));
    }
    match kind
        .find_map(|parameter| parameter.strip_prefix("proto="))
        .map(|name| name.trim_matches('"'))
    {
        None | Some("prometheus.WriteRequest") => Ok(RemoteWriteVersion::V1),
        Some("io.prometheus.write.v2.Request") => Ok(RemoteWriteVersion::V2),
        Some(_) => Err(HttpRefusal::unsupported(
            "send prometheus.WriteRequest or io.prometheus.write.v2.Request",
        )),
    }
}

fn answer(
    mapping: &RemoteWriteMapping<'_>,
    version: RemoteWriteVersion,
    written: Result<(), HttpRefusal>,
) -> HttpAnswer {
    let answer = match written.and_then(|()| check_complete(mapping)) {
        Ok(()) => answer::done(),
        Err(refusal) => answer::refused(&refusal, InfluxDialect::V1),
    };
    with_count_headers(answer, version, mapping.intake.stored)
}

/// Fails if parts of a request will never be stored, and names those parts.
fn check_complete(mapping: &RemoteWriteMapping<'_>) -> Result<(), HttpRefusal> {
    let RemoteWriteMapping { intake, histograms, exemplars, .. } = mapping;
    let mut lost = Vec::new();
    let mut losses = intake.rejected.losses();
    if !intake.rejected.is_empty() || *histograms > 0 {
        let samples = intake.rejected.points;
        let reasons = intake.rejected.reasons() + &intake.rejected.hint();
        lost.push(format!(
            "{samples} samples and {histograms} native histograms are refused permanently: {reasons}"
        ));
    }

    if *exemplars > 0 {
        let why = format!(
            "{exemplars} exemplars are dropped, because exemplars are not stored; let the sender leave them out, or use \
             remote write 1.0"
        );
        losses.add(RefusalCause::Unsupported, 0, || why.clone());
        lost.push(why);
    }

    if lost.is_empty() {
        return Ok(());
    }
    let text = format!("{} samples are stored; {}", intake.stored, lost.join("; "));
    Err(HttpRefusal::invalid(text).with_losses(losses))
}

/// Adds the headers with the written counts, which version 2.0 requires.
fn with_count_headers(
    mut answer: HttpAnswer,
    version: RemoteWriteVersion,
    samples: usize,
) -> HttpAnswer {
    if version == RemoteWriteVersion::V2 {
        let headers = answer.headers_mut();
        headers.insert(SAMPLES_HEADER, HeaderValue::from(samples));
        headers.insert(HISTOGRAMS_HEADER, HeaderValue::from_static("0"));
        headers.insert(EXEMPLARS_HEADER, HeaderValue::from_static("0"));
    }
    answer
}
