//! Orders the writes of one client that disagree on the type of a new field. Several batches of one
//! request or file can be in flight together, but the earliest line must still decide the type. So
//! each write registers a *claim*, which lists the types that it wants for its new fields.
//!
//! Invariants: a write waits only for earlier writes, and only for writes that want a different
//! type for one of its new fields. A claim ends when it is dropped, so no write waits for an
//! abandoned one. A `Writer` keeps no such order between its points.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use quorate_memory::MutexExt;
use quorate_protocol::{id::Version, schema::FieldType};
use tokio::sync::watch;

use super::metadata_requests::MissingItem;

/// The sort key that decides which write may choose a field's type first. It consists of the
/// write's ticket (its number among the client's writes), its version, and a counter that breaks
/// ties. A write without a ticket is a resend of an earlier write, so it sorts first.
type ClaimPriority = (Option<u64>, Version, u64);

type ClaimsByField = BTreeMap<(MissingItem, FieldType, ClaimPriority), watch::Receiver<()>>;

/// The types that this client's writes want for new fields, while those fields are not in the
/// cluster map yet.
#[derive(Debug, Default)]
pub(crate) struct FieldClaims {
    claims: Mutex<ClaimsByField>,
    count: AtomicU64,
}

/// The new fields of one write, with the types that it wants for them.
#[derive(Debug)]
pub(crate) struct FieldTypeClaim<'a> {
    registry: &'a FieldClaims,
    priority: ClaimPriority,
    fields: Vec<(MissingItem, FieldType)>,
    _over: watch::Sender<()>,
}

impl FieldClaims {
    pub(crate) fn claim(
        &self,
        ticket: Option<u64>,
        version: Version,
        fields: Vec<(MissingItem, FieldType)>,
    ) -> FieldTypeClaim<'_> {
        let priority = (ticket, version, self.count.fetch_add(1, Ordering::Relaxed));
        let (over, end) = watch::channel(());
        let entries =
            fields.iter().map(|(field, kind)| ((field.clone(), *kind, priority), end.clone()));
        self.claims.locked().extend(entries);
        FieldTypeClaim { registry: self, priority, fields, _over: over }
    }
}

impl FieldTypeClaim<'_> {
    /// Waits until no earlier write has another type for one of these fields. Returns whether there
    /// was such a write.
    pub(crate) async fn wait_for_conflicting_claims(&self) -> bool {
        let mut has_waited = false;
        for (field, kind) in &self.fields {
            while let Some(mut rival) = self.rival(field, *kind) {
                has_waited = true;
                while rival.changed().await.is_ok() {}
            }
        }
        has_waited
    }

    fn rival(&self, field: &MissingItem, own: FieldType) -> Option<watch::Receiver<()>> {
        let claims = self.registry.claims.locked();
        let mut others = (0..=u8::MAX).map_while(FieldType::from_u8).filter(|kind| *kind != own);
        others.find_map(|kind| {
            let key = |priority: ClaimPriority| (field.clone(), kind, priority);
            let mut earlier = claims.range(key((None, Version(0), 0))..key(self.priority));
            earlier.next().map(|(_, end)| end.clone())
        })
    }
}

impl Drop for FieldTypeClaim<'_> {
    fn drop(&mut self) {
        let mut claims = self.registry.claims.locked();
        for (field, kind) in self.fields.drain(..) {
            claims.remove(&(field, kind, self.priority));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use quorate_protocol::id::PolicyId;

    use super::*;

    #[test]
    fn a_write_waits_only_for_earlier_ones_with_another_type() {
        let all = FieldClaims::default();
        let claim = |ticket: u64, name: &'static str, kind: FieldType| {
            let field = MissingItem::Field(PolicyId(1), "m".into(), name.into());
            all.claim(Some(ticket), Version(1), vec![(field, kind)])
        };
        let is_free = |claim: &FieldTypeClaim<'_>| {
            claim.wait_for_conflicting_claims().now_or_never().is_some()
        };
        let late = claim(4, "a", FieldType::String);
        let first = claim(1, "a", FieldType::Float);
        let same = claim(2, "a", FieldType::Float);
        let other = claim(3, "b", FieldType::String);
        assert_eq!([&first, &same, &other, &late].map(is_free), [true, true, true, false]);
        drop(same);
        assert!(!is_free(&late));
        drop(first);
        assert!(is_free(&late));
        drop((other, late));
        assert!(all.claims.locked().is_empty());
    }
}
