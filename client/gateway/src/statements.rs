//! `/query`: statements in InfluxQL.
//!
//! Invariants: nothing of a query runs unless all of it can be read and its sender may do all of it. What the cluster
//! refuses for good is the error of one statement, in a 200. If a statement may succeed later, the whole request is 503:
//! running every statement again does no harm, because each makes sure of something or only reads. Queries hold
//! passwords, so no text of one reaches a log.
//!
//! What clients do with an error: Telegraf logs it when it starts, and writes all the same. If its write finds no database,
//! it asks for it again, and throws the batch away if that fails, whatever the status is. The Python client raises another
//! exception for a 5xx, and Grafana shows the text of either. npm's `influx` asks another host after a 5xx, and for a while
//! does not even write to this one, so a lasting refusal must be no 5xx.
//!
//! Reading order: `lexer` splits the text into the tokens of `token`, with the values of `bound`; `parser` makes the
//! statements of `ast`, with `forms` for their first words; `run` executes them, and `reply` says what became of them.

use hyper::Method;
use quorate_client::ClusterMap;
use tokio::time::timeout_at;

use crate::{
    access::Caller,
    answer::Answer,
    exchange::{Request, Shared},
    parameters::Parameters,
    refusal::Refusal,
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

/// Bytes of a query, and of its parameters. The longest that clients send have some 10 KiB.
const MAX_BYTES: usize = 1 << 20;
/// How many times its text a query takes in memory, as statements and their results.
const GROWTH: usize = 16;

/// Executes what a request asks for.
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
            // It may need what the failed one should have made.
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

/// Telegraf creates its database whenever it starts, also one that is there: that takes no right to create any.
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

/// What is told of a statement, unless it makes the whole request fail.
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
        Err(Failure::Lasting(text)) => Ok(Outcome::error(text)),
        Err(Failure::Passing(refusal)) => Err(refusal),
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
        let told = |text, reads_only| {
            let outcome = settle(&read(text), Ok(Vec::new()), reads_only).unwrap();
            serde_json::to_string(&outcome).unwrap()
        };
        let warned = r#"{"statement_id":0,"messages":[{"level":"warning","text":"deprecated use of 'CREATE DATABASE viaget' in a read only context, please use a POST request instead"}]}"#;
        assert_eq!(told("CREATE DATABASE viaget", true), warned);
        assert_eq!(told("CREATE DATABASE viaget", false), r#"{"statement_id":0}"#);
        assert_eq!(told("SHOW DATABASES", true), r#"{"statement_id":0}"#);
    }

    #[test]
    fn a_failure_that_may_pass_is_that_of_the_request() {
        let failed = |failure| settle(&Statement::ShowDatabases, Err(failure), false);
        assert!(failed(Failure::Lasting("x".to_owned())).unwrap().failed());
        let refusal = failed(Failure::late()).unwrap_err();
        assert_eq!(refusal.status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(refusal.retry_after().is_some());
    }
}
