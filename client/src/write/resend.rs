//! Implements `Client::resend`, which sends the failed rows of an earlier write again.
//!
//! Invariants:
//!
//! - Only the failed rows are sent, with the version that the write finally had in their shard. A
//!   row that a deletion covers keeps the version with which the write began.
//! - A failed row that the batch lacks causes an error, and is never skipped silently.
//! - A row that was refused permanently stays refused if the batch has a second row of the same
//!   series and time, and a node may have stored that one. Within a batch, the later row must win.
//!   But both rows have the same version, so if they arrived separately, the larger value would win
//!   instead.
//! - The error of a resend describes all attempts together, as [`PendingRows`] ensures.

use std::{collections::HashSet, sync::Arc};

use quorate_protocol::{
    batch::Batch,
    code::{Class, Code},
};

use super::{WhenBudgetFull, WriteCoordinator, rows::with_duplicates, selection};
use crate::{
    config::WriteOptions,
    core::ClientCore,
    error::{Certainty, Explanation, FailedRows, PendingRows, RowId, WriteError},
    receipt::Receipt,
};

/// Sends the failed rows of a write again, with the versions that are recorded in the write's
/// error.
pub(crate) async fn resend(
    core: &Arc<ClientCore>,
    database: &str,
    batch: &Batch,
    failed: &WriteError,
    options: &WriteOptions,
) -> Result<Receipt, WriteError> {
    let mut pending = PendingRows::after(failed, &failed.failed);
    if let Some(strange) = failed.rows().find(|row| !has(batch, *row)) {
        let RowId { measurement, row } = strange;
        let why = Explanation::with_remedy(
            format!("row {row} of measurement {measurement} is not in this batch"),
            "resend the one that failed",
        );
        let index = core.topology.map().index;
        let receipt = Receipt::unsent(failed.receipt.version, index, options.consistency);
        let rows = failed.rows().collect();
        let failed = FailedRows::new(rows, None, Code::Malformed, Certainty::Definite, why);
        return Err(pending.into_error(receipt, vec![failed]));
    }

    let kept = stay_refused(batch, &failed.failed);
    if let Some(rows) = &mut pending.rows {
        rows.retain(|row| !kept.contains(row));
    }
    let mut coordinator =
        WriteCoordinator::new(core, database, batch, pending, options, WhenBudgetFull::Wait);

    for failure in &failed.failed {
        let rows: Vec<_> = failure.rows.iter().copied().filter(|row| kept.contains(row)).collect();
        if !rows.is_empty() {
            coordinator.outcomes.failed.push(FailedRows { rows, ..failure.clone() });
        }
    }

    coordinator.reported(database, options).await
}

/// Returns the rows that a resend must leave out. These are permanently refused rows that share
/// their series and time with a row that may be stored.
fn stay_refused(batch: &Batch, failed: &[FailedRows]) -> HashSet<RowId> {
    let for_good = failed.iter().filter(|failed| failed.code.class() == Class::Never);
    let refused = selection(batch, for_good.flat_map(|failed| &failed.rows));
    let mut kept = HashSet::new();
    for ((at, measurement), rows) in (0_u32..).zip(batch.measurements()).zip(&refused) {
        if rows.is_empty() {
            continue;
        }
        // The cast is lossless, because a batch numbers its rows with `u32`.
        let is_refused = |row: &usize| rows.binary_search(&(*row as u32)).is_ok();
        let others = (0..measurement.len()).filter(|row| !is_refused(row));
        let found = with_duplicates(measurement, others).into_iter().filter(is_refused);
        kept.extend(found.map(|row| RowId { measurement: at, row: row as u32 }));
    }
    kept
}

fn has(batch: &Batch, row: RowId) -> bool {
    let measurement = batch.measurements().get(row.measurement as usize);
    measurement.is_some_and(|measurement| (row.row as usize) < measurement.len())
}
