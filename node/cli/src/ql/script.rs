//! Reads the text of `quorate ql`: InfluxQL, and the `INSERT` and `USE` of InfluxDB's shell.
//!
//! Invariant: an `INSERT` takes the rest of its line, because line protocol may contain semicolons.
//! As in that shell, a line may end a statement, but only where the text does not parse otherwise.

use std::time::Duration;

use quorate_client::{Batch, Client, WriteOptions};
use quorate_influxql::{
    Bound, Command, Context, ParseError, parse_with_minutes, retentions_in_minutes,
};
use quorate_protocol::line;

use crate::fail::Fail;

pub(super) const NAME_A_DATABASE: &str =
    "name a database: 'quorate ql DB', or 'use DB' at the prompt";

/// One statement.
pub(super) enum ScriptStep {
    /// With the retentions that its text writes in minutes.
    Command(Box<Command>, Vec<Duration>),
    Insert(InsertStatement),
    /// `USE DB[.POLICY]`.
    Use(String),
}

/// `INSERT [INTO [DB.]POLICY] LINE`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct InsertStatement {
    database: Option<String>,
    policy: Option<String>,
    line: String,
}

/// The statements of a text that must have one.
pub(super) fn read(text: &str, bound: &Bound) -> Result<Vec<ScriptStep>, Fail> {
    let steps = steps(text, bound)?;
    if steps.is_empty() {
        return Err(Fail::usage("there is no statement").help("try 'SHOW MEASUREMENTS'"));
    }
    Ok(steps)
}

pub(super) fn steps(text: &str, bound: &Bound) -> Result<Vec<ScriptStep>, Fail> {
    let commands = |text: &str| {
        let in_minutes = retentions_in_minutes(text, bound);
        let step = |command: Command| ScriptStep::Command(command.into(), in_minutes.clone());
        parse_with_minutes(text, bound).map(|all| all.into_iter().map(step).collect::<Vec<_>>())
    };
    // The error of a text that has this many lines before it.
    let error = |text: &str, before: usize| commands(&("\n".repeat(before) + text)).err();

    let whole_or_by_line = |text: &str, before: usize| {
        commands(text).or_else(|_| {
            let mut steps = Vec::new();
            for (at, line) in (before..).zip(text.lines()) {
                steps.extend(commands(line).map_err(|_| {
                    // The reading that gets further is the one that was meant.
                    let whole = error(text, before);
                    let alone = error(line, at);
                    let reached = alone
                        .as_ref()
                        .and_then(ParseError::position)
                        .unwrap_or((at + 1, usize::MAX));
                    let whole_at = whole.as_ref().and_then(ParseError::position);
                    let is_by_line = whole_at.is_some_and(|error_at| error_at < reached);
                    let error = if is_by_line { alone } else { whole };
                    let error = error.map(|error| error.to_string()).unwrap_or_default();
                    Fail::usage(format!("error parsing query: {error}"))
                })?);
            }
            Ok::<_, Fail>(steps)
        })
    };

    // A line that begins with INSERT may also lie in a comment.
    commands(text).or_else(|_| {
        let mut steps = Vec::new();
        let mut pending = String::new();
        let mut before = 0;
        for (at, line) in text.split_inclusive('\n').enumerate() {
            let step = if let Some(rest) = strip_keyword(line, "insert") {
                let insert = InsertStatement::new(rest);
                insert.batch(0)?;
                ScriptStep::Insert(insert)
            } else if let Some(name) = strip_keyword(line, "use") {
                ScriptStep::Use(name.trim_end_matches(';').to_owned())
            } else {
                // The files of InfluxDB's shell have comments that begin with `#`.
                pending.push_str(if line.trim_start().starts_with('#') { "\n" } else { line });
                continue;
            };
            steps.extend(whole_or_by_line(&std::mem::take(&mut pending), before)?);
            steps.push(step);
            before = at + 1;
        }
        steps.extend(whole_or_by_line(&pending, before)?);
        Ok(steps)
    })
}

/// The rest of a text whose first word is this one, in any case.
fn strip_keyword<'t>(text: &'t str, word: &str) -> Option<&'t str> {
    let (first, rest) = text.trim().split_once(char::is_whitespace)?;
    first.eq_ignore_ascii_case(word).then(|| rest.trim_start())
}

/// Splits off a name, which may be in double quotes.
fn name(text: &str) -> (String, &str) {
    let quoted = text.strip_prefix('"').and_then(|rest| rest.split_once('"'));
    let (name, rest) =
        quoted.unwrap_or_else(|| text.split_at(text.find(['.', ' ']).unwrap_or(text.len())));
    (name.to_owned(), rest)
}

impl InsertStatement {
    fn new(text: &str) -> Self {
        let Some(place) = strip_keyword(text, "into") else {
            return Self { line: text.to_owned(), ..Self::default() };
        };
        let (first, rest) = name(place);
        let (database, (policy, line)) = match rest.strip_prefix('.') {
            Some(rest) => (Some(first), name(rest)),
            None => (None, (first, rest)),
        };
        Self { database, policy: Some(policy), line: line.trim().to_owned() }
    }

    fn batch(&self, default_time: i64) -> Result<Batch, Fail> {
        let mut batch = Batch::new();
        let options = line::Options { default_time, ..line::Options::default() };
        match line::parse_into(&mut batch, self.line.as_bytes(), options).errors.first() {
            Some(error) => Err(Fail::usage(format!(
                "INSERT needs line protocol, such as 'cpu,host=a usage=0.5': {error}"
            ))),
            None => Ok(batch),
        }
    }

    pub(super) async fn write(&self, client: &Client, context: &Context) -> Result<(), Fail> {
        let database = self
            .database
            .as_ref()
            .or(context.database.as_ref())
            .ok_or_else(|| Fail::usage(NAME_A_DATABASE))?;
        let retention_policy = self.policy.clone().or_else(|| context.policy.clone());
        let options = WriteOptions {
            retention_policy,
            convert_integers: true,
            ..WriteOptions::at(context.level)
        };
        match client.write(database, &self.batch(context.now)?, &options).await {
            Ok(_) => Ok(()),
            Err(error) if error.retryable() => Err(quorate_client::Error::from(error).into()),
            Err(error) => Err(Fail::facts_of(&error).advise(error.advice())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_insert_may_name_its_place_and_takes_its_line() {
        let text = "SHOW DATABASES;\ninsert m s=\"a;b\"\nINSERT INTO \"my db\".p m v=1\nINSERT INTO p m v=2\nSHOW USERS\n-- b\nCREATE DATABASE b\nUSE b;";
        let steps = read(text, &Bound::default()).unwrap();
        let shown = steps.iter().map(|step| match step {
            ScriptStep::Command(command, _) => command.to_string(),
            ScriptStep::Use(name) => format!("use {name}"),
            ScriptStep::Insert(insert) => {
                format!("{:?} {:?} {}", insert.database, insert.policy, insert.line)
            }
        });
        let expected = [
            "SHOW DATABASES",
            r#"None None m s="a;b""#,
            r#"Some("my db") Some("p") m v=1"#,
            r#"None Some("p") m v=2"#,
            "SHOW USERS",
            "CREATE DATABASE b",
            "use b",
        ];
        assert_eq!(shown.collect::<Vec<_>>(), expected);
        assert!(read("SHOW USERS\nDELETE FROM m\nWHERE host = 'a'", &Bound::default()).is_err());
        assert!(
            matches!(read("INSERT m", &Bound::default()), Err(Fail::Usage(text)) if text.to_string().contains("line protocol"))
        );
    }
}
