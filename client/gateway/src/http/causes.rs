//! The causes for which the points of a request were refused, as they are reported to the operator.
//! A response carries them as an HTTP extension.
//!
//! Invariants: a request has one tally for each cause, however many points it has. The causes are a
//! fixed list, so that they can label a metric.

use hyper::StatusCode;
use quorate_client::error::Code;

/// The most characters of a reason that are kept.
const MAX_REASON_CHARS: usize = 700;

/// Why points, or a whole request, will never be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalCause {
    /// The data does not parse, or is not valid.
    Malformed,
    /// The data is valid, but of a kind that is not stored.
    Unsupported,
    /// The encoding or the content type is unknown. The sender may try another.
    UnknownFormat,
    TypeConflict,
    /// The point is older than the retention of its policy.
    Expired,
    FutureTime,
    Limit,
    /// The point was written before a deletion that covers it.
    Deleted,
    /// The database or policy does not exist.
    NotFound,
    /// The point is valid, but its request asks for all of its points to be stored or none.
    AllOrNothing,
    Forbidden,
    Unauthorised,
    /// The connection broke within the body.
    Incomplete,
}

impl RefusalCause {
    /// The cause of a permanent refusal by the cluster.
    pub(crate) const fn of_code(code: Code) -> Self {
        match code {
            Code::TypeConflict => Self::TypeConflict,
            Code::FutureTime => Self::FutureTime,
            Code::TooLarge | Code::LimitExceeded | Code::SeriesLimit => Self::Limit,
            Code::Deleted => Self::Deleted,
            Code::DatabaseNotFound | Code::PolicyNotFound => Self::NotFound,
            _ => Self::Malformed,
        }
    }

    /// The cause for which a whole request gets this status of 4xx.
    pub(crate) const fn of_status(status: StatusCode) -> Self {
        match status {
            StatusCode::UNAUTHORIZED => Self::Unauthorised,
            StatusCode::FORBIDDEN => Self::Forbidden,
            StatusCode::NOT_FOUND => Self::NotFound,
            StatusCode::PAYLOAD_TOO_LARGE => Self::Limit,
            StatusCode::UNSUPPORTED_MEDIA_TYPE => Self::UnknownFormat,
            _ => Self::Malformed,
        }
    }

    /// The name in metrics, notices and the log.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Unsupported | Self::UnknownFormat => "unsupported",
            Self::TypeConflict => "type_conflict",
            Self::Expired => "expired",
            Self::FutureTime => "future_time",
            Self::Limit => "limit",
            Self::Deleted => "deleted",
            Self::NotFound => "not_found",
            Self::AllOrNothing => "all_or_nothing",
            Self::Forbidden => "forbidden",
            Self::Unauthorised => "unauthorised",
            Self::Incomplete => "incomplete",
        }
    }
}

/// The points that a request has lost for one cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RefusalTally {
    pub(crate) cause: RefusalCause,
    /// The number of points. It is 0 if the whole request was refused before its points were
    /// counted.
    pub(crate) points: usize,
    /// The reason of the first point. It quotes names, but never a whole line.
    pub(crate) why: String,
}

/// The points that a request has lost, by cause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RefusalTallies(pub(crate) Vec<RefusalTally>);

impl RefusalTallies {
    /// The refusal of a whole request.
    pub(crate) fn of_request(cause: RefusalCause, why: &str) -> Self {
        Self(vec![RefusalTally {
            cause,
            points: 0,
            why: why.chars().take(MAX_REASON_CHARS).collect(),
        }])
    }

    pub(crate) fn has(&self, cause: RefusalCause) -> bool {
        self.0.iter().any(|tally| tally.cause == cause)
    }

    /// Adds points to a cause. `why` is called only for the first points of that cause.
    pub(crate) fn add(&mut self, cause: RefusalCause, points: usize, why: impl FnOnce() -> String) {
        match self.0.iter_mut().find(|tally| tally.cause == cause) {
            Some(tally) => tally.points += points,
            None => {
                self.0.push(RefusalTally {
                    cause,
                    points,
                    why: why().chars().take(MAX_REASON_CHARS).collect(),
                });
            }
        }
    }

    /// Adds the points to the metric.
    pub(crate) fn count(&self) {
        for tally in self.0.iter().filter(|tally| tally.points > 0) {
            let reason = tally.cause.label();
            metrics::counter!("quorate_gateway_refused_points_total", "reason" => reason)
                .increment(tally.points as u64);
        }
    }
}
