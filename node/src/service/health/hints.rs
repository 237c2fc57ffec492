//! Builds the notices for hint queues that are full, and for quarantined hints that may be the only
//! copy of their points.
//!
//! Invariant: a full queue is reported only while its target still needs hints, so the notice ends
//! by itself when the target has taken some of them, or has left.

use quorate_protocol::{id::NodeId, message::Notice, shell, text::counted};

use crate::{handoff::HandoffError, notice::notice, service::NodeServices};

impl NodeServices {
    pub(crate) fn full_queues_notice(&self) -> Option<Notice> {
        let mut full = self.handoff.full_queues();
        let needs_hints =
            |target: NodeId| self.handoff.pending(target) > 0 || !self.cx.is_up(target);
        full.retain(|(target, _)| needs_hints(*target) && !self.cx.has_left(*target));
        let (_, error) = full.first()?;
        let limit = match error {
            HandoffError::ShareFull { .. } => "their share of the disk",
            HandoffError::TotalFull { .. } => "handoff.max_total_bytes",
            _ => "handoff.max_bytes",
        };
        let map = self.cx.meta.map();
        let names: Vec<String> = full.iter().map(|(target, _)| map.name_of(*target)).collect();
        let names = names.join(" and ");
        let detail = format!(
            "the hints for {names} have reached {limit}, so further missed writes will be \
             repaired instead. Writes continue while enough replicas are up. Bring {names} back \
             into service, or replace a node that is gone for good"
        );
        Some(notice("hints_full", false, detail))
    }

    pub(crate) fn quarantine_notice(&self) -> Option<Notice> {
        let quarantines = self.handoff.in_quarantine();
        let (target, count) = quarantines.iter().find(|(_, count)| count.only_copies > 0)?;
        let hints = counted(count.only_copies, "quarantined hint");
        let target = self.target_argument(*target);
        let detail = format!(
            "{hints} for node {target} may be the only copy of points that were acknowledged at \
             level any: 'quorate hints show {}' gives the causes, and once they are fixed, \
             'quorate hints retry {}' delivers the points",
            shell::arguments(&[&target], "--quarantined"),
            shell::operand(&target)
        );
        Some(notice("hints_quarantined", false, detail))
    }

    /// The argument with which commands select the queue of a target. A former member is named by
    /// its id, because its name may now mean its successor.
    fn target_argument(&self, target: NodeId) -> String {
        match self.cx.meta.map().node(target) {
            Some(node) if node.is_member() => node.name.clone(),
            _ => target.to_string(),
        }
    }
}
