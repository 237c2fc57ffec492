//! What senders are told.

use super::*;
use crate::{
    http::causes::RefusalCause,
    write::otlp::response::{ExportResponse, PartialSuccess, RpcStatus},
};
use hyper::header::{CONTENT_ENCODING, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};

fn read(answer: HttpAnswer) -> (u16, String, Vec<u8>) {
    let kind = answer.headers()[CONTENT_TYPE].to_str().unwrap().to_owned();
    let status = answer.status().as_u16();
    let body = answer.into_body().into_inner().unwrap_or_default();
    (status, kind, body.to_vec())
}

fn intake(stored: usize, refused: usize) -> BatchIntake {
    let mut intake = BatchIntake::default();
    intake.stored = stored;
    if refused > 0 {
        intake.rejected.refuse(RefusalCause::Malformed, refused, || "metric m: why".to_owned());
    }
    intake
}

#[test]
fn answers_have_the_encoding_of_their_request() {
    let protobuf = |outcome| read(response::of(OtlpEncoding::Protobuf, outcome));
    let json = |outcome| read(response::of(OtlpEncoding::Json, outcome));
    let binary = "application/x-protobuf".to_owned();
    let text = "application/json".to_owned();

    assert_eq!(protobuf(Ok(intake(3, 0))), (200, binary.clone(), Vec::new()));
    assert_eq!(json(Ok(intake(3, 0))), (200, text.clone(), b"{}\n".to_vec()));

    let partial_success =
        PartialSuccess { rejected_data_points: 2, error_message: "metric m: why".to_owned() };
    let partial = ExportResponse { partial_success: Some(partial_success) };
    assert_eq!(protobuf(Ok(intake(3, 2))), (200, binary.clone(), partial.encode_to_vec()));
    let told = br#"{"partialSuccess":{"rejectedDataPoints":"2","errorMessage":"metric m: why"}}"#;
    assert_eq!(json(Ok(intake(3, 2))), (200, text.clone(), [&told[..], b"\n"].concat()));

    let status = RpcStatus { code: 3, message: "why".to_owned() };
    assert_eq!(
        protobuf(Err(HttpRefusal::unsupported("why"))),
        (415, binary, status.encode_to_vec())
    );
    let told = br#"{"code":5,"message":"no such database"}"#;
    assert_eq!(
        json(Err(HttpRefusal::missing("no such database"))),
        (404, text, [&told[..], b"\n"].concat())
    );
}

#[test]
fn a_request_from_which_nothing_is_stored_says_so() {
    let told = |stored, refused, left_out| {
        let mut intake = intake(stored, refused);
        intake.left_out = left_out;
        let (status, _, body) = read(response::of(OtlpEncoding::Protobuf, Ok(intake)));
        if status != 200 {
            return Some((status, RpcStatus::decode(&body[..]).unwrap().message));
        }
        let partial = ExportResponse::decode(&body[..]).unwrap().partial_success;
        partial.map(|partial| (status, partial.error_message))
    };
    assert_eq!(told(0, 2, 0), Some((400, "nothing is stored: metric m: why".to_owned())));
    let empty = "nothing is stored: 3 data points have no value";
    assert_eq!(told(0, 0, 3), Some((400, empty.to_owned())));
    assert_eq!(told(0, 2, 3), Some((400, format!("{empty}\nmetric m: why"))));
    let none =
        "nothing is stored: the OTLP request contains no data points in its field resourceMetrics";
    assert_eq!((told(0, 0, 0), told(1, 0, 3)), (Some((200, none.to_owned())), None));
}

/// Those who have no token, say.
#[test]
fn who_does_not_get_in_hears_it_in_the_encoding_of_the_request() {
    let refusal = HttpRefusal::unauthorised("authorization failed");
    let answered = |kind| {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(kind))]);
        let answer = refused(&headers, &refusal);
        assert!(answer.headers().contains_key(WWW_AUTHENTICATE));
        read(answer)
    };
    let status = RpcStatus { code: 16, message: refusal.text.clone() };
    let binary = "application/x-protobuf";
    assert_eq!(answered(binary), (401, binary.to_owned(), status.encode_to_vec()));
    let told = b"{\"code\":16,\"message\":\"authorization failed\"}\n".to_vec();
    assert_eq!(answered("application/json"), (401, "application/json".to_owned(), told));
}

#[test]
fn passing_faults_say_when_to_come_back() {
    let busy = response::of(OtlpEncoding::Protobuf, Err(HttpRefusal::temporary("busy")));
    assert_eq!(busy.status().as_u16(), 503);
    assert!(busy.headers().contains_key(RETRY_AFTER));
    let lasting = response::of(OtlpEncoding::Protobuf, Err(HttpRefusal::invalid("bad")));
    assert!(!lasting.headers().contains_key(RETRY_AFTER));
}

#[test]
fn headers_say_the_encoding() {
    let cases = [
        ("", "application/x-protobuf", Ok(OtlpEncoding::Protobuf)),
        ("gzip", "Application/JSON; charset=utf-8", Ok(OtlpEncoding::Json)),
        ("zstd", "application/x-protobuf", Ok(OtlpEncoding::Protobuf)),
        ("", "text/plain", Err(415)),
        ("", "", Err(415)),
    ];
    for (packed, kind, expected) in cases {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_ENCODING, HeaderValue::from_static(packed));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        let found = encoding(&headers).map_err(|refusal| refusal.status.as_u16());
        assert_eq!(found, expected, "{packed} {kind}");
    }
}
