//! Records the tracing span and the metrics of one write.

use quorate_protocol::consistency::Level;
use tokio::time::Instant;
use tracing::{Span, field::Empty};

use crate::{
    error::{Certainty, FailedRows, WriteError},
    receipt::Receipt,
    spans::if_traced,
};

pub(super) struct WriteTelemetry {
    pub(super) span: Span,
    level: &'static str,
    started: Instant,
}

impl WriteTelemetry {
    pub(super) fn begin(database: &str, rows: usize, level: Level) -> Self {
        let level = level.name();
        let span = if_traced(|| {
            tracing::info_span!(
                "write",
                db = database,
                rows,
                level,
                parts = Empty,
                outcome = Empty,
                duration_us = Empty,
            )
        });
        Self { span, level, started: Instant::now() }
    }

    /// Records how the write has ended.
    pub(super) fn end(self, result: &Result<Receipt, WriteError>) {
        let (outcome, parts) = match result {
            Ok(receipt) => ("ok", &receipt.parts),
            Err(error) => (error.kind().name(), &error.receipt.parts),
        };
        let took = self.started.elapsed();
        self.span.record("parts", parts.len()).record("outcome", outcome);
        self.span.record("duration_us", u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
        count(self.level, result);
        metrics::histogram!("quorate_client_write_seconds", "level" => self.level).record(took);
    }
}

fn count(level: &'static str, result: &Result<Receipt, WriteError>) {
    let outcome = if result.is_ok() { "ok" } else { "error" };
    metrics::counter!("quorate_client_writes_total", "level" => level, "outcome" => outcome)
        .increment(1);
    let Err(error) = result else { return };
    for FailedRows { rows, code, certainty, .. } in &error.failed {
        let certainty = match certainty {
            Certainty::Definite => "definite",
            Certainty::Indefinite => "indefinite",
        };
        let labels = [("code", code.name()), ("certainty", certainty)];
        metrics::counter!("quorate_client_failed_rows_total", &labels).increment(rows.len() as u64);
    }
}
