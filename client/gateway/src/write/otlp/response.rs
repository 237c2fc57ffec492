//! Builds the responses to OTLP requests, in the encoding of the request.
//!
//! Invariant: senders retry a request after 503, and never after 200 or 400. So 503 is only for
//! requests that may still succeed.

use hyper::StatusCode;
use prost::Message;
use serde_json::{Value, json};

use crate::{
    http::{
        answer::{self, HttpAnswer},
        refusal::HttpRefusal,
    },
    write::batching::BatchIntake,
};

/// The encodings of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OtlpEncoding {
    Protobuf,
    Json,
}

/// `ExportMetricsServiceResponse`
#[derive(Clone, PartialEq, Message)]
pub(super) struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) partial_success: Option<PartialSuccess>,
}

/// `ExportMetricsPartialSuccess`
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct PartialSuccess {
    #[prost(int64, tag = "1")]
    pub(super) rejected_data_points: i64,
    #[prost(string, tag = "2")]
    pub(super) error_message: String,
}

/// `google.rpc.Status`
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct RpcStatus {
    #[prost(int32, tag = "1")]
    pub(super) code: i32,
    #[prost(string, tag = "2")]
    pub(super) message: String,
}

/// Builds the response for the outcome of a request.
pub(super) fn of(encoding: OtlpEncoding, outcome: Result<BatchIntake, HttpRefusal>) -> HttpAnswer {
    let intake = match outcome {
        Ok(intake) => intake,
        Err(refusal) => return refused(encoding, &refusal),
    };

    let mut rejected = intake.rejected.points;
    let mut reasons = intake.rejected.reasons() + &intake.rejected.hint();
    // If other points are stored, a point without a value is no loss.
    if intake.stored == 0 && !intake.rejected.may_be_stored() {
        if intake.left_out > 0 {
            rejected += intake.left_out;
            reasons = format!("{} data points have no value\n{reasons}", intake.left_out);
        } else if rejected == 0 {
            reasons =
                "the OTLP request contains no data points in its field resourceMetrics".to_owned();
        }
        reasons = format!("nothing is stored: {}", reasons.trim_end());
    }

    // Several SDKs ignore `partial_success`, and log only a failure.
    if intake.stored == 0 && rejected > 0 {
        let refusal = HttpRefusal::invalid(reasons).with_losses(intake.rejected.losses());
        return refused(encoding, &refusal);
    }

    if rejected == 0 && intake.stored > 0 {
        return encoded(encoding, StatusCode::OK, &ExportResponse::default(), &json!({}));
    }
    let rejected_data_points = i64::try_from(rejected).unwrap_or(i64::MAX);
    // Integers of 64 bits are strings in JSON.
    let value = json!({ "partialSuccess": {
        "rejectedDataPoints": rejected_data_points.to_string(), "errorMessage": reasons,
    } });
    let partial_success = Some(PartialSuccess { rejected_data_points, error_message: reasons });
    let mut answer = encoded(encoding, StatusCode::OK, &ExportResponse { partial_success }, &value);
    answer.extensions_mut().insert(intake.rejected.losses());
    answer
}

pub(super) fn refused(encoding: OtlpEncoding, refusal: &HttpRefusal) -> HttpAnswer {
    // These are gRPC's codes UNAUTHENTICATED, PERMISSION_DENIED, NOT_FOUND, UNAVAILABLE and
    // INVALID_ARGUMENT.
    let code = match refusal.status {
        StatusCode::UNAUTHORIZED => 16,
        StatusCode::FORBIDDEN => 7,
        StatusCode::NOT_FOUND => 5,
        StatusCode::SERVICE_UNAVAILABLE => 14,
        _ => 3,
    };
    let status = RpcStatus { code, message: refusal.text.clone() };
    let value = json!({ "code": code, "message": refusal.text });
    let mut answer = encoded(encoding, refusal.status, &status, &value);
    answer::explain(&mut answer, refusal);
    answer
}

fn encoded(
    encoding: OtlpEncoding,
    status: StatusCode,
    message: &impl Message,
    json: &Value,
) -> HttpAnswer {
    match encoding {
        OtlpEncoding::Protobuf => {
            answer::body(status, "application/x-protobuf", message.encode_to_vec().into())
        }
        OtlpEncoding::Json => answer::json(status, json),
    }
}
