//! `/query`: statements in InfluxQL.
//!
//! Invariants: no part of a query runs unless all of it parses and its sender may run all of it. A permanent refusal by
//! the cluster is the error of one statement, in a 200. If a statement may succeed later, the whole request gets 503.
//! Running every statement again does no harm, because each is idempotent. `INTO` may not be, so once one has begun,
//! every failure is treated as permanent. Queries contain passwords, so a log gets only the parsed form of a
//! statement that manages or deletes, which has none.
//!
//! Clients react to errors as follows. Telegraf logs an error at its start, and writes anyway. If its write finds no
//! database, it tries to create the database again, and discards the batch if that fails with any status. The Python
//! client raises a different exception for a 5xx, and Grafana shows the text of both kinds. After a 5xx, npm's `influx`
//! asks another host and stops writing to this host for a while, so a permanent refusal must not be a 5xx.
//!
//! The crate `quorate-influxql` parses, runs and formats the statements. Here, `permission` decides whether the caller
//! may run them, `style` chooses the format, and `reply` runs them in order while the client reads.

use std::sync::Arc;

use hyper::Method;
use quorate_influxql::{Bound, Context, Statement, parse_measured};

use crate::{
    answer::{self, Answer},
    body, destination,
    parameters::Parameters,
    refusal::Refusal,
    request::Request,
    shared::Shared,
};

mod permission;
mod reply;
mod style;

use self::reply::Reply;

/// Maximum size in bytes of a query, and of its parameters. The longest queries of real clients have about 10 KiB.
const MAX_BYTES: usize = 1 << 20;
/// The memory that a query's statements take, as a multiple of its text.
const GROWTH: usize = 64;

/// Executes the statements of a request.
pub(crate) async fn answer(shared: &Shared, request: Request) -> Result<Answer, Refusal> {
    let (kind, reply) = prepare(shared, request).await?;
    answer::streamed(kind, reply.into_stream()).await
}

/// Checks a request, and returns the content type and the source of its answer. This consumes the request, so that a
/// long query holds none of the memory for writes.
async fn prepare(shared: &Shared, request: Request) -> Result<(&'static str, Reply), Refusal> {
    let parameters = &request.parameters;
    let text = ["q", "params"].map(|name| parameters.get(name).map_or(0, str::len));
    let bytes = GROWTH * (text[0] + text[1]);
    let mut share = shared.query_room.for_request().take_for_work(bytes)?;
    let copy = parameters.clone();
    let (statements, pattern_bytes) = body::work(bytes, move || read(&copy)).await?;
    share.grow(pattern_bytes)?;
    let map = shared.store.client().map();
    for statement in &statements {
        permission::check(statement, &request.caller, parameters, &map)?;
        permission::check_method(statement, &request.method, &request.headers)?;
    }
    let caller = request.caller.clone();
    let context = Context {
        database: parameters.get("db").map(str::to_owned),
        policy: parameters.get("rp").map(str::to_owned),
        level: destination::of_reading(parameters)?,
        visible: Arc::new(move |database| caller.may_see(database)),
        ..Context::default()
    };
    if statements.iter().any(reads_data) {
        request.pace.query_begins();
    }
    let (kind, style) = style::choose(parameters, &request.headers);
    let options = reply::Options {
        style,
        warns: request.method != Method::POST,
        deadline: request.deadline,
        timeout: shared.config.timeout(),
        author: request.author(),
        map: shared.store.client().watch(),
    };
    Ok((kind, Reply::new(shared.engine.clone(), context, statements, options, share)))
}

/// Whether a statement reads points or series, and so runs under the limits of queries. All others concern only the
/// cluster map, and have the time limit of writes.
const fn reads_data(statement: &Statement) -> bool {
    matches!(statement, Statement::Select(_) | Statement::Show(_))
}

/// The statements of a request, and the memory of their compiled regular expressions.
fn read(parameters: &Parameters) -> Result<(Vec<Statement>, usize), Refusal> {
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
    parse_measured(query, &bound)
        .map_err(|error| Refusal::invalid(format!("error parsing query: {error}")))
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
}
