//! Reports the free space on the disk of the data directory.
//!
//! Invariant: the warning comes before the disk is full, while everything still works. Each store
//! handles a full disk by itself.

use quorate_protocol::{id::NodeId, map::ClusterMap, message::Notice};

use crate::{notice::notice, proposals::group_end, service::NodeServices};

/// The node warns if its disk will be full within this many days.
const DAYS_AHEAD: u64 = 7;

impl NodeServices {
    /// The free bytes on the disk at the last measurement, or `None` if the system does not report
    /// them.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.data.free_bytes()
    }

    /// Reports low free space. Without space for another journal segment, the node refuses writes.
    pub(crate) fn space_notice(&self) -> Option<Notice> {
        // The metadata's notice covers this case, and says how much space it needs.
        if self.cx.meta.trouble().is_some_and(|trouble| trouble.full && trouble.stops) {
            return None;
        }
        let free = self.free_bytes().filter(|free| *free < self.cx.config.low_space_bytes)?;
        let mib = free >> 20;
        let remedy = self.space_remedy();
        if free < self.cx.config.journal.segment_bytes {
            let what = "the disk of the data directory is full, so that this node refuses writes";
            return Some(notice(
                "disk_full",
                true,
                format!("{what} ({mib} MiB are free): {remedy}"),
            ));
        }
        let detail = format!("{mib} MiB are free on the disk of the data directory: {remedy}");
        Some(notice("disk_low", false, detail))
    }

    /// Reports a disk that still has free space, but will be full within days at its current rate
    /// of growth.
    pub(crate) fn growth_notice(&self) -> Option<Notice> {
        let rate = self.space_trend.bytes_per_day()?;
        let free = self.free_bytes().filter(|free| *free >= self.cx.config.low_space_bytes)?;
        let when = match free / rate {
            0 => "within a day".to_owned(),
            days @ 1..DAYS_AHEAD => format!("in {days} to {} days", days + 1),
            _ => return None,
        };
        let detail = format!(
            "the disk of the data directory will be full {when}; {} MiB are free, and it fills by {} MiB a day: {}",
            free >> 20,
            rate.div_ceil(1 << 20),
            self.space_remedy()
        );
        Some(notice("disk_filling", false, detail))
    }

    /// Names a member that is down, and without which a current group of this node cannot end.
    fn blocked_group_end(&self, map: &ClusterMap) -> Option<String> {
        let members = map.active_nodes().map(|node| node.id);
        let down: Vec<NodeId> = members.filter(|node| !self.cx.is_up(*node)).collect();
        let now = i64::try_from(self.cx.clocks.now()).ok()?;
        let mut own = map
            .policies()
            .filter_map(|policy| policy.group_at(now))
            .filter(|group| group.shards.iter().any(|shard| shard.owners.contains(&self.cx.node)));
        let node = map.name_of(own.find_map(|group| group_end::needed_to_end(map, group, &down))?);
        Some(format!(". The current shard group cannot end while node {node} is down: start it"))
    }

    fn space_remedy(&self) -> String {
        const FREE_SPACE_ADVICE: &str = "free some space there, or expire old data with \
             'quorate rp alter DB POLICY --retention D'";
        let map = self.cx.meta.map();
        if map.is_nearly_full(self.cx.node) && map.nodes_with_room().next().is_some() {
            format!(
                "new shard groups avoid this node, and 'quorate node-ctl rebalance' moves shards \
                 to nodes with free space; or {FREE_SPACE_ADVICE}{}",
                self.blocked_group_end(&map).unwrap_or_default()
            )
        } else {
            format!("add a node, {FREE_SPACE_ADVICE}")
        }
    }
}
