//! A string interner: it stores each byte string once, and gives it a consecutive id.
//!
//! Invariant: ids are given in order of first appearance, whatever the hash, so that equal input
//! gives equal batches on every machine. The hash is fixed and only selects the slot in the table.
//! Used by the batch builder for series keys, tag values, field names and measurements, and by
//! aggregates for their groups.

/// Up to this many strings are searched one by one, without a table.
const FEW_STRINGS: usize = 4;

/// A set of byte strings with dense ids from 0. A small batch has many sets with one string, such
/// as the host of each measurement, so such a set takes a single allocation.
#[derive(Clone, Debug, Default)]
pub struct Interner {
    bytes: Vec<u8>,
    len: usize,
    /// Where each string but the last ends in `bytes`.
    ends: Vec<usize>,
    /// An open-addressing hash table whose size is a power of two. Each slot holds `(hash, id + 1)`
    /// for one string. The second number is 0 in a free slot. The table is empty until there are
    /// more than [`FEW_STRINGS`].
    table: Vec<(u32, u32)>,
}

impl Interner {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// The string with this id, which came from this interner.
    #[inline]
    pub(crate) fn get(&self, id: u32) -> &[u8] {
        let id = id as usize;
        let start = if id == 0 { 0 } else { self.ends[id - 1] };
        let end = self.ends.get(id).copied().unwrap_or(self.bytes.len());
        &self.bytes[start..end]
    }

    /// The string with this id, if the id exists.
    #[must_use]
    #[inline]
    pub fn string(&self, id: u32) -> Option<&[u8]> {
        ((id as usize) < self.len()).then(|| self.get(id))
    }

    /// The id of a string, if it is there.
    #[must_use]
    pub fn find(&self, string: &[u8]) -> Option<u32> {
        if self.table.is_empty() {
            return (0..self.len as u32).find(|id| same(self.get(*id), string));
        }
        self.probe(string, hash(string)).ok()
    }

    /// The id of a string, and whether it is new.
    pub fn intern(&mut self, string: &[u8]) -> (u32, bool) {
        if self.table.is_empty() {
            if let Some(id) = self.find(string) {
                return (id, false);
            }
            if self.len < FEW_STRINGS {
                return (self.push(string), true);
            }
        }

        if (self.len + 1) * 2 > self.table.len() {
            self.grow();
        }
        let hash = hash(string);
        match self.probe(string, hash) {
            Ok(id) => (id, false),
            Err(place) => {
                let id = self.push(string);
                self.table[place] = (hash, id + 1);
                (id, true)
            }
        }
    }

    /// Appends a string, and returns its id.
    fn push(&mut self, string: &[u8]) -> u32 {
        if self.len > 0 {
            self.ends.push(self.bytes.len());
        }
        self.bytes.extend_from_slice(string);
        self.len += 1;

        // This never saturates, because a batch reaches its limits long before 2^32 entries.
        u32::try_from(self.len).unwrap_or(u32::MAX) - 1
    }

    /// The memory the strings take, in bytes.
    #[must_use]
    pub fn approximate_bytes(&self) -> usize {
        self.bytes.len() + 8 * self.ends.len() + 8 * self.table.len()
    }

    /// Removes all strings but the first `count`. The time depends only on the removed ones.
    pub(super) fn truncate(&mut self, count: usize) {
        while self.len() > count {
            let id = self.len() as u32 - 1;
            if !self.table.is_empty() {
                self.free_slot(id);
            }
            self.bytes.truncate(self.ends.pop().unwrap_or(0));
            self.len -= 1;
        }
    }

    /// Removes an id from the table, with the backward shift deletion of linear probing.
    fn free_slot(&mut self, id: u32) {
        let mask = self.table.len() - 1;
        let mut hole = hash(self.get(id)) as usize & mask;
        while self.table[hole].1 != id + 1 {
            hole = (hole + 1) & mask;
        }

        // A later entry moves into the hole if its search passes through there.
        let mut place = (hole + 1) & mask;
        while self.table[place].1 != 0 {
            let first_tried = self.table[place].0 as usize;
            if place.wrapping_sub(first_tried) & mask >= place.wrapping_sub(hole) & mask {
                self.table[hole] = self.table[place];
                hole = place;
            }
            place = (place + 1) & mask;
        }
        self.table[hole] = (0, 0);
    }

    fn probe(&self, string: &[u8], hash: u32) -> Result<u32, usize> {
        let mask = self.table.len() - 1;
        let mut place = hash as usize & mask;
        loop {
            let (known, id) = self.table[place];
            let Some(id) = id.checked_sub(1) else {
                return Err(place);
            };
            if known == hash && same(self.get(id), string) {
                return Ok(id);
            }
            place = (place + 1) & mask;
        }
    }

    fn grow(&mut self) {
        if self.table.is_empty() {
            // The loop below moves these entries to their slots.
            self.table = (0..self.len as u32).map(|id| (hash(self.get(id)), id + 1)).collect();
        }

        let places = (self.table.len() * 2).max(16);
        let mask = places - 1;
        let mut table = vec![(0, 0); places];
        for &(hash, id) in self.table.iter().filter(|(_, id)| *id != 0) {
            let mut place = hash as usize & mask;
            while table[place].1 != 0 {
                place = (place + 1) & mask;
            }
            table[place] = (hash, id);
        }
        self.table = table;
    }
}

/// Compares short strings without a call of `memcmp`.
#[inline]
pub(crate) fn same(a: &[u8], b: &[u8]) -> bool {
    if a.len() != b.len() {
        return false;
    }
    // For 8 to 16 bytes, the first and the last eight bytes together cover the whole string.
    if a.len() <= 16
        && let (Some(a_head), Some(b_head)) = (a.first_chunk::<8>(), b.first_chunk::<8>())
    {
        return a_head == b_head && a.last_chunk::<8>() == b.last_chunk::<8>();
    }
    if a.len() < 8 { word(a) == word(b) } else { a == b }
}

fn hash(string: &[u8]) -> u32 {
    (wide_hash(string, 0) >> 32) as u32
}

/// A fast hash for short strings. It takes sixteen bytes at a time, with few loads, and folds
/// 128-bit products.
#[inline]
pub(super) fn wide_hash(string: &[u8], seed: u64) -> u64 {
    const K: u64 = 0x9e37_79b9_7f4a_7c15;
    const L: u64 = 0xd6e8_feb8_6659_fd93;
    let fold = |a: u64, b: u64| {
        let product = u128::from(a) * u128::from(b);
        product as u64 ^ (product >> 64) as u64
    };
    let mut state = K ^ seed.wrapping_mul(L) ^ string.len() as u64;
    let (pairs, _) = string.as_chunks::<16>();
    for pair in pairs {
        let a = word(&pair[..8]);
        let b = word(&pair[8..]);
        state = fold(a ^ L, b ^ state);
    }
    // The last bytes may overlap those that were hashed already.
    let (a, b) = if let Some(last) = string.last_chunk::<16>() {
        (word(&last[..8]), word(&last[8..]))
    } else if string.len() >= 8 {
        (word(&string[..8]), word(&string[string.len() - 8..]))
    } else {
        (word(string), 0)
    };
    fold(fold(a ^ L, b ^ state), K)
}

/// Packs up to eight bytes into a number. Different inputs of the same length always give different
/// numbers.
#[inline]
fn word(bytes: &[u8]) -> u64 {
    if let Some(eight) = bytes.first_chunk::<8>() {
        u64::from_le_bytes(*eight)
    } else if let (Some(head), Some(tail)) = (bytes.first_chunk::<4>(), bytes.last_chunk::<4>()) {
        u64::from(u32::from_le_bytes(*head)) | u64::from(u32::from_le_bytes(*tail)) << 32
    } else {
        match *bytes {
            [] => 0,
            [a] => u64::from(a),
            [a, b] => u64::from(a) | u64::from(b) << 8,
            [a, b, c, ..] => u64::from(a) | u64::from(b) << 8 | u64::from(c) << 16,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ids_are_dense_and_stable() {
        let mut interner = Interner::default();
        for round in 0..2 {
            for id in 0..5000_u32 {
                let string = format!("host_{id}");
                assert_eq!(interner.intern(string.as_bytes()), (id, round == 0));
                assert_eq!(interner.get(id), string.as_bytes());
                assert_eq!(interner.find(string.as_bytes()), Some(id));
            }
        }
        assert_eq!(interner.intern(b""), (5000, true));
        assert_eq!(interner.find(b""), Some(5000));
        assert_eq!(interner.find(b"absent"), None);
    }

    /// A number of strings, which is often near the one from which a set has a table.
    fn count() -> impl Strategy<Value = usize> {
        prop_oneof![0..2 * FEW_STRINGS, 0..200_usize]
    }

    proptest! {
        #[test]
        fn truncating_keeps_exactly_the_first_strings(
            steps in prop::collection::vec((count(), count()), 1..6)
        ) {
            let mut interner = Interner::default();
            let mut model: Vec<String> = Vec::new();
            for (step, (added, kept)) in steps.into_iter().enumerate() {
                for at in 0..added {
                    model.push(format!("{step}_{at}"));
                    interner.intern(model[model.len() - 1].as_bytes());
                }

                interner.truncate(kept);
                for (id, string) in model.iter().enumerate() {
                    let expected = (id < kept).then_some(id as u32);
                    prop_assert_eq!(interner.find(string.as_bytes()), expected);
                }
                model.truncate(kept);
            }
        }

        /// Uses strings of many lengths over a two-letter alphabet, so that many are equal or
        /// differ in only one byte.
        #[test]
        fn strings_are_told_apart(
            strings in prop::collection::vec(prop::collection::vec(0_u8..2, 0..40), 0..40)
        ) {
            let mut interner = Interner::default();
            let mut model: Vec<&[u8]> = Vec::new();
            for string in &strings {
                let known = model.iter().position(|known| known == string);
                let expected = known.unwrap_or(model.len());
                if known.is_none() {
                    prop_assert_eq!(interner.find(string), None);
                    model.push(string);
                }
                prop_assert_eq!(interner.intern(string), (expected as u32, known.is_none()));
                prop_assert_eq!(interner.find(string), Some(expected as u32));
                prop_assert_eq!(interner.get(expected as u32), &string[..]);
            }
            for string in &strings {
                prop_assert!(same(string, string) && !same(string, &[&string[..], &[0]].concat()));
                for at in 0..string.len() {
                    let mut other = string.clone();
                    other[at] ^= 1;
                    prop_assert!(!same(string, &other), "{:?} at {}", string, at);
                }
            }
        }
    }
}
