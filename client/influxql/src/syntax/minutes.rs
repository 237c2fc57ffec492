//! Finds the retentions that a request writes in minutes. The syntax tree has only their lengths,
//! but `60m` may be meant as months, and `1h` cannot.
//!
//! Invariant: the parser refuses such a retention under an hour, unless its caller passes these
//! retentions on to the engine. The engine can then accept one that the policy has already.

use std::time::Duration;

use super::{
    Bound, duration,
    lexer::Lexer,
    token::{Keyword, TokenKind},
};

/// InfluxDB's shortest retention, and its shortest shard duration.
pub(crate) const INFLUXDB_MIN_DURATION: Duration = Duration::from_hours(1);

/// Whether a duration is written as a number with the unit `m`.
pub(super) fn is_in_minutes(text: &str) -> bool {
    text.strip_suffix('m').is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Whether a retention needs a confirmation if it is written in the unit `m`.
pub(crate) fn may_mean_months(retention: Duration) -> bool {
    !retention.is_zero() && retention < INFLUXDB_MIN_DURATION
}

/// Explains the refusal of such a retention.
pub(crate) fn refusal(retention: Duration) -> String {
    format!(
        "retention policy duration must be at least 1h0m0s, because {} may be meant as months. \
         The unit m means minutes, so write months as days, such as 365d. If you mean minutes, \
         write {}s",
        duration::short(retention),
        retention.as_secs()
    )
}

/// Returns the retentions that the statements in `text` write as a number with the unit `m`.
#[must_use]
pub fn retentions_in_minutes(text: &str, bound: &Bound) -> Vec<Duration> {
    let mut lexer = Lexer::new(text, bound);
    let mut retentions = Vec::new();
    let mut previous = TokenKind::End;
    let mut is_retention = false;
    loop {
        let token = lexer.token();
        if token.kind == TokenKind::End {
            return retentions;
        }

        if is_retention && is_in_minutes(&token.text) {
            retentions.extend(duration::parse(&token.text).ok());
        }

        is_retention = token.kind == TokenKind::Keyword(Keyword::Duration)
            && previous != TokenKind::Keyword(Keyword::Shard);
        previous = token.kind;
    }
}
