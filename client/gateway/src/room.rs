//! The memory that all requests share: `buffer_bytes`.
//!
//! Invariants: a request holds a share for everything that it keeps while it waits: its body in every form, and its
//! batches. No request waits for room, because it would hold what others need meanwhile. A request that would not fit even
//! into an idle gateway gets 413; one that only finds the room in use gets 503.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::refusal::Refusal;

/// The room as one request sees it. Clones belong to the same request.
#[derive(Clone, Debug)]
pub(crate) struct Room {
    total: usize,
    /// Bytes that all requests hold.
    used: Arc<AtomicUsize>,
    /// Bytes that this request holds.
    own: Arc<AtomicUsize>,
}

/// Bytes that a request holds until this is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    room: Room,
    bytes: usize,
}

impl Room {
    pub(crate) fn new(bytes: u32) -> Self {
        Self { total: bytes as usize, used: Arc::default(), own: Arc::default() }
    }

    /// The same room for a new request, which holds nothing yet.
    pub(crate) fn for_request(&self) -> Self {
        Self { total: self.total, used: Arc::clone(&self.used), own: Arc::default() }
    }

    /// An empty share.
    pub(crate) fn share(&self) -> Share {
        Share { room: self.clone(), bytes: 0 }
    }

    /// A share for something that the gateway builds, such as a batch. The sender has no say in its size, so it never makes
    /// a request too large: it counts as a quarter of the room at most, which is more than any batch has by default.
    pub(crate) fn take_for_work(&self, bytes: usize) -> Result<Share, Refusal> {
        let mut share = self.share();
        share.grow(bytes.min(self.total / 4).min(self.most()))?;
        Ok(share)
    }

    /// Whether [`Self::take_for_work`] would succeed now, whatever the size.
    pub(crate) fn has_spare(&self) -> bool {
        self.used.load(Relaxed) + self.total / 4 <= self.total
    }

    /// How many more bytes this request could take if it were the only one.
    pub(crate) fn most(&self) -> usize {
        self.total.saturating_sub(self.own.load(Relaxed))
    }

    /// The answer to a request that needs more than [`Self::most`].
    pub(crate) fn too_small(&self) -> Refusal {
        Refusal::too_large(format!(
            "the request takes more than {} bytes of memory while it is read (buffer_bytes); send less at once",
            self.total
        ))
    }
}

impl Share {
    /// Takes more bytes, before they are kept.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), Refusal> {
        let room = &self.room;
        if bytes > room.most() {
            return Err(room.too_small());
        }
        let with = |used: usize| Some(used + bytes).filter(|used| *used <= room.total);
        if room.used.fetch_update(Relaxed, Relaxed, with).is_err() {
            metrics::counter!("quorate_gateway_full_total").increment(1);
            return Err(Refusal::passing(
                "busy: too many bytes of requests at once (buffer_bytes)",
            ));
        }
        room.own.fetch_add(bytes, Relaxed);
        self.bytes += bytes;
        Ok(())
    }

    /// Gives back what it has beyond so many bytes.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let freed = self.bytes.saturating_sub(bytes);
        self.room.used.fetch_sub(freed, Relaxed);
        self.room.own.fetch_sub(freed, Relaxed);
        self.bytes -= freed;
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(taken: Result<(), Refusal>) -> u16 {
        taken.map_or_else(|refusal| refusal.status.as_u16(), |()| 200)
    }

    #[test]
    fn a_request_is_too_large_by_its_own_bytes_and_busy_by_those_of_others() {
        let mine = Room::new(100);
        let (mut packed, mut unpacked, mut other) =
            (mine.share(), mine.share(), mine.for_request().share());
        assert_eq!([status(packed.grow(30)), status(other.grow(50))], [200, 200]);
        assert_eq!([status(unpacked.grow(71)), status(unpacked.grow(70))], [413, 503]);
        drop(other);
        assert_eq!(status(unpacked.grow(70)), 200);
        drop(packed);
        assert_eq!([status(unpacked.grow(31)), status(unpacked.grow(30))], [413, 200]);
    }

    #[test]
    fn batches_take_room_and_never_make_a_request_too_large() {
        let mine = Room::new(100);
        let mut body = mine.share();
        body.grow(90).unwrap();
        assert!(!mine.has_spare());
        let batch = mine.take_for_work(1_000).unwrap();
        assert_eq!(status(mine.for_request().take_for_work(1).map(drop)), 503);
        drop((batch, body));
        assert!(mine.has_spare());
    }
}
