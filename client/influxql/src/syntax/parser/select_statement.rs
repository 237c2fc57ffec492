//! Parses `SELECT`, and the clauses that `SHOW` shares with it.
//!
//! Invariants: subqueries are nested at most [`MAX_SUBQUERIES`] deep and have no `INTO`, so a
//! statement writes only to the target of its outermost `SELECT`. An empty database or policy name
//! is the same as none.

use std::time::Duration;

use super::{ParseResult, StatementParser};
use crate::{
    syntax::{
        ast::{
            Expr, Field, Fill, Input, MAX_SUBQUERIES, Matcher, Measurement, Order, Page, Select,
            Target,
        },
        token::{Keyword, Symbol, TokenKind},
    },
    zone::Tz,
};

/// Up to three names with dots between them: a database, a policy, and a measurement.
struct MeasurementPath {
    database: Option<String>,
    policy: Option<String>,
    /// The last name. It is `None` if something else comes in its place, which has not been
    /// consumed yet.
    last: Option<String>,
}

impl StatementParser<'_, '_> {
    /// Parses a statement after the word `SELECT`. `nesting` is the number of enclosing statements.
    pub(super) fn select(&mut self, nesting: usize) -> ParseResult<Select> {
        let fields = self.list(Self::field)?;
        if nesting > 0 && self.next.kind == TokenKind::Keyword(Keyword::Into) {
            return Err(self.error_at_next_token("a subquery cannot have INTO"));
        }
        let into = self.after_keyword(Keyword::Into, Self::target)?;
        self.expect(Keyword::From)?;
        let from = self.list(|parser| parser.input(nesting))?;
        let condition = self.after_keyword(Keyword::Where, Self::expression)?;
        let (calendar, group_by) = self.dimensions()?;
        let (fill, fill_lookback) = self.fill()?;
        let (order, ranking) = self.order_or_ranking(&fields)?;
        Ok(Select {
            fields,
            into,
            from,
            condition,
            group_by,
            calendar,
            fill,
            fill_lookback,
            order,
            ranking,
            rows: self.page(Keyword::Limit, Keyword::Offset)?,
            series: self.page(Keyword::Slimit, Keyword::Soffset)?,
            zone: self.zone()?,
            is_continuous: false,
        })
    }

    fn field(&mut self) -> ParseResult<Field> {
        let at = self.next.at;
        let expr = self.item()?;
        if let Some(op) =
            expr.find_in_values(&|node| logical_operator(node).is_some()).and_then(logical_operator)
        {
            return Err(self.refuse_at(at, format!(
                "invalid operator {op} in SELECT clause at {at}; operator is intended for WHERE clause"
            )));
        }
        Ok(Field { expr, alias: self.after_keyword(Keyword::As, Self::name)? })
    }

    fn input(&mut self, nesting: usize) -> ParseResult<Input> {
        if !self.accept(Symbol::Open) {
            return self.measurement().map(Input::Measurement);
        }
        if nesting == MAX_SUBQUERIES {
            return Err(self
                .error_at_next_token(&format!("more than {MAX_SUBQUERIES} levels of subqueries")));
        }
        self.expect(Keyword::Select)?;
        let select = self.select(nesting + 1)?;
        self.expect_symbol(Symbol::Close)?;
        Ok(Input::Subquery(Box::new(select)))
    }

    pub(super) fn measurement(&mut self) -> ParseResult<Measurement> {
        let MeasurementPath { database, policy, last } = self.path(Self::is_at_regex)?;
        let name = match last {
            Some(name) => Matcher::Name(name),
            None => Matcher::Regex(self.regex()?),
        };
        Ok(Measurement { database, policy, name })
    }

    fn target(&mut self) -> ParseResult<Target> {
        let MeasurementPath { database, policy, last } =
            self.path(|parser| parser.next.kind == TokenKind::Symbol(Symbol::Colon))?;
        if last.is_none() {
            self.take();
            self.expect(Keyword::Measurement)?;
        }
        Ok(Target { database, policy, measurement: last })
    }

    /// Parses a path. If `is_at_other` returns true, the last segment is not a name, and is left to
    /// the caller.
    fn path(&mut self, is_at_other: fn(&Self) -> bool) -> ParseResult<MeasurementPath> {
        let mut before: Vec<String> = Vec::new();
        let last = loop {
            if is_at_other(self) {
                break None;
            }
            // In `database..measurement`, the policy is left out.
            let skipped = !before.is_empty() && self.next.kind == TokenKind::Symbol(Symbol::Dot);
            let name = if skipped { String::new() } else { self.name()? };
            if self.next.kind != TokenKind::Symbol(Symbol::Dot) {
                break Some(name);
            }
            if before.len() == 2 {
                return Err(
                    self.error_at_next_token("too many segments in database.policy.measurement")
                );
            }
            self.take();
            before.push(name);
        };
        let mut segment = || before.pop().filter(|name| !name.is_empty());
        Ok(MeasurementPath { policy: segment(), database: segment(), last })
    }

    pub(super) fn group_by(&mut self) -> ParseResult<Vec<Expr>> {
        if !self.accept(Keyword::Group) {
            return Ok(Vec::new());
        }
        self.expect(Keyword::By)?;
        self.list(Self::item)
    }

    /// Parses the arguments of `fill` or `tz`, if that clause comes next. These words are not
    /// keywords.
    fn clause(&mut self, word: &str) -> ParseResult<Option<Vec<Expr>>> {
        if self.next.kind != TokenKind::Name || !self.next.text.eq_ignore_ascii_case(word) {
            return Ok(None);
        }
        match self.expression()? {
            Expr::Call { arguments, .. } => Ok(Some(arguments)),
            _ => Err(self.refuse(format!("{word} must be a function call"))),
        }
    }

    /// The kind of `fill()`, and how far it looks before the range.
    pub(super) fn fill(&mut self) -> ParseResult<(Fill, Option<Duration>)> {
        const WORDS: [(&str, Fill); 4] = [
            ("null", Fill::Null),
            ("none", Fill::None),
            ("previous", Fill::Previous),
            ("linear", Fill::Linear),
        ];

        let fill = match self.clause("fill")?.as_deref() {
            None => Some(Fill::Null),
            Some([Expr::Integer(value)]) => Some(Fill::Integer(*value)),
            Some([Expr::Float(value)]) => Some(Fill::Float(*value)),
            Some([Expr::Name { name, cast: None }]) => {
                let known = WORDS.iter().find(|(word, _)| word.eq_ignore_ascii_case(name));
                known.map(|(_, fill)| *fill)
            }
            Some([_]) => None,
            Some([Expr::Name { name, cast: None }, look_back])
                if name.eq_ignore_ascii_case("previous") =>
            {
                let Expr::Duration(ns @ 1..) = look_back else {
                    return Err(self.refuse(
                        "the look-back of fill(previous) must be a positive duration, as in \
                         fill(previous, 30d)",
                    ));
                };
                return Ok((Fill::Previous, Some(Duration::from_nanos(ns.unsigned_abs()))));
            }
            Some([_, Expr::Duration(_)]) => {
                return Err(
                    self.refuse("only fill(previous) takes a duration, as in fill(previous, 30d)")
                );
            }
            Some(_) => {
                let text = "fill requires an argument, e.g.: 0, null, none, previous, linear";
                return Err(self.refuse(text));
            }
        };
        Ok((fill.ok_or_else(|| self.refuse("expected number argument in fill()"))?, None))
    }

    fn zone(&mut self) -> ParseResult<Option<Tz>> {
        match self.clause("tz")?.as_deref() {
            None => Ok(None),
            Some([Expr::Text(name)]) if name.is_empty() => Ok(Some(Tz::UTC)),
            Some([Expr::Text(name)]) => match name.parse::<Tz>() {
                Ok(zone) => Ok(Some(zone)),
                Err(unknown) => Err(self.refuse(unknown.to_string())),
            },
            Some([_]) => Err(self.refuse("expected string argument in tz()")),
            Some(_) => Err(self.refuse("tz requires exactly one argument")),
        }
    }

    /// Parses `BY time`, `BY time DESC` or `BY DESC`, after `ORDER`.
    pub(super) fn order(&mut self) -> ParseResult<Order> {
        self.expect(Keyword::By)?;
        self.direction_of_time()
    }

    /// Parses `time`, `time DESC` or `DESC`, after `ORDER BY`.
    pub(super) fn direction_of_time(&mut self) -> ParseResult<Order> {
        let by_time = match self.next.kind {
            TokenKind::Name => self.take().text.eq_ignore_ascii_case("time"),
            TokenKind::Keyword(Keyword::Asc | Keyword::Desc) => true,
            _ => return Err(self.unexpected("identifier, ASC, DESC")),
        };
        let descending = !self.accept(Keyword::Asc) && self.accept(Keyword::Desc);
        if !by_time || self.accept(Symbol::Comma) {
            return Err(self.refuse("only ORDER BY time supported at this time"));
        }
        Ok(if descending { Order::Descending } else { Order::Ascending })
    }

    pub(super) fn page(&mut self, limit: Keyword, offset: Keyword) -> ParseResult<Page> {
        Ok(Page {
            limit: self.after_keyword(limit, Self::limit_or_offset)?.filter(|limit| *limit > 0),
            offset: self.after_keyword(offset, Self::limit_or_offset)?.unwrap_or(0),
        })
    }

    /// A limit or an offset. It saturates at half of the range, so that their sum cannot overflow.
    fn limit_or_offset(&mut self) -> ParseResult<usize> {
        if self.next.kind != TokenKind::Integer || self.next.text.starts_with('-') {
            return Err(self.unexpected("integer"));
        }
        Ok(self.take().text.parse().unwrap_or(usize::MAX).min(usize::MAX / 2))
    }
}

/// The operator of an expression that compares or joins conditions.
fn logical_operator(expr: &Expr) -> Option<String> {
    match expr {
        Expr::Binary { op, .. } if op.compares() => Some(op.to_string()),
        Expr::And(_) => Some("AND".to_owned()),
        Expr::Or(_) => Some("OR".to_owned()),
        _ => None,
    }
}
