//! Represents Quorate's additions to InfluxQL expressions in the syntax tree: `CASE`, and the
//! clauses `FROM`, `WHERE`, `OFFSET`, `IGNORING` and `fill()` inside a call, as in
//! `last(eur FROM price)`. It also recognises the added functions `coalesce` and `date_part`.
//!
//! Invariant: [`Expr::Clauses`] appears only as the last argument of a call.

use std::fmt::{self, Display, Formatter};

use super::{
    Name,
    ast::{Expr, Input, Select},
};

pub(crate) const COALESCE: &str = "coalesce";
pub(crate) const DATE_PART: &str = "date_part";

/// The advice for SQL's `NOT`, which InfluxQL lacks.
pub(crate) const INSTEAD_OF_NOT: &str =
    "instead of NOT, write the opposite comparison, as in v <= 1, host != 'a' or host !~ /^a/";

/// One branch of a `CASE`.
#[derive(Clone, Debug, PartialEq)]
pub struct CaseBranch {
    /// The condition after `WHEN`, or `None` for `ELSE`, which is the last branch.
    pub condition: Option<Expr>,
    /// The value after `THEN` or `ELSE`.
    pub value: Expr,
}

/// How much earlier a call reads. A negative offset reads later points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOffset {
    /// A fixed duration.
    Nanoseconds(i64),
    /// Months of the calendar.
    Months(i64),
}

/// The `fill(previous)` of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallFill {
    /// How far it looks before the range, in ns.
    pub reach: Option<i64>,
}

/// The clauses by which a call chooses its own rows.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CallClauses {
    /// The measurement after `FROM`.
    pub measurement: Option<String>,
    /// The condition after `WHERE`.
    pub condition: Option<Expr>,
    /// The value of `OFFSET`.
    pub offset: Option<CallOffset>,
    /// The tags after `IGNORING`.
    pub ignored: Vec<String>,
    /// The call's `fill(previous)`.
    pub fill: Option<CallFill>,
}

impl CallClauses {
    /// The clauses of an expression, if it is a call that has some.
    pub(crate) fn of(expr: &Expr) -> Option<&Self> {
        let Expr::Call { arguments, .. } = expr else { return None };
        split_clauses(arguments).1
    }
}

/// Divides the arguments of a call into the real ones and the clauses.
pub(crate) fn split_clauses(arguments: &[Expr]) -> (&[Expr], Option<&CallClauses>) {
    match arguments {
        [real @ .., Expr::Clauses(clauses)] => (real, Some(clauses)),
        _ => (arguments, None),
    }
}

/// Prints each clause with a space before it.
impl Display for CallClauses {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(measurement) = &self.measurement {
            write!(f, " FROM {}", Name(measurement))?;
        }
        if let Some(condition) = &self.condition {
            write!(f, " WHERE {condition}")?;
        }
        match self.offset {
            Some(CallOffset::Nanoseconds(ns)) => write!(f, " OFFSET {}", Expr::Duration(ns))?,
            Some(CallOffset::Months(months)) => write!(f, " OFFSET {months}mo")?,
            None => {}
        }
        for (position, tag) in self.ignored.iter().enumerate() {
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

impl Expr {
    pub(crate) fn is_date_part(&self) -> bool {
        matches!(self, Self::Call { name, .. } if name == DATE_PART)
    }

    /// Whether this is `CASE` or `coalesce()`, which choose one of several values.
    pub(crate) fn is_choice(&self) -> bool {
        match self {
            Self::Call { name, .. } => name == COALESCE,
            _ => matches!(self, Self::Case(_)),
        }
    }

    pub(crate) const fn is_call_or_case(&self) -> bool {
        matches!(self, Self::Call { .. } | Self::Case(_))
    }

    /// Whether this expression itself, and not only a subexpression, is one of the additions.
    pub(crate) fn is_addition(&self) -> bool {
        self.is_choice() || self.is_date_part() || CallClauses::of(self).is_some()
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
            Self::Clauses(_) => None,
            Self::Case(branches) => {
                branches.iter().find_map(|branch| branch.value.find_in_values(test))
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
