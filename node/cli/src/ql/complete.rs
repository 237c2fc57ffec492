//! Completes keywords and names at the prompt of `quorate ql`.
//!
//! Invariant: the names come from the client's map, so a completion never waits for the cluster.

use std::collections::BTreeSet;

use quorate_client::{Client, admin::ClusterMap};
use quorate_influxql::{Name, keywords};
use rustyline::{
    Context, Helper, completion::Completer, highlight::Highlighter, hint::Hinter,
    validate::Validator,
};

pub(super) struct PromptCompleter {
    pub(super) client: Client,
    /// The database whose policies, measurements and fields are offered.
    pub(super) database: Option<String>,
}

impl Completer for PromptCompleter {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        at: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(candidates(&line[..at], &names(&self.client.map(), self.database.as_deref())))
    }
}

impl Hinter for PromptCompleter {
    type Hint = String;
}

impl Highlighter for PromptCompleter {}
impl Validator for PromptCompleter {}
impl Helper for PromptCompleter {}

fn names(map: &ClusterMap, database: Option<&str>) -> BTreeSet<String> {
    let mut names: BTreeSet<_> =
        map.databases.iter().map(|database| database.name.clone()).collect();
    if let Some(database) = database.and_then(|name| map.database_named(name)) {
        names.extend(database.policies.iter().map(|policy| policy.name.clone()));
        let keys =
            database.schema().fields().flat_map(|(measurement, field)| [measurement, &field.name]);
        names.extend(keys.filter_map(|name| String::from_utf8(name.to_vec()).ok()));
    }
    // The editor prints a candidate as it is.
    names.retain(|name| name.chars().all(quorate_protocol::name::is_printable));
    names
}

/// Where the last word of a text begins, and what it may become.
fn candidates(text: &str, names: &BTreeSet<String>) -> (usize, Vec<String>) {
    let open_quote = text.rfind('"').filter(|_| text.matches('"').count() % 2 == 1);
    let start = open_quote
        .unwrap_or_else(|| text.trim_end_matches(|c: char| c.is_alphanumeric() || c == '_').len());
    let word = text[start..].trim_start_matches('"');
    let mut found: Vec<_> = names
        .iter()
        .filter(|name| name.starts_with(word))
        .map(|name| Name(name).to_string())
        .collect();
    if open_quote.is_none() && !word.is_empty() {
        let capitals = word.to_ascii_uppercase();
        let in_case = |keyword: &str| {
            if word == capitals { keyword.to_owned() } else { keyword.to_ascii_lowercase() }
        };
        found.extend(keywords().filter(|keyword| keyword.starts_with(&capitals)).map(in_case));
    }
    (start, found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keywords_keep_their_case_and_names_get_their_quotes() {
        let names = ["cpu", "my room", "sensor"].map(str::to_owned).into();
        for (text, start, expected) in [
            ("SEL", 0, &["SELECT"][..]),
            ("select mean(c) fr", 15, &["from"]),
            ("SELECT * FROM p.cp", 16, &["cpu"]),
            ("SELECT * FROM \"my r", 14, &["\"my room\""]),
            ("ä my", 3, &["\"my room\""]),
        ] {
            let (at, found) = candidates(text, &names);
            assert_eq!(
                (at, found.iter().map(String::as_str).collect::<Vec<_>>()),
                (start, expected.to_vec()),
                "{text}"
            );
        }
    }
}
