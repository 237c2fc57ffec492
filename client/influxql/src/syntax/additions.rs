//! Represents Quorate's additions to InfluxQL expressions in the syntax tree: `CASE`, and the
//! clauses `FROM`, `WHERE`, `OFFSET`, `IGNORING` and `fill()` inside a call, as in
//! `last(eur FROM price)`. It also recognises the added functions `coalesce` and `date_part`.
//!
//! [`Expr`] is a released enum and cannot get new variants, so the new syntax is stored as calls
//! with names in upper case. The arguments of `CASE` alternate between conditions and values, with
//! an optional last value for `ELSE`. The clauses of a call are its last arguments.
//!
//! Invariant: the parser converts the name of every function to lower case, so no ordinary call can
//! be mistaken for one of these.

use std::fmt::{self, Display, Formatter};

use super::{
    Name,
    ast::{Expr, Input, Select},
};

pub(crate) const CASE: &str = "CASE";
pub(crate) const COALESCE: &str = "coalesce";
pub(crate) const DATE_PART: &str = "date_part";

/// The advice for SQL's `NOT`, which InfluxQL lacks.
pub(crate) const INSTEAD_OF_NOT: &str =
    "instead of NOT, write the opposite comparison, as in v <= 1, host != 'a' or host !~ /^a/";

const FROM: &str = "FROM";
const WHERE: &str = "WHERE";
const OFFSET: &str = "OFFSET";
pub(super) const IGNORING: &str = "IGNORING";
pub(super) const FILL: &str = "FILL";

/// How much earlier a call reads. A negative offset reads later points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallOffset {
    Nanoseconds(i64),
    Months(i64),
}

/// The `fill(previous)` of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallFill {
    /// How far it looks before the range, in ns.
    pub(crate) reach: Option<i64>,
}

/// The clauses by which a call chooses its own rows.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct CallClauses<'a> {
    pub(crate) measurement: Option<&'a str>,
    pub(crate) condition: Option<&'a Expr>,
    pub(crate) offset: Option<CallOffset>,
    /// The tags after `IGNORING`, as texts.
    ignored: &'a [Expr],
    pub(crate) fill: Option<CallFill>,
}

/// The clauses of a call while the parser collects them.
#[derive(Default)]
pub(super) struct ParsedClauses {
    pub(super) measurement: Option<String>,
    pub(super) condition: Option<Expr>,
    pub(super) offset: Option<CallOffset>,
    pub(super) ignored: Option<Vec<String>>,
    pub(super) fill: Option<CallFill>,
}

impl ParsedClauses {
    /// The arguments that stand for these clauses.
    pub(super) fn into_arguments(self) -> impl Iterator<Item = Expr> {
        let offset = self.offset.map(|offset| match offset {
            CallOffset::Nanoseconds(ns) => Expr::Duration(ns),
            CallOffset::Months(months) => Expr::Integer(months),
        });

        let all = [
            (FROM, self.measurement.map(|name| vec![Expr::Text(name)])),
            (WHERE, self.condition.map(|condition| vec![condition])),
            (OFFSET, offset.map(|offset| vec![offset])),
            (IGNORING, self.ignored.map(|tags| tags.into_iter().map(Expr::Text).collect())),
            (FILL, self.fill.map(|fill| fill.reach.into_iter().map(Expr::Duration).collect())),
        ];
        all.into_iter().filter_map(|(name, arguments)| {
            Some(Expr::Call { name: name.to_owned(), arguments: arguments? })
        })
    }
}

impl<'a> CallClauses<'a> {
    /// Divides the arguments of a call into the real ones and the clauses.
    pub(crate) fn split(mut arguments: &'a [Expr]) -> (&'a [Expr], Self) {
        let mut clauses = Self::default();
        while let [before @ .., Expr::Call { name, arguments: inner }] = arguments {
            match (name.as_str(), &inner[..]) {
                (FROM, [Expr::Text(measurement)]) => clauses.measurement = Some(measurement),
                (WHERE, [condition]) => clauses.condition = Some(condition),
                (OFFSET, [Expr::Duration(ns)]) => {
                    clauses.offset = Some(CallOffset::Nanoseconds(*ns))
                }
                (OFFSET, [Expr::Integer(months)]) => {
                    clauses.offset = Some(CallOffset::Months(*months))
                }
                (IGNORING, tags) => clauses.ignored = tags,
                (FILL, []) => clauses.fill = Some(CallFill { reach: None }),
                (FILL, [Expr::Duration(ns)]) => clauses.fill = Some(CallFill { reach: Some(*ns) }),
                _ => break,
            }
            arguments = before;
        }
        (arguments, clauses)
    }

    /// The clauses of an expression, if it is a call that has some.
    pub(crate) fn of(expr: &'a Expr) -> Option<Self> {
        let Expr::Call { arguments, .. } = expr else { return None };
        let (plain, clauses) = Self::split(arguments);
        (plain.len() < arguments.len()).then_some(clauses)
    }

    /// The tags after `IGNORING`.
    pub(crate) fn ignored_tags(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        self.ignored.iter().filter_map(|tag| match tag {
            Expr::Text(name) => Some(name.as_str()),
            _ => None,
        })
    }
}

/// Prints each clause with a space before it.
impl Display for CallClauses<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(measurement) = self.measurement {
            write!(f, " FROM {}", Name(measurement))?;
        }
        if let Some(condition) = self.condition {
            write!(f, " WHERE {condition}")?;
        }
        match self.offset {
            Some(CallOffset::Nanoseconds(ns)) => write!(f, " OFFSET {}", Expr::Duration(ns))?,
            Some(CallOffset::Months(months)) => write!(f, " OFFSET {months}mo")?,
            None => {}
        }
        for (position, tag) in self.ignored_tags().enumerate() {
            let before = if position == 0 { " IGNORING " } else { ", " };
            write!(f, "{before}{}", Name(tag))?;
        }
        match self.fill.map(|fill| fill.reach) {
            Some(Some(ns)) => write!(f, " fill(previous, {})", Expr::Duration(ns)),
            Some(None) => f.write_str(" fill(previous)"),
            None => Ok(()),
        }
    }
}

/// Whether a call with this name is a clause of the call around it.
pub(crate) fn is_clause(name: &str) -> bool {
    matches!(name, FROM | WHERE | OFFSET | IGNORING | FILL)
}

/// Whether a call with this name chooses one of several values.
pub(crate) fn is_choice(name: &str) -> bool {
    matches!(name, CASE | COALESCE)
}

impl Expr {
    pub(crate) fn is_date_part(&self) -> bool {
        matches!(self, Self::Call { name, .. } if name == DATE_PART)
    }

    /// Whether this expression itself, and not only a subexpression, is one of the additions.
    pub(crate) fn is_addition(&self) -> bool {
        matches!(self, Self::Call { name, .. } if is_choice(name) || name == DATE_PART)
            || CallClauses::of(self).is_some()
    }

    /// Like [`Self::find`], but does not look into `date_part()`, whose `time` is neither a column
    /// nor a bound.
    pub(crate) fn find_outside_dates(&self, test: &impl Fn(&Self) -> bool) -> Option<&Self> {
        match self {
            _ if self.is_date_part() => None,
            _ if test(self) => Some(self),
            _ => self.children().find_map(|child| child.find_outside_dates(test)),
        }
    }

    /// Like [`Self::find`], but does not look into the conditions of `CASE` or into the clauses of
    /// calls.
    pub(crate) fn find_in_values(&self, test: &impl Fn(&Self) -> bool) -> Option<&Self> {
        match self {
            _ if test(self) => Some(self),
            Self::Call { name, .. } if is_clause(name) => None,
            Self::Call { name, arguments } if name == CASE => {
                let mut values = arguments.chunks(2).filter_map(<[Self]>::last);
                values.find_map(|value| value.find_in_values(test))
            }
            _ => self.children().find_map(|child| child.find_in_values(test)),
        }
    }
}

impl Select {
    /// Whether the statement or one of its subqueries has any form that InfluxDB lacks. Only such a
    /// statement may depart from InfluxDB's rules.
    pub(crate) fn has_addition(&self) -> bool {
        let mut exprs = self.fields.iter().map(|field| &field.expr).chain(&self.condition);
        self.calendar.is_some()
            || self.ranking.is_some()
            || self.fill_reach().is_some()
            || exprs.any(|expr| expr.find(&Expr::is_addition).is_some())
            || self.subqueries().any(Self::has_addition)
    }

    /// Whether the statement itself has an addition whose meaning depends on the time zone.
    pub(crate) fn reads_calendar(&self) -> bool {
        let mut exprs = self.fields.iter().map(|field| &field.expr).chain(&self.condition);
        self.calendar.is_some() || exprs.any(|expr| expr.find(&Expr::is_date_part).is_some())
    }

    /// The subqueries in `FROM`.
    pub(crate) fn subqueries(&self) -> impl Iterator<Item = &Self> {
        self.from.iter().filter_map(|input| match input {
            Input::Subquery(inner) => Some(&**inner),
            Input::Measurement(_) => None,
        })
    }

    /// The first expression in the columns or the conditions of the statement and its subqueries
    /// that passes a test.
    pub(crate) fn find(&self, test: &impl Fn(&Expr) -> bool) -> Option<&Expr> {
        let mut own = self.fields.iter().map(|field| &field.expr).chain(&self.condition);
        own.find_map(|expr| expr.find(test))
            .or_else(|| self.subqueries().find_map(|inner| inner.find(test)))
    }
}
