//! Remembers the versions with which `Client::resend` must send the rows of a failed write. A
//! receipt has only one version, but the write may need a different one in each shard.
//!
//! Applications can construct receipts and errors, so these types cannot get a private field. The
//! versions are stored in the receipt's first `PartReceipt` instead. If a write failed before it
//! had any part, the client keeps them in a table.
//!
//! Invariants: no part is added to a receipt just to carry versions. The client keeps the versions
//! of a bounded number of writes. If it has forgotten them, a resend uses the version in the
//! receipt.

use std::{collections::BTreeMap, sync::Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::id::Version;

use super::ShardVersions;
use crate::receipt::Receipt;

/// The maximum number of failed writes whose versions the client keeps for a resend. Only writes
/// that failed before they had any part need an entry. The oldest are evicted first.
const MAX_KEPT_WRITES: usize = 1_024;

/// The final versions of a failed write, and when its resend uses them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResendVersions {
    /// The versions differ between shards, and each row is sent with the version of its shard.
    AtOnce(ShardVersions),
    /// A deletion may cover some rows. All rows are first sent with the receipt's version, which
    /// shows which rows are covered. The other rows are then sent again with these versions.
    IfUncovered(ShardVersions),
}

/// The resend versions of failed writes that have no part, keyed by the version in their receipts.
#[derive(Default)]
pub(crate) struct ResendVersionTable(Mutex<BTreeMap<Version, ResendVersions>>);

impl ResendVersionTable {
    pub(crate) fn keep(&self, receipt: &mut Receipt, versions: ResendVersions) {
        if let Some(first) = receipt.parts.first_mut() {
            first.resend = Some(Box::new(versions));
            return;
        }
        let mut kept = self.0.locked();
        kept.insert(receipt.version, versions);
        if kept.len() > MAX_KEPT_WRITES {
            kept.pop_first();
        }
    }

    pub(crate) fn of(&self, receipt: &Receipt) -> Option<ResendVersions> {
        if let Some(first) = receipt.parts.first() {
            return first.resend.as_deref().cloned();
        }
        self.0.locked().get(&receipt.version).cloned()
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{consistency::Level, id::MetaIndex};

    use super::*;
    use crate::core::versions::order::WriteOrder;

    #[test]
    fn a_write_that_has_sent_nothing_keeps_its_versions_and_gets_no_part() {
        let resends = ResendVersionTable::default();
        let mut order = WriteOrder::new(0);
        let ticket = order.begin(1, false);
        let versions = ResendVersions::AtOnce(order.versions(ticket).unwrap());
        let receipt = |version: usize| Receipt {
            version: Version(version as u64),
            meta_index: MetaIndex(1),
            level: Level::Quorum,
            parts: Vec::new(),
            dropped: None,
            history: None,
            follows_partial_write: false,
        };
        for version in 0..=MAX_KEPT_WRITES {
            let mut receipt = receipt(version);
            resends.keep(&mut receipt, versions.clone());
            assert!(receipt.parts.is_empty());
        }
        assert_eq!([0, 1].map(|version| resends.of(&receipt(version))), [None, Some(versions)]);
    }
}
