//! Counts the small writes in progress to each destination, because only concurrent writes can
//! share a batch.
//!
//! Invariant: a destination has an entry exactly while it has such a write, even if a request is
//! cancelled.

use std::{collections::HashMap, sync::Mutex};

use quorate_memory::MutexExt;

use super::WriteDestination;

#[derive(Debug, Default)]
pub(super) struct SmallWrites(Mutex<HashMap<WriteDestination, usize>>);

/// A guard that counts a write as in progress until it is dropped.
#[derive(Debug)]
pub(super) struct SmallWrite<'a> {
    small_writes: &'a SmallWrites,
    to: &'a WriteDestination,
    /// Whether its destination had no other write when it began.
    pub(super) is_lone: bool,
}

impl SmallWrites {
    pub(super) fn begin<'a>(&'a self, to: &'a WriteDestination) -> SmallWrite<'a> {
        let mut counts = self.0.locked();
        let is_lone = match counts.get_mut(to) {
            Some(count) => {
                *count += 1;
                false
            }
            None => counts.insert(to.clone(), 1).is_none(),
        };
        SmallWrite { small_writes: self, to, is_lone }
    }
}

impl Drop for SmallWrite<'_> {
    fn drop(&mut self) {
        let mut counts = self.small_writes.0.locked();
        match counts.get_mut(self.to) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                counts.remove(self.to);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::Level;

    use super::*;

    #[test]
    fn a_write_is_lone_only_if_no_other_is_under_way_to_its_destination() {
        let [one, other] = ["one", "other"].map(|database| WriteDestination {
            database: database.to_owned(),
            policy: None,
            level: Level::Quorum,
            awaits_live_replicas: false,
            convert_integers: true,
        });
        let writes = SmallWrites::default();
        let first = writes.begin(&one);
        let second = writes.begin(&one);
        assert!(first.is_lone && !second.is_lone && writes.begin(&other).is_lone);
        drop(first);
        assert!(!writes.begin(&one).is_lone);
        drop(second);
        assert!(writes.0.locked().is_empty());
    }
}
