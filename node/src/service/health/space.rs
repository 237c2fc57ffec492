//! The free space on the disk of the data directory.
//!
//! Invariant: the warning comes before the disk is full, while everything still works. Each store handles a full
//! disk by itself.

use quorate_protocol::message::Notice;

use crate::{notice::notice, service::Core};

impl Core {
    /// Bytes that this node may still write; none if the system does not say.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.data.free_bytes().ok()
    }

    /// Reports low free space. Without room for another journal segment, the node refuses writes.
    pub(crate) fn space_notice(&self) -> Option<Notice> {
        const REMEDY: &str =
            "make room there, or have old data go with 'quorate rp alter DB POLICY --retention D'";
        // The notice of the metadata covers this case, and says how much room it needs.
        if self.cx.meta.trouble().is_some_and(|trouble| trouble.full && trouble.stops) {
            return None;
        }
        let free = self.free_bytes().filter(|free| *free < self.cx.config.low_space_bytes)?;
        let mib = free >> 20;
        if free < self.cx.config.journal.segment_bytes {
            let what = "the disk of the data directory is full, so that this node refuses writes";
            return Some(notice(
                "disk_full",
                true,
                format!("{what} ({mib} MiB are free): {REMEDY}"),
            ));
        }
        let detail = format!("{mib} MiB are free on the disk of the data directory: {REMEDY}");
        Some(notice("disk_low", false, detail))
    }
}
