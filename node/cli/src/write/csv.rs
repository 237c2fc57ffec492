//! CSV: tables with a header, as spreadsheets, loggers and InfluxDB write them.
//!
//! Invariants: a row gives one point or none, and is refused alone. Where a table can be read in more than one way,
//! nothing is guessed: the load ends before the first row, and says what to type. Here are no files and no network:
//! bytes come in, and the points go into a batch.
//!
//! Reading order: `tables` finds headers, `header` and `annotations` say what columns are, `guess` finds their types,
//! and `rows` makes points of `cells` by `number` and `time`. `own` is the form that `quorate query` writes.

mod annotations;
mod cells;
mod guess;
mod header;
mod number;
mod order;
pub(crate) mod own;
mod pattern;
mod rows;
mod settings;
mod tables;
mod time;
mod value;
mod zone;

pub(crate) use rows::Rows;
pub(crate) use settings::{Flags, Settings};
pub(crate) use tables::{Heading, Tables};
