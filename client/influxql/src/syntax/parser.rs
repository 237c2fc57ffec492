//! A recursive descent parser for statements.
//!
//! Invariants: a query is either parsed completely or rejected, with the same message as in
//! InfluxDB. After the word PASSWORD, no message quotes the query, because a password with a stray
//! quote in it may extend to any later position.

mod additions;
mod admin;
mod calendar;
mod delete;
mod expression;
mod manage;
mod select_statement;
mod show;

pub(super) use self::expression::{OPERATORS, PrecedenceLevel};
use super::{
    admin::{Admin, Command, Explain, List},
    ast::{Action, DeleteKind, Expr, Input, Select, Statement, Subject, Unsupported},
    bound::Bound,
    forms::{FORMS, StatementForm, StatementGrammar},
    lexer::Lexer,
    meter::{ParseCostMeter, ParseStopCause},
    pattern::Pattern,
    shorten,
    size::{SyntaxTreeSize, block},
    token::{Keyword, QueryToken, Symbol, TextPosition, TokenKind},
};
use crate::{error::Error, limits::Held};

/// The most statements in one query. Clients send a few.
const MAX_STATEMENTS: usize = 100;
/// The maximum number of bytes that the parameters of a query may insert. A parameter counts each
/// time that it is used.
const MAX_INSERTED_BYTES: usize = 32 << 20;
/// The work of reading one byte, as the meter counts it.
const WORK_PER_BYTE: usize = 16;
/// The advice for a [`Command`] that is not a [`Statement`].
const ONLY_AS_COMMAND: &str = "send it to a gateway, or run it with 'quorate ql'";

/// Why a text is not a valid query. The message gives the position, unless it names the clause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ParseError {
    message: String,
    at: Option<TextPosition>,
}

impl ParseError {
    const fn at(message: String, at: TextPosition) -> Self {
        Self { message, at: Some(at) }
    }

    /// The line and the character that the message names.
    #[doc(hidden)]
    #[must_use]
    pub fn position(&self) -> Option<(usize, usize)> {
        self.at.map(|at| (at.line as usize, at.char as usize))
    }
}

type ParseResult<T> = Result<T, ParseError>;

/// What the parser does with a retention such as `12m`, which may be meant as months.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MinuteRetentions {
    /// A statement does not keep the unit, so no later step could refuse it.
    Refused,
    /// The caller tells the engine which retentions were written in minutes.
    CheckedLater,
}

/// Reads the statements of a query, which semicolons separate. There may be none.
///
/// # Errors
/// The first fault in the grammar, or a query past a limit: 100 statements,
/// [`MAX_HEIGHT`](super::ast::MAX_HEIGHT), [`MAX_SUBQUERIES`](super::ast::MAX_SUBQUERIES), 32 MiB
/// for the values that its parameters insert, or 64 MiB for its compiled regular expressions. A
/// retention under an hour is refused in the unit `m`, because `12m` may be meant as months.
pub fn parse(text: &str, bound: &Bound) -> Result<Vec<Statement>, ParseError> {
    parse_commands(text, bound).map(statements_of)
}

/// Like [`parse`], and also reads the statements about the cluster, such as
/// `CREATE CONTINUOUS QUERY`.
///
/// # Errors
/// As [`parse`].
pub fn parse_commands(text: &str, bound: &Bound) -> Result<Vec<Command>, ParseError> {
    StatementParser::new(text, bound, &mut ParseCostMeter::default()).query()
}

/// Like [`parse_commands`], but takes a retention such as `12m`. The caller must run the commands
/// with [`Context::retentions_in_minutes`](crate::Context::retentions_in_minutes).
///
/// # Errors
/// As [`parse`].
pub fn parse_with_minutes(text: &str, bound: &Bound) -> Result<Vec<Command>, ParseError> {
    let mut meter = ParseCostMeter::default();
    let mut parser = StatementParser::new(text, bound, &mut meter);
    parser.minutes = MinuteRetentions::CheckedLater;
    parser.query()
}

/// Converts commands to statements. A caller of [`parse`] checks no rights for statements about
/// the cluster, so those become unsupported.
fn statements_of(commands: Vec<Command>) -> Vec<Statement> {
    let statement = |command| match command {
        Command::Statement(statement) => statement,
        Command::Admin(Admin::Show(List::Users)) => Statement::ShowUsers,
        Command::PolicyMeasurements(_) => Statement::Unsupported(Unsupported {
            words: "SHOW MEASUREMENTS ON db.rp".to_owned(),
            advice: ONLY_AS_COMMAND,
        }),
        other => {
            let text = other.to_string();
            let none = Bound::default();
            let mut meter = ParseCostMeter::default();
            let words = StatementParser::new(&text, &none, &mut meter)
                .form()
                .map(StatementForm::to_string)
                .unwrap_or_default();
            Statement::Unsupported(Unsupported { words, advice: ONLY_AS_COMMAND })
        }
    };
    commands.into_iter().map(statement).collect()
}

/// Parses a query with the JSON of its parameters, and gathers the chains of its statements. Their
/// memory stays charged to `held`, whose reserved bytes are used first. Returns `None` if parsing
/// takes more than `work`.
pub(crate) fn parse_counted(
    text: &str,
    parameters: &str,
    minutes: MinuteRetentions,
    held: &mut Held,
    work: usize,
) -> Result<Option<Vec<Command>>, Error> {
    let mut meter = ParseCostMeter::new(held, 0, work);
    let parsed = (|| {
        // Blanks and comments take no memory, but they take time.
        meter.work(WORK_PER_BYTE.saturating_mul(text.len() + parameters.len()))?;
        meter.take(text.len() + Bound::most_bytes(parameters))?;
        let bound =
            Bound::read(parameters).map_err(|why| format!("error parsing query parameters: {why}"));
        let mut parsed = bound.and_then(|bound| {
            let mut parser = StatementParser::new(text, &bound, &mut meter);
            parser.minutes = minutes;
            parser.query().map_err(|why| format!("error parsing query: {why}"))
        });

        // While chains are gathered, the sets briefly exist beside them.
        meter.take(meter.bytes().saturating_sub(meter.patterns) / 4)?;
        for command in parsed.iter_mut().flatten() {
            if let Command::Statement(statement) = command {
                statement.gather_chains();
            }
        }
        Some(parsed)
    })();

    let statements = match (parsed, meter.into_stop()) {
        (_, Some(ParseStopCause::Memory(error))) => return Err(error),
        (Some(parsed), None) => parsed.map_err(Error::Statement)?,
        _ => return Ok(None),
    };
    held.set(
        statements
            .iter()
            .map(SyntaxTreeSize::of_command)
            .map(|size| size.tree + size.patterns)
            .sum(),
    )?;
    Ok(Some(statements))
}

/// The state of the parser, with one token of look-ahead.
pub(super) struct StatementParser<'a, 'h> {
    lexer: Lexer<'a>,
    /// The first token that has not been consumed. It is already charged to the meter.
    next: QueryToken<'a>,
    /// Whether a password may follow.
    secret: bool,
    /// Whether the last token was the word `NOT`, which is an ordinary name in InfluxQL.
    follows_not: bool,
    /// Whether the statement has had an expression. Only then can advice on SQL's clauses apply.
    has_expression: bool,
    /// The advice for a statement whose first words are followed by `IF [NOT] EXISTS`.
    existence_advice: Option<&'static str>,
    minutes: MinuteRetentions,
    /// How many expressions have begun and not ended.
    depth: usize,
    meter: &'a mut ParseCostMeter<'h>,
    /// How many more bytes of token text are allowed. Only parameters can exhaust this.
    text_left: usize,
    /// The error that has ended the tokens before the end of the text, if any.
    limit_error: Option<ParseError>,
}

impl<'a, 'h> StatementParser<'a, 'h> {
    pub(super) fn new(text: &'a str, bound: &'a Bound, meter: &'a mut ParseCostMeter<'h>) -> Self {
        let next = QueryToken {
            kind: TokenKind::End,
            text: "".into(),
            at: TextPosition { line: 1, char: 1 },
        };
        let lexer = Lexer::new(text, bound);
        let text_left = text.len() + MAX_INSERTED_BYTES;
        let mut parser = Self {
            lexer,
            next,
            secret: false,
            follows_not: false,
            has_expression: false,
            existence_advice: None,
            minutes: MinuteRetentions::Refused,
            depth: 0,
            meter,
            text_left,
            limit_error: None,
        };
        parser.take();
        parser
    }

    pub(super) fn query(mut self) -> ParseResult<Vec<Command>> {
        let statements = self.statements();
        self.limit_error.map_or(statements, Err)
    }

    fn statements(&mut self) -> ParseResult<Vec<Command>> {
        let mut statements = Vec::new();
        loop {
            while self.accept(Symbol::Semicolon) {}
            if self.next.kind == TokenKind::End {
                return Ok(statements);
            }
            if statements.len() == MAX_STATEMENTS {
                return Err(
                    self.error_at_next_token(&format!("more than {MAX_STATEMENTS} statements"))
                );
            }
            statements.push(self.command()?);
            if !self.is_after_statement() {
                return Err(self.unexpected(";"));
            }
        }
    }

    fn command(&mut self) -> ParseResult<Command> {
        let form = self.form()?;
        self.has_expression = false;
        self.existence_advice = self.advice_for_if_exists(form);

        let statement = match form.rest {
            StatementGrammar::Admin(rest) => return self.admin(rest).map(Command::Admin),
            StatementGrammar::Select => Ok(Statement::Select(Box::new(self.select(0)?))),
            StatementGrammar::ShowDatabases => Ok(Statement::ShowDatabases),
            StatementGrammar::ShowPolicies => Ok(Statement::ShowPolicies {
                database: self.after_keyword(Keyword::On, Self::name)?,
            }),
            StatementGrammar::ShowMeasurements => return self.show_measurements(),
            StatementGrammar::ShowFieldKeys => self.show(Subject::FieldKeys, None),
            StatementGrammar::ShowTagKeys => self.show(Subject::TagKeys, None),
            StatementGrammar::CountMeasurements => self.count(Subject::Measurements),
            StatementGrammar::CountFieldKeys => self.count(Subject::FieldKeys),
            StatementGrammar::CountTagKeys => self.count(Subject::TagKeys),
            StatementGrammar::ShowTagValues => self.show_tag_values(),
            StatementGrammar::ShowSeries => self.show_series(),
            StatementGrammar::CreateDatabase => self.on_database(Self::create_database),
            StatementGrammar::DropDatabase => self.on_database(|_| Ok(Action::DropDatabase)),
            StatementGrammar::CreatePolicy => self.on_policy(Self::create_policy),
            StatementGrammar::AlterPolicy => self.on_policy(Self::alter_policy),
            StatementGrammar::DropPolicy => self.on_policy(|_, name| Ok(Action::DropPolicy(name))),
            StatementGrammar::Delete => self.delete(DeleteKind::Points),
            StatementGrammar::DropSeries => self.delete(DeleteKind::Series),
            StatementGrammar::DropMeasurement => self.drop_measurement(),
            StatementGrammar::Explain => {
                let analyze = self.accept(Keyword::Analyze);
                if self.is_at_word("VERBOSE") {
                    return Err(self.error_at_next_token(
                        "EXPLAIN VERBOSE is not supported; leave out VERBOSE",
                    ));
                }
                self.expect(Keyword::Select)?;
                return Ok(Command::Explain(Explain { select: self.select(0)?.into(), analyze }));
            }
        };

        statement.map(Command::Statement)
    }

    /// The first words of a statement.
    fn form(&mut self) -> ParseResult<&'static StatementForm> {
        let mut words = Vec::new();
        loop {
            let fitting = || FORMS.iter().filter(|form| form.words.starts_with(&words));
            if let Some(form) = fitting().find(|form| form.words.len() == words.len()) {
                return Ok(form);
            }
            let mut expected: Vec<Keyword> =
                fitting().filter_map(|form| form.words.get(words.len()).copied()).collect();
            expected.dedup();
            match self.next.kind {
                TokenKind::Keyword(word) if expected.contains(&word) => words.push(word),
                _ => return Err(self.unexpected_word(&expected)),
            }
            self.take();
        }
    }

    fn name(&mut self) -> ParseResult<String> {
        match self.next.kind {
            TokenKind::Name => Ok(self.take().text.into_owned()),
            _ => Err(self.unexpected("identifier")),
        }
    }

    /// Whether this word comes next. It is for words that are no keywords in InfluxDB 1.8, and so
    /// stay valid names here.
    fn is_at_word(&self, word: &str) -> bool {
        self.next.kind == TokenKind::Name && self.next.text.eq_ignore_ascii_case(word)
    }

    /// Whether a regular expression comes next, even an unclosed one.
    fn is_at_regex(&self) -> bool {
        self.next.kind == TokenKind::Regex
            || (self.next.kind == TokenKind::Bad && self.next.text == "/")
    }

    fn regex(&mut self) -> ParseResult<Pattern> {
        if !self.is_at_regex() {
            return Err(self.unexpected("regex"));
        }
        let QueryToken { kind, text, at } = self.take();
        let pattern = match kind {
            TokenKind::Regex => Pattern::within(&text, self.meter),
            _ => Err("bad regex: the closing slash is missing".to_owned()),
        };
        // InfluxDB gives the position of the character before the slash.
        let at = TextPosition { char: at.char.saturating_sub(1).max(1), ..at };
        pattern.map_err(|why| self.refuse_at(at, format!("{why} at {at}")))
    }

    /// One or more items with commas between them.
    fn list<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.accept(Symbol::Comma) {
            items.push(item(self)?);
        }
        items.shrink_to_fit();
        Ok(items)
    }

    /// If the keyword `word` comes next, consumes it and parses what follows with `read`.
    fn after_keyword<T>(
        &mut self,
        word: Keyword,
        read: impl FnOnce(&mut Self) -> ParseResult<T>,
    ) -> ParseResult<Option<T>> {
        self.accept(word).then(|| read(self)).transpose()
    }

    fn is_after_statement(&self) -> bool {
        matches!(self.next.kind, TokenKind::End | TokenKind::Symbol(Symbol::Semicolon))
    }

    /// Takes the next token if it is this one.
    fn accept(&mut self, wanted: impl Into<TokenKind>) -> bool {
        let accepted = self.next.kind == wanted.into();
        if accepted {
            self.take();
        }
        accepted
    }

    fn expect(&mut self, word: Keyword) -> ParseResult<()> {
        if self.accept(word) { Ok(()) } else { Err(self.unexpected(word.text())) }
    }

    fn expect_symbol(&mut self, symbol: Symbol) -> ParseResult<()> {
        if self.accept(symbol) { Ok(()) } else { Err(self.unexpected(symbol.text())) }
    }

    /// Consumes the next token. Once a limit is exceeded, all further tokens are `End`, so the
    /// parser stops, and `query` reports the error in `limit_error`.
    fn take(&mut self) -> QueryToken<'a> {
        self.secret |= self.next.kind == TokenKind::Keyword(Keyword::Password);
        self.follows_not = self.is_at_word("NOT");

        let mut next = self.lexer.token();
        if let Some(why) = self.charge(&next).err().filter(|_| self.limit_error.is_none()) {
            self.limit_error = Some(ParseError::at(format!("{why} at {}", next.at), next.at));
        }
        if self.limit_error.is_some() {
            next.kind = TokenKind::End;
        }
        std::mem::replace(&mut self.next, next)
    }

    /// Charges the memory that a token can take in the tree. Vectors double as they grow.
    fn charge(&mut self, token: &QueryToken<'_>) -> Result<(), &'static str> {
        const BOXED_BYTES: usize = block(size_of::<Expr>());
        self.text_left = (self.text_left.checked_sub(token.text.len())).ok_or(
            "the bound parameters expand to more than 32 MiB; reference long parameters \
                fewer times",
        )?;
        let bytes = match token.kind {
            TokenKind::Keyword(Keyword::And | Keyword::Or) => 2 * size_of::<Expr>(),
            TokenKind::Keyword(Keyword::Select | Keyword::Show) => 2 * size_of::<Select>(),
            TokenKind::Keyword(_) => 3 * BOXED_BYTES,
            TokenKind::Symbol(Symbol::Comma) => 2 * size_of::<Input>(),
            TokenKind::Symbol(Symbol::Open | Symbol::Plus | Symbol::Minus | Symbol::Times) => {
                BOXED_BYTES
            }
            TokenKind::Symbol(_) | TokenKind::End => 0,
            // A pattern charges its own memory when it is compiled.
            TokenKind::Regex => BOXED_BYTES,
            _ => BOXED_BYTES + block(token.text.len()),
        };
        self.meter.take(bytes).ok_or("the query is too large; split it")
    }

    fn found(&self) -> String {
        self.next.found(self.secret)
    }

    fn unexpected(&self, expected: &str) -> ParseError {
        let ends_select =
            matches!(expected, ";" | ")" | "END") && self.has_expression && !self.secret;
        let for_sql = ends_select.then(|| self.advice_for_sql()).flatten();

        match self.existence_advice.or(for_sql) {
            Some(advice) => self.unexpected_with_advice(expected, advice),
            None => {
                self.error_at_next_token(&format!("found {}, expected {expected}", self.found()))
            }
        }
    }

    /// Like [`Self::unexpected`], and also says what to write.
    fn unexpected_with_advice(&self, expected: &str, advice: &str) -> ParseError {
        let found = self.found();
        let at = self.next.at;
        ParseError::at(format!("found {found}, expected {expected} at {at}; {advice}"), at)
    }

    fn unexpected_word(&self, expected: &[Keyword]) -> ParseError {
        let expected: Vec<&str> = expected.iter().map(|word| word.text()).collect();
        self.unexpected(&expected.join(", "))
    }

    /// An error at the next token. Its text quotes the query only through [`Self::found`].
    fn error_at_next_token(&self, text: &str) -> ParseError {
        ParseError::at(format!("{text} at {}", self.next.at), self.next.at)
    }

    /// Returns an error with this whole message, which may quote the query. After a password, the
    /// message is replaced.
    fn refuse(&self, message: impl Into<String>) -> ParseError {
        if self.secret {
            return self.error_at_next_token("invalid statement after a password");
        }
        ParseError { message: shorten(format_args!("{}", message.into())), at: None }
    }

    /// Like [`Self::refuse`], for a message that names the position `at`.
    fn refuse_at(&self, at: TextPosition, message: String) -> ParseError {
        let error = self.refuse(message);
        ParseError { at: error.at.or(Some(at)), ..error }
    }
}

#[cfg(test)]
mod tests;
