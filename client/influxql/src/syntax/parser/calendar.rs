//! Parses the `GROUP BY` of a `SELECT`, whose windows may be calendar months.
//!
//! Invariant: only a text that InfluxDB rejects gives a [`Calendar`], so this extension changes the
//! meaning of no valid InfluxDB statement.

use super::{ParseResult, StatementParser};
use crate::syntax::{
    ast::{Calendar, CalendarOffset, Expr},
    duration,
    token::{Keyword, QueryToken, Symbol, TokenKind},
};

impl StatementParser<'_, '_> {
    /// The calendar windows of `GROUP BY`, and its other dimensions.
    pub(super) fn dimensions(&mut self) -> ParseResult<(Option<Calendar>, Vec<Expr>)> {
        let mut calendar = None;
        let mut others = Vec::new();
        if !self.accept(Keyword::Group) {
            return Ok((calendar, others));
        }
        self.expect(Keyword::By)?;
        loop {
            match self.months_ahead()? {
                Some(_) if calendar.is_some() => {
                    return Err(self.refuse("multiple time dimensions not allowed"));
                }
                Some(months) => calendar = Some(self.calendar(months)?),
                None => others.push(self.item()?),
            }
            if !self.accept(Symbol::Comma) {
                others.shrink_to_fit();
                return Ok((calendar, others));
            }
        }
    }

    /// The months of the next dimension, if it begins like `time(1mo`.
    fn months_ahead(&self) -> ParseResult<Option<u32>> {
        if self.next.kind != TokenKind::Name || !self.next.text.eq_ignore_ascii_case("time") {
            return Ok(None);
        }
        let mut lexer = self.lexer.clone();
        if lexer.token().kind != TokenKind::Symbol(Symbol::Open) {
            return Ok(None);
        }
        self.months_of(&lexer.token())
    }

    /// Parses a calendar dimension, whose first three tokens [`Self::months_ahead`] has already
    /// checked.
    fn calendar(&mut self, months: u32) -> ParseResult<Calendar> {
        for _ in 0..3 {
            self.take();
        }
        let offset = if self.accept(Symbol::Comma) {
            self.calendar_offset()?
        } else {
            CalendarOffset::Duration(0)
        };
        self.expect_symbol(Symbol::Close)?;
        Ok(Calendar { months, offset })
    }

    fn calendar_offset(&mut self) -> ParseResult<CalendarOffset> {
        let sign: i32 = if self.accept(Symbol::Minus) { -1 } else { 1 };
        if let Some(months) = self.months_of(&self.next)? {
            self.take();
            return Ok(CalendarOffset::Months(sign * i32::try_from(months).unwrap_or(i32::MAX)));
        }
        match self.expression()? {
            Expr::Duration(ns) => Ok(CalendarOffset::Duration(i64::from(sign) * ns)),
            _ => Err(self.refuse(
                "the offset of calendar windows must be months or a duration, as in time(1y, 3mo) or time(1mo, 14d)",
            )),
        }
    }

    /// Returns the months of a token in a position where months are allowed. Only here does the
    /// error for a misspelling explain how to write months.
    fn months_of(&self, token: &QueryToken<'_>) -> ParseResult<Option<u32>> {
        if token.kind != TokenKind::Duration || !duration::is_like_months(&token.text) {
            return Ok(None);
        }
        duration::months(&token.text).map(Some).ok_or_else(|| {
            self.refuse(
                "invalid duration: months are written 1mo and years 1y, without smaller units, as in GROUP BY time(1mo) or time(1y, 3mo)",
            )
        })
    }
}
