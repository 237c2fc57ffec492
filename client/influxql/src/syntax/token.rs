//! The tokens of InfluxQL.
//!
//! Invariants: an error message names a token as InfluxDB does, because clients and people compare
//! those messages. A token that may be a password is named only by its kind.

use std::{borrow::Cow, fmt};

/// A message quotes at most this many characters of a token.
const MAX_QUOTED_CHARS: usize = 100;

/// The smallest part of a query that has a meaning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueryToken<'a> {
    pub(super) kind: TokenKind,
    /// The text, without quotes and escapes. It is empty for keywords, symbols and the end.
    pub(super) text: Cow<'a, str>,
    pub(super) at: TextPosition,
}

/// What a token is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenKind {
    /// The end of the query.
    End,
    Keyword(Keyword),
    Symbol(Symbol),
    /// An identifier, bare or in double quotes.
    Name,
    /// A string in single quotes.
    Text,
    Integer,
    /// A number with a decimal point.
    Number,
    /// Integers with units, such as `1h30m`.
    Duration,
    /// A regular expression between slashes.
    Regex,
    /// A parameter that has no usable value. The text is `$name`, or says what is wrong with the
    /// value.
    Unbound,
    /// An unknown character, or an unclosed quote.
    Bad,
}

/// Where a token begins, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TextPosition {
    pub(super) line: u32,
    pub(super) char: u32,
}

impl fmt::Display for TextPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, char {}", self.line, self.char)
    }
}

impl QueryToken<'_> {
    /// Describes the token for an error message. With `secret`, a token with a text is named only
    /// by its kind.
    pub(super) fn found(&self, secret: bool) -> String {
        let kind = match self.kind {
            TokenKind::End => return "EOF".to_owned(),
            TokenKind::Keyword(word) => return word.text().to_owned(),
            TokenKind::Symbol(symbol) => return symbol.text().to_owned(),
            TokenKind::Regex => return "/".to_owned(),
            TokenKind::Name => "IDENT",
            TokenKind::Text => "STRING",
            TokenKind::Integer => "INTEGER",
            TokenKind::Number => "NUMBER",
            TokenKind::Duration => "DURATIONVAL",
            TokenKind::Unbound => "BOUNDPARAM",
            TokenKind::Bad => "BADSTRING",
        };
        if secret || self.text.is_empty() {
            return kind.to_owned();
        }
        self.text.chars().take(MAX_QUOTED_CHARS).collect()
    }
}

impl From<Keyword> for TokenKind {
    fn from(word: Keyword) -> Self {
        Self::Keyword(word)
    }
}

impl From<Symbol> for TokenKind {
    fn from(symbol: Symbol) -> Self {
        Self::Symbol(symbol)
    }
}

/// Defines an enum of tokens that have a fixed text, with the list `ALL` and the method `text`.
macro_rules! fixed {
    ($(#[$doc:meta])* $kind:ident { $($name:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum $kind {
            $($name,)*
        }

        impl $kind {
            pub(super) const ALL: &'static [Self] = &[$(Self::$name,)*];

            pub(super) const fn text(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)*
                }
            }
        }
    };
}

fixed! {
    /// The operators and punctuation. A symbol comes before any shorter symbol that is its prefix.
    Symbol {
        DoubleColon = "::", Matches = "=~", MatchesNot = "!~", NotEqual = "!=", AtLeast = ">=", AtMost = "<=",
        Equal = "=", Greater = ">", Less = "<", Plus = "+", Minus = "-", Times = "*", Divide = "/", Modulo = "%",
        BitAnd = "&", BitOr = "|", BitXor = "^", Open = "(", Close = ")", Comma = ",", Colon = ":", Semicolon = ";",
        Dot = ".",
    }
}

fixed! {
    /// The reserved words, in alphabetical order. They can be names only in quotes.
    Keyword {
        All = "ALL", Alter = "ALTER", Analyze = "ANALYZE", And = "AND", Any = "ANY", As = "AS", Asc = "ASC",
        Begin = "BEGIN", By = "BY", Cardinality = "CARDINALITY", Continuous = "CONTINUOUS", Create = "CREATE",
        Database = "DATABASE", Databases = "DATABASES", Default = "DEFAULT", Delete = "DELETE", Desc = "DESC",
        Destinations = "DESTINATIONS", Diagnostics = "DIAGNOSTICS", Distinct = "DISTINCT", Drop = "DROP",
        Duration = "DURATION", End = "END", Every = "EVERY", Exact = "EXACT", Explain = "EXPLAIN", False = "FALSE",
        Field = "FIELD", For = "FOR", From = "FROM", Grant = "GRANT", Grants = "GRANTS", Group = "GROUP",
        Groups = "GROUPS", In = "IN", Inf = "INF", Insert = "INSERT", Into = "INTO", Key = "KEY", Keys = "KEYS",
        Kill = "KILL", Limit = "LIMIT", Measurement = "MEASUREMENT", Measurements = "MEASUREMENTS", Name = "NAME",
        Offset = "OFFSET", On = "ON", Or = "OR", Order = "ORDER", Password = "PASSWORD", Policies = "POLICIES",
        Policy = "POLICY", Privileges = "PRIVILEGES", Queries = "QUERIES", Query = "QUERY", Read = "READ",
        Replication = "REPLICATION", Resample = "RESAMPLE", Retention = "RETENTION", Revoke = "REVOKE",
        Select = "SELECT", Series = "SERIES", Set = "SET", Shard = "SHARD", Shards = "SHARDS", Show = "SHOW",
        Slimit = "SLIMIT", Soffset = "SOFFSET", Stats = "STATS", Subscription = "SUBSCRIPTION",
        Subscriptions = "SUBSCRIPTIONS", Tag = "TAG", To = "TO", True = "TRUE", User = "USER", Users = "USERS",
        Values = "VALUES", Where = "WHERE", With = "WITH", Write = "WRITE",
    }
}

/// The keywords of InfluxQL in upper case, in alphabetical order.
pub fn keywords() -> impl Iterator<Item = &'static str> {
    Keyword::ALL.iter().map(|word| word.text())
}

impl Keyword {
    /// The keyword that this word is, in any case.
    pub(super) fn find(word: &str) -> Option<Self> {
        let upper = || word.bytes().map(|byte| byte.to_ascii_uppercase());
        let found = Self::ALL.binary_search_by(|known| known.text().bytes().cmp(upper()));
        found.ok().and_then(|at| Self::ALL.get(at).copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_keyword_is_found_in_any_case() {
        for word in Keyword::ALL {
            assert_eq!(Keyword::find(word.text()), Some(*word));
            assert_eq!(Keyword::find(&word.text().to_lowercase()), Some(*word));
            assert_eq!(Keyword::find(&format!("{}X", word.text())), None);
        }
        assert_eq!(Keyword::find(""), None);
    }

    #[test]
    fn no_symbol_hides_a_longer_one() {
        for (at, symbol) in Symbol::ALL.iter().enumerate() {
            let before = &Symbol::ALL[..at];
            assert!(
                !before.iter().any(|earlier| symbol.text().starts_with(earlier.text())),
                "{symbol:?}"
            );
        }
    }
}
