//! The text of a query, and the tree that it is read into.
//!
//! Invariant: nothing here depends on a cluster or a clock, so a text always gives the same tree or the same error.
//!
//! `lexer` splits the text into the tokens of `token`, with the values of `bound`. `parser` builds the statements of
//! `ast` and `admin` from them, with `forms` for their first words and `pattern` for regular expressions. `print` turns statements
//! into text again, and `shorten` shortens the messages that quote them.
//!
//! Parsing pays a `meter` as it goes. `chains` then turns long chains of tests into sets, and `size` measures the result.

pub mod admin;
pub mod ast;
mod bound;
mod chains;
mod destination;
pub(crate) mod duration;
mod forms;
mod lexer;
mod meter;
mod parser;
mod pattern;
mod print;
mod shorten;
mod size;
mod token;

pub use self::{
    bound::{Bound, Parameter},
    parser::{ParseError, parse, parse_commands, parse_measured},
    pattern::Pattern,
    print::Name,
    token::keywords,
};
pub(crate) use self::{
    meter::MOST_WORK,
    parser::{parse_counted, statements_of},
    shorten::shorten,
    size::Size,
};
