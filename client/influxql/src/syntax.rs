//! Parses the text of a query into a syntax tree, and prints trees as text.
//!
//! Invariant: nothing here depends on a cluster or a clock, so a text always gives the same tree or
//! the same error.
//!
//! `lexer` splits the text into the tokens of `token`, and substitutes the parameter values of
//! `bound`. `parser` builds the statements of `ast` and `admin` from the tokens. It uses `forms`
//! for the first words of a statement and `pattern` for regular expressions. `print` turns
//! statements back into text, and `shorten` shortens the error messages that quote them.
//! `additions` has the parts of the tree that InfluxDB does not have.
//!
//! The parser charges its work and memory to a `meter`. `chains` then turns long chains of tests
//! into set lookups, and `size` measures the memory of the result.

pub(crate) mod additions;
pub mod admin;
pub mod ast;
mod bound;
mod chains;
mod destination;
pub(crate) mod duration;
mod forms;
mod lexer;
mod meter;
pub(crate) mod minutes;
mod parser;
mod pattern;
mod print;
mod shorten;
mod size;
mod token;

pub use self::{
    bound::{Bound, Parameter},
    minutes::retentions_in_minutes,
    parser::{ParseError, parse, parse_commands, parse_with_minutes},
    pattern::Pattern,
    print::Name,
    token::keywords,
};
pub(crate) use self::{
    meter::MOST_WORK,
    parser::{MinuteRetentions, parse_counted},
    shorten::shorten,
    size::SyntaxTreeSize,
};
