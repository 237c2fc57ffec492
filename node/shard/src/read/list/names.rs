//! A bounded top-k set: it collects the smallest names after a given one, from sources that deliver
//! them in any order and many times.
//!
//! A list is made in *rounds*. Each round collects the names that fit into its memory, and the next
//! one continues after the last of them.
//!
//! Invariant: the collection has every offered name between its two bounds, and takes little more
//! than its size.

use bytes::Bytes;

/// The memory of a name, in addition to its text.
const NAME_BYTES: usize = 64;

/// The names of one round.
pub(super) struct SmallestNames {
    /// The name before the first wanted one. It is empty in the first round.
    after: Bytes,
    /// The smallest name that did not fit.
    ceiling: Option<Bytes>,
    names: Vec<Bytes>,
    bytes: usize,
    max_bytes: usize,
}

impl SmallestNames {
    /// Collects about `max_bytes` bytes of the names after `after`, and at least one name.
    pub(super) const fn new(after: Bytes, max_bytes: usize) -> Self {
        Self { after, ceiling: None, names: Vec::new(), bytes: 0, max_bytes }
    }

    pub(super) const fn after(&self) -> &Bytes {
        &self.after
    }

    /// Whether this name belongs to an earlier round.
    pub(super) fn is_behind(&self, name: &[u8]) -> bool {
        // An empty slice has no valid address. On CPUs with AVX-512, that makes glibc's `memcmp`
        // many times slower.
        if self.after.is_empty() { name.is_empty() } else { name <= &self.after[..] }
    }

    /// Whether this name and all later ones belong to later rounds.
    pub(super) fn is_beyond(&self, name: &[u8]) -> bool {
        self.ceiling.as_ref().is_some_and(|ceiling| name >= &ceiling[..])
    }

    pub(super) fn add(&mut self, name: &[u8]) {
        let is_repeated = self.names.last().is_some_and(|last| last == name);
        if self.is_behind(name) || self.is_beyond(name) || is_repeated {
            return;
        }
        self.names.push(Bytes::copy_from_slice(name));
        self.bytes += NAME_BYTES + name.len();
        // The slack keeps the cost of sorting proportional to the number of names.
        if self.bytes > self.max_bytes + self.max_bytes / 4 {
            self.trim();
        }
    }

    /// Sorts the names, removes duplicates, and drops those that do not fit. The first dropped name
    /// becomes the ceiling.
    fn trim(&mut self) {
        self.names.sort();
        self.names.dedup();
        self.bytes = 0;
        let has_no_room = |name: &Bytes| {
            let is_full = self.bytes >= self.max_bytes.max(1);
            self.bytes += if is_full { 0 } else { NAME_BYTES + name.len() };
            is_full
        };
        if let Some(kept) = self.names.iter().position(has_no_room) {
            self.ceiling = self.names.drain(kept..).next();
        }
    }

    /// Ends the round, and begins the next one. Returns the names in ascending order, and whether
    /// they are the last.
    pub(super) fn finish(&mut self) -> (Vec<Bytes>, bool) {
        self.trim();
        let next = Self::new(self.names.last().cloned().unwrap_or_default(), self.max_bytes);
        let round = std::mem::replace(self, next);
        (round.names, round.ceiling.is_none())
    }
}
