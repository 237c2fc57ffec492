//! Finds the series that still have a value, in a shard with *pending* deletions: those whose
//! values are hidden from reads, but not yet purged from the file. Lists of names must leave the
//! other series out.
//!
//! Invariants: a stored series that no pending deletion applies to counts without a look at its
//! rows. Any other series is read from its newest row on, up to the first value that is not
//! deleted.

use bytes::Bytes;
use quorate_protocol::id::Sequence;

use crate::{
    read::{
        access::Access,
        paged::StepOutput,
        scanner::{ScanConsumer, ScanPiece, ShardScanner},
    },
    request::scope::ScanScope,
};

/// Collects the keys of the series that have a value.
#[derive(Default)]
pub(super) struct SurvivingSeries {
    /// The current series, until it is known to have a value.
    current: Option<Bytes>,
    /// The keys that the caller has not taken yet, ascending.
    pub(super) keys: Vec<Bytes>,
}

/// Begins to find the wanted series that have a value. Returns `None` if no deletion can have
/// emptied any of them.
pub(super) fn begin(access: &Access, scope: &ScanScope) -> Option<ShardScanner<SurvivingSeries>> {
    let deletions = access.deletions.as_ref()?;
    let slot = access.slot.as_ref()?;
    // Fresh batches are looked at first, because a concurrent fold moves rows from them into the
    // runs. A batch of a later version than all deletions was not acknowledged before any of them.
    let (last, fresh) = {
        let fresh = slot.fresh();
        (fresh.last(), fresh.behind(Sequence(0)))
    };
    let is_emptied =
        fresh.iter().any(|entry| entry.batch.header().part.version <= deletions.set.version())
            || access.pending().is_some_and(|pending| pending.may_hide_wanted_values(scope));
    is_emptied.then(|| {
        let scope = ScanScope {
            newest_first: true,
            may_stop: true,
            wants_one_row: true,
            needs_versions: false,
            ..scope.clone()
        };
        ShardScanner::new(access, scope, last, None, SurvivingSeries::default())
    })
}

impl ScanConsumer for SurvivingSeries {
    type Item = Bytes;

    fn begin(&mut self, key: Bytes) -> bool {
        self.current = Some(key);
        false
    }

    fn take_undeleted(&mut self) -> bool {
        self.keys.extend(self.current.take());
        true
    }

    fn take(&mut self, _: ScanPiece, _: &mut StepOutput<Bytes>) -> bool {
        self.keys.extend(self.current.take());
        false
    }

    fn end(&mut self, _: &mut StepOutput<Bytes>) {}
}
