//! Reserves bytes in the client's write budget, which limits the memory of encoded parts in flight.
//!
//! Invariant: a [`BudgetReservation`] reserves its bytes until it is dropped. A write takes a share
//! for each part, and holds it until the part's last copy has finished.

use std::sync::Arc;

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The gauge of the budget bytes in use by all clients of this process.
const USED_BYTES_METRIC: &str = "quorate_client_budget_used_bytes";

/// A reservation of bytes in the budget.
#[derive(Debug)]
pub(crate) struct BudgetReservation {
    _permit: OwnedSemaphorePermit,
    bytes: u32,
    /// Set if the part belongs to a bulk load.
    pub(super) bulk: Option<TaskTrackerToken>,
}

impl BudgetReservation {
    fn new(permit: OwnedSemaphorePermit, bytes: u32) -> Self {
        metrics::gauge!(USED_BYTES_METRIC).increment(f64::from(bytes));
        Self { _permit: permit, bytes, bulk: None }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Reserves bytes if they are free now and no other write is waiting.
    pub(crate) fn at_once(budget: &Arc<Semaphore>, bytes: u32) -> Option<Self> {
        let permit = Arc::clone(budget).try_acquire_many_owned(bytes).ok()?;
        Some(Self::new(permit, bytes))
    }

    /// Reserves bytes as soon as they are free. Returns `None` at the deadline.
    pub(crate) async fn by(budget: &Arc<Semaphore>, bytes: u32, deadline: Instant) -> Option<Self> {
        let headroom = Arc::clone(budget).acquire_many_owned(bytes);
        let permit = timeout_at(deadline, headroom).await.ok()?.ok()?;
        Some(Self::new(permit, bytes))
    }
}

impl Drop for BudgetReservation {
    fn drop(&mut self) {
        metrics::gauge!(USED_BYTES_METRIC).decrement(f64::from(self.bytes));
    }
}
