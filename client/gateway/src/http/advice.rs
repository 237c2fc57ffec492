//! Words the advice of an error for a sender of HTTP, in parameters and statements.
//!
//! Invariant: the advice follows the facts, so that clients still find InfluxDB's phrases at the
//! start of a text.

use std::fmt;

use quorate_client::Advice;
use quorate_influxql::{Error as QueryError, Name};

/// The message of an error, followed by its advice.
pub(crate) fn explain(error: &impl fmt::Display, advice: &[Advice]) -> String {
    match worded(advice) {
        Some(advice) => format!("{error}; {advice}"),
        None => error.to_string(),
    }
}

/// The message of a failed statement, followed by its advice.
pub(crate) fn explain_query(error: &QueryError) -> String {
    match error {
        // The count of written rows ends the message, as it does when nothing was written.
        QueryError::Unfinished { cause, written, .. } if !written.reads_target => {
            format!("{}; {written}", explain_query(cause))
        }
        _ => explain(error, &error.advice()),
    }
}

/// The message of a failure in a continuous query or a subscription, whose consistency level nobody
/// can choose.
pub(crate) fn explain_job(error: &impl fmt::Display, mut advice: Vec<Advice>) -> String {
    advice.retain(|advice| !matches!(advice, Advice::ReadOneReplica | Advice::LowerConsistency));
    explain(error, &advice)
}

/// The advice that a sender can use, on one line.
pub(crate) fn worded(advice: &[Advice]) -> Option<String> {
    let clauses: Vec<String> = advice.iter().filter_map(advice_text).collect();
    (!clauses.is_empty()).then(|| clauses.join("; "))
}

fn advice_text(advice: &Advice) -> Option<String> {
    Some(match advice {
        // The status 503 and `Retry-After` say that the nodes have trouble and when to try again.
        Advice::CheckNodes | Advice::TryAgain | Advice::UseGateway => return None,
        Advice::ReadOneReplica => {
            "the parameter consistency=one reads a single replica, which may lack points".to_owned()
        }
        Advice::LowerConsistency => {
            "a lower level in the parameter consistency needs fewer replicas to be up".to_owned()
        }
        Advice::TranslateAddress(addr) => {
            format!("behind a NAT, start the gateway with --translate {addr}=HOST:PORT")
        }
        Advice::CheckDatabaseName => "SHOW DATABASES lists the databases".to_owned(),
        Advice::CreateDatabase(name) => format!("create it with CREATE DATABASE {}", Name(name)),
        Advice::CheckPolicyName => "SHOW RETENTION POLICIES lists the policies".to_owned(),
        Advice::CheckFieldTypes => "SHOW FIELD KEYS shows the types of the fields".to_owned(),
        other => other.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use quorate_client::{Error, error::Code, protocol::id::ShardId};

    use super::*;

    #[test]
    fn a_sender_is_advised_in_parameters_and_a_job_is_not() {
        let error = Error::read_level(ShardId(1), 1, 2, Code::Unavailable, "quorum needs 2".into());
        let error = QueryError::Cluster(error);
        let facts = "cannot read shard 1: 1 replica answered, and quorum needs 2";

        let advice = "the parameter consistency=one reads a single replica, which may lack points";
        assert_eq!(explain_query(&error), format!("{facts}; {advice}"));
        assert_eq!(explain_job(&error, error.advice()), facts);
    }

    #[test]
    fn a_phrase_of_influxdb_stays_as_it_is() {
        let error = QueryError::DatabaseNotFound("x".to_owned());
        assert_eq!(explain_query(&error), "database not found: x");
    }
}
