//! The abstract syntax tree of InfluxQL: the statements and expressions that the parser builds.
//!
//! Invariants: a tree from the parser has expressions of at most [`MAX_HEIGHT`] levels and at most
//! [`MAX_SUBQUERIES`] levels of subqueries, so every pass over it may recurse. A chain of `AND` or
//! `OR` is one level, however long it is. Parentheses leave no node. The parser checks the grammar
//! only; what a statement means is checked when it runs.

use std::time::Duration;

use quorate_client::admin::PolicyOptions;

pub use super::additions::{CallClauses, CallFill, CallOffset, CaseBranch};
pub(crate) use super::pattern::Pattern;
use crate::zone::Tz;

/// The maximum height of an expression's tree.
pub const MAX_HEIGHT: usize = 128;

/// The maximum nesting depth of subqueries.
pub const MAX_SUBQUERIES: usize = 16;

/// One statement of a query. It prints as text that parses to the same statement.
#[derive(Clone, Debug, PartialEq)]
pub enum Statement {
    /// `SELECT`.
    Select(Box<Select>),
    /// A `SHOW` that lists or counts what a database contains.
    Show(Box<Show>),
    /// `SHOW DATABASES`.
    ShowDatabases,
    /// `SHOW RETENTION POLICIES`.
    ShowPolicies {
        /// The database after `ON`.
        database: Option<String>,
    },
    /// `SHOW USERS`, as [`parse`](crate::parse) returns it. It lists no users; a
    /// [`Command`](crate::Command) gives the real list.
    ShowUsers,
    /// A statement that creates, alters or drops a database or a retention policy.
    Manage(Manage),
    /// `DELETE`, `DROP SERIES` or `DROP MEASUREMENT`.
    Delete(Delete),
    /// A statement that Quorate does not have, or has only as a [`Command`](crate::Command).
    /// Running it is an error.
    Unsupported(Unsupported),
}

/// A `SELECT` statement or a subquery.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Select {
    /// What is selected. There is at least one field.
    pub fields: Vec<Field>,
    /// Where `INTO` writes the result.
    pub into: Option<Target>,
    /// What follows `FROM`. There is at least one input.
    pub from: Vec<Input>,
    /// What follows `WHERE`.
    pub condition: Option<Expr>,
    /// The dimensions of `GROUP BY`, unchecked. The valid ones are the call `time(..)`, names,
    /// wildcards and regular expressions.
    pub group_by: Vec<Expr>,
    /// The windows of `GROUP BY time(1mo)` or `time(1y)`. That call is then not in `group_by`.
    pub calendar: Option<Calendar>,
    /// The argument of `fill()`, which gives the value of windows without points.
    pub fill: Fill,
    /// How far `fill(previous, 30d)` looks before the range. It counts only with
    /// [`Fill::Previous`].
    pub fill_lookback: Option<Duration>,
    /// The direction of `ORDER BY time`, if the statement gives one.
    pub order: Option<Order>,
    /// `ORDER BY` a value, which orders whole series. The statement then has no `order`.
    pub ranking: Option<Box<Ranking>>,
    /// `LIMIT` and `OFFSET`, which count the rows of each series.
    pub rows: Page,
    /// `SLIMIT` and `SOFFSET`, which count series.
    pub series: Page,
    /// The zone of `tz()`.
    pub zone: Option<Tz>,
    /// Whether the statement is a run of a continuous query, which has its own rule for empty
    /// windows. This is no part of the statement's text.
    #[doc(hidden)]
    pub is_continuous: bool,
}

impl Select {
    /// Returns how far `fill(previous)` looks before the range, in ns, if it does.
    pub(crate) fn fill_reach(&self) -> Option<i64> {
        let lookback = self.fill_lookback.filter(|_| self.fill == Fill::Previous)?;
        Some(i64::try_from(lookback.as_nanos()).unwrap_or(i64::MAX))
    }
}

/// The order of the series of an answer, by one of their values.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Ranking {
    /// The key of `ORDER BY`, unchecked. A valid key is a column, a function of a column, or a
    /// selected expression.
    pub key: Expr,
    /// Whether the series with the greatest value comes first.
    pub descending: bool,
}

/// Windows of calendar months, which count from January 1970 on the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Calendar {
    /// The months of one window, from 1 to 1,200. A year has 12.
    pub months: u32,
    /// How much later than midnight on the first of their month the windows begin.
    pub offset: CalendarOffset,
}

/// The second argument of `time(1mo, ..)`. It may be negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CalendarOffset {
    /// A number of months.
    Months(i32),
    /// A number of nanoseconds on the local clock, which must be less than 28 days.
    Duration(i64),
}

/// One entry of the select list.
#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    /// The expression to compute. It contains a comparison, `AND` or `OR` only in `CASE` or in the
    /// `WHERE` of a call.
    pub expr: Expr,
    /// The name after `AS`.
    pub alias: Option<String>,
}

/// One entry of the `FROM` clause.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// Stored points.
    Measurement(Measurement),
    /// The result of another `SELECT`, which has no `INTO`.
    Subquery(Box<Select>),
}

/// Stored points, written as `database.policy.measurement`.
#[derive(Clone, Debug, PartialEq)]
pub struct Measurement {
    /// The database, unless it is that of the request. It is never empty.
    pub database: Option<String>,
    /// The retention policy, unless it is that of the request or the default. It is never empty.
    pub policy: Option<String>,
    /// The measurement, or all that match.
    pub name: Matcher,
}

/// A name, or a regular expression for names.
#[derive(Clone, Debug, PartialEq)]
pub enum Matcher {
    /// Exactly this name.
    Name(String),
    /// Every name in which this expression finds a match.
    Regex(Pattern),
}

impl Matcher {
    /// Whether this name matches.
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Name(wanted) => wanted == name,
            Self::Regex(pattern) => pattern.is_match(name),
        }
    }
}

/// Where `INTO` writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The database, unless it is that of the request. It is never empty.
    pub database: Option<String>,
    /// The retention policy, unless it is that of the request or the default. It is never empty.
    pub policy: Option<String>,
    /// The measurement. `None` is `:MEASUREMENT`, the measurement that each row came from.
    pub measurement: Option<String>,
}

/// The argument of `fill()`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Fill {
    /// An empty window has null.
    #[default]
    Null,
    /// An empty window has no row.
    None,
    /// An empty window repeats the value before it.
    Previous,
    /// An empty window lies on the line between its neighbours.
    Linear,
    /// An empty window has this integer.
    Integer(i64),
    /// An empty window has this float.
    Float(f64),
}

/// The direction of time in a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// Oldest first.
    Ascending,
    /// Newest first.
    Descending,
}

/// A range of a list, given by a limit and an offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The most entries to keep. It is never 0, because `LIMIT 0` means no limit.
    pub limit: Option<usize>,
    /// How many entries to skip first.
    pub offset: usize,
}

impl Page {
    /// The entries of a list that lie on this page.
    pub fn of<I: IntoIterator>(self, list: I) -> impl Iterator<Item = I::Item> {
        list.into_iter().skip(self.offset).take(self.limit.unwrap_or(usize::MAX))
    }
}

/// An expression. As in InfluxDB, `-x` is read as `-1 * x`, and `DISTINCT x` as `distinct(x)`.
#[derive(Clone, Debug, PartialEq)]
pub enum Expr {
    /// A field, a tag, or `time`.
    Name {
        /// The name, without quotes.
        name: String,
        /// The type after `::`.
        cast: Option<Cast>,
    },
    /// `*`, or with [`Cast::Field`] or [`Cast::Tag`] only those.
    Wildcard(Option<Cast>),
    /// A regular expression: a whole field, dimension or argument, or the right side of `=~` or
    /// `!~`.
    Regex(Pattern),
    /// An integer.
    Integer(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    /// A finite number with a decimal point.
    Float(f64),
    /// A text in single quotes. Compared with `time`, it is a date.
    Text(String),
    /// `true` or `false`.
    Boolean(bool),
    /// A duration in nanoseconds, which may be negative.
    Duration(i64),
    /// A call of a function, also of `now()` and `time()`.
    Call {
        /// The name of the function, in lower case.
        name: String,
        /// Its arguments.
        arguments: Vec<Self>,
    },
    /// The clauses of a call, such as its own `WHERE`. They are its last argument.
    Clauses(Box<CallClauses>),
    /// `CASE WHEN … THEN … ELSE … END`.
    Case(Vec<CaseBranch>),
    /// Arithmetic or a comparison.
    Binary {
        /// The operator.
        op: Operator,
        /// Its left side.
        left: Box<Self>,
        /// Its right side.
        right: Box<Self>,
    },
    /// Two or more conditions joined by `AND`.
    And(Vec<Self>),
    /// Two or more conditions joined by `OR`.
    Or(Vec<Self>),
}

impl Expr {
    /// Joins two expressions with an operator.
    pub fn binary(op: Operator, left: Self, right: Self) -> Self {
        Self::Binary { op, left: Box::new(left), right: Box::new(right) }
    }

    /// The expressions directly inside this one, from left to right.
    pub fn children(&self) -> impl Iterator<Item = &Self> {
        let (sides, list): (_, &[Self]) = match self {
            Self::Binary { left, right, .. } => (Some([&**left, &**right]), &[]),
            Self::Call { arguments: list, .. } | Self::And(list) | Self::Or(list) => (None, list),
            Self::Clauses(clauses) => (None, clauses.condition.as_slice()),
            _ => (None, &[]),
        };
        let branches = if let Self::Case(branches) = self { &branches[..] } else { &[] };
        let in_branches =
            branches.iter().flat_map(|branch| branch.condition.iter().chain([&branch.value]));
        sides.into_iter().flatten().chain(list).chain(in_branches)
    }

    /// The first expression that passes a test: this one, or one at any depth inside it.
    pub fn find(&self, test: &impl Fn(&Self) -> bool) -> Option<&Self> {
        if test(self) { Some(self) } else { self.children().find_map(|child| child.find(test)) }
    }
}

/// The type after `::`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cast {
    /// `::float`.
    Float,
    /// `::integer`.
    Integer,
    /// `::unsigned`.
    Unsigned,
    /// `::string`.
    String,
    /// `::boolean`.
    Boolean,
    /// `::field`: a field of any type.
    Field,
    /// `::tag`.
    Tag,
}

/// An operator between two values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operator {
    /// `+`.
    Add,
    /// `-`.
    Subtract,
    /// `*`.
    Multiply,
    /// `/`.
    Divide,
    /// `%`.
    Modulo,
    /// `&`.
    BitAnd,
    /// `|`.
    BitOr,
    /// `^`.
    BitXor,
    /// `=`.
    Equal,
    /// `!=` or `<>`.
    NotEqual,
    /// `<`.
    Less,
    /// `<=`.
    AtMost,
    /// `>`.
    Greater,
    /// `>=`.
    AtLeast,
    /// `=~`. Its right side is always [`Expr::Regex`].
    Matches,
    /// `!~`. Its right side is always [`Expr::Regex`].
    MatchesNot,
}

impl Operator {
    /// Whether the operator compares its sides, and does not compute with them.
    pub(crate) const fn compares(self) -> bool {
        use Operator::*;
        matches!(self, Equal | NotEqual | Less | AtMost | Greater | AtLeast | Matches | MatchesNot)
    }
}

/// A `SHOW` statement that lists or counts what a database contains.
#[derive(Clone, Debug, PartialEq)]
pub struct Show {
    /// What is listed or counted.
    pub subject: Subject,
    /// How it is counted, if the statement says `CARDINALITY`.
    pub cardinality: Option<Cardinality>,
    /// The database after `ON`.
    pub database: Option<String>,
    /// What follows `FROM` or `WITH MEASUREMENT`. An empty list means all measurements.
    pub from: Vec<Measurement>,
    /// What follows `WHERE`.
    pub condition: Option<Expr>,
    /// What follows `GROUP BY`, which only cardinalities have.
    pub group_by: Vec<Expr>,
    /// `LIMIT` and `OFFSET`.
    pub rows: Page,
    /// `SLIMIT` and `SOFFSET`, which only `SHOW TAG KEYS` has.
    pub series: Page,
}

/// What a `SHOW` statement lists or counts.
#[derive(Clone, Debug, PartialEq)]
pub enum Subject {
    /// The names of measurements.
    Measurements,
    /// The names and types of fields.
    FieldKeys,
    /// The keys of tags.
    TagKeys,
    /// The values of the tags with these keys.
    TagValues(Keys),
    /// The keys of series.
    Series,
}

/// The tag keys after `WITH KEY`.
#[derive(Clone, Debug, PartialEq)]
pub enum Keys {
    /// `= key`, `=~ /regex/` or `IN (key, ..)`: the keys that match any of these. If there are
    /// several matchers, all of them are names.
    Among(Vec<Matcher>),
    /// `!= key` or `!~ /regex/`: all others.
    Except(Matcher),
}

impl Keys {
    /// Whether this key is selected.
    pub fn matches(&self, key: &str) -> bool {
        match self {
            Self::Among(wanted) => wanted.iter().any(|matcher| matcher.matches(key)),
            Self::Except(unwanted) => !unwanted.matches(key),
        }
    }
}

/// How a cardinality is asked for. Quorate always counts exactly, but the two answers have
/// different shapes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cardinality {
    /// `CARDINALITY`.
    Estimated,
    /// `EXACT CARDINALITY`.
    Exact,
}

/// A statement that changes a database or a retention policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manage {
    /// The database.
    pub database: String,
    /// What happens to it.
    pub action: Action,
}

/// What a [`Manage`] statement does to its database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// `CREATE DATABASE`.
    CreateDatabase {
        /// The name of its default policy, if the statement gives one.
        policy: Option<String>,
        /// The settings of that policy.
        options: PolicyOptions,
    },
    /// `DROP DATABASE`.
    DropDatabase,
    /// `CREATE RETENTION POLICY`.
    CreatePolicy(PolicyChange),
    /// `ALTER RETENTION POLICY`.
    AlterPolicy(PolicyChange),
    /// `DROP RETENTION POLICY`, with the name of the policy.
    DropPolicy(String),
}

/// A retention policy and the settings that a statement gives it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyChange {
    /// The name of the policy.
    pub name: String,
    /// Its settings.
    pub options: PolicyOptions,
    /// Whether it becomes the default policy.
    pub default: bool,
}

/// A statement that deletes points, in all policies of the request's database.
#[derive(Clone, Debug, PartialEq)]
pub struct Delete {
    /// Which statement it is.
    pub kind: DeleteKind,
    /// The measurements. An empty list means all of them, and the statement then has a condition.
    pub from: Vec<Matcher>,
    /// What follows `WHERE`.
    pub condition: Option<Expr>,
}

/// The first words of a [`Delete`] statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeleteKind {
    /// `DELETE`, which selects points by tags and time.
    Points,
    /// `DROP SERIES`, which selects them by tags alone.
    Series,
    /// `DROP MEASUREMENT`, which has one name and no condition.
    Measurement,
}

/// A statement that Quorate does not execute. Only its first words are kept, because a password may
/// follow them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    /// The first words, such as `CREATE USER`.
    pub words: String,
    /// What to do instead.
    pub advice: &'static str,
}
