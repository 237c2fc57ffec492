//! Reports the memory use of the node's process, which includes a gateway in that process.
//!
//! Invariant: a process without a limit, such as an application that embeds a node, reports
//! nothing.

use quorate_memory::{Limit, Purpose};
use quorate_protocol::message::{MemoryUse, Notice};

use crate::notice::notice;

/// The limit of the process, and how much of it is in use.
pub(crate) fn memory_use() -> Option<MemoryUse> {
    Some(MemoryUse { limit: Limit::installed()?.bytes, used: quorate_memory::used().unwrap_or(0) })
}

/// Reports a process that is so full that it refuses large writes too.
pub(super) fn memory_notice() -> Option<Notice> {
    let MemoryUse { limit, used } = memory_use()?;
    let what = "the process is short of memory, so it refuses large queries and slows writes down";
    (used > Purpose::Write.threshold(limit))
        .then(|| notice("memory_short", false, format!("{what}{}", quorate_memory::advice())))
}
