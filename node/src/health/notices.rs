//! The notices: everything on this node that needs attention, for `quorate status`, `/health`, the metrics and
//! the log.
//!
//! Invariants: every notice comes from memory at once, and says what to do. The log has a line when a notice
//! begins and when it ends. Each subject provides its own notices; [`Core::notices`] is the list.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quorate_protocol::message::Notice;
use tokio::time::{MissedTickBehavior, interval};

use crate::core::Core;

/// How often it is looked whether a notice has begun or is over.
const LOOK: Duration = Duration::from_secs(2);

/// A notice of this node.
pub(crate) fn notice(kind: &str, stops: bool, detail: impl Into<String>) -> Notice {
    Notice { kind: kind.to_owned(), detail: detail.into(), stops }
}

impl Core {
    /// What somebody must act on now.
    pub(crate) fn notices(&self) -> Vec<Notice> {
        let mut all = Vec::new();
        all.extend(self.metadata_notice());
        all.extend(self.stopped_shards_notice());
        all.extend(self.damage_notice());
        all.extend(self.aside_notice());
        all.extend(self.comparison_notice());
        all.extend(self.clock_notice());
        all.extend(self.journal_notice());
        all.extend(self.certificate_notice());
        all.extend(self.space_notice());
        all.extend(self.folds_notice());
        all.extend(self.copies_notice());
        all.extend(self.refill_notice());
        all.extend(self.rival_notice());
        all.extend(self.past_notice());
        all.extend(self.forgotten_notice());
        all.extend(self.disowned_notice());
        all.extend(self.address_notice());
        all.extend(self.alone_notice());
        all.extend(self.leaving_notice());
        all.extend(self.majority_notice());
        all.extend(self.kept_notice());
        all.extend(self.older_notice());
        all
    }

    /// Metadata waits for a disk that is full or fails, and ends for good where that does not help.
    fn metadata_notice(&self) -> Option<Notice> {
        if let Some(failure) = self.meta.failure() {
            let detail = format!(
                "metadata has stopped on this node ({failure}): check its disk, then restart the node"
            );
            return Some(notice("metadata_stopped", true, detail));
        }
        let trouble = self.meta.trouble()?;
        // Of a reserve that is in use nobody needs to know where writes are refused.
        if trouble.full && !trouble.stops && self.space_notice().is_some() {
            return None;
        }
        let kind = if trouble.full { "disk_full" } else { "disk_failed" };
        Some(notice(kind, trouble.stops, trouble.detail))
    }

    /// After a failed sync nothing is written any more, since nobody knows what is on the disk.
    fn journal_notice(&self) -> Option<Notice> {
        let stopped = self.journal.poison().check().err()?;
        let detail =
            format!("this node takes no writes ({stopped}): check its disk, then restart it");
        Some(notice("journal_stopped", true, detail))
    }
}

/// Says in the log and in a gauge what begins and what is over.
pub(crate) async fn watch(core: Arc<Core>) {
    let mut timer = interval(LOOK);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut known: BTreeMap<String, Notice> = BTreeMap::new();
    loop {
        timer.tick().await;
        let now: BTreeMap<String, Notice> =
            core.notices().into_iter().map(|notice| (notice.kind.clone(), notice)).collect();
        for (kind, notice) in now.iter().filter(|(kind, _)| !known.contains_key(*kind)) {
            if notice.stops {
                tracing::error!(kind, "{}", notice.detail);
            } else {
                tracing::warn!(kind, "{}", notice.detail);
            }
            metrics::gauge!("quorate_notice", "kind" => kind.clone()).set(1.0);
        }
        for kind in known.keys().filter(|kind| !now.contains_key(*kind)) {
            tracing::info!(kind, "over");
            metrics::gauge!("quorate_notice", "kind" => kind.clone()).set(0.0);
        }
        known = now;
    }
}
