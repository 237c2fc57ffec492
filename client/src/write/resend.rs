//! Sends the rows of a write that did not reach their level again.
//!
//! Invariants: only the failed rows are sent, with the version of the first attempt. A failed row that the batch lacks
//! causes an error, and is never skipped silently.

use std::sync::Arc;

use quorate_protocol::{batch::Batch, code::Code};

use crate::{
    config::WriteOptions,
    core::Core,
    error::{Certainty, FailedRows, RowId, WriteError},
    receipt::Receipt,
    write::{self, Full, selection},
};

/// Sends the failed rows of a write again, with the version of the first attempt.
pub(crate) async fn resend(
    core: &Arc<Core>,
    database: &str,
    batch: &Batch,
    failed: &WriteError,
    options: &WriteOptions,
) -> Result<Receipt, WriteError> {
    let version = failed.receipt.version;
    if let Some(strange) = failed.rows().find(|row| !has(batch, *row)) {
        let RowId { measurement, row } = strange;
        let detail = format!(
            "row {row} of measurement {measurement} is not in this batch; resend the one that failed"
        );
        let receipt = Receipt {
            version,
            meta_index: core.topology.map().index,
            level: options.consistency,
            parts: Vec::new(),
            dropped: None,
            history: None,
        };
        let failed = FailedRows {
            rows: failed.rows().collect(),
            shard: None,
            code: Code::Malformed,
            certainty: Certainty::Definite,
            detail,
        };
        return Err(WriteError { receipt: Box::new(receipt), failed: vec![failed] });
    }
    let rows: Vec<RowId> = failed.rows().collect();
    let only = selection(batch, rows.iter());
    let options = WriteOptions { version: Some(version), ..options.clone() };
    write::write(core, database, batch, Some(&only), &options, Full::Wait).await
}

fn has(batch: &Batch, row: RowId) -> bool {
    let measurement = batch.measurements().get(row.measurement as usize);
    measurement.is_some_and(|measurement| (row.row as usize) < measurement.len())
}
