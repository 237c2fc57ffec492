//! Prints statements and expressions.
//!
//! Invariant: the printed text parses to the same tree. The exception is a bound value that no
//! literal can express, such as a string with a carriage return. Names are quoted, and expressions
//! parenthesised, only where necessary.

use std::fmt::{self, Display, Formatter};

use quorate_client::admin::PolicyOptions;

use super::{
    additions::{CaseBranch, split_clauses},
    ast::{
        Action, Calendar, CalendarOffset, Cardinality, Cast, Delete, DeleteKind, Expr, Field, Fill,
        Input, Keys, Manage, Matcher, Measurement, Operator, Order, Page, Pattern, PolicyChange,
        Select, Show, Statement, Subject, Target,
    },
    duration::{clock, short},
    minutes::{is_in_minutes, may_mean_months},
    parser::{OPERATORS, PrecedenceLevel},
    token::Keyword,
};

impl Display for Statement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Select(select) => select.fmt(f),
            Self::Show(show) => show.fmt(f),
            Self::ShowDatabases => f.write_str("SHOW DATABASES"),
            Self::ShowPolicies { database } => {
                f.write_str("SHOW RETENTION POLICIES")?;
                clause(f, " ON ", database.as_deref().map(Name))
            }
            Self::ShowUsers => f.write_str("SHOW USERS"),
            Self::Manage(manage) => manage.fmt(f),
            Self::Delete(delete) => delete.fmt(f),
            Self::Unsupported(unsupported) => f.write_str(&unsupported.words),
        }
    }
}

/// Prints `words` followed by a comma-separated list, or nothing if the list is empty.
fn clause(
    f: &mut Formatter<'_>,
    words: &str,
    list: impl IntoIterator<Item: Display>,
) -> fmt::Result {
    let mut before = words;
    list.into_iter()
        .try_for_each(|item| write!(f, "{}{item}", std::mem::replace(&mut before, ", ")))
}

fn pages(f: &mut Formatter<'_>, rows: Page, series: Page) -> fmt::Result {
    let offset = |page: Page| Some(page.offset).filter(|offset| *offset > 0);
    clause(f, " LIMIT ", rows.limit)?;
    clause(f, " OFFSET ", offset(rows))?;
    clause(f, " SLIMIT ", series.limit)?;
    clause(f, " SOFFSET ", offset(series))
}

impl Display for Select {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        clause(f, "SELECT ", &self.fields)?;
        clause(f, " INTO ", &self.into)?;
        clause(f, " FROM ", &self.from)?;
        clause(f, " WHERE ", &self.condition)?;
        clause(f, " GROUP BY ", self.calendar)?;
        clause(f, if self.calendar.is_some() { ", " } else { " GROUP BY " }, &self.group_by)?;
        match self.fill {
            Fill::Null => Ok(()),
            Fill::None => f.write_str(" fill(none)"),
            Fill::Previous => match self.fill_lookback {
                Some(lookback) => write!(f, " fill(previous, {})", short(lookback)),
                None => f.write_str(" fill(previous)"),
            },
            Fill::Linear => f.write_str(" fill(linear)"),
            Fill::Integer(value) => write!(f, " fill({value})"),
            Fill::Float(value) => write!(f, " fill({})", Expr::Float(value)),
        }?;
        let direction = |order| if order == Order::Ascending { "ASC" } else { "DESC" };
        clause(f, " ORDER BY time ", self.order.map(direction))?;
        if let Some(ranking) = &self.ranking {
            f.write_str(" ORDER BY ")?;
            let begins_with_name =
                matches!(ranking.key, Expr::Name { .. }) || ranking.key.is_call_or_case();
            operand(f, &ranking.key, !begins_with_name)?;
            f.write_str(if ranking.descending { " DESC" } else { " ASC" })?;
        }
        pages(f, self.rows, self.series)?;
        self.zone.map_or(Ok(()), |zone| write!(f, " TZ('{}')", zone.name()))
    }
}

impl Display for Calendar {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.months {
            months @ 12.. if months.is_multiple_of(12) => write!(f, "time({}y", months / 12),
            months => write!(f, "time({months}mo"),
        }?;
        match self.offset {
            CalendarOffset::Duration(0) => f.write_str(")"),
            CalendarOffset::Duration(ns) => write!(f, ", {})", Expr::Duration(ns)),
            CalendarOffset::Months(months) => write!(f, ", {months}mo)"),
        }
    }
}

impl Display for Delete {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (words, before_names) = match self.kind {
            DeleteKind::Points => ("DELETE", " FROM "),
            DeleteKind::Series => ("DROP SERIES", " FROM "),
            DeleteKind::Measurement => ("DROP MEASUREMENT", " "),
        };
        f.write_str(words)?;
        clause(f, before_names, &self.from)?;
        clause(f, " WHERE ", &self.condition)
    }
}

impl Display for Field {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.expr.fmt(f)?;
        clause(f, " AS ", self.alias.as_deref().map(Name))
    }
}

impl Display for Input {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Measurement(measurement) => measurement.fmt(f),
            Self::Subquery(select) => write!(f, "({select})"),
        }
    }
}

/// Prints the database and the policy before the name of a measurement.
fn place(f: &mut Formatter<'_>, database: Option<&str>, policy: Option<&str>) -> fmt::Result {
    match (database.map(Name), policy.map(Name)) {
        (Some(database), Some(policy)) => write!(f, "{database}.{policy}."),
        (Some(database), None) => write!(f, "{database}.."),
        (None, Some(policy)) => write!(f, "{policy}."),
        (None, None) => Ok(()),
    }
}

impl Display for Measurement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        place(f, self.database.as_deref(), self.policy.as_deref())?;
        self.name.fmt(f)
    }
}

impl Display for Target {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        place(f, self.database.as_deref(), self.policy.as_deref())?;
        match &self.measurement {
            Some(name) => Name(name).fmt(f),
            None => f.write_str(":MEASUREMENT"),
        }
    }
}

impl Display for Matcher {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => Name(name).fmt(f),
            Self::Regex(pattern) => pattern.fmt(f),
        }
    }
}

impl Display for Pattern {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "/{}/", self.text().replace('/', r"\/"))
    }
}

impl Display for Expr {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name { name, cast } => {
                Name(name).fmt(f)?;
                clause(f, "::", cast)
            }
            Self::Wildcard(cast) => {
                f.write_str("*")?;
                clause(f, "::", cast)
            }
            Self::Regex(pattern) => pattern.fmt(f),
            Self::Integer(value) => write!(f, "{value}"),
            Self::Unsigned(value) => write!(f, "{value}"),
            Self::Float(value) if value.fract() == 0.0 => write!(f, "{value}.0"),
            Self::Float(value) => write!(f, "{value}"),
            Self::Text(text) => quoted(f, text, '\''),
            Self::Boolean(value) => write!(f, "{value}"),
            Self::Duration(ns) => {
                let length = short(std::time::Duration::from_nanos(ns.unsigned_abs()));
                write!(f, "{}{length}", if *ns < 0 { "-" } else { "" })
            }
            Self::Case(branches) => case(f, branches),
            Self::Clauses(clauses) => clauses.fmt(f),
            Self::Call { name, arguments } => {
                let (arguments, clauses) = split_clauses(arguments);
                if name == "distinct" { f.write_str(name) } else { Name(name).fmt(f) }?;
                f.write_str("(")?;
                clause(f, "", arguments)?;
                clause(f, "", clauses)?;
                f.write_str(")")
            }
            Self::Binary { op, left, right } => {
                // Operators of the same level are left-associative.
                operand(f, left, level(left) < op.level())?;
                write!(f, " {op} ")?;
                operand(f, right, level(right) <= op.level())
            }
            Self::And(list) => chain(f, list, " AND ", PrecedenceLevel::And),
            Self::Or(list) => chain(f, list, " OR ", PrecedenceLevel::Or),
        }
    }
}

fn case(f: &mut Formatter<'_>, branches: &[CaseBranch]) -> fmt::Result {
    // A field named `case` needs parentheses, because together with the next `WHEN` it would begin
    // another `CASE`.
    let is_ambiguous =
        |expr: &Expr| matches!(expr, Expr::Name { name, .. } if name.eq_ignore_ascii_case("case"));

    f.write_str("CASE")?;
    for CaseBranch { condition, value } in branches {
        match condition {
            Some(condition) => {
                write!(f, " WHEN {condition} THEN ")?;
                operand(f, value, value.find(&is_ambiguous).is_some())?;
            }
            None => write!(f, " ELSE {value}")?,
        }
    }
    f.write_str(" END")
}

fn level(expr: &Expr) -> PrecedenceLevel {
    match expr {
        Expr::Or(_) => PrecedenceLevel::Or,
        Expr::And(_) => PrecedenceLevel::And,
        Expr::Binary { op, .. } => op.level(),
        _ => PrecedenceLevel::Operand,
    }
}

fn operand(f: &mut Formatter<'_>, expr: &Expr, parentheses: bool) -> fmt::Result {
    if parentheses { write!(f, "({expr})") } else { expr.fmt(f) }
}

fn chain(f: &mut Formatter<'_>, list: &[Expr], word: &str, own: PrecedenceLevel) -> fmt::Result {
    list.iter().enumerate().try_for_each(|(at, expr)| {
        f.write_str(if at > 0 { word } else { "" })?;
        operand(f, expr, level(expr) <= own)
    })
}

impl Display for Operator {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let symbol = OPERATORS.iter().find(|(_, op)| op == self);
        symbol.map_or(Ok(()), |(symbol, _)| f.write_str(symbol.text()))
    }
}

impl Display for Cast {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Float => "float",
            Self::Integer => "integer",
            Self::Unsigned => "unsigned",
            Self::String => "string",
            Self::Boolean => "boolean",
            Self::Field => "field",
            Self::Tag => "tag",
        })
    }
}

impl Show {
    /// The first words of the statement, by which messages name it.
    pub(crate) fn words(&self) -> String {
        let (listed, counted) = match self.subject {
            Subject::Measurements => ("MEASUREMENTS", "MEASUREMENT"),
            Subject::FieldKeys => ("FIELD KEYS", "FIELD KEY"),
            Subject::TagKeys => ("TAG KEYS", "TAG KEY"),
            Subject::TagValues(_) => ("TAG VALUES", "TAG VALUES"),
            Subject::Series => ("SERIES", "SERIES"),
        };
        match self.cardinality {
            None => format!("SHOW {listed}"),
            Some(Cardinality::Estimated) => format!("SHOW {counted} CARDINALITY"),
            Some(Cardinality::Exact) => format!("SHOW {counted} EXACT CARDINALITY"),
        }
    }
}

impl Display for Show {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words())?;
        clause(f, " ON ", self.database.as_deref().map(Name))?;
        self.write_clauses(f)
    }
}

impl Show {
    /// Writes the clauses after `ON`.
    pub(super) fn write_clauses(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match (&self.subject, self.cardinality, self.from.as_slice()) {
            (Subject::Measurements, None, [only]) => {
                write!(f, " WITH MEASUREMENT {} {only}", comparison(&only.name, true))
            }
            _ => clause(f, " FROM ", &self.from),
        }?;
        if let Subject::TagValues(keys) = &self.subject {
            write!(f, " WITH KEY {keys}")?;
        }
        clause(f, " WHERE ", &self.condition)?;
        clause(f, " GROUP BY ", &self.group_by)?;
        pages(f, self.rows, self.series)
    }
}

impl Display for Keys {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Except(key) => write!(f, "{} {key}", comparison(key, false)),
            Self::Among(keys) => match keys.as_slice() {
                [key] => write!(f, "{} {key}", comparison(key, true)),
                _ => clause(f, "IN (", keys).and_then(|()| f.write_str(")")),
            },
        }
    }
}

const fn comparison(matcher: &Matcher, wanted: bool) -> Operator {
    match (matcher, wanted) {
        (Matcher::Name(_), true) => Operator::Equal,
        (Matcher::Name(_), false) => Operator::NotEqual,
        (Matcher::Regex(_), true) => Operator::Matches,
        (Matcher::Regex(_), false) => Operator::MatchesNot,
    }
}

impl Display for Manage {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let database = Name(&self.database);
        let mut change = |verb: &str, policy: &PolicyChange| {
            write!(f, "{verb} RETENTION POLICY {} ON {database}", Name(&policy.name))?;
            settings(f, &policy.options, short)?;
            f.write_str(if policy.default { " DEFAULT" } else { "" })
        };
        match &self.action {
            Action::CreatePolicy(policy) => change("CREATE", policy),
            Action::AlterPolicy(policy) => change("ALTER", policy),
            Action::DropPolicy(policy) => {
                write!(f, "DROP RETENTION POLICY {} ON {database}", Name(policy))
            }
            Action::CreateDatabase { policy, options } => {
                let plain = policy.is_none() && *options == PolicyOptions::default();
                write!(f, "CREATE DATABASE {database}{}", if plain { "" } else { " WITH" })?;
                settings(f, options, clock)?;
                clause(f, " NAME ", policy.as_deref().map(Name))
            }
            Action::DropDatabase => write!(f, "DROP DATABASE {database}"),
        }
    }
}

fn settings(
    f: &mut Formatter<'_>,
    options: &PolicyOptions,
    duration: fn(std::time::Duration) -> String,
) -> fmt::Result {
    // The parser refuses a short retention in minutes.
    let retention = options.retention.map(|retention| match duration(retention) {
        text if is_in_minutes(&text) && may_mean_months(retention) => {
            format!("{}s", retention.as_secs())
        }
        text => text,
    });

    clause(f, " DURATION ", retention)?;
    clause(f, " REPLICATION ", options.replication)?;
    clause(f, " SHARD DURATION ", options.shard_duration.map(duration))
}

/// Prints a name as a statement has it: in quotes if it needs them.
#[derive(Clone, Copy, Debug)]
pub struct Name<'a>(pub &'a str);

impl Display for Name<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let first = self
            .0
            .starts_with(|character: char| character.is_ascii_alphabetic() || character == '_');
        let bare = first
            && self
                .0
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || character == '_');
        if bare && Keyword::find(self.0).is_none() {
            f.write_str(self.0)
        } else {
            quoted(f, self.0, '"')
        }
    }
}

pub(super) fn quoted(f: &mut Formatter<'_>, text: &str, quote: char) -> fmt::Result {
    let text = text.replace('\\', r"\\").replace('\n', r"\n");
    write!(f, "{quote}{}{quote}", text.replace(quote, &format!("\\{quote}")))
}
