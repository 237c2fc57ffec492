//! Back-pressure: makes a write wait until the client's memory budget for writes in flight has
//! enough free bytes.
//!
//! Invariants: writes get the budget in the order in which they asked, but a few small ones may
//! overdraw it. While a write waits, the client frees budget by giving up copies for slow owners.
//! It does so only for parts that have already reached their level ([`crate::core::backlog`]).

use std::pin::pin;

use tokio::time::{Instant, timeout};

use super::{WhenBudgetFull, WriteCoordinator};
use crate::{history::Step, write::budget::BudgetReservation};

impl WriteCoordinator<'_> {
    /// Reserves `bytes` of the budget. Returns `None` if they do not become free in time.
    pub(super) async fn reserve(&self, bytes: usize) -> Option<BudgetReservation> {
        let budget = &self.core.budget;
        let bytes = u32::try_from(bytes.min(self.core.config.budget_bytes)).unwrap_or(u32::MAX);
        if let Some(reservation) = BudgetReservation::at_once(budget, bytes) {
            return Some(reservation);
        }
        if bytes <= self.core.config.spare_bytes() / 4
            && let Some(reservation) =
                BudgetReservation::at_once(&self.core.small_write_budget, bytes)
        {
            return Some(reservation);
        }

        if self.when_full == WhenBudgetFull::LeaveToCalls {
            return None;
        }

        let begun = Instant::now();
        let backlog = &self.core.backlog;
        // Register that this write is waiting. The client then frees budget by giving up other
        // writes' copies for slow owners.
        let _wanted = backlog.want(bytes as usize);
        let reservation = match self.when_full {
            WhenBudgetFull::Refuse | WhenBudgetFull::LeaveToCalls => None,
            WhenBudgetFull::Wait => {
                let mut headroom =
                    pin!(BudgetReservation::by(budget, bytes, self.requirements.deadline));
                loop {
                    match timeout(backlog.pause(), &mut headroom).await {
                        Ok(reservation) => break reservation,
                        Err(_) => backlog.make_room(),
                    }
                }
            }
        };

        let outcome = if reservation.is_some() { "found" } else { "refused" };
        metrics::counter!("quorate_client_budget_waits_total", "outcome" => outcome).increment(1);
        let took = begun.elapsed();
        let found = reservation.is_some();
        metrics::histogram!("quorate_client_budget_wait_seconds").record(took);
        self.recorder.add(|| Step::RoomAwaited { took, found });
        reservation
    }
}
