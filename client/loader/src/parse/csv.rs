//! CSV: tables with a header, as spreadsheets, loggers and InfluxDB write them.
//!
//! Invariants: a row gives at most one point, and a bad row does not affect other rows. If a table
//! can be read in more than one way, nothing is guessed: the load ends before the first row and
//! names the option that decides it. This module uses no files and no network: it turns bytes into
//! the points of a batch.
//!
//! Reading order: `tables` finds headers and skips `units`, `header` and `annotations` give columns
//! their roles, `first_rows` refuses what cannot be stored, `guess` infers types, `assumptions`
//! checks the later rows, and `rows` turns `cells` into points with the help of `number` and
//! `time`. `query_output` is the dialect that `quorate query` writes, and `stored` matches columns
//! with the fields and tags of the database.

mod annotations;
mod assumptions;
mod cells;
mod first_rows;
mod guess;
mod header;
mod names;
mod number;
mod options;
mod order;
mod pattern;
pub mod query_output;
mod replacing;
mod rows;
mod settings;
mod stored;
mod tables;
mod time;
mod units;
mod value;
mod zone;

pub use options::{CsvOptions, RepeatedHour};
pub(crate) use replacing::{mark_replacing_rows, refuse_replacing_first_rows};
pub(crate) use rows::CsvRowFormat;
pub(crate) use settings::CsvSettings;
pub(crate) use stored::TagLookup;
pub(crate) use tables::{CsvTables, TableContext};
