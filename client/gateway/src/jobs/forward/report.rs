//! The status of one subscription: how many batches it has dropped, and why it fails.
//!
//! Invariants: only batches that are known to be lost count as dropped. The failure of a
//! destination takes precedence over other errors, and its text begins with the destination's URL.
//! Every other error ends with its own advice. The nodes rely on that difference to choose the
//! advice in their notice.

use std::{sync::Mutex, time::Duration};

use quorate_client::Client;
use quorate_memory::MutexExt;
use quorate_protocol::definition::Progress;
use tokio::time::Instant;

use crate::jobs::truncated_error;

/// How long a past incident stays in the status. The nodes show their notice about dropped batches
/// for the same time.
const SHOWN_FOR: Duration = Duration::from_mins(10);

/// A loss for which no destination is to blame.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ForwardingIncident {
    /// Writes may have been missed, and their number is unknown.
    Gap,
    /// Like `Gap`, because the last gateway has left no position for a queue.
    Takeover,
    /// The gateway has not taken the batches from the nodes in time.
    Behind,
    /// The queues had no memory.
    Memory,
}

impl ForwardingIncident {
    pub(super) const fn text(self) -> &'static str {
        match self {
            Self::Gap => {
                "some writes may not have been forwarded, because of a gap such as a repair or a \
                 node's restart. They are stored, and a query can read them"
            }
            Self::Takeover => {
                "some writes may not have been forwarded, because another gateway took over \
                 without knowing the last position. They are stored, and a query can read them"
            }
            Self::Behind => {
                "the gateway has not kept up with the writes; give it more CPU time or more `memory`"
            }
            Self::Memory => {
                "the gateway's queues of writes to forward had no memory left; raise its \
                 `memory`, or make the destinations faster"
            }
        }
    }
}

/// Collects the errors and losses of one subscription from its follower and its senders.
pub(super) struct ForwardingReport {
    client: Client,
    state: Mutex<ForwardingReportState>,
}

struct ForwardingReportState {
    progress: Progress,
    /// The failure of each queue.
    failures: Vec<Option<String>>,
    /// Why the policy is not followed at present.
    interruption: Option<String>,
    incident: Option<(ForwardingIncident, Instant)>,
}

impl ForwardingReport {
    /// Continues the stored record of a subscription that has `queues` queues. A recent loss stays
    /// in the record, and counts as a gap here, because the previous gateway may have stopped
    /// before its metrics were scraped.
    pub(super) fn new(client: Client, progress: Progress, queues: usize) -> Self {
        let failures = vec![None; queues];
        let is_shown =
            |incident: &ForwardingIncident| progress.error.as_deref() == Some(incident.text());
        let gap =
            [ForwardingIncident::Gap, ForwardingIncident::Takeover].into_iter().find(is_shown);
        let dropped = progress.dropped_batches();
        let since_drop = client.env().clock.wall_ns().abs_diff(dropped.last_ns);
        if gap.is_some() || (dropped.count > 0 && Duration::from_nanos(since_drop) < SHOWN_FOR) {
            metrics::counter!("quorate_gateway_subscription_gaps_total").increment(1);
        }
        let incident = gap.map(|gap| (gap, Instant::now()));
        let state = ForwardingReportState { progress, failures, interruption: None, incident };
        Self { client, state: Mutex::new(state) }
    }

    /// Builds the record for the cluster. A present failure takes precedence over a past incident.
    pub(super) fn progress(&self) -> Progress {
        let state = self.state.locked();
        let incident = state.incident.filter(|(_, at)| at.elapsed() < SHOWN_FOR);
        let present = state.failures.iter().chain([&state.interruption]).flatten().next();
        let error = present
            .map(truncated_error)
            .or_else(|| incident.map(|(incident, _)| incident.text().to_owned()));
        Progress { error, ..state.progress.clone() }
    }

    pub(super) fn dropped(&self, batches: u64) {
        if batches > 0 {
            metrics::counter!("quorate_gateway_subscription_dropped_total").increment(batches);
            let progress = &mut self.state.locked().progress;
            progress.add_dropped_batches(batches, self.client.env().clock.wall_ns());
        }
    }

    /// Sets or clears the failure of the queue with this index.
    pub(super) fn failure(&self, queue: usize, failure: Option<String>) {
        self.state.locked().failures[queue] = failure;
    }

    pub(super) fn is_failing(&self, queue: usize) -> bool {
        self.state.locked().failures[queue].is_some()
    }

    pub(super) fn interruption(&self, why: Option<String>) {
        self.state.locked().interruption = why;
    }

    /// Records an incident, and returns whether it differs from the incident that the record shows.
    pub(super) fn incident(&self, incident: ForwardingIncident) -> bool {
        let last = self.state.locked().incident.replace((incident, Instant::now()));
        last.is_none_or(|(last, at)| last != incident || at.elapsed() >= SHOWN_FOR)
    }
}
