//! `/api/v1/write` and `/api/v1/prom/write`: Prometheus remote write, versions 1.0 and 2.0.
//!
//! Invariants: 204 says that every sample with a number has reached the level. If the cluster can never store a sample, the
//! answer is 400: it names the series and says how many samples are stored, and Prometheus goes on with newer ones. The
//! other series of the request are stored.
//!
//! Reading order: `message` reads both versions, `labels` judges the labels of one series, `mapping` makes rows.

use std::time::Duration;

use hyper::{
    HeaderMap,
    header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, HeaderValue},
};
use tokio::time::Instant;

pub(crate) use self::known::KnownSeries;
use crate::{
    answer::{self, Answer, Dialect},
    body, destination,
    exchange::{Request, Shared},
    intake,
    refusal::Refusal,
    store::Destination,
};

mod known;
mod labels;
mod mapping;
mod message;
#[cfg(test)]
mod tests;

use self::{
    known::Learnt,
    mapping::Mapping,
    message::{Message, Version},
};

const SAMPLES: HeaderName = HeaderName::from_static("x-prometheus-remote-write-samples-written");
const HISTOGRAMS: HeaderName =
    HeaderName::from_static("x-prometheus-remote-write-histograms-written");
const EXEMPLARS: HeaderName =
    HeaderName::from_static("x-prometheus-remote-write-exemplars-written");

/// Writes what a request brought.
pub(crate) async fn write(shared: &Shared, request: Request) -> Result<Answer, Refusal> {
    let deadline = request.deadline;
    let version = version(&request.headers)?;
    let to = destination::of_metrics(&shared.config, &request.parameters)?;
    request.caller.may_write(&to.database)?;
    let mut body = body::unpack_snappy(request.body, &shared.room, &shared.config).await?;
    let to = shared.store.find(to, deadline).await?;
    let bytes = body.bytes.clone();
    body.hold(&shared.room, Message::memory(version, &bytes))?;
    // The bytes of labels of version 2 mean something else in each request.
    if version == Version::V1
        && let Some(answer) = write_known(shared, &to, &bytes, deadline).await?
    {
        return Ok(answer);
    }
    let mut mapping = Mapping::new(Message::read(version, &bytes), Learnt::default());
    intake::write(&shared.store, &to, &mut mapping, deadline).await?;
    Ok(answer(&mapping, version))
}

/// Writes a request with the series that earlier ones have brought. None if it has to be written without them: they are
/// not to be had in time, or some of its rows have failed. Storing the others a second time changes nothing.
async fn write_known(
    shared: &Shared,
    to: &Destination,
    bytes: &[u8],
    deadline: Instant,
) -> Result<Option<Answer>, Refusal> {
    let wait = Duration::from_millis(shared.config.known_series_wait_ms);
    let wait = wait.min(deadline.saturating_duration_since(Instant::now()) / 2);
    let known = &shared.known_series;
    let Some(turn) = known.turn(bytes.len(), wait).await else { return Ok(None) };
    let mut mapping = Mapping::new(Message::read(Version::V1, bytes), known.take());
    let Some(sent) = intake::send(&shared.store, to, &mut mapping, deadline).await else {
        return Ok(None);
    };
    known.keep(mapping.take_learnt());
    drop(turn);
    let arrived = sent.arrive(&mut mapping.intake, deadline).await?;
    Ok(arrived.then(|| answer(&mapping, Version::V1)))
}

/// The message that the headers announce. 415 makes some senders try another one.
fn version(headers: &HeaderMap) -> Result<Version, Refusal> {
    let header = |name| headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
    let encoding = header(CONTENT_ENCODING).trim();
    if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("snappy") {
        return Err(Refusal::unsupported("send the body packed by snappy, in its block format"));
    }
    let mut kind = header(CONTENT_TYPE).split(';').map(str::trim);
    let media = kind.next().unwrap_or_default();
    if !media.is_empty() && !media.eq_ignore_ascii_case("application/x-protobuf") {
        return Err(Refusal::unsupported("send the content type application/x-protobuf"));
    }
    match kind.find_map(|it| it.strip_prefix("proto=")).map(|name| name.trim_matches('"')) {
        None | Some("prometheus.WriteRequest") => Ok(Version::V1),
        Some("io.prometheus.write.v2.Request") => Ok(Version::V2),
        Some(_) => Err(Refusal::unsupported(
            "send prometheus.WriteRequest or io.prometheus.write.v2.Request",
        )),
    }
}

fn answer(mapping: &Mapping<'_>, version: Version) -> Answer {
    let intake = &mapping.intake;
    let mut answer = if intake.rejected.is_empty() && mapping.histograms == 0 {
        answer::done()
    } else {
        let told = format!(
            "{} samples are stored; {} samples and {} native histograms are refused for good: {}",
            intake.stored,
            intake.rejected.points,
            mapping.histograms,
            intake.rejected.reasons()
        );
        answer::refused(&Refusal::invalid(told), Dialect::V1)
    };
    if version == Version::V2 {
        let headers = answer.headers_mut();
        // Staleness markers count as written: Prometheus reports everything else as failed samples.
        headers.insert(SAMPLES, HeaderValue::from(intake.stored + intake.left_out));
        headers.insert(HISTOGRAMS, HeaderValue::from_static("0"));
        headers.insert(EXEMPLARS, HeaderValue::from_static("0"));
    }
    answer
}
