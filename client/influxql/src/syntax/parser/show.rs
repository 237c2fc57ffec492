//! Parses the `SHOW` statements that list or count the contents of a database.
//!
//! Invariant: each statement takes the same clauses as in InfluxDB, in the same order. A list has
//! no times, so `ORDER BY time` is accepted and ignored, as in InfluxDB.

use super::{Parsed, Parser};
use crate::syntax::{
    ast::{Cardinality, Keys, Matcher, Measurement, Page, Show, Statement, Subject},
    token::{Keyword, Symbol},
};

impl Parser<'_, '_> {
    /// A statement whose first words only `[EXACT] CARDINALITY` can follow.
    pub(super) fn count(&mut self, subject: Subject) -> Parsed<Statement> {
        match self.cardinality()? {
            None => Err(self.unexpected_word(&[Keyword::Exact, Keyword::Cardinality])),
            cardinality => self.show(subject, cardinality),
        }
    }

    pub(super) fn show_series(&mut self) -> Parsed<Statement> {
        let cardinality = self.cardinality()?;
        self.show(Subject::Series, cardinality)
    }

    pub(super) fn show_tag_values(&mut self) -> Parsed<Statement> {
        let cardinality = self.cardinality()?;
        // The keys stand in the middle of the statement.
        self.show(Subject::TagValues(Keys::Among(Vec::new())), cardinality)
    }

    pub(super) fn show(
        &mut self,
        mut subject: Subject,
        cardinality: Option<Cardinality>,
    ) -> Parsed<Statement> {
        let lists = |wanted: Subject| cardinality.is_none() && subject == wanted;
        let names = lists(Subject::Measurements);
        let fields = lists(Subject::FieldKeys);
        let tags = lists(Subject::TagKeys);
        let database = self.behind(Keyword::On, Self::name)?;
        let from = if names {
            self.behind(Keyword::With, Self::with_measurement)?.map(|only| vec![only])
        } else {
            self.behind(Keyword::From, |parser| parser.list(Self::measurement))?
        };
        if let Subject::TagValues(keys) = &mut subject {
            *keys = self.with_key()?;
        }
        let condition = if fields { None } else { self.behind(Keyword::Where, Self::expression)? };
        let group_by = if cardinality.is_some() { self.group_by()? } else { Vec::new() };
        self.behind(Keyword::Order, Self::order)?;
        let rows = self.page(Keyword::Limit, Keyword::Offset)?;
        let series =
            if tags { self.page(Keyword::Slimit, Keyword::Soffset)? } else { Page::default() };
        let from = from.unwrap_or_default();
        let show = Show { subject, cardinality, database, from, condition, group_by, rows, series };
        Ok(Statement::Show(Box::new(show)))
    }

    fn cardinality(&mut self) -> Parsed<Option<Cardinality>> {
        if self.accept(Keyword::Exact) {
            return self.expect(Keyword::Cardinality).map(|()| Some(Cardinality::Exact));
        }
        Ok(self.accept(Keyword::Cardinality).then_some(Cardinality::Estimated))
    }

    /// Behind `WITH`. As in InfluxDB, either operator takes a name or a regular expression.
    fn with_measurement(&mut self) -> Parsed<Measurement> {
        self.expect(Keyword::Measurement)?;
        if !self.accept(Symbol::Equal) && !self.accept(Symbol::Matches) {
            return Err(self.unexpected("=, =~"));
        }
        self.measurement()
    }

    fn with_key(&mut self) -> Parsed<Keys> {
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
