//! `/query`: statements in InfluxQL.
//!
//! Invariants: no part of a query runs unless all of it parses and its sender may run all of it. A
//! permanent refusal by the cluster is the error of one statement, in a 200. If a statement may
//! succeed later, the whole request gets 503. Running every statement again does no harm, because
//! each is idempotent. `INTO` may not be, so once one has begun, every failure is treated as
//! permanent. Queries contain passwords, so a log gets only the parsed form of a statement that
//! manages or deletes, which has none.
//!
//! Clients react to errors as follows. Telegraf logs an error at its start, and writes anyway. If
//! its write finds no database, it tries to create the database again, and discards the batch if
//! that fails with any status. The Python client raises a different exception for a 5xx, and
//! Grafana shows the text of both kinds. After a 5xx, npm's `influx` asks another host and stops
//! writing to this host for a while, so a permanent refusal must not be a 5xx.
//!
//! The crate `quorate-influxql` parses, runs and formats the statements. Here, `permission` decides
//! whether the caller may run them, `style` chooses the format, and `reply` runs them in order
//! while the client reads.

use std::sync::Arc;

use hyper::Method;
use quorate_influxql::{Command, Context, Engine, Held, Statement, admin::Admin, format::Format};
use tokio::time::Instant;

use crate::{
    access::CallerIdentity,
    http::{
        answer::{self, HttpAnswer, MESSAGE_PACK},
        parameters::RequestParameters,
        refusal::HttpRefusal,
    },
    request::{AdmittedRequest, destination},
    shared::SharedGatewayState,
};

mod permission;
mod reply;
mod style;

use self::reply::StatementsReply;
pub(crate) use self::style::preferred;

/// Maximum size in bytes of a query, and of its parameters. Dashboards come close to it with long
/// lists of hosts.
const MAX_QUERY_BYTES: usize = 1 << 20;

/// Executes the statements of a request.
pub(crate) async fn answer(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
) -> Result<HttpAnswer, HttpRefusal> {
    let (kind, reply) = prepare(shared, request).await?;
    if kind != MESSAGE_PACK {
        return answer::streamed(kind, reply.into_stream()).await;
    }
    // A large MessagePack response may switch to JSON, so its content type is known only once its
    // first bytes exist.
    let (format, pieces) = Box::pin(reply.settle()).await;
    answer::streamed(if format == Format::Json { style::JSON } else { kind }, pieces).await
}

/// Checks a request, and returns the content type and the source of its answer. This consumes the
/// request, so that a long query holds none of the memory for writes.
async fn prepare(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
) -> Result<(&'static str, StatementsReply), HttpRefusal> {
    let parameters = &request.parameters;
    let (statements, memory) = read(&shared.engine, parameters, &request.caller).await?;
    let map = shared.store.client().map();

    for statement in &statements {
        permission::check(statement, &request.caller, parameters, &map)?;
        permission::check_method(statement, &request.method, &request.headers)?;
        if matches!(statement, Command::Admin(Admin::CreateSubscription { .. }))
            && !shared.config.subscriptions
        {
            return Err(HttpRefusal::forbidden(
                "subscriptions are turned off by this gateway's setting `subscriptions`",
            ));
        }
    }

    // The cached rights may be out of date, so an administrative change is checked again against
    // the rights that a majority of the nodes confirms.
    let mut caller = request.caller.clone();
    if statements.iter().any(|statement| permission::is_admin_change(statement, parameters)) {
        // The last tenth of the time is for the answer.
        let timeout = request.deadline.saturating_duration_since(Instant::now()) * 9 / 10;
        let client = shared.store.client();
        caller = Box::pin(shared.access.confirm(client, &caller, timeout)).await?;
        let map = client.map();
        statements
            .iter()
            .try_for_each(|statement| permission::check(statement, &caller, parameters, &map))?;
    }

    let (kind, style) = style::choose(parameters, &request.headers)?;
    let reader = caller.clone();
    let context = Context {
        owner: caller.owner(),
        database: parameters.get("db").map(str::to_owned),
        policy: parameters.get("rp").map(str::to_owned),
        level: destination::of_reading(parameters)?,
        visible: Arc::new(move |database| caller.may_see(database)),
        readable: Arc::new(move |database| reader.may_read(database).is_ok()),
        shares_chunks: true,
        retentions_in_minutes: retentions_in_minutes(&statements, parameters),
        ..Context::default()
    };

    if statements.iter().any(reads_data) {
        request.phase_tracker.begin_query();
        // A program that copies data asks for chunks, and pauses while its own target is busy.
        if parameters.get("chunked") == Some("true") {
            request.phase_tracker.allow_late_reading();
        }
    }
    let options = reply::ReplyOptions {
        style,
        dates: parameters.get("dates") == Some("true"),
        takes_json: style::is_python(&request.headers),
        warns: request.method != Method::POST,
        deadline: request.deadline,
        timeout: shared.config.timeout(),
        author: request.author(),
        map: shared.store.client().watch(),
        users: shared.access.user_updates(),
    };
    Ok((kind, StatementsReply::new(shared.engine.clone(), context, statements, options, memory)))
}

/// Returns the retentions that a request writes in minutes, if it changes a policy.
fn retentions_in_minutes(
    statements: &[Command],
    parameters: &RequestParameters,
) -> Vec<std::time::Duration> {
    let manages = |command: &Command| matches!(command, Command::Statement(Statement::Manage(_)));
    if !statements.iter().any(manages) {
        return Vec::new();
    }

    let values = parameters.get("params").unwrap_or("null");
    let bound = quorate_influxql::Bound::read(values).unwrap_or_default();
    quorate_influxql::retentions_in_minutes(parameters.get("q").unwrap_or_default(), &bound)
}

/// Whether a statement reads points or series, and so runs under the limits of queries. All others
/// concern only the cluster map, and have the time limit of writes.
const fn reads_data(statement: &Command) -> bool {
    matches!(
        statement,
        Command::Statement(Statement::Select(_) | Statement::Show(_))
            | Command::Explain(_)
            | Command::PolicyMeasurements(_)
    )
}

/// Parses the statements of a request. Also returns their memory reservation, which counts as query
/// memory.
async fn read(
    engine: &Engine,
    parameters: &RequestParameters,
    caller: &CallerIdentity,
) -> Result<(Vec<Command>, Held), HttpRefusal> {
    let query = parameters.get("q").unwrap_or_default().trim();
    if query.is_empty() {
        return Err(HttpRefusal::invalid("missing required parameter \"q\""));
    }
    let values = parameters.get("params").unwrap_or("null");
    if query.len().max(values.len()) > MAX_QUERY_BYTES {
        return Err(HttpRefusal::too_large("the query or its parameters have more than 1 MiB"));
    }
    let parsed = match permission::check_long(caller) {
        Ok(()) => engine.parse(query, values).await,
        Err(refusal) => engine.parse_short(query, values).transpose().ok_or(refusal)?,
    };
    parsed.map_err(|error| HttpRefusal::of_query(&error))
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;
    use quorate_client::admin::ClusterMap;
    use quorate_influxql::{Limits, Memory};
    use quorate_protocol::{grant::Access, token::Token};
    use tokio::sync::watch;

    use super::*;

    async fn refusal(parameters: &str, caller: &CallerIdentity) -> Option<HttpRefusal> {
        let engine = Engine::over(Arc::new(Memory::new("db", &["autogen"])), Limits::default());
        read(&engine, &RequestParameters::read(parameters), caller).await.err()
    }

    async fn refused(parameters: &str) -> HttpRefusal {
        refusal(parameters, &CallerIdentity::Anybody).await.unwrap()
    }

    #[tokio::test]
    async fn a_request_without_a_query_is_refused_in_the_words_of_influxdb() {
        for parameters in ["db=gdb", "q=", "q=+%0A&db=gdb"] {
            let refusal = refused(parameters).await;
            assert_eq!(refusal.status, StatusCode::BAD_REQUEST);
            assert_eq!(refusal.text, "missing required parameter \"q\"");
        }
    }

    #[tokio::test]
    async fn a_text_that_is_no_query_is_refused_with_its_position() {
        let refusal = refused("q=+CREATE+DATABASE").await;
        assert_eq!(refusal.status, StatusCode::BAD_REQUEST);
        let text = "error parsing query: found EOF, expected identifier at line 1, char 17";
        assert_eq!(refusal.text, text);
        let text = refused("q=SHOW+DATABASES&params=[]").await.text;
        assert_eq!(text, "error parsing query parameters: expected an object");
    }

    #[tokio::test]
    async fn a_query_has_a_longest_length() {
        let query = |length| format!("q=SHOW{}DATABASES", "+".repeat(length - 13));
        assert!(refusal(&query(MAX_QUERY_BYTES), &CallerIdentity::Anybody).await.is_none());
        let values = format!("q=SHOW+DATABASES&params={}", "+".repeat(MAX_QUERY_BYTES + 1));
        for parameters in [query(MAX_QUERY_BYTES + 1), values] {
            assert_eq!(refused(&parameters).await.status, StatusCode::PAYLOAD_TOO_LARGE);
        }
    }

    #[tokio::test]
    async fn a_costly_query_is_parsed_only_for_a_token_that_may_read() {
        let holder = |all| CallerIdentity::Holder {
            token: Arc::new(Token { all, ..Token::lock() }),
            is_user: false,
            map: watch::channel(Arc::new(ClusterMap::default())).1,
        };
        let costly = "q=SELECT+v+FROM+/(a{1000}){50}/";
        assert!(refusal(costly, &holder(Access::READ)).await.is_none());
        for caller in [holder(Access::WRITE), CallerIdentity::ForeignPage] {
            assert_eq!(refusal(costly, &caller).await.unwrap().status, StatusCode::FORBIDDEN);
            assert!(refusal("q=CREATE+DATABASE+db", &caller).await.is_none());
        }
    }
}
