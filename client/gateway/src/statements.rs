//! `/query`: statements in InfluxQL.
//!
//! Invariants: no part of a query runs unless all of it parses and its sender may run all of it. A permanent refusal by
//! the cluster is the error of one statement, in a 200. If a statement may succeed later, the whole request gets 503.
//! Running every statement again does no harm, because each statement is idempotent. Queries contain passwords, so
//! their text never reaches a log.
//!
//! Clients react to errors as follows. Telegraf logs an error at its start, and writes anyway. If its write finds no
//! database, it tries to create the database again, and discards the batch if that fails with any status. The Python
//! client raises a different exception for a 5xx, and Grafana shows the text of both kinds. After a 5xx, npm's `influx`
//! asks another host and stops writing to this host for a while, so a permanent refusal must not be a 5xx.
//!
//! Reading order: `lexer` splits the text into the tokens of `token`, with the values of `bound`; `parser` makes the
//! statements of `ast`, with `forms` for their first words; `run` executes them, and `reply` formats their results.

use hyper::Method;
use quorate_client::ClusterMap;
use tokio::time::timeout_at;

use crate::{
    access::Caller, answer::Answer, parameters::Parameters, refusal::Refusal, request::Request,
    shared::Shared,
};

mod ast;
mod bound;
mod csv;
mod duration;
mod forms;
mod lexer;
mod parser;
mod reply;
mod run;
mod token;

use self::{
    ast::Statement,
    bound::Bound,
    reply::{Outcome, Series},
    run::{Failure, Runner},
};

/// Maximum size in bytes of a query, and of its parameters. The longest queries of real clients have about 10 KiB.
const MAX_BYTES: usize = 1 << 20;
/// The memory that a query's statements and results take, as a multiple of its text.
const GROWTH: usize = 16;

/// Executes the statements of a request.
pub(crate) async fn answer(shared: &Shared, request: &Request) -> Result<Answer, Refusal> {
    let deadline = request.deadline;
    let text = ["q", "params"].map(|name| request.parameters.get(name).map_or(0, str::len));
    let _share = request.room.take_for_work(GROWTH * (text[0] + text[1]))?;
    let statements = read(&request.parameters)?;
    authorise(&statements, &request.caller, &shared.store.client().map())?;
    let runner = Runner {
        client: shared.store.client(),
        caller: &request.caller,
        database: request.parameters.get("db"),
    };
    let reads_only = request.method != Method::POST;
    let mut outcomes: Vec<Outcome> = Vec::with_capacity(statements.len());
    for statement in &statements {
        let outcome = if outcomes.last().is_some_and(Outcome::failed) {
            // This statement may depend on the statement that failed.
            Outcome::error("not executed")
        } else {
            let done = timeout_at(deadline, runner.run(statement)).await;
            settle(statement, done.unwrap_or_else(|_| Err(Failure::late())), reads_only)?
        };
        outcomes.push(outcome);
    }
    Ok(reply::answer(outcomes, &request.parameters, &request.headers))
}

fn read(parameters: &Parameters) -> Result<Vec<Statement>, Refusal> {
    let query = parameters.get("q").unwrap_or_default().trim();
    if query.is_empty() {
        return Err(Refusal::invalid("missing required parameter \"q\""));
    }
    let values = parameters.get("params").unwrap_or("null");
    if query.len().max(values.len()) > MAX_BYTES {
        return Err(Refusal::too_large("the query or its parameters have more than 1 MiB"));
    }
    let bound = Bound::read(values)
        .map_err(|error| Refusal::invalid(format!("error parsing query parameters: {error}")))?;
    let statements = parser::parse(query, &bound);
    statements.map_err(|error| Refusal::invalid(format!("error parsing query: {error}")))
}

/// Checks the caller's rights. Creating an existing database needs no right to create, because Telegraf does it at
/// every start.
fn authorise(statements: &[Statement], caller: &Caller, map: &ClusterMap) -> Result<(), Refusal> {
    let is_there = |statement: &Statement| match statement {
        Statement::CreateDatabase { database, .. } => {
            map.database_named(database).is_some() && caller.may_see(database)
        }
        _ => false,
    };
    let creates = statements.iter().any(|it| it.changes() && !is_there(it));
    if creates { caller.may_create() } else { Ok(()) }
}

/// Turns the result of a statement into its part of the answer, or into a refusal of the whole request.
fn settle(
    statement: &Statement,
    done: Result<Vec<Series>, Failure>,
    reads_only: bool,
) -> Result<Outcome, Refusal> {
    match done {
        Ok(series) if reads_only && statement.changes() => Ok(Outcome::done(series).warn(format!(
            "deprecated use of '{statement}' in a read only context, please use a POST request instead"
        ))),
        Ok(series) => Ok(Outcome::done(series)),
        Err(Failure::Permanent(text)) => Ok(Outcome::error(text)),
        Err(Failure::Temporary(refusal)) => Err(refusal),
    }
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use super::*;

    fn refused(parameters: &str) -> Refusal {
        read(&Parameters::read(parameters)).unwrap_err()
    }

    #[test]
    fn a_request_without_a_query_is_refused_in_the_words_of_influxdb() {
        for parameters in ["db=gdb", "q=", "q=+%0A&db=gdb"] {
            let refusal = refused(parameters);
            assert_eq!(refusal.status, StatusCode::BAD_REQUEST);
            assert_eq!(refusal.text, "missing required parameter \"q\"");
        }
    }

    #[test]
    fn a_text_that_is_no_query_is_refused_with_its_position() {
        let refusal = refused("q=+CREATE+DATABASE");
        assert_eq!(refusal.status, StatusCode::BAD_REQUEST);
        let text = "error parsing query: found EOF, expected identifier at line 1, char 17";
        assert_eq!(refusal.text, text);
        let text = refused("q=SHOW+DATABASES&params=[]").text;
        assert_eq!(text, "error parsing query parameters: expected an object");
    }

    #[test]
    fn a_query_has_a_longest_length() {
        let query = |length| format!("q=SHOW{}DATABASES", "+".repeat(length - 13));
        assert!(read(&Parameters::read(&query(MAX_BYTES))).is_ok());
        let values = format!("q=SHOW+DATABASES&params={}", "+".repeat(MAX_BYTES + 1));
        for parameters in [query(MAX_BYTES + 1), values] {
            assert_eq!(refused(&parameters).status, StatusCode::PAYLOAD_TOO_LARGE);
        }
    }

    #[test]
    fn a_change_by_get_is_made_with_a_warning() {
        let read = |text| parser::parse(text, &Bound::default()).unwrap().remove(0);
        let reply = |text, reads_only| {
            let outcome = settle(&read(text), Ok(Vec::new()), reads_only).unwrap();
            serde_json::to_string(&outcome).unwrap()
        };
        let warned = r#"{"statement_id":0,"messages":[{"level":"warning","text":"deprecated use of 'CREATE DATABASE viaget' in a read only context, please use a POST request instead"}]}"#;
        assert_eq!(reply("CREATE DATABASE viaget", true), warned);
        assert_eq!(reply("CREATE DATABASE viaget", false), r#"{"statement_id":0}"#);
        assert_eq!(reply("SHOW DATABASES", true), r#"{"statement_id":0}"#);
    }

    #[test]
    fn a_failure_that_may_pass_is_that_of_the_request() {
        let failed = |failure| settle(&Statement::ShowDatabases, Err(failure), false);
        assert!(failed(Failure::Permanent("x".to_owned())).unwrap().failed());
        let refusal = failed(Failure::late()).unwrap_err();
        assert_eq!(refusal.status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(refusal.retry_after().is_some());
    }
}
