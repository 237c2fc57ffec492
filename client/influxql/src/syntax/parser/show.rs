//! Parses the `SHOW` statements that list or count the contents of a database.
//!
//! Invariant: each statement takes the same clauses as in InfluxDB, in the same order. A list has
//! no times, so `ORDER BY time` is accepted and ignored, as in InfluxDB.

use super::{ParseResult, StatementParser};
use crate::syntax::{
    admin::{Command, PolicyMeasurements},
    ast::{
        Cardinality, Expr, Keys, Matcher, Measurement, Operator, Page, Pattern, Show, Statement,
        Subject, Unsupported,
    },
    token::{Keyword, Symbol, TokenKind},
};

impl StatementParser<'_, '_> {
    /// Parses a statement whose first words must be followed by `[EXACT] CARDINALITY`.
    pub(super) fn count(&mut self, subject: Subject) -> ParseResult<Statement> {
        match self.cardinality()? {
            None => Err(self.unexpected_word(&[Keyword::Exact, Keyword::Cardinality])),
            cardinality => self.show(subject, cardinality),
        }
    }

    pub(super) fn show_series(&mut self) -> ParseResult<Statement> {
        let cardinality = self.cardinality()?;
        self.show(Subject::Series, cardinality)
    }

    pub(super) fn show_tag_values(&mut self) -> ParseResult<Statement> {
        let cardinality = self.cardinality()?;
        // Start without keys. `WITH KEY` comes in the middle of the statement, and fills them in.
        self.show(Subject::TagValues(Keys::Among(Vec::new())), cardinality)
    }

    /// `SHOW MEASUREMENTS`, whose `ON` may also have a policy and wildcards.
    pub(super) fn show_measurements(&mut self) -> ParseResult<Command> {
        if !self.accept(Keyword::On) {
            return self.show(Subject::Measurements, None).map(Command::Statement);
        }

        let database = self.name_or_wildcard()?;
        let has_policy = self.accept(Symbol::Dot);
        let policy = if has_policy { self.name_or_wildcard()? } else { None };
        let mut show = Box::new(self.clauses(Subject::Measurements, None)?);

        if database.is_none() && (!has_policy || policy.is_some()) {
            let place = if has_policy { "*.rp" } else { "*" };
            return Ok(Command::Statement(Statement::Unsupported(Unsupported {
                words: format!("SHOW MEASUREMENTS ON {place}"),
                advice: "write ON *.*, or name a database",
            })));
        }
        if !has_policy {
            show.database = database;
            return Ok(Command::Statement(Statement::Show(show)));
        }

        // As in InfluxDB, only `ON` says where the statement looks.
        for measurement in &mut show.from {
            measurement.database = None;
            measurement.policy = None;
        }
        Ok(Command::PolicyMeasurements(PolicyMeasurements { database, policy, show }))
    }

    /// A name, or `None` for `*`.
    fn name_or_wildcard(&mut self) -> ParseResult<Option<String>> {
        if self.accept(Symbol::Times) { Ok(None) } else { self.name().map(Some) }
    }

    pub(super) fn show(
        &mut self,
        subject: Subject,
        cardinality: Option<Cardinality>,
    ) -> ParseResult<Statement> {
        let database = self.after_keyword(Keyword::On, Self::name)?;
        let show = Show { database, ..self.clauses(subject, cardinality)? };
        Ok(Statement::Show(Box::new(show)))
    }

    /// Parses the clauses after `ON`.
    fn clauses(
        &mut self,
        mut subject: Subject,
        cardinality: Option<Cardinality>,
    ) -> ParseResult<Show> {
        // The clauses differ for `SHOW MEASUREMENTS`, `SHOW FIELD KEYS` and `SHOW TAG KEYS`.
        let lists = |wanted: Subject| cardinality.is_none() && subject == wanted;
        let names = lists(Subject::Measurements);
        let fields = lists(Subject::FieldKeys);
        let tags = lists(Subject::TagKeys);
        let from = if names {
            self.after_keyword(Keyword::With, Self::with_measurement)?.map(|only| vec![only])
        } else {
            self.after_keyword(Keyword::From, |parser| parser.list(Self::measurement))?
        };
        if let Subject::TagValues(keys) = &mut subject {
            *keys = self.with_key()?;
        }
        let has_keys = tags && self.next.kind == TokenKind::Keyword(Keyword::With);
        let keys = if has_keys { Some(self.with_key()?) } else { None };
        let mut condition = if fields { None } else { self.condition_on_series()? };
        if let Some(keys) = keys {
            condition = Some(restrict_keys(condition, keys));
        }
        let group_by = if cardinality.is_some() { self.group_by()? } else { Vec::new() };
        self.after_keyword(Keyword::Order, Self::order)?;
        let rows = self.page(Keyword::Limit, Keyword::Offset)?;
        let series =
            if tags { self.page(Keyword::Slimit, Keyword::Soffset)? } else { Page::default() };
        let from = from.unwrap_or_default();
        Ok(Show { subject, cardinality, database: None, from, condition, group_by, rows, series })
    }

    fn cardinality(&mut self) -> ParseResult<Option<Cardinality>> {
        if self.accept(Keyword::Exact) {
            return self.expect(Keyword::Cardinality).map(|()| Some(Cardinality::Exact));
        }
        Ok(self.accept(Keyword::Cardinality).then_some(Cardinality::Estimated))
    }

    /// Parses `MEASUREMENT = ...` after `WITH`. As in InfluxDB, either operator takes a name or a
    /// regular expression.
    fn with_measurement(&mut self) -> ParseResult<Measurement> {
        self.expect(Keyword::Measurement)?;
        if !self.accept(Symbol::Equal) && !self.accept(Symbol::Matches) {
            return Err(self.unexpected("=, =~"));
        }
        self.measurement()
    }

    fn with_key(&mut self) -> ParseResult<Keys> {
        self.expect(Keyword::With)?;
        self.expect(Keyword::Key)?;
        let name = |parser: &mut Self| parser.name().map(Matcher::Name);
        let regex = |parser: &mut Self| parser.regex().map(Matcher::Regex);
        if self.accept(Keyword::In) {
            self.expect_symbol(Symbol::Open)?;
            let keys = self.list(name)?;
            self.expect_symbol(Symbol::Close).map(|()| Keys::Among(keys))
        } else if self.accept(Symbol::Equal) {
            Ok(Keys::Among(vec![name(self)?]))
        } else if self.accept(Symbol::Matches) {
            Ok(Keys::Among(vec![regex(self)?]))
        } else if self.accept(Symbol::NotEqual) {
            name(self).map(Keys::Except)
        } else if self.accept(Symbol::MatchesNot) {
            regex(self).map(Keys::Except)
        } else {
            Err(self.unexpected("IN, =, =~"))
        }
    }
}

/// Adds the `WITH KEY` of `SHOW TAG KEYS` to its condition. As in InfluxDB, the clause is short for
/// a test of `_tagKey`.
fn restrict_keys(condition: Option<Expr>, keys: Keys) -> Expr {
    let (op, wanted) = match keys {
        Keys::Except(Matcher::Name(name)) => (Operator::NotEqual, Expr::Text(name)),
        Keys::Except(Matcher::Regex(pattern)) => (Operator::MatchesNot, Expr::Regex(pattern)),
        Keys::Among(keys) => match keys.as_slice() {
            [Matcher::Name(name)] => (Operator::Equal, Expr::Text(name.clone())),
            [Matcher::Regex(pattern)] => (Operator::Matches, Expr::Regex(pattern.clone())),
            several => {
                let names = several.iter().filter_map(|key| match key {
                    Matcher::Name(name) => Some(name.as_str()),
                    Matcher::Regex(_) => None,
                });
                (Operator::Matches, Expr::Regex(Pattern::of_values(names)))
            }
        },
    };
    let test = Expr::binary(op, Expr::Name { name: "_tagKey".to_owned(), cast: None }, wanted);

    match condition {
        None => test,
        Some(Expr::And(mut parts)) => {
            parts.push(test);
            Expr::And(parts)
        }
        Some(other) => Expr::And(vec![other, test]),
    }
}
