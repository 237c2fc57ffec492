//! Deduplicates metadata requests. Concurrent writes often lack the same field or group, and one
//! request serves all of them.
//!
//! Invariants: no two registered requests ask for the same item at a time. A request ends when its
//! write has the answer or is dropped, so no write waits for an abandoned request. No write waits
//! for a request for items that it does not need.

use std::{collections::BTreeMap, sync::Mutex};

use bytes::Bytes;
use quorate_memory::MutexExt;
use quorate_protocol::id::PolicyId;
use tokio::sync::watch;

/// An item that a row needs and the map does not have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MissingItem {
    /// A field, by policy, measurement name and field name.
    Field(PolicyId, Bytes, Bytes),
    /// The shard group that begins at this time.
    Group(PolicyId, i64),
}

/// The missing items that some write is currently requesting.
#[derive(Debug, Default)]
pub(crate) struct MetadataRequests(Mutex<BTreeMap<MissingItem, watch::Receiver<()>>>);

/// A request in progress. Dropping it ends the request.
#[derive(Debug)]
pub(crate) struct OwnRequest<'a> {
    requests: &'a MetadataRequests,
    items: Vec<MissingItem>,
    _over: watch::Sender<()>,
}

/// A handle to wait for another write's request.
#[derive(Debug)]
pub(crate) struct OtherRequest(watch::Receiver<()>);

impl MetadataRequests {
    /// Registers a request for these items.
    ///
    /// # Errors
    /// Another write is already requesting some of them.
    pub(crate) fn begin(&self, items: Vec<MissingItem>) -> Result<OwnRequest<'_>, OtherRequest> {
        let mut under_way = self.0.locked();
        if let Some(asked) = items.iter().find_map(|lack| under_way.get(lack)) {
            return Err(OtherRequest(asked.clone()));
        }
        let (over, asked) = watch::channel(());
        under_way.extend(items.iter().map(|lack| (lack.clone(), asked.clone())));
        Ok(OwnRequest { requests: self, items, _over: over })
    }
}

impl Drop for OwnRequest<'_> {
    fn drop(&mut self) {
        let mut under_way = self.requests.0.locked();
        for lack in &self.items {
            under_way.remove(lack);
        }
    }
}

impl OtherRequest {
    /// Waits until the request has ended.
    pub(crate) async fn over(mut self) {
        while self.0.changed().await.is_ok() {}
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    #[tokio::test]
    async fn a_write_waits_for_the_request_that_covers_one_of_its_items() {
        let requests = MetadataRequests::default();
        let group = |start| MissingItem::Group(PolicyId(1), start);
        let field = MissingItem::Field(PolicyId(1), "cpu".into(), "usage".into());
        let first = requests.begin(vec![field.clone(), group(0)]).unwrap();
        let other = requests.begin(vec![group(60)]).unwrap();
        let mut context = Context::from_waker(Waker::noop());
        let mut waits = pin!(requests.begin(vec![group(120), field]).unwrap_err().over());
        assert!(requests.begin(vec![group(120)]).is_ok(), "nobody asks for that yet");
        assert!(waits.as_mut().poll(&mut context).is_pending());
        drop(other);
        assert!(waits.as_mut().poll(&mut context).is_pending());
        drop(first);
        waits.await;
        assert!(requests.0.locked().is_empty());
    }
}
