//! The uses of a [`Computer`](super::Computer), each with the state that only it needs.
//!
//! Invariant: a computer keeps its mode for as long as it exists.

use std::sync::Mutex;

use quorate_protocol::id::Version;

use super::{Finding, selection::BackfillFilter};

/// Tests whether a version is that of an imported value.
pub(super) type IsImported = fn(Version) -> bool;

/// What a computer's runs are used for.
pub(super) enum ComputeMode {
    /// A gateway runs the queries, and considers all of their results.
    Gateway,
    /// A user computes some windows again. Only the results that pass the filter are written.
    Backfill(BackfillFilter),
    /// The results that pass the filter are only compared with the target.
    Audit {
        filter: BackfillFilter,
        /// The findings that the audit has not taken yet.
        findings: Mutex<Vec<Finding>>,
    },
    /// A run adopts imported values, and writes deleted results again. It keeps results that were
    /// written after it began, because a gateway runs the same query.
    Import(IsImported),
}

impl ComputeMode {
    /// The filter of the results, or `None` if the mode takes all of them.
    pub(super) const fn filter(&self) -> Option<&BackfillFilter> {
        match self {
            Self::Backfill(filter) | Self::Audit { filter, .. } => Some(filter),
            Self::Gateway | Self::Import(_) => None,
        }
    }

    pub(super) const fn is_audit(&self) -> bool {
        matches!(self, Self::Audit { .. })
    }

    pub(super) const fn is_import(&self) -> bool {
        matches!(self, Self::Import(_))
    }
}
