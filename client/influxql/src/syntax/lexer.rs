//! Splits the text of a query into tokens.
//!
//! Invariants: every text can be split, in linear time, and the last token is [`TokenKind::End`].
//! Invalid input becomes [`TokenKind::Bad`], which no grammar rule accepts, so only the parser
//! reports errors. Positions are the same as InfluxDB would report.
//!
//! A slash either begins a regex or is the division operator. The previous token decides: a slash
//! divides only after a value.

use std::borrow::Cow;

use super::{
    bound::Bound,
    token::{Keyword, QueryToken, Symbol, TextPosition, TokenKind},
};

/// Reads tokens from the front of a text.
#[derive(Clone)]
pub(super) struct Lexer<'a> {
    rest: &'a str,
    /// The position at which `rest` begins.
    at: TextPosition,
    bound: &'a Bound,
    /// Whether the last token was a value.
    after_value: bool,
    /// Whether a scan for the end of a word or of white space has reached the end of the text.
    ran_out: bool,
    /// Where the last token has an invalid escape, if it has one.
    bad_escape: Option<TextPosition>,
}

impl<'a> Lexer<'a> {
    pub(super) fn new(text: &'a str, bound: &'a Bound) -> Self {
        let at = TextPosition { line: 1, char: 1 };
        Self { rest: text, at, bound, after_value: false, ran_out: false, bad_escape: None }
    }

    /// Returns the next token. After the last one, it always returns [`TokenKind::End`].
    pub(super) fn token(&mut self) -> QueryToken<'a> {
        self.skip_blanks();
        let mut at = self.at;
        let quotes = self.rest.starts_with(['\'', '"']);
        let (kind, text) = self.read();
        // Report the same positions as InfluxDB, because clients compare its messages. It counts
        // the end twice if a word runs into it, and places a string at the character before its
        // opening quote.
        if let Some(escape) = self.bad_escape.take() {
            at = escape;
        } else if kind == TokenKind::End && self.ran_out {
            at.char += 1;
        } else if quotes && kind != TokenKind::Name {
            at.char = at.char.saturating_sub(1).max(1);
        }
        self.after_value = is_value(kind);
        QueryToken { kind, text, at }
    }

    fn read(&mut self) -> (TokenKind, Cow<'a, str>) {
        let mut characters = self.rest.chars();
        let first = characters.next();
        let second = characters.next();
        match first {
            None => (TokenKind::End, "".into()),
            Some('a'..='z' | 'A'..='Z' | '_') => self.word(),
            Some('0'..='9') => self.number(),
            Some('.') if second.is_some_and(|character| character.is_ascii_digit()) => {
                self.number()
            }
            Some('"') => self.quoted(TokenKind::Name),
            Some('\'') => self.quoted(TokenKind::Text),
            Some('$') => self.parameter(),
            // A comment here is unclosed, because a closed one would have been skipped.
            Some('/') if second == Some('*') => self.unclosed_token("/*"),
            Some('/') if !self.after_value => self.regex(),
            Some(other) => self.symbol(other),
        }
    }

    fn word(&mut self) -> (TokenKind, Cow<'a, str>) {
        let word = self.take_while(is_word);
        Keyword::find(word)
            .map_or((TokenKind::Name, word.into()), |known| (known.into(), "".into()))
    }

    fn number(&mut self) -> (TokenKind, Cow<'a, str>) {
        let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
        let whole = digits(self.rest);
        let behind = &self.rest[whole..];
        if let Some(fraction) = behind.strip_prefix('.') {
            return (TokenKind::Number, self.take(whole + 1 + digits(fraction)).into());
        }
        let units =
            behind.find(|character: char| !character.is_ascii_alphanumeric() && character != 'µ');
        let units = units.unwrap_or(behind.len());
        let kind = if units > 0 { TokenKind::Duration } else { TokenKind::Integer };
        (kind, self.take(whole + units).into())
    }

    /// Reads a quoted name or string, and returns it without its quotes and escapes.
    fn quoted(&mut self, kind: TokenKind) -> (TokenKind, Cow<'a, str>) {
        let quote = self.take(1);

        // Scan to the closing quote, a line break or an invalid escape. `escaped` says that the
        // last character began an escape, and `escapes` that the text has any.
        let mut escaped = false;
        let mut escapes = false;
        let mut invalid = None;
        let end = self.rest.find(|character: char| {
            if escaped {
                escaped = false;
                invalid = Some(character)
                    .filter(|character| !matches!(character, 'n' | '\\' | '"' | '\''));
                return invalid.is_some();
            }
            escaped = character == '\\';
            escapes |= escaped;
            quote.starts_with(character) || is_break(character)
        });

        match (end, invalid) {
            (Some(end), Some(character)) => {
                let escape = &self.rest[end - 1..end + character.len_utf8()];
                self.take(end);
                self.bad_escape = Some(self.at);
                self.unclosed_token(escape)
            }
            (Some(end), None) if self.rest[end..].starts_with(quote) => {
                let text = self.take(end);
                self.take(1);
                (kind, if escapes { without_escapes(text).into() } else { text.into() })
            }
            (end, _) => {
                let text = &self.rest[..end.unwrap_or(self.rest.len())];
                self.unclosed_token(text)
            }
        }
    }

    /// Reads a regex. Only an escaped slash is unescaped here; other backslashes belong to the
    /// regex.
    fn regex(&mut self) -> (TokenKind, Cow<'a, str>) {
        let mut last = '/';
        let end = self.rest[1..].find(|character: char| {
            let ends = (character == '/' && last != '\\') || is_break(character);
            last = character;
            ends
        });
        match end.map(|end| end + 1) {
            Some(end) if self.rest[end..].starts_with('/') => {
                let regex = &self.take(end + 1)[1..end];
                let escapes = regex.contains("\\/");
                (
                    TokenKind::Regex,
                    if escapes { regex.replace("\\/", "/").into() } else { regex.into() },
                )
            }
            _ => self.unclosed_token("/"),
        }
    }

    /// Reads `$name` or `$"name"`, and returns the parameter's value if it has one.
    fn parameter(&mut self) -> (TokenKind, Cow<'a, str>) {
        self.take(1);
        let (kind, name) = if self.rest.starts_with('"') {
            self.quoted(TokenKind::Name)
        } else {
            (TokenKind::Name, self.take_while(is_word).into())
        };
        if kind == TokenKind::Bad {
            return (kind, name);
        }
        match self.bound.get(&name) {
            Some((kind, value)) => (kind, value.into()),
            None => (TokenKind::Unbound, format!("${name}").into()),
        }
    }

    fn symbol(&mut self, first: char) -> (TokenKind, Cow<'a, str>) {
        if self.rest.starts_with("<>") {
            self.take(2);
            return (Symbol::NotEqual.into(), "".into());
        }
        match Symbol::ALL.iter().find(|symbol| self.rest.starts_with(symbol.text())) {
            Some(symbol) => {
                self.take(symbol.text().len());
                ((*symbol).into(), "".into())
            }
            None => (TokenKind::Bad, self.take(first.len_utf8()).into()),
        }
    }

    /// Returns a bad token for a string, regex or comment that is not closed. It consumes the rest
    /// of the query, so that nothing in it is read as something else.
    fn unclosed_token(&mut self, found: &'a str) -> (TokenKind, Cow<'a, str>) {
        self.take(self.rest.len());
        (TokenKind::Bad, found.into())
    }

    /// Skips blanks and comments.
    fn skip_blanks(&mut self) {
        loop {
            if self.rest.starts_with(is_blank) {
                self.take_while(is_blank);
            } else if self.rest.starts_with("--") {
                self.take_while(|character| !is_break(character));
            } else if let Some(comment) = self.rest.strip_prefix("/*")
                && let Some(end) = comment.find("*/")
            {
                self.take(end + 4);
            } else {
                return;
            }
        }
    }

    fn take_while(&mut self, wanted: impl Fn(char) -> bool) -> &'a str {
        let end = self.rest.find(|character| !wanted(character));
        self.ran_out |= end.is_none();
        self.take(end.unwrap_or(self.rest.len()))
    }

    /// Consumes `bytes` bytes, and advances the position.
    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        let mut last = None;
        for character in taken.chars() {
            match character {
                // `\r\n` counts as one line break.
                '\n' if last == Some('\r') => {}
                '\n' | '\r' => self.at = TextPosition { line: self.at.line + 1, char: 1 },
                _ => self.at.char += 1,
            }
            last = Some(character);
        }
        self.rest = rest;
        taken
    }
}

const fn is_word(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

const fn is_blank(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\n' | '\r')
}

const fn is_break(character: char) -> bool {
    matches!(character, '\n' | '\r')
}

/// Whether a token is a value or ends one: `FIELD` and `TAG` end `usage::field`.
fn is_value(kind: TokenKind) -> bool {
    match kind {
        TokenKind::Keyword(word) => {
            matches!(
                word,
                Keyword::True | Keyword::False | Keyword::Field | Keyword::Tag | Keyword::End
            )
        }
        TokenKind::Symbol(symbol) => matches!(symbol, Symbol::Close | Symbol::Times),
        TokenKind::End | TokenKind::Bad => false,
        _ => true,
    }
}

fn without_escapes(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let escaped = if character == '\\' { characters.next() } else { None };
        plain.push(match escaped {
            Some('n') => '\n',
            Some(other) => other,
            None => character,
        });
    }
    plain
}

#[cfg(test)]
mod tests;
