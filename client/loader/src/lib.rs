//! Loads files of line protocol and CSV into a Quorate cluster. `quorate write` is a thin shell
//! around this library.
//!
//! ```no_run
//! use quorate_client::Client;
//! use quorate_loader::{CsvOptions, Event, LoadOptions, Loader, Source};
//!
//! # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! let options = LoadOptions::new("metrics")
//!     .csv(CsvOptions::new().measurement("room").tags(["floor"]))
//!     .state("rooms.state") // a second run resumes where the first one ended
//!     .on_event(|event| {
//!         if let Event::Rejected(line) = event {
//!             eprintln!("{line}");
//!         }
//!     });
//! let report = Loader::open(Source::file("rooms.csv.gz"), &options)?.load(&client).await?;
//! println!("{} points written, {} lines rejected", report.tally.points, report.tally.rejected);
//! # Ok(())
//! # }
//! ```
//!
//! | to do this | use |
//! |---|---|
//! | load a file or a stream, which may be compressed with gzip or zstd | [`Loader`] |
//! | see the lines that a load would write, without a cluster | [`dry_run`] |
//! | load many blocks of line protocol from memory, in order | [`BlockLoader`] |
//! | follow progress, warnings and rejected lines | [`LoadOptions::on_event`] |
//!
//! Invariants: memory does not grow with the input. A bad line or a failed batch does not affect
//! the others, and is not an error: every point counts in the [`Tally`] as written, rejected,
//! dropped or failed. Of two lines for the same point, the later one wins if it states its time.
//! The library prints nothing and installs no signal handlers.

// Reading order: `loader` runs a load. `input` decompresses and decodes, `parse` turns text into
// points, and `read` runs both on threads. `send` writes the batches and counts the results,
// `rejects` keeps the lines that were not written, and `state` saves checkpoints. `create` creates
// the database and policies of an export. `types` moves the values of fields with several types,
// and `foreign` recognises the files that no load reads. `tags` looks up the tags that the database
// has.
mod blocks;
mod create;
mod dry_run;
mod error;
mod event;
#[doc(hidden)]
pub mod foreign;
mod history;
mod input;
mod loader;
mod options;
mod parse;
mod read;
mod rejects;
mod report;
mod send;
mod state;
mod tags;
mod types;

#[doc(inline)]
pub use quorate_influxql::mixed_types::MixedTypes;

#[doc(no_inline)]
pub use quorate_protocol::{line::Precision, text::Encoding};

#[doc(hidden)]
pub use crate::parse::csv::query_output;
pub use crate::{
    blocks::BlockLoader,
    dry_run::dry_run,
    error::Error,
    event::{Event, Progress, RejectedLine},
    input::{Format, Source},
    loader::{Interrupter, LoadError, Loader},
    options::LoadOptions,
    parse::csv::{CsvOptions, RepeatedHour},
    report::{Report, SavedState, Tally},
};
