//! Parses Quorate's additions to `SELECT`: `CASE`, the clauses of a call, and `ORDER BY` a value.
//! Also advises on the clauses of SQL that InfluxQL writes in another way.
//!
//! Invariants: an addition begins only where InfluxDB reports an error, so no word becomes
//! reserved. A refusal shows a form that works.

use std::time::Duration;

use super::{ParseResult, StatementParser, expression::ExpressionTree};
use crate::syntax::{
    additions::{CallClauses, CallFill, CallOffset, CaseBranch, INSTEAD_OF_NOT},
    ast::{Cast, Expr, Field, Fill, Matcher, Measurement, Order, Ranking},
    duration,
    forms::StatementForm,
    token::{Keyword, QueryToken, Symbol, TokenKind},
};

/// The functions that can choose their own rows. Each gives one row for a window.
const TAKE_CLAUSES: [&str; 13] = [
    "count",
    "sum",
    "mean",
    "median",
    "mode",
    "spread",
    "stddev",
    "integral",
    "min",
    "max",
    "first",
    "last",
    "percentile",
];

/// The greatest offset in months, which is as long as the longest calendar window.
const MAX_OFFSET_MONTHS: u32 = 1_200;

/// How many tokens may stand between a measurement and `JOIN`, as in `AS a LEFT OUTER`.
const BEFORE_JOIN: usize = 4;

const CASE_FORM: &str = "write CASE WHEN status = 'ok' THEN 1 ELSE 0 END";

impl StatementParser<'_, '_> {
    /// Whether the name that was just taken begins a `CASE`.
    pub(super) fn begins_case(&self, name: &str) -> ParseResult<bool> {
        if !name.eq_ignore_ascii_case("CASE") || self.next.kind != TokenKind::Name {
            return Ok(false);
        }
        if self.is_at_word("WHEN") {
            return Ok(true);
        }

        let is_value = self.is_at_word("THEN") || self.is_at_word("ELSE");
        if !is_value && is_word(&self.lexer.clone().token(), "WHEN") {
            return Err(self.unexpected_with_advice("WHEN", CASE_FORM));
        }
        Ok(false)
    }

    /// Parses the rest of a `CASE` expression, after that word.
    pub(super) fn case(&mut self) -> ParseResult<ExpressionTree> {
        let mut branches = Vec::new();
        let mut below = 0;
        while self.accept_word("WHEN") {
            let condition = self.tree()?;
            if self.is_at_word("IS") {
                return Err(
                    self.unexpected_with_advice("THEN", "instead of IS NULL, write coalesce(v, 0)")
                );
            }
            if !self.accept_word("THEN") {
                return Err(
                    self.unexpected_with_advice("THEN", self.advice_for_not().unwrap_or(CASE_FORM))
                );
            }
            let value = self.tree()?;
            below = below.max(condition.height).max(value.height);
            branches.push(CaseBranch { condition: Some(condition.expr), value: value.expr });
        }

        if self.accept_word("ELSE") {
            let value = self.tree()?;
            below = below.max(value.height);
            branches.push(CaseBranch { condition: None, value: value.expr });
        }
        if !self.accept(Keyword::End) {
            return Err(self.unexpected_with_advice("END", CASE_FORM));
        }
        branches.shrink_to_fit();
        self.node(Expr::Case(branches), below)
    }

    /// Reads the end of a call, and adds its clauses to its arguments.
    pub(super) fn end_call(
        &mut self,
        function: &str,
        arguments: &mut Vec<ExpressionTree>,
    ) -> ParseResult<()> {
        use Keyword::{From, Offset, Where};
        if arguments.is_empty() || !self.is_at_call_clause() {
            return self.expect_symbol(Symbol::Close);
        }

        // Prepare this error now. If the call does not end after its clauses, they are those of the
        // statement, and a parenthesis is missing here.
        let unclosed = self.unexpected(")");
        let mut clauses = CallClauses::default();
        let mut source = None;
        let mut condition = None;
        let mut fill = None;
        while self.is_at_call_clause() {
            if source.is_none() && self.accept(From) {
                source = Some(self.measurement()?);
            } else if condition.is_none() && self.accept(Where) {
                condition = Some(self.tree()?);
            } else if clauses.offset.is_none() && self.accept(Offset) {
                clauses.offset = Some(self.offset()?);
            } else if clauses.ignored.is_empty() && self.accept_word("IGNORING") {
                clauses.ignored = self.ignored_tags()?;
            } else if fill.is_none() && self.is_at_word("FILL") {
                fill = Some(self.fill()?);
            } else {
                break;
            }
        }

        if self.is_before_argument() {
            return Err(self.unexpected_with_advice(
                ")",
                "the clauses of a call come after its last argument, as in integral(v, 1h OFFSET 1w)",
            ));
        }
        if let Some(advice) =
            self.advice_for_not().filter(|_| self.next.kind != TokenKind::Symbol(Symbol::Close))
        {
            return Err(self.unexpected_with_advice(")", advice));
        }
        if !self.accept(Symbol::Close) {
            return Err(unclosed);
        }

        self.check_takes_clauses(function, arguments)?;
        clauses.measurement = source.map(|source| self.bare_name(source)).transpose()?;
        clauses.fill =
            fill.map(|(fill, reach)| self.call_fill(function, fill, reach)).transpose()?;

        let height = 1 + condition.as_ref().map_or(1, |condition| condition.height);
        clauses.condition = condition.map(|tree| tree.expr);
        arguments.push(ExpressionTree { expr: Expr::Clauses(Box::new(clauses)), height });
        Ok(())
    }

    fn is_at_call_clause(&self) -> bool {
        use Keyword::{From, Offset, Where};
        matches!(self.next.kind, TokenKind::Keyword(From | Where | Offset))
            || self.is_at_word("IGNORING")
            || (self.is_at_word("FILL")
                && self.lexer.clone().token().kind == TokenKind::Symbol(Symbol::Open))
    }

    /// Parses the tags after `IGNORING`.
    fn ignored_tags(&mut self) -> ParseResult<Vec<String>> {
        const SYNTAX_HINT: &str =
            "IGNORING takes the names of tags, as in sum(kwh IGNORING room, floor)";

        let mut tags = Vec::new();
        loop {
            if self.next.kind != TokenKind::Name || self.is_at_word("time") {
                return Err(self.unexpected_with_advice("identifier", SYNTAX_HINT));
            }
            let name = self.name()?;
            let Expr::Name { name, cast: None | Some(Cast::Tag) } = self.reference(name)? else {
                return Err(self.refuse(SYNTAX_HINT));
            };
            tags.push(name);

            if self.is_before_argument() || !self.accept(Symbol::Comma) {
                return Ok(tags);
            }
        }
    }

    /// Checks the `fill()` in a call of `function`.
    fn call_fill(
        &self,
        function: &str,
        fill: Fill,
        reach: Option<Duration>,
    ) -> ParseResult<CallFill> {
        if fill != Fill::Previous {
            return Err(self.refuse(
                "a call takes only fill(previous), as in last(eur fill(previous, 3650d)); for a \
                 number, write coalesce(sum(kwh), 0), and put any other fill() after GROUP BY",
            ));
        }
        if function == "integral" {
            return Err(self.refuse(
                "integral() does not support fill(); fill the values in a subquery, as in SELECT \
                 integral(w) FROM \
                 (SELECT last(w) AS w FROM lamp GROUP BY time(10s) fill(previous, 1d)) WHERE time > now() - 1d",
            ));
        }

        let reach = reach.map(|reach| i64::try_from(reach.as_nanos()).unwrap_or(i64::MAX));
        Ok(CallFill { reach })
    }

    /// Whether a comma and a number or duration come next. No clause of a statement has those.
    fn is_before_argument(&self) -> bool {
        self.next.kind == TokenKind::Symbol(Symbol::Comma)
            && matches!(
                self.lexer.clone().token().kind,
                TokenKind::Integer | TokenKind::Number | TokenKind::Duration
            )
    }

    fn check_takes_clauses(&self, function: &str, arguments: &[ExpressionTree]) -> ParseResult<()> {
        if !TAKE_CLAUSES.contains(&function) {
            return Err(self.refuse(format!(
                "{function}() takes no FROM, WHERE, OFFSET, IGNORING or fill(); put them into an aggregate, as in \
                 difference(last(v FROM other)) or count(distinct(v) WHERE v > 0), or into a subquery"
            )));
        }

        let is_pattern = |expr: &Expr| matches!(expr, Expr::Wildcard(_) | Expr::Regex(_));
        if arguments.iter().any(|argument| argument.expr.find_in_values(&is_pattern).is_some()) {
            return Err(self.refuse(
                "a call with its own FROM, WHERE, OFFSET, IGNORING or fill() cannot take a \
                 wildcard; name each field, as in mean(v WHERE v > 0)",
            ));
        }
        Ok(())
    }

    fn bare_name(&self, source: Measurement) -> ParseResult<String> {
        match source {
            Measurement { database: None, policy: None, name: Matcher::Name(name) } => Ok(name),
            _ => Err(self.refuse(
                "FROM in a call takes the name of one measurement, as in last(eur FROM price); \
                 the statement's FROM gives the database and the retention policy",
            )),
        }
    }

    /// Parses the value of `OFFSET` in a call.
    fn offset(&mut self) -> ParseResult<CallOffset> {
        const SYNTAX_HINT: &str =
            "write OFFSET 1w, or with windows of months OFFSET 1mo or OFFSET 1y";

        let sign: i8 = if self.accept(Symbol::Minus) { -1 } else { 1 };
        if self.next.kind != TokenKind::Duration {
            return Err(self.unexpected_with_advice("duration", SYNTAX_HINT));
        }

        if duration::is_like_months(&self.next.text) {
            let months = duration::months(&self.next.text)
                .filter(|months| *months <= MAX_OFFSET_MONTHS)
                .ok_or_else(|| self.unexpected_with_advice("at most 100y", SYNTAX_HINT))?;
            self.take();
            return Ok(CallOffset::Months(i64::from(sign) * i64::from(months)));
        }
        match self.number(sign)? {
            Expr::Duration(ns) => Ok(CallOffset::Nanoseconds(ns)),
            _ => Err(self.unexpected_with_advice("duration", SYNTAX_HINT)),
        }
    }

    /// The `ORDER BY` of a `SELECT` with these fields, which orders either rows by time or series
    /// by a value.
    pub(super) fn order_or_ranking(
        &mut self,
        fields: &[Field],
    ) -> ParseResult<(Option<Order>, Option<Box<Ranking>>)> {
        if !self.accept(Keyword::Order) {
            return Ok((None, None));
        }
        self.expect(Keyword::By)?;
        if self.next.kind == TokenKind::Integer {
            return Err(self.unexpected_with_advice(
                "identifier, ASC, DESC",
                "name the key instead of its position, as in ORDER BY time DESC or ORDER BY mean(used) DESC",
            ));
        }

        let begins_key =
            matches!(self.next.kind, TokenKind::Name | TokenKind::Symbol(Symbol::Open));
        if !begins_key || self.is_at_word("time") {
            return Ok((Some(self.direction_of_time()?), None));
        }

        let key = self.expression()?;
        let descending = !self.accept(Keyword::Asc) && self.accept(Keyword::Desc);

        let has_call = |expr: &Expr| expr.find(&Expr::is_call_or_case).is_some();
        if !has_call(&key) && !fields.iter().any(|field| has_call(&field.expr)) {
            return Err(self.refuse(instead_of_ordering_rows(&key, descending)));
        }
        if self.accept(Symbol::Comma) {
            return Err(self.refuse(
                "ORDER BY takes one key, as in ORDER BY mean(used) DESC; the rows within each \
                 series stay in ascending time order",
            ));
        }
        Ok((None, Some(Box::new(Ranking { key, descending }))))
    }

    /// The `WHERE` of a statement that selects series from the index, if it comes next.
    pub(super) fn condition_on_series(&mut self) -> ParseResult<Option<Expr>> {
        let condition = self.after_keyword(Keyword::Where, Self::expression)?;
        match condition.as_ref().and_then(|condition| condition.find(&Expr::is_addition)) {
            Some(addition) => Err(self.refuse(format!(
                "only SELECT can have {addition}; other statements compare a tag with a text, as in WHERE host = 'a'"
            ))),
            None => Ok(condition),
        }
    }

    /// Returns advice on how to write it in InfluxQL, if an SQL clause begins at the next token.
    pub(super) fn advice_for_sql(&self) -> Option<&'static str> {
        if self.is_at_word("HAVING") {
            return Some(
                "instead of HAVING, filter a subquery, as in \
                 SELECT s FROM (SELECT sum(kwh) AS s FROM meter GROUP BY room) WHERE s > 10 GROUP BY room",
            );
        }

        if let Some(advice) = self.advice_for_not() {
            return Some(advice);
        }

        let mut lexer = self.lexer.clone();
        let later = std::iter::repeat_with(|| lexer.token()).take(BEFORE_JOIN);
        let mut words = std::iter::once(self.next.clone()).chain(later).take_while(|token| {
            matches!(token.kind, TokenKind::Name | TokenKind::Keyword(Keyword::As))
        });
        words.any(|token| is_word(&token, "JOIN")).then_some(
            "instead of JOIN, name the other measurement in a call, as in \
             SELECT sum(kwh) * last(eur FROM price IGNORING room fill(previous, 3650d)) FROM meter \
             WHERE time > now() - 1d GROUP BY time(1h), room",
        )
    }

    /// Returns advice if `IF EXISTS` or `IF NOT EXISTS` follows the first words of a statement.
    pub(super) fn advice_for_if_exists(&self, form: &StatementForm) -> Option<&'static str> {
        if !self.is_at_word("IF") {
            return None;
        }

        let mut lexer = self.lexer.clone();
        let mut word = lexer.token();
        if is_word(&word, "NOT") {
            word = lexer.token();
        }
        if !is_word(&word, "EXISTS") {
            return None;
        }

        Some(match form.words {
            [Keyword::Create, ..] => {
                "leave out IF NOT EXISTS, because repeating a CREATE with the same settings succeeds"
            }
            [Keyword::Drop, Keyword::User | Keyword::Subscription] | [Keyword::Alter, ..] => {
                "leave out IF EXISTS; the statement then fails with \"not found\" if the name is unknown"
            }
            [Keyword::Drop, ..] => {
                "leave out IF EXISTS, because this DROP also succeeds if there is nothing to drop"
            }
            _ => return None,
        })
    }

    /// Returns advice on replacing SQL's `NOT`, if the last or the next token is that word.
    fn advice_for_not(&self) -> Option<&'static str> {
        (self.follows_not || self.is_at_word("NOT")).then_some(INSTEAD_OF_NOT)
    }

    fn accept_word(&mut self, word: &str) -> bool {
        self.is_at_word(word) && self.accept(TokenKind::Name)
    }
}

/// The refusal of `ORDER BY key` for rows, with the forms that select the same end of the values.
fn instead_of_ordering_rows(key: &Expr, descending: bool) -> String {
    let (selector, extreme, direction, end) = if descending {
        ("top", "max", "DESC", "greatest")
    } else {
        ("bottom", "min", "ASC", "least")
    };
    format!(
        "only ORDER BY time supported at this time for rows. For a field of numbers, SELECT \
         {selector}({key}, 5) FROM … gives the {end} values, and SELECT {extreme}({key}) FROM … \
         GROUP BY * ORDER BY {extreme}({key}) {direction} SLIMIT 5 gives the series that have \
         them"
    )
}

fn is_word(token: &QueryToken<'_>, word: &str) -> bool {
    token.kind == TokenKind::Name && token.text.eq_ignore_ascii_case(word)
}
