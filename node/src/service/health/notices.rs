//! Collects the notices, which are all conditions on this node that an operator should see, for
//! `quorate status`, `/health`, the metrics and the log.
//!
//! Invariants: every notice comes from memory at once, and says what to do. Each subject provides
//! its own notices; [`NodeServices::notices`] is the list.

use quorate_memory::MutexExt;
use quorate_protocol::message::Notice;

use super::memory::memory_notice;
use crate::{notice::notice, service::NodeServices};

impl NodeServices {
    /// All present notices.
    pub(crate) fn notices(&self) -> Vec<Notice> {
        let mut all = Vec::new();
        all.extend(self.disk_health.notice());
        all.extend(self.disk_health.slow_reads_notice());
        all.extend(self.metadata_notice());
        all.extend(self.repairs.stopped_shards_notice());
        all.extend(self.repairs.damage_notice());
        all.extend(self.repairs.aside_notice());
        all.extend(self.repairs.oversized_notice());
        all.extend(self.anti_entropy.comparison_notice());

        all.extend(self.clock_notice());
        all.extend(self.clock_jump_notice());
        all.extend(self.unconfirmed_time_notice());
        all.extend(self.floor_notice());
        all.extend(self.disputed_notice());
        all.extend(self.journal_notice());
        all.extend(self.certificate_notice());
        all.extend(self.host_notices.locked().iter().cloned());

        all.extend(self.space_notice());
        all.extend(self.growth_notice());
        all.extend(self.limit_notices());
        all.extend(self.full_queues_notice());
        all.extend(self.quarantine_notice());
        all.extend(memory_notice());

        all.extend(self.folds_notice());
        all.extend(self.compactions_notice());
        all.extend(self.purges_notice());
        all.extend(self.strays_notice());
        all.extend(self.cx.held_groups.notice());
        all.extend(self.repairs.kept_copy_notice());

        all.extend(self.copies_notice());
        all.extend(self.repairs.refill_notice());
        all.extend(self.restore_notice());
        all.extend(self.schemas.inventory_notice());
        all.extend(self.job_notices());
        all.extend(self.reports.notices());

        all.extend(self.membership.duplicate_notice());
        all.extend(self.membership.old_copy_notice());
        all.extend(self.membership.forgotten_notice());
        all.extend(self.membership.refused_recovery_notice());
        all.extend(self.membership.address_notice());
        all.extend(self.membership.alone_notice());
        all.extend(self.membership.unreached_notice());
        all.extend(self.membership.slow_node_notice());
        all.extend(self.departure.leaving_notice());
        all.extend(self.membership.majority_notice());
        all.extend(self.cx.meta.zone_risk().map(|detail| notice("zone_risk", false, detail)));
        all.extend(self.cx.meta.too_few_voters().map(|detail| notice("few_voters", false, detail)));
        all.extend(self.membership.kept_notice());
        all.extend(self.membership.revocations_notice());
        all.extend(self.membership.second_cluster_notice());
        all
    }

    /// Reports a wrong clock, or clocks that are not known.
    fn clock_notice(&self) -> Option<Notice> {
        let map = self.cx.meta.map();
        let name = map.node(self.cx.node).map_or("this node", |node| &node.name);
        let problems = self.cx.clocks.problems(name, self.cx.config.clock_tolerance());
        (!problems.is_empty()).then(|| notice("clock", false, problems.join("; ")))
    }

    /// Reports a metadata store that waits for a full or failing disk, or that has stopped
    /// permanently.
    fn metadata_notice(&self) -> Option<Notice> {
        if let Some(failure) = self.cx.meta.failure() {
            let detail = format!(
                "metadata has stopped on this node ({failure}): check its disk, then restart the node"
            );
            return Some(notice("metadata_stopped", true, detail));
        }
        let trouble = self.cx.meta.trouble()?;
        // While the metadata store still works from its reserved space, the notice about free space
        // is enough.
        if trouble.full && !trouble.stops && self.space_notice().is_some() {
            return None;
        }
        let kind = if trouble.full { "disk_full" } else { "disk_failed" };
        Some(notice(kind, trouble.stops, trouble.detail))
    }

    /// Reports a journal that takes no writes after a failed sync, because the content of the disk
    /// is unknown.
    fn journal_notice(&self) -> Option<Notice> {
        let stopped = self.replicas.journal.poison().check().err()?;
        let detail =
            format!("this node accepts no writes ({stopped}): check its disk, then restart it");
        Some(notice("journal_stopped", true, detail))
    }
}
