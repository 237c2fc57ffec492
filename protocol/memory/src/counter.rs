//! The count of bytes behind every budget of memory.
//!
//! Invariant: the count is the sum of all [`Share`]s, and of the bytes that were added without one
//! and not yet released. It exceeds the limit only if a caller has allowed that.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// Counts the bytes in use against a limit. Clones have the same count.
#[derive(Clone, Debug)]
pub struct Counter {
    used: Arc<AtomicUsize>,
    limit: usize,
}

impl Counter {
    /// A counter with nothing in use.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { used: Arc::default(), limit }
    }

    /// The bytes that may be in use.
    #[must_use]
    pub const fn limit(&self) -> usize {
        self.limit
    }

    /// The bytes that are in use.
    #[must_use]
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// A share of no bytes.
    #[must_use]
    pub fn share(&self) -> Share {
        Share { counter: self.clone(), bytes: 0 }
    }

    /// A share of these bytes, if `allows` accepts the count that would result.
    pub fn take_if(&self, bytes: usize, allows: impl Fn(usize) -> bool) -> Option<Share> {
        let mut share = self.share();
        share.grow_if(bytes, allows).then_some(share)
    }

    /// Counts bytes whatever the limit is, for a caller that keeps track of them itself.
    pub fn add(&self, bytes: usize) {
        self.used.fetch_add(bytes, Relaxed);
    }

    /// Undoes [`Self::add`].
    pub fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Relaxed);
    }
}

/// Bytes that count until this is dropped.
#[derive(Debug)]
pub struct Share {
    counter: Counter,
    bytes: usize,
}

impl Share {
    /// The size of the share.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The counter that the share belongs to.
    #[must_use]
    pub const fn counter(&self) -> &Counter {
        &self.counter
    }

    /// Takes more bytes, unless that would exceed the limit. Returns whether it has.
    #[must_use]
    pub fn grow(&mut self, more: usize) -> bool {
        let limit = self.counter.limit;
        self.grow_if(more, |then| then <= limit)
    }

    /// Takes more bytes, if `allows` accepts the count that would result. Returns whether it has.
    #[must_use]
    pub fn grow_if(&mut self, more: usize, allows: impl Fn(usize) -> bool) -> bool {
        let with = |used: usize| used.checked_add(more).filter(|then| allows(*then));
        let has_grown = self.counter.used.try_update(Relaxed, Relaxed, with).is_ok();
        self.bytes += if has_grown { more } else { 0 };
        has_grown
    }

    /// Changes the size, whatever the limit is.
    pub fn resize(&mut self, bytes: usize) {
        if bytes < self.bytes {
            self.counter.release(self.bytes - bytes);
        } else if bytes > self.bytes {
            self.counter.add(bytes - self.bytes);
        }
        self.bytes = bytes;
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_stay_within_the_limit_unless_they_are_allowed_more() {
        let counter = Counter::new(100);
        let mut one = counter.share();
        let mut other = counter.share();
        assert!(one.grow(60) && !other.grow(41) && !other.grow(usize::MAX) && other.grow(40));
        assert!(counter.take_if(1, |then| then <= 100).is_none());
        assert_eq!(counter.take_if(5, |then| then == 105).map(|share| share.bytes()), Some(5));
        one.resize(90);
        assert_eq!((counter.used(), other.bytes()), (130, 40));
        drop((one, other));
        assert_eq!(counter.used(), 0);
    }
}
