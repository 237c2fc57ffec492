//! Runs InfluxQL through a client, at the time of the client's clock.
//!
//! Invariant: an answer is text with one line for each row, so that a test can state it whole.

use futures_util::TryStreamExt;
use quorate_client::Client;
use quorate_influxql::{Bound, Context, Engine, Limits, parse_commands};
use quorate_protocol::point::ValueRef;

/// Runs statements in the database `metrics`. A line has the tag values, the time in seconds, and
/// the values.
///
/// # Errors
/// The first error, as text.
pub async fn try_ql(client: &Client, text: &str) -> Result<String, String> {
    try_ql_in(client, "metrics", text).await
}

/// Like [`try_ql`], in another database.
///
/// # Errors
/// The first error, as text.
pub async fn try_ql_in(client: &Client, database: &str, text: &str) -> Result<String, String> {
    let engine = Engine::new(client.clone(), Limits::default());
    let now = client.env().clock.wall_ns().cast_signed();
    let context = Context { database: Some(database.to_owned()), now, ..Context::default() };
    let mut lines = Vec::new();
    for command in parse_commands(text, &Bound::default()).map_err(|error| error.to_string())? {
        let mut chunks = engine.execute(&command, &context);
        while let Some(chunk) = chunks.try_next().await.map_err(|error| error.to_string())? {
            for row in 0..chunk.len() {
                let mut cells: Vec<_> =
                    chunk.series.tags.iter().map(|(_, value)| value.clone()).collect();
                cells.extend(
                    chunk.times.as_ref().map(|times| (times[row] / 1_000_000_000).to_string()),
                );
                cells.extend(chunk.columns.iter().map(|column| cell(column.get(row))));
                lines.push(cells.join(" "));
            }
        }
    }
    Ok(lines.join("\n"))
}

/// Like [`try_ql`], for statements that must succeed.
pub async fn ql(client: &Client, text: &str) -> String {
    try_ql(client, text).await.unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn cell(value: Option<ValueRef<'_>>) -> String {
    match value {
        Some(ValueRef::Float(value)) => format!("{value:?}"),
        Some(ValueRef::Integer(value)) => value.to_string(),
        Some(ValueRef::Unsigned(value)) => value.to_string(),
        Some(ValueRef::Boolean(value)) => value.to_string(),
        Some(ValueRef::String(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
        None => "-".to_owned(),
    }
}

/// Writes line protocol with times in seconds into a policy of `metrics`.
///
/// # Errors
/// The failure, as text.
pub async fn put(client: &Client, policy: &str, lines: &str) -> Result<(), String> {
    let mut options = quorate_client::write::LineOptions::default();
    options.write.retention_policy = Some(policy.to_owned());
    let lines: String = lines.lines().map(|line| format!("{line}000000000\n")).collect();
    client
        .write_lines("metrics", lines, &options)
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

/// The texts of all members' notices of one kind.
pub async fn notices(client: &Client, kind: &str) -> String {
    let report = client.admin().cluster_status(std::time::Duration::from_secs(2)).await.unwrap();
    let all = report.members.into_iter().filter_map(|(_, said)| Some(said.ok()?.notices)).flatten();
    all.filter(|notice| notice.kind == kind).map(|notice| notice.detail).collect()
}
