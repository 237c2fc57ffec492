//! Refuses a retention with which a continuous query would lose points before it reads them.
//!
//! Every change of a policy passes this check, whether it comes from a statement, the command or a
//! program. The client has no parser for InfluxQL, and needs none here: a stored query is printed
//! in one canonical form, which names the database and the policy of each source.
//!
//! Invariant: only a change that makes the results of a query partial is refused. A query whose
//! results are partial already hinders nothing.

use std::iter::from_fn;

use quorate_protocol::{boxed, change::Change, code::Code, map::ClusterMap};

use super::Admin;
use crate::error::Error;

/// The name that stands for the default policy in a query, if no policy has it.
const DEFAULT_ALIAS: &str = "autogen";

const SECOND_NS: u64 = 1_000_000_000;
const DAY_NS: u64 = 86_400 * SECOND_NS;

impl Admin<'_> {
    /// Checks that a change leaves each continuous query the points that it needs.
    /// [`Self::change_metadata`] does so itself, so call this only to learn of a refusal before a
    /// question or another change.
    ///
    /// # Errors
    /// [`Code::Invalid`] if a query would lose points before its last run has read them.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn check_retention(self, change: &Change) -> Result<(), Error> {
        let Some(new) = NewRetention::of(change) else { return Ok(()) };
        let known = self.definitions().await?;
        let map = self.core.topology.map();

        let mut queries = known.queries().filter_map(|query| QueryNeeds::read(&query.text));
        let Some(query) = queries.find(|query| new.cuts(query, &map)) else { return Ok(()) };

        let QueryNeeds { name, database, time: NeededTime { text: needed, .. }, .. } = query;
        let refusal = format!(
            "the continuous query {name} needs the points of policy {:?} for {needed}, so its \
             results would be partial. Keep them for at least {needed}, or first run DROP \
             CONTINUOUS QUERY {name} ON {database}",
            new.policy
        );
        Err(Error::refused(Code::Invalid, refusal))
    }
}

/// A change after which a query may read a policy with a shorter retention.
struct NewRetention<'a> {
    database: &'a str,
    policy: &'a str,
    /// The retention in ns that the policy gets if it is missing, and if it exists.
    if_missing: Option<u64>,
    if_present: Option<u64>,
    becomes_default: bool,
    creates_database: bool,
}

impl<'a> NewRetention<'a> {
    fn of(change: &'a Change) -> Option<Self> {
        let unchanged = |database, policy| Self {
            database,
            policy,
            if_missing: None,
            if_present: None,
            becomes_default: false,
            creates_database: false,
        };

        Some(match change {
            Change::CreateDatabase { name, policy } if policy.duration > 0 => Self {
                if_missing: Some(policy.duration),
                becomes_default: true,
                creates_database: true,
                ..unchanged(name.as_str(), policy.name.as_str())
            },
            Change::CreatePolicy { database, policy, default } if policy.duration > 0 => Self {
                if_missing: Some(policy.duration),
                becomes_default: *default,
                ..unchanged(database.as_str(), policy.name.as_str())
            },
            Change::AlterPolicy { database, name, change } => Self {
                if_present: Some(change.duration.filter(|duration| *duration > 0)?),
                ..unchanged(database.as_str(), name.as_str())
            },
            Change::SetDefaultPolicy { database, name } => {
                Self { becomes_default: true, ..unchanged(database.as_str(), name.as_str()) }
            }
            _ => return None,
        })
    }

    /// Whether the change makes a source of the query too short.
    fn cuts(&self, query: &QueryNeeds<'_>, map: &ClusterMap) -> bool {
        let database = map.database_named(self.database);
        // The cluster refuses a change that does not fit, or finds nothing to do.
        if database.is_some() == self.creates_database {
            return false;
        }

        let policy = |name| database.and_then(|database| database.policy_named(name));
        let retention = match policy(Some(self.policy)) {
            Some(present) => self.if_present.or(Some(present.duration)),
            None => self.if_missing,
        };
        let is_too_short = |retention: u64| (1..query.time.ns).contains(&retention);
        if !retention.is_some_and(is_too_short) {
            return false;
        }

        let is_default =
            self.becomes_default || policy(None).is_some_and(|default| default.name == self.policy);
        let mut sources = query.sources.iter().filter(|(database, _)| database == self.database);
        sources.any(|(_, read)| {
            let is_alias = read == DEFAULT_ALIAS && policy(Some(DEFAULT_ALIAS)).is_none();
            let before = policy((!is_alias).then_some(read.as_str()));
            (read == self.policy || (is_alias && is_default))
                && !before.is_some_and(|before| is_too_short(before.duration))
        })
    }
}

/// How long a continuous query needs its points: for a window, or until its next run if that is
/// longer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NeededTime {
    ns: u64,
    /// The same time as a duration of InfluxQL.
    text: String,
}

impl NeededTime {
    /// Reads a printed duration, which has one unit. Months count with their greatest length.
    fn read(text: &str) -> Option<Self> {
        let (count, unit) = text.split_at(text.find(|unit: char| !unit.is_ascii_digit())?);
        let count: u64 = count.parse().ok()?;
        let days =
            |days: u64| Some(Self { ns: days.checked_mul(DAY_NS)?, text: format!("{days}d") });

        let unit_ns = match unit {
            "ns" => 1,
            "u" | "µ" => 1_000,
            "ms" => 1_000_000,
            "s" => SECOND_NS,
            "m" => 60 * SECOND_NS,
            "h" => 3_600 * SECOND_NS,
            "d" => DAY_NS,
            "w" => 7 * DAY_NS,
            "mo" => return days((count / 12).checked_mul(366)?.checked_add(count % 12 * 31)?),
            "y" => return days(count.checked_mul(366)?),
            _ => return None,
        };
        Some(Self { ns: count.checked_mul(unit_ns)?, text: text.to_owned() })
    }
}

/// What a continuous query needs of the policies that it reads.
struct QueryNeeds<'a> {
    /// The names of the query and its database, quoted as a statement needs them.
    name: &'a str,
    database: &'a str,
    /// The database and the policy of each source.
    sources: Vec<(String, String)>,
    time: NeededTime,
}

impl<'a> QueryNeeds<'a> {
    /// Reads the stored text of a query. Its statement is the last line.
    fn read(text: &'a str) -> Option<Self> {
        let tokens: Vec<_> = tokens(text.rsplit('\n').next()?).collect();
        let ["CREATE", "CONTINUOUS", "QUERY", name, "ON", database, ..] = tokens[..] else {
            return None;
        };

        let mut sources = Vec::new();
        let mut time = None;
        let mut depth = 0;
        for (at, token) in tokens.iter().enumerate() {
            depth += i32::from(*token == "(") - i32::from(*token == ")");
            match tokens[at..] {
                ["INTO", ..] => {}
                [_, database, ".", policy, ".", ..] => {
                    sources.push((unquoted(database), unquoted(policy)));
                }
                // The windows of a subquery are within parentheses.
                ["EVERY", length, ..] | ["time", "(", length, ..] if depth == 0 => {
                    time = time.max(NeededTime::read(length));
                }
                _ => {}
            }
        }
        Some(Self { name, database, sources, time: time? })
    }
}

/// Splits a printed statement into words, quoted texts, regular expressions and single symbols.
fn tokens(mut rest: &str) -> impl Iterator<Item = &str> {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let mut follows_value = false;

    from_fn(move || {
        rest = rest.trim_start();
        let first = rest.chars().next()?;
        let is_quoted = matches!(first, '"' | '\'') || (first == '/' && !follows_value);
        let length = if is_quoted {
            let mut is_escaped = false;
            let closing = rest[1..].find(|character| {
                let closes = character == first && !is_escaped;
                // In a regular expression, a backslash does not escape another one.
                is_escaped = character == '\\' && (first == '/' || !is_escaped);
                closes
            });
            closing? + 2
        } else if is_word(first) {
            rest.find(|character| !is_word(character)).unwrap_or(rest.len())
        } else {
            first.len_utf8()
        };

        let token;
        (token, rest) = rest.split_at(length);
        follows_value =
            (is_quoted || is_word(first) || first == ')') && !matches!(token, "SELECT" | "BY");
        Some(token)
    })
}

/// Returns the name that a token stands for. A name of a database or policy has no line break.
fn unquoted(token: &str) -> String {
    let inner = token.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let mut characters = inner.unwrap_or(token).chars();
    from_fn(|| match characters.next()? {
        '\\' => characters.next(),
        other => Some(other),
    })
    .collect()
}
