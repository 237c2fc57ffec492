//! The remaining work for a part after every owner has answered. An owner that has refused the part
//! because of its clock or the epoch gets a hint, if others have stored the part.
//!
//! Invariant: none of this runs for a part that has failed definitely, or that another attempt has
//! taken over.

use quorate_protocol::{consistency::Verdict, id::NodeId};
use tokio::sync::mpsc;

use super::AckCollector;
use crate::receipt::CopyState;

impl AckCollector {
    /// Places hints for owners that refused the part because of their clock or the epoch, if the
    /// level was reached and another owner stored the part. Such an owner still needs the part: its
    /// clock is wrong or unverified, or its map is of another epoch. Neither check applies to
    /// hints.
    pub(super) async fn hint_refusing_owners(&mut self) {
        let reached = self.tracker.verdict() == Verdict::Reached && self.tracker.stored() > 0;
        for (owner, why) in std::mem::take(&mut self.by_hint) {
            if reached && !self.states[owner].held() {
                let (sender, mut events) = mpsc::channel(4);
                let copy = self.copy(owner, sender, tracing::debug_span!("hint"));
                let hint = copy.hint_refused(why);
                let note = async {
                    while let Some(event) = events.recv().await {
                        self.note(event);
                    }
                };
                tokio::join!(hint, note);
            }
            let hinted = matches!(self.states[owner], CopyState::Hinted { .. });
            self.progress.note(owner, |copy| {
                copy.refused = !copy.held && !hinted;
                copy.ended = true;
            });
        }
    }

    /// Leaves repair marks, on an owner that stored the part, for owners that refused it because of
    /// their series limit or a changed group. Without a mark they would lack the part forever, and
    /// a hint would bypass their limit.
    pub(super) async fn mark_refusing_owners(&self) {
        let owners = &self.part.owners;
        let stored = |at: &usize| self.states[*at].held();
        let has_ended = |at: &usize| {
            matches!(self.states[*at], CopyState::Hinted { .. } | CopyState::Marked { .. })
        };
        let holders: Vec<NodeId> = (0..owners.len()).filter(stored).map(|at| owners[at]).collect();
        if holders.is_empty() {
            return;
        }
        for owner in self.locally_refusing.iter().filter(|at| !stored(at) && !has_ended(at)) {
            if crate::write::copy::mark(&self.core, &self.part, owners[*owner], &holders)
                .await
                .is_none()
            {
                metrics::counter!("quorate_client_copies_abandoned_total").increment(1);
            }
        }
    }
}
