//! Copies the databases of InfluxDB 1.x into a Quorate cluster: from a running server, from its
//! data directory, or from a backup. `quorate import influx` is a thin shell around this library.
//!
//! ```no_run
//! use quorate_import::{Import, ImportOptions, Influx};
//!
//! # async fn example(client: quorate_client::Client) -> Result<(), quorate_import::Error> {
//! let influx = Influx::new("http://localhost:8086", None)?;
//! let options = ImportOptions::default().database("telegraf").state("telegraf.state");
//! let report = Import::plan(influx, &client, options).await?.run().await?;
//! let total = report.total();
//! println!("{} values copied, {} missing", total.copied, total.missing);
//! # Ok(())
//! # }
//! ```
//!
//! For files, pass [`InfluxFiles`] to [`Import::plan_files`]. Everything else is the same.
//!
//! An import has four phases. It *checks* the names and field types of InfluxDB against the
//! cluster. It *counts* the values of each measurement, and divides them into portions. It *copies*
//! each portion that is new or has changed since an earlier run. Finally it *compares* the count of
//! each series and field in each portion with the cluster's, and copies a portion that lacks values
//! once more. If there are continuous queries, it then *computes* the windows in which InfluxDB got
//! its last points.
//!
//! Invariants: InfluxDB is only read. Nothing in the cluster changes before the check has passed.
//! Values arrive exactly as InfluxDB stores them, and never replace a value that a sender has
//! written into Quorate. Points are streamed, so memory grows only with the schema, the series and
//! the number of portions. InfluxDB holds a bounded number of cursors for all jobs together.
//! Dropping a future of this library, or killing the process, loses at most the work on the current
//! portions.

// Reading order: `import` runs the phases, on one of the two kinds of `source`. `influx` speaks to
// a server, and `reader` divides every `SELECT` into statements that are small enough for it.
// `files` opens a directory or a backup, whose `columns` are counted by `extent` and copied as
// `rows`. Both sources give a `catalog`. `plan` decides what the cluster gets, `account` classifies
// the files that it does not get, and `create` creates the schema. `transfer` does the other phases
// with `portions`, `bundle`, `copy` and `compare`. `state` remembers the portions that were copied,
// and `checkpoints` the steps within them. `dry_run` asks the cluster what it would refuse.
// `precedence` protects the values that were written into Quorate. `queries` copies the continuous
// queries, `switch` finds where they take over, and `recompute` computes those windows. The modules
// depend on each other in one direction, in the order that `layers.rs` lists.
mod account;
mod bundle;
mod catalog;
mod checkpoints;
mod columns;
mod compare;
mod copy;
mod create;
mod dry_run;
mod error;
mod extent;
mod files;
mod filling;
#[doc(hidden)]
pub mod fuzzing;
mod gateway_check;
mod groups;
mod ids;
mod import;
mod influx;
#[cfg(test)]
mod layers;
mod listeners;
mod logins;
mod names;
mod options;
mod passwords;
mod plan;
mod portions;
mod precedence;
mod queries;
mod quoting;
mod reader;
mod recompute;
mod report;
mod rows;
mod source;
mod span;
mod state;
mod switch;
mod tasks;
mod transfer;
mod users;

#[doc(inline)]
pub use quorate_influxql::mixed_types::MixedTypes;

#[doc(hidden)]
pub use crate::logins::Logins;
pub use crate::{
    error::{Error, Problem},
    files::InfluxFiles,
    import::Import,
    influx::Influx,
    options::{Event, ImportOptions, Phase},
    report::{Account, Counts, MeasurementReport, Report, Verdict},
};
