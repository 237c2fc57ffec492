//! The error responses of the gateway.
//!
//! Invariants: senders decide by the status alone whether to retry. So a temporary failure is 503
//! with the time to wait, and a permanent failure is 4xx. Telegraf discards its batch if the text
//! of a 5xx contains certain words. So no such text contains them, even if the error of a node or
//! of a client library did.

use hyper::StatusCode;
use quorate_client::{Error, error::Code};
use quorate_influxql::Error as QueryError;

use super::{
    advice::{explain, explain_query},
    causes::{RefusalCause, RefusalTallies},
};

/// The value of `Retry-After` in a temporary refusal.
const RETRY_AFTER_SECONDS: u32 = 2;

/// Phrases that the text of a 5xx must not contain, because they make Telegraf discard its batch.
pub(crate) const FORBIDDEN: [&str; 6] = [
    "partial write",
    "points beyond retention policy",
    "unable to parse",
    "retention policy not found",
    "hinted handoff queue not empty",
    "database not found",
];

/// The reason why a request has failed, completely or in part.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct HttpRefusal {
    pub(crate) status: StatusCode,
    /// The message for people. It has one line, or several if a write has several bad lines.
    pub(crate) text: String,
    /// The losses to report to the operator. If it is empty, they follow from the status and the
    /// text.
    tallies: RefusalTallies,
}

impl HttpRefusal {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), tallies: RefusalTallies::default() }
    }

    /// Attaches the points that the request has lost.
    pub(crate) fn with_losses(self, tallies: RefusalTallies) -> Self {
        Self { tallies, ..self }
    }

    /// The losses of a write that gets this refusal. Returns `None` if the sender is asked to
    /// retry.
    pub(crate) fn losses(&self) -> Option<RefusalTallies> {
        if self.retry_after().is_some() {
            return None;
        }
        if self.tallies.0.is_empty() {
            return Some(RefusalTallies::of_request(
                RefusalCause::of_status(self.status),
                &self.text,
            ));
        }
        Some(self.tallies.clone())
    }

    /// The request, or some of its data, is invalid.
    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// The sender is not authenticated.
    pub(crate) fn unauthorised(text: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, text)
    }

    /// The sender lacks the right for this request.
    pub(crate) fn forbidden(text: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, text)
    }

    /// There is no such database, policy or page.
    pub(crate) fn missing(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// The request used GET, but requires POST.
    pub(crate) fn needs_post(text: impl Into<String>) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, text)
    }

    /// The request exceeds a size limit.
    pub(crate) fn too_large(text: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    /// The request has a format or encoding that the gateway does not support.
    pub(crate) fn unsupported(text: impl Into<String>) -> Self {
        Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text)
    }

    /// A temporary failure: the request may succeed if it is sent again later.
    pub(crate) fn temporary(text: impl Into<String>) -> Self {
        let text = text.into();
        let lower = text.to_lowercase();
        let harmful = FORBIDDEN.iter().any(|words| lower.contains(words));
        let text =
            if harmful { "temporarily unavailable; retry the request".to_owned() } else { text };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// One of the gateway's memory budgets is exhausted.
    pub(crate) fn busy(what: &str) -> Self {
        metrics::counter!("quorate_gateway_full_total").increment(1);
        Self::temporary(format!("busy: {what}{}", quorate_memory::advice()))
    }

    /// A call to the cluster failed.
    pub(crate) fn of(code: Code, text: impl Into<String>) -> Self {
        if !is_permanent(code) {
            return Self::temporary(text);
        }
        match code {
            Code::DatabaseNotFound | Code::PolicyNotFound => Self::missing(text),
            _ => Self::invalid(text),
        }
    }

    /// The client has returned this error.
    pub(crate) fn of_client(error: &Error) -> Self {
        Self::of(error.code(), explain(error, &error.advice()))
    }

    /// A query failed.
    pub(crate) fn of_query(error: &QueryError) -> Self {
        let text = explain_query(error);
        match error {
            _ if error.may_pass() => Self::temporary(text),
            QueryError::DatabaseNotFound(_) | QueryError::PolicyNotFound(_) => Self::missing(text),
            _ => Self::invalid(text),
        }
    }

    /// Seconds to wait before sending again, if that makes sense.
    pub(crate) fn retry_after(&self) -> Option<u32> {
        matches!(self.status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS)
            .then_some(RETRY_AFTER_SECONDS)
    }

    /// The error code that InfluxDB 2 uses for this status.
    pub(crate) const fn code(&self) -> &'static str {
        match self.status {
            StatusCode::UNAUTHORIZED => "unauthorized",
            StatusCode::FORBIDDEN => "forbidden",
            StatusCode::NOT_FOUND => "not found",
            StatusCode::PAYLOAD_TOO_LARGE => "request too large",
            StatusCode::TOO_MANY_REQUESTS => "too many requests",
            StatusCode::SERVICE_UNAVAILABLE => "unavailable",
            _ => "invalid",
        }
    }
}

/// Whether the sender's data is at fault, so that a retry is useless. A wrong clock, a certificate
/// without a role and a node of an older version are for the operator to fix, and must lose no
/// points meanwhile.
pub(crate) const fn is_permanent(code: Code) -> bool {
    matches!(
        code,
        Code::Malformed
            | Code::TooLarge
            | Code::Corrupt
            | Code::TypeConflict
            | Code::FutureTime
            | Code::LimitExceeded
            | Code::SeriesLimit
            | Code::Deleted
            | Code::DatabaseNotFound
            | Code::PolicyNotFound
            | Code::AlreadyExists
            | Code::Invalid
    )
}

#[cfg(test)]
mod tests {
    use quorate_protocol::code::Class;

    use super::*;
    use crate::access::{STARTING, UNCONFIRMED};

    /// A fault that the protocol calls passing never becomes one that makes senders drop their
    /// points.
    #[test]
    fn no_passing_fault_is_told_as_a_lasting_one() {
        for code in Code::ALL {
            assert!(!is_permanent(*code) || code.class() == Class::Never, "{code}");
            let refusal = HttpRefusal::of(*code, code.text());
            assert_eq!(refusal.status.is_server_error(), !is_permanent(*code), "{code}");
            assert_eq!(refusal.retry_after().is_some(), !is_permanent(*code), "{code}");
        }
    }

    /// The next attempt goes by a newer map.
    #[test]
    fn a_point_whose_group_has_changed_may_come_again() {
        for code in [Code::OutOfGroup, Code::ShardGone, Code::StaleEpoch] {
            assert_eq!(HttpRefusal::of(code, code.text()).status.as_u16(), 503, "{code}");
        }
    }

    #[test]
    fn no_text_of_a_5xx_makes_telegraf_drop_a_batch() {
        let is_harmful = |text: &str| {
            let lower = text.to_lowercase();
            lower.is_empty() || FORBIDDEN.iter().any(|words| lower.contains(words))
        };
        let all = Code::ALL.iter().map(|code| code.text().to_owned());
        let told = FORBIDDEN.iter().map(|words| format!("n1 said: {}", words.to_uppercase()));
        for text in all.chain(told) {
            let refusal = HttpRefusal::temporary(text);
            assert!(!is_harmful(&refusal.text), "{refusal}");
        }
        // These stand in answers as they are.
        assert!(!is_harmful(STARTING));
        assert!(!is_harmful(UNCONFIRMED));
    }
}
