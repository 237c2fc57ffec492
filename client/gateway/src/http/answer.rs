//! Builds HTTP responses, with the headers that clients expect.

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use hyper::{
    HeaderMap, Response, StatusCode,
    header::{
        ACCEPT_ENCODING, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
        ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ALLOW, CONTENT_ENCODING,
        CONTENT_TYPE, HeaderName, HeaderValue, ORIGIN, RETRY_AFTER, VARY, WWW_AUTHENTICATE,
        X_CONTENT_TYPE_OPTIONS,
    },
};
use quorate_influxql::format::message_pack_error;
use serde_json::{Value, json};

use super::{
    content::{ResponseBody, UnsentBytes},
    refusal::HttpRefusal,
};

/// The InfluxDB version that the gateway reports, because it implements that version's write API.
/// Clients use the version to decide what they may send.
pub(crate) const INFLUXDB: &str = "1.8.10";

pub(crate) const MESSAGE_PACK: &str = "application/x-msgpack";
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
const VERSION_HEADER: HeaderName = HeaderName::from_static("x-influxdb-version");
const BUILD_HEADER: HeaderName = HeaderName::from_static("x-influxdb-build");
const ERROR_HEADER: HeaderName = HeaderName::from_static("x-influxdb-error");

/// The most bytes of the error header, because some proxies refuse responses with long headers.
const MAX_ERROR_HEADER: usize = 1_024;
/// The smallest body that is compressed. A shorter body fits into the ten packets that TCP sends at
/// once, so compressing it would save no round trip.
const GZIP_MIN_BYTES: usize = 12 << 10;

pub(crate) type HttpAnswer = Response<ResponseBody>;

/// The version of the InfluxDB API that a client speaks, which decides the JSON keys of an error
/// response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InfluxDialect {
    /// Clients of InfluxDB 1, which read `error`.
    V1,
    /// Clients of InfluxDB 2, which read `code` and `message` too.
    V2,
    /// Clients of InfluxDB 3, which get the errors of version 2.
    V3,
}

/// Builds the response `204 No Content`.
pub(crate) fn done() -> HttpAnswer {
    with_status(StatusCode::NO_CONTENT, Bytes::new())
}

pub(crate) fn json(status: StatusCode, value: &Value) -> HttpAnswer {
    let mut answer = with_status(status, format!("{value}\n").into());
    answer.headers_mut().insert(CONTENT_TYPE, JSON);
    answer
}

/// Builds a response with the body `content`, and with `kind` as its `Content-Type`.
pub(crate) fn body(status: StatusCode, kind: &'static str, content: Bytes) -> HttpAnswer {
    let mut answer = with_status(status, content);
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    answer
}

/// Builds a response with status 200 whose body is computed as fast as the client reads it. If the
/// stream fails near its beginning, [`begin`] returns the error, which replaces this response. A
/// later failure breaks the connection. The stream is dropped when the client hangs up or stops
/// reading.
pub(crate) async fn streamed(
    kind: &'static str,
    pieces: impl Stream<Item = Result<Bytes, HttpRefusal>> + Send + 'static,
) -> Result<HttpAnswer, HttpRefusal> {
    Ok(body(StatusCode::OK, kind, Bytes::new()).map(|_| ResponseBody::Stream(pieces.boxed())))
}

/// Computes the first bytes of a streamed body before the status is sent, so that an early failure
/// can still become an error response.
pub(crate) async fn begin(
    answer: HttpAnswer,
    unsent: &mut UnsentBytes,
) -> Result<HttpAnswer, HttpRefusal> {
    let (head, content) = answer.into_parts();
    let content = match content {
        ResponseBody::Stream(pieces) => ResponseBody::begin(pieces, unsent).await?,
        whole @ ResponseBody::Whole(_) => whole,
    };
    Ok(Response::from_parts(head, content))
}

pub(crate) fn text(status: StatusCode, text: &str) -> HttpAnswer {
    let mut answer = with_status(status, text.to_owned().into());
    answer.headers_mut().insert(CONTENT_TYPE, TEXT);
    answer
}

pub(crate) fn refused(refusal: &HttpRefusal, dialect: InfluxDialect) -> HttpAnswer {
    let text = &refusal.text;
    let mut answer = match dialect {
        InfluxDialect::V1 => json(refusal.status, &json!({ "error": text })),
        InfluxDialect::V2 | InfluxDialect::V3 => {
            let value = json!({ "error": text, "code": refusal.code(), "message": text });
            json(refusal.status, &value)
        }
    };
    explain(&mut answer, refusal);
    answer
}

/// Builds an error response for a client of InfluxDB 1 that has asked for MessagePack.
pub(crate) fn refused_in_message_pack(refusal: &HttpRefusal) -> HttpAnswer {
    let mut answer = body(refusal.status, MESSAGE_PACK, message_pack_error(&refusal.text).into());
    explain(&mut answer, refusal);
    answer
}

/// Adds the headers that say why a request was refused, and what the client can do about it. If the
/// refusal loses points of a write, their counts are attached to the response as an extension.
pub(crate) fn explain(answer: &mut HttpAnswer, refusal: &HttpRefusal) {
    if let Some(losses) = refusal.losses() {
        answer.extensions_mut().insert(losses);
    }
    let headers = answer.headers_mut();
    headers.insert(ERROR_HEADER, header(&refusal.text));
    if let Some(seconds) = refusal.retry_after() {
        headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    if refusal.status == StatusCode::METHOD_NOT_ALLOWED {
        headers.insert(ALLOW, HeaderValue::from_static("POST"));
    }
    if refusal.status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"InfluxDB\""));
    }
}

/// Turns a text into a valid header value: replaces control characters by spaces, and cuts it to
/// `MAX_ERROR_HEADER` bytes.
fn header(text: &str) -> HeaderValue {
    let line = text.chars().map(|character| if character.is_control() { ' ' } else { character });
    let mut value = String::new();
    for character in line {
        if value.len() + character.len_utf8() > MAX_ERROR_HEADER {
            break;
        }
        value.push(character);
    }
    HeaderValue::from_bytes(value.as_bytes()).unwrap_or(HeaderValue::from_static("error"))
}

/// Builds the response to `OPTIONS`, which a browser sends as a CORS preflight request.
pub(crate) fn options() -> HttpAnswer {
    text(StatusCode::OK, "")
}

/// Changes the response's authentication challenge from `Basic` to `Bearer`, so that a browser
/// opens no login dialog. A browser would keep a password from that dialog, and would send it with
/// the requests of every other page too.
pub(crate) fn avoid_dialog(answer: &mut HttpAnswer) {
    if let Some(challenge) = answer.headers_mut().get_mut(WWW_AUTHENTICATE) {
        *challenge = HeaderValue::from_static("Bearer realm=\"InfluxDB\"");
    }
}

/// Adds the CORS headers that let the web page that sent a request read the response, whatever the
/// page's origin is.
pub(crate) fn allow_cross_origin(answer: &mut HttpAnswer, request: &HeaderMap) {
    let Some(origin) = request.get(ORIGIN) else { return };
    let allow = "Accept, Accept-Encoding, Authorization, Content-Encoding, Content-Length, Content-Type, X-Quorate-Database";
    let expose = "Date, X-InfluxDB-Version, X-InfluxDB-Build";
    let methods = "GET, HEAD, OPTIONS, POST";
    let headers = answer.headers_mut();
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static(allow));
    headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(methods));
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(expose));
    headers.append(VARY, HeaderValue::from_static("Origin"));
}

/// Adds the headers that every answer has, and compresses the body if the client asked for that.
pub(crate) fn finish(mut answer: HttpAnswer, request: &HeaderMap) -> HttpAnswer {
    let compresses = should_compress(&answer, request);
    let headers = answer.headers_mut();
    headers.insert(VERSION_HEADER, HeaderValue::from_static(INFLUXDB));
    headers.insert(BUILD_HEADER, HeaderValue::from_static("OSS"));
    // Without `nosniff`, a page from another site could load a response as a script.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    if !compresses {
        return answer;
    }
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    answer.map(ResponseBody::packed)
}

/// Whether [`finish`] compresses this answer.
pub(crate) fn should_compress(answer: &HttpAnswer, request: &HeaderMap) -> bool {
    let is_short =
        matches!(answer.body(), ResponseBody::Whole(bytes) if bytes.len() < GZIP_MIN_BYTES);
    !is_short && !answer.headers().contains_key(CONTENT_ENCODING) && accepts_gzip(request)
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let lists = request.get_all(ACCEPT_ENCODING).iter().filter_map(|list| list.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|coding| {
        let (name, quality) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = quality.split_once('=').and_then(|(_, weight)| weight.trim().parse().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(0.0_f32)
    })
}

fn with_status(status: StatusCode, content: Bytes) -> HttpAnswer {
    let mut answer = Response::new(ResponseBody::Whole(content));
    *answer.status_mut() = status;
    answer
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn any_long_answer_is_packed_for_those_who_ask_for_it() {
        let long = "unable to parse 'm': missing fields\n".repeat(200);
        let answered = |text: &str, accepted: &'static str| {
            let asked =
                HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static(accepted))]);
            let answer = finish(refused(&HttpRefusal::invalid(text), InfluxDialect::V2), &asked);
            let is_packed = answer.headers().contains_key(CONTENT_ENCODING);
            (is_packed, answer.into_body().into_inner().unwrap_or_default())
        };
        let (is_packed, body) = answered(&long, "deflate, gzip;q=0.5");
        let mut text = String::new();
        GzDecoder::new(&body[..]).read_to_string(&mut text).unwrap();
        assert!(is_packed && text.contains("missing fields"), "{text}");
        assert!(!answered(&long[..4_000], "gzip").0);
        for accepted in ["identity", "gzip;q=0", "gzip; q=0.0"] {
            assert!(!answered(&long, accepted).0, "{accepted}");
        }
    }
}
