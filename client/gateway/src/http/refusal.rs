//! The error responses of the gateway.
//!
//! Invariants: senders decide by the status alone whether to retry. So a temporary failure is 503
//! with the time to wait, and a permanent failure is 4xx. Telegraf discards its batch if the text
//! of a 5xx contains certain words. So no such text contains them, even if the error of a node or
//! of a client library did.

use hyper::StatusCode;
use quorate_client::Code;
use quorate_influxql::Error as QueryError;

use super::causes::{Cause, Tallies};

/// Seconds after which a sender may come back, if nobody knows better.
const COME_BACK: u32 = 2;

/// What must not stand in the text of a 5xx.
pub(crate) const FORBIDDEN: [&str; 6] = [
    "partial write",
    "points beyond retention policy",
    "unable to parse",
    "retention policy not found",
    "hinted handoff queue not empty",
    "database not found",
];

/// Why a request was not done, or not all of it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    /// One line for people; several if a write has several bad lines.
    pub(crate) text: String,
    /// What an operator is told, unless the status and the text say it.
    tallies: Tallies,
}

impl Refusal {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), tallies: Tallies::default() }
    }

    /// Says what the request has lost.
    pub(crate) fn losing(self, tallies: Tallies) -> Self {
        Self { tallies, ..self }
    }

    /// What a write with this answer has lost. None if its sender is asked to repeat it.
    pub(crate) fn losses(&self) -> Option<Tallies> {
        if self.retry_after().is_some() {
            return None;
        }
        if self.tallies.0.is_empty() {
            return Some(Tallies::of_request(Cause::of_status(self.status), &self.text));
        }
        Some(self.tallies.clone())
    }

    /// The request is wrong, or a part of what it brought.
    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    /// Nobody known sent it.
    pub(crate) fn unauthorised(text: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, text)
    }

    /// Whoever sent it may not do this.
    pub(crate) fn forbidden(text: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, text)
    }

    /// There is no such database, policy or page.
    pub(crate) fn missing(text: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, text)
    }

    /// It came by GET, and may come only by POST.
    pub(crate) fn needs_post(text: impl Into<String>) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, text)
    }

    /// Larger than a limit.
    pub(crate) fn too_large(text: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text)
    }

    /// In a form that is not understood here.
    pub(crate) fn unsupported(text: impl Into<String>) -> Self {
        Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, text)
    }

    /// Sent again later, it may succeed.
    pub(crate) fn passing(text: impl Into<String>) -> Self {
        let text = text.into();
        let lower = text.to_lowercase();
        let harmful = FORBIDDEN.iter().any(|words| lower.contains(words));
        let text = if harmful { "not possible now; send it again".to_owned() } else { text };
        Self::new(StatusCode::SERVICE_UNAVAILABLE, text)
    }

    /// A part of the gateway's memory is in use.
    pub(crate) fn busy(what: &str) -> Self {
        metrics::counter!("quorate_gateway_full_total").increment(1);
        Self::passing(format!("busy: {what}{}", quorate_memory::advice()))
    }

    /// A call to the cluster failed.
    pub(crate) fn of(code: Code, text: impl Into<String>) -> Self {
        if !stays(code) {
            return Self::passing(text);
        }
        match code {
            Code::DatabaseNotFound | Code::PolicyNotFound => Self::missing(text),
            _ => Self::invalid(text),
        }
    }

    /// A query failed.
    pub(crate) fn of_query(error: &QueryError) -> Self {
        let text = error.to_string();
        match error {
            _ if error.may_pass() => Self::passing(text),
            QueryError::DatabaseNotFound(_) | QueryError::PolicyNotFound(_) => Self::missing(text),
            _ => Self::invalid(text),
        }
    }

    /// Seconds to wait before sending again, if that makes sense.
    pub(crate) fn retry_after(&self) -> Option<u32> {
        matches!(self.status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS)
            .then_some(COME_BACK)
    }

    /// What InfluxDB 2 calls it.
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

/// Whether the sender's data is at fault, so that sending it again is no use. A clock that is wrong, a certificate
/// without a role and a node of an older version are for the operator to mend, and cost no points meanwhile.
pub(crate) const fn stays(code: Code) -> bool {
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
    use crate::monitoring::health;

    /// A fault that the protocol calls passing never becomes one that makes senders drop their points.
    #[test]
    fn no_passing_fault_is_told_as_a_lasting_one() {
        for code in Code::ALL {
            assert!(!stays(*code) || code.class() == Class::Never, "{code}");
            let refusal = Refusal::of(*code, code.text());
            assert_eq!(refusal.status.is_server_error(), !stays(*code), "{code}");
            assert_eq!(refusal.retry_after().is_some(), !stays(*code), "{code}");
        }
    }

    /// The next attempt goes by a newer map.
    #[test]
    fn a_point_whose_group_has_changed_may_come_again() {
        for code in [Code::OutOfGroup, Code::ShardGone, Code::StaleEpoch] {
            assert_eq!(Refusal::of(code, code.text()).status.as_u16(), 503, "{code}");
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
            let refusal = Refusal::passing(text);
            assert!(!is_harmful(&refusal.text), "{refusal}");
        }
        // This one stands in answers as it is.
        assert!(!is_harmful(health::STARTING));
    }
}
