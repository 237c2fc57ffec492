//! Parses line protocol into a batch, and writes it.
//!
//! Invariant: an invalid line never affects the other lines, and is reported whether or not their
//! write succeeds. The parser is [`quorate_protocol::line`].

use std::{sync::Arc, time::SystemTime};

use quorate_protocol::{
    batch::Batch,
    boxed,
    line::{self, LineError, Precision},
    point::time::unix_ns,
};

use super::{SharedWrites, WhenBudgetFull, write};
use crate::{
    config::{WriteOptions, setters},
    error::LinesError,
    receipt::Receipt,
};

/// How line protocol is parsed and written.
///
/// ```
/// use quorate_client::write::{LineOptions, line::Precision};
///
/// let options = LineOptions::default().precision(Precision::Seconds);
/// ```
#[derive(Clone, Debug, Default)]
pub struct LineOptions {
    /// The unit of the times in the text. Default nanoseconds.
    pub precision: Precision,
    /// The time of lines that have none, in ns since the Unix epoch, truncated to `precision`. The
    /// default, `None`, uses the time of the call.
    pub default_time: Option<i64>,
    /// How the valid lines are written.
    pub write: WriteOptions,
}

impl LineOptions {
    /// Sets the time of lines that have none.
    #[must_use]
    pub fn with_default_time(self, time: impl Into<SystemTime>) -> Self {
        Self { default_time: Some(unix_ns(time)), ..self }
    }
}

setters!(LineOptions { precision: Precision, default_time: i64, write: WriteOptions });

impl From<&WriteOptions> for LineOptions {
    /// Uses these write options, times in nanoseconds, and the time of the call for lines without a
    /// time.
    fn from(write: &WriteOptions) -> Self {
        Self { write: write.clone(), ..Self::default() }
    }
}

/// The result of a text whose valid lines have reached their level.
#[derive(Clone, Debug)]
pub struct LinesReceipt {
    /// The receipt for the valid lines.
    pub receipt: Receipt,
    /// Number of lines that were neither blank nor comments.
    pub lines: usize,
    /// The invalid lines, in order. No part of them was written.
    pub rejected: Vec<LineError>,
}

/// Parses a text, and writes its valid lines as one batch.
#[boxed]
pub(crate) async fn write_lines(
    shared: &Arc<SharedWrites>,
    database: &str,
    text: &[u8],
    options: &LineOptions,
) -> Result<LinesReceipt, LinesError> {
    let default_time = options.default_time.unwrap_or_else(|| shared.core.stamp());
    let read = line::Options { precision: options.precision, default_time };
    let mut batch = Batch::new();
    let line::Outcome { lines, errors: rejected, .. } = line::parse_into(&mut batch, text, read);
    metrics::counter!("quorate_client_rejected_lines_total").increment(rejected.len() as u64);
    match write(shared, database, &batch, &options.write, WhenBudgetFull::Wait).await {
        Ok(receipt) => Ok(LinesReceipt { receipt, lines, rejected }),
        Err(write) => Err(LinesError { write, batch: Box::new(batch), lines, rejected }),
    }
}
