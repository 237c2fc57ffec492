//! Names `quorate ql` to a user who has given InfluxQL to `quorate query`.
//!
//! Invariant: the advice is only added to a command that fails anyway. So a database or a
//! measurement whose name looks like a statement can still be read.

use std::ffi::OsString;

use clap::{
    CommandFactory, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};

use crate::{CommandLine, fail::Fail};

/// The first words of the common statements.
const KEYWORDS: [&str; 7] = ["SELECT", "SHOW", "EXPLAIN", "CREATE", "ALTER", "DROP", "DELETE"];

/// A complete command would lack the user's options to connect, and could reach another cluster.
const ADVICE: &str = "to run InfluxQL, use 'quorate ql DB STATEMENT'";

fn looks_like_statement(text: &str) -> bool {
    let Some((first, _)) = text.trim().split_once(char::is_whitespace) else { return false };
    KEYWORDS.iter().any(|keyword| first.eq_ignore_ascii_case(keyword))
}

/// Adds the advice to the failure for an unknown name, as in `quorate query DB 'SELECT …'`.
pub(super) fn explain(fail: Fail, database: &str, measurement: &str) -> Fail {
    match fail {
        Fail::Failed(_) if looks_like_statement(database) || looks_like_statement(measurement) => {
            fail.help(ADVICE)
        }
        other => other,
    }
}

/// Adds the advice to clap's error for a missing measurement, as in `quorate query 'SELECT …'`.
pub(crate) fn add_tip(mut error: Error, line: &[OsString]) -> Error {
    if error.kind() != ErrorKind::MissingRequiredArgument {
        return error;
    }

    // The error does not have the values of the arguments, so the line is parsed again.
    let Ok(matches) = CommandLine::command().ignore_errors(true).try_get_matches_from(line) else {
        return error;
    };
    let first = matches.subcommand_matches("query").and_then(|query| query.get_one("database"));
    if first.is_some_and(|text: &String| looks_like_statement(text)) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![ADVICE.into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use quorate_protocol::{
        id::{DatabaseId, PolicyId},
        map::{ClusterMap, Database, Measurement, Policy},
    };

    use super::*;
    use crate::{TopLevelCommand, query::plan};

    /// Plans a query in a database whose only measurement has the name `SELECT * FROM odd`.
    fn plan_query(measurement: &str) -> Result<(), Fail> {
        let policy = Policy {
            id: PolicyId(1),
            name: "p".to_owned(),
            duration: 0,
            group_duration: 1,
            replication: 1,
            groups: Vec::new(),
            deleted: Vec::new(),
        };
        let odd = Measurement { name: "SELECT * FROM odd".into(), fields: Vec::new() };
        let database = Database {
            id: DatabaseId(1),
            name: "db".to_owned(),
            default_policy: policy.id,
            policies: vec![policy.into()],
            measurements: vec![odd.into()],
        };
        let map = ClusterMap { databases: vec![database.into()], ..ClusterMap::default() };

        let cli = CommandLine::try_parse_from(["quorate", "query", "db", measurement]).unwrap();
        let TopLevelCommand::Query(args) = cli.command else { panic!("not a query") };
        plan(&map, &args, 0).map(drop)
    }

    #[test]
    fn a_statement_in_place_of_the_measurement_gets_the_command_that_runs_it() {
        let Err(Fail::Failed(text)) = plan_query("select * from cpu") else { panic!("no failure") };
        let text = text.to_string();
        assert!(text.ends_with("use 'quorate ql DB STATEMENT'"), "{text}");

        for name in ["cpu", "select", "selected hosts"] {
            let Err(Fail::Failed(text)) = plan_query(name) else { panic!("no failure") };
            let text = text.to_string();
            assert!(!text.contains("quorate ql"), "{text}");
        }
    }

    #[test]
    fn a_measurement_that_is_named_like_a_statement_is_read() {
        plan_query("SELECT * FROM odd").unwrap();
    }

    #[test]
    fn a_statement_as_the_only_argument_gets_a_tip() {
        let has_tip = |words: &[&str]| {
            let line: Vec<OsString> = ["quorate"].iter().chain(words).map(Into::into).collect();
            let error = CommandLine::try_parse_from(&line).unwrap_err();
            add_tip(error, &line).to_string().contains("'quorate ql DB STATEMENT'")
        };

        assert!(has_tip(&["query", "SELECT * FROM cpu"]));
        assert!(has_tip(&["query", "--json", "show databases"]));
        assert!(!has_tip(&["query", "metrics"]));
        assert!(!has_tip(&["query"]));
        assert!(!has_tip(&["drop-field", "SELECT * FROM cpu"]));
    }
}
