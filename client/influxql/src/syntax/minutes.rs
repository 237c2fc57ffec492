//! Finds the retentions that a request writes in minutes. The syntax tree has only their lengths,
//! but `60m` may be meant as months, and `1h` cannot.

use std::time::Duration;

use super::{
    Bound, duration,
    lexer::Lexer,
    token::{Keyword, TokenKind},
};

/// Returns the retentions that the statements in `text` write as a number with the unit `m`.
#[must_use]
pub fn retentions_in_minutes(text: &str, bound: &Bound) -> Vec<Duration> {
    let mut lexer = Lexer::new(text, bound);
    let mut retentions = Vec::new();
    let mut previous = TokenKind::End;
    let mut is_retention = false;
    loop {
        let token = lexer.token();
        if token.kind == TokenKind::End {
            return retentions;
        }

        let number = token.text.strip_suffix('m');
        let is_in_minutes = number.is_some_and(|number| number.parse::<u64>().is_ok());
        if is_retention && is_in_minutes {
            retentions.extend(duration::parse(&token.text).ok());
        }

        is_retention = token.kind == TokenKind::Keyword(Keyword::Duration)
            && previous != TokenKind::Keyword(Keyword::Shard);
        previous = token.kind;
    }
}
