//! Two levels of quotas: one for all connections of the same certificate, within one for all
//! connections of the node.
//!
//! Invariants: memory is reserved before it is used, and for a whole frame at once, so that a frame
//! which has begun to arrive can always be received completely. A certificate that uses up its
//! share does not affect the others. A session's reservation is released when its [`QuotaPermit`]
//! is dropped.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, Weak},
};

use quorate_memory::MutexExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::rate::AsyncRateLimiter;

/// A reservation in both the peer's limit and the total limit.
pub(crate) type QuotaPermit = (OwnedSemaphorePermit, OwnedSemaphorePermit);

/// The quota for one resource: a peer's limit within the total limit.
#[derive(Clone, Debug)]
pub(crate) struct PeerQuota {
    own: Arc<Semaphore>,
    all: Arc<Semaphore>,
    /// The most that can be taken at once.
    max_amount: u32,
}

impl PeerQuota {
    fn new(own: u32, all: &Arc<Semaphore>, total: u32) -> Self {
        let own = own.min(total);
        Self { own: Arc::new(Semaphore::new(own as usize)), all: Arc::clone(all), max_amount: own }
    }

    /// Waits until `amount` is available, and reserves it. The future may be dropped.
    pub(crate) async fn take(&self, amount: usize) -> Option<QuotaPermit> {
        let amount = self.amount(amount);
        // The semaphores are never closed.
        let own = Arc::clone(&self.own).acquire_many_owned(amount).await.ok()?;
        let all = Arc::clone(&self.all).acquire_many_owned(amount).await.ok()?;
        Some((own, all))
    }

    /// Reserves `amount` if it is available now.
    pub(crate) fn try_take(&self, amount: usize) -> Option<QuotaPermit> {
        let amount = self.amount(amount);
        let own = Arc::clone(&self.own).try_acquire_many_owned(amount).ok()?;
        let all = Arc::clone(&self.all).try_acquire_many_owned(amount).ok()?;
        Some((own, all))
    }

    /// Caps `amount` at the peer's limit, because a larger reservation would wait for ever.
    fn amount(&self, amount: usize) -> u32 {
        u32::try_from(amount).unwrap_or(u32::MAX).min(self.max_amount)
    }
}

/// The limits that the connections of one certificate share.
#[derive(Debug)]
pub(crate) struct CertificateQuotas {
    /// The number of unanswered requests.
    pub(crate) open: PeerQuota,
    /// The bytes of requests that are being received or are unanswered.
    pub(crate) requests: PeerQuota,
    /// The bytes of answers that wait to be sent.
    pub(crate) answers: PeerQuota,
    /// The queries in progress.
    pub(crate) queries: PeerQuota,
    /// The rate of new streams.
    pub(crate) streams: AsyncRateLimiter,
    /// The rate of requests.
    pub(crate) asked: AsyncRateLimiter,
}

/// The shares of all certificates.
#[derive(Debug)]
pub(super) struct QuotaRegistry {
    by_name: Mutex<HashMap<String, Weak<CertificateQuotas>>>,
    /// The node's total of each resource in `CertificateQuotas`: its semaphore, and its size.
    open: (Arc<Semaphore>, u32),
    requests: (Arc<Semaphore>, u32),
    answers: (Arc<Semaphore>, u32),
    queries: (Arc<Semaphore>, u32),
    limits: super::LimitsConfig,
}

impl QuotaRegistry {
    pub(super) fn new(limits: &super::LimitsConfig) -> Self {
        let frame = quorate_protocol::frame::MAX_FRAME + 4;
        let pool = |amount: u32| (Arc::new(Semaphore::new(amount as usize)), amount);
        let mut limits = limits.clone();
        limits.peer_request_bytes = limits.peer_request_bytes.max(frame);
        limits.peer_answer_bytes = limits.peer_answer_bytes.max(frame);
        limits.peer_requests = limits.peer_requests.max(1);
        limits.peer_queries = limits.peer_queries.max(1);
        Self {
            by_name: Mutex::default(),
            open: pool(limits.requests.max(limits.peer_requests)),
            requests: pool(limits.request_bytes.max(limits.peer_request_bytes)),
            answers: pool(limits.answer_bytes.max(limits.peer_answer_bytes)),
            queries: pool(limits.queries.max(limits.peer_queries)),
            limits,
        }
    }

    /// Counts one more connection with this certificate's name. Returns `None` if the name has too
    /// many.
    pub(super) fn enter(&self, name: &str) -> Option<Arc<CertificateQuotas>> {
        let mut shares = self.by_name.locked();
        if let Some(quotas) = shares.get(name).and_then(Weak::upgrade) {
            // The map holds one reference, and each session holds another.
            let connections = Arc::strong_count(&quotas) - 1;
            return (connections < self.limits.peer_connections as usize).then_some(quotas);
        }
        // The number of connections bounds this sweep.
        shares.retain(|_, quotas| quotas.strong_count() > 0);
        let headroom = |own, (all, total): &(Arc<Semaphore>, u32)| PeerQuota::new(own, all, *total);
        let quotas = Arc::new(CertificateQuotas {
            open: headroom(self.limits.peer_requests, &self.open),
            requests: headroom(self.limits.peer_request_bytes, &self.requests),
            answers: headroom(self.limits.peer_answer_bytes, &self.answers),
            queries: headroom(self.limits.peer_queries, &self.queries),
            streams: AsyncRateLimiter::per_second(self.limits.peer_streams_per_s),
            asked: AsyncRateLimiter::per_second(self.limits.peer_requests_per_s),
        });
        shares.insert(name.to_owned(), Arc::downgrade(&quotas));
        Some(quotas)
    }

    /// The name with the most connections, and their number.
    pub(super) fn fullest(&self) -> Option<(String, usize)> {
        let shares = self.by_name.locked();
        let (count, name) =
            shares.iter().map(|(name, quotas)| (quotas.strong_count(), name)).max()?;
        Some((name.clone(), count))
    }

    /// The bytes in use for requests and for answers, and the number of queries.
    pub(super) fn taken(&self) -> [u64; 3] {
        [&self.requests, &self.answers, &self.queries]
            .map(|(headroom, total)| u64::from(*total) - headroom.available_permits() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::LimitsConfig;

    #[tokio::test]
    async fn one_peer_leaves_the_others_their_room() {
        let limits = LimitsConfig {
            peer_connections: 2,
            request_bytes: 20 << 20,
            peer_request_bytes: 8 << 20,
            ..LimitsConfig::default()
        };
        let shares = QuotaRegistry::new(&limits);
        let greedy = shares.enter("greedy").unwrap();
        let again = shares.enter("greedy").unwrap();
        assert!(shares.enter("greedy").is_none());
        let held = greedy.requests.take(8 << 20).await.unwrap();
        assert!(again.requests.try_take(1).is_none(), "one certificate, one share");
        let other = shares.enter("other").unwrap();
        let others = other.requests.try_take(8 << 20).unwrap();
        assert_eq!(shares.taken()[0], 16 << 20);
        drop((held, others));
        assert_eq!(shares.taken(), [0; 3]);
        drop(again);
        let again = shares.enter("greedy").unwrap();
        drop((again, greedy, other));
        assert!(shares.enter("third").is_some());
        assert_eq!(shares.by_name.lock().unwrap().len(), 1);
    }
}
