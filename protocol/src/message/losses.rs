//! The message by which a gateway tells a node that it has lost data, when it cannot tell the
//! programs that sent that data. The node then shows operators a warning, which is called a notice.
//!
//! Invariant: a node keeps a report only in memory, and for a bounded time. The gateway repeats the
//! report for as long as it applies.

use serde::{Deserialize, Serialize};

/// Reports that a gateway has lost data. Op `0x0009`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportLoss {
    /// A random number that identifies the reporter. A report replaces an earlier one that has the
    /// same number and came with the same certificate.
    pub source: u64,
    /// How long the node shows operators the warning about this loss, in milliseconds.
    pub for_ms: u32,
    /// A human-readable line with the cause and the remedy.
    pub detail: String,
}

impl ReportLoss {
    /// The maximum time for which a node keeps a report, in milliseconds.
    pub const MAX_MS: u32 = 600_000;
    /// The maximum number of characters of `detail` that a node keeps.
    pub const MAX_DETAIL: usize = 1_000;
}

/// The answer to [`ReportLoss`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossReported {}
