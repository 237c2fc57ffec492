//! Decides what a page fault in the map of an environment reads.
//!
//! By default, the kernel *reads around* a fault, by up to some megabytes. That suits work that
//! visits most pages, and wastes the disk and the page cache on a lookup. It can be switched only
//! for a whole map. While it is off, Linux 6.3 and later also ignore which pages of that map were
//! used, and evict those that are used all the time like any others.
//!
//! Invariants: read-around is off only while a lookup runs and no bulk transaction does. Lookups
//! that read the disk cause evictions during just that time. So in a file that has had such
//! lookups, the others report the pages that they have used to the kernel.

use std::{
    ops::Range,
    sync::Mutex,
    time::{Duration, Instant},
};

use quorate_memory::MutexExt;

use super::{
    AccessPattern,
    prefetch::{self, DiskWaits},
};
use crate::platform::page_cache;

/// After this many lookups without a wait for the disk, a file keeps read-around on for the rest of
/// the [`STREAK_DURATION`]. It would otherwise be off most of the time, and each switch locks all
/// maps of the process.
const STREAK_LOOKUPS: u32 = 256;
const STREAK_DURATION: Duration = Duration::from_secs(1);
/// Lookups report their pages for this long after one has waited for the disk. A file that stays
/// cached does not pay for that.
const REPORT_DURATION: Duration = Duration::from_mins(10);

/// The switch of one map.
#[derive(Default)]
pub(super) struct ReadAround(Mutex<SwitchState>);

#[derive(Default)]
struct SwitchState {
    /// The addresses of the map.
    addresses: Range<usize>,
    is_on: bool,
    running_bulk: usize,
    running_lookups: usize,
    /// When the current streak of lookups without a wait has begun, and their number.
    streak: Option<(Instant, u32)>,
    /// When a lookup has last waited for the disk.
    last_wait: Option<Instant>,
}

impl SwitchState {
    fn switch(&mut self, is_on: bool) {
        if std::mem::replace(&mut self.is_on, is_on) != is_on {
            page_cache::set_read_around(self.addresses.clone(), is_on);
        }
    }

    /// Counts a lookup, and returns the length of its streak.
    fn extend_streak(&mut self, now: Instant) -> u32 {
        self.streak.take_if(|(began, _)| now - *began >= STREAK_DURATION);
        let (_, lookups) = self.streak.get_or_insert((now, 0));
        *lookups += 1;
        *lookups
    }
}

impl ReadAround {
    /// Takes over a map that LMDB has just made, with read-around off.
    pub(super) fn set_map(&self, addresses: Range<usize>) {
        let mut state = self.0.locked();
        state.addresses = addresses;
        state.is_on = false;
    }

    /// Switches read-around for a transaction, or for a part of one, that begins `now`.
    pub(super) fn enter(&self, pattern: AccessPattern, now: Instant) -> ReadAroundGuard<'_> {
        let lookup = (pattern == AccessPattern::Lookup).then(DiskWaits::watch);
        let mut state = self.0.locked();

        if lookup.is_some() {
            state.running_lookups += 1;
            let is_wanted = state.extend_streak(now) > STREAK_LOOKUPS || state.running_bulk > 0;
            state.switch(is_wanted);
            if state.last_wait.is_some_and(|waited| now - waited < REPORT_DURATION) {
                prefetch::record_used_pages();
            }
        } else {
            state.running_bulk += 1;
            state.switch(true);
        }
        ReadAroundGuard { read_around: self, lookup }
    }

    fn end_lookup(&self, has_waited: bool) {
        let mut state = self.0.locked();
        state.running_lookups -= 1;
        if state.running_lookups == 0 {
            state.switch(true);
        }
        if has_waited {
            state.streak = None;
            state.last_wait = Some(Instant::now());
        }
        let map = state.addresses.clone();
        drop(state);

        // Pages that have just come from the disk may never be needed again.
        let used = prefetch::take_used_pages();
        if !has_waited {
            for pages in used.into_iter().filter(|pages| map.contains(&pages.start)) {
                page_cache::mark_used(pages);
            }
        }
    }
}

/// Counts a transaction as running while it lives.
pub(super) struct ReadAroundGuard<'a> {
    read_around: &'a ReadAround,
    /// The waits of a lookup. A bulk transaction has none.
    lookup: Option<DiskWaits>,
}

impl Drop for ReadAroundGuard<'_> {
    fn drop(&mut self) {
        match &mut self.lookup {
            Some(waits) => self.read_around.end_lookup(waits.has_waited()),
            None => self.read_around.0.locked().running_bulk -= 1,
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;
    use crate::lmdb::{EnvLimits, Environment, Prefetcher};

    fn environment() -> (Environment<1>, TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let limits = EnvLimits { map_bytes: 4 << 20, max_map_bytes: 4 << 20, readers: 4 };
        let env = Environment::open(dir.path(), limits, ["t"]).unwrap();
        (env, dir)
    }

    /// Whether the kernel shows the map with the flag of `MADV_RANDOM`.
    fn is_off(env: &Environment<1>) -> bool {
        let maps = fs::read_to_string("/proc/self/smaps").unwrap();
        let start = format!("{:08x}-", env.map.addresses().start);
        let mut lines = maps.lines().skip_while(|line| !line.starts_with(&start));
        let flags = lines.find_map(|line| line.strip_prefix("VmFlags:")).unwrap();
        flags.split_whitespace().any(|flag| flag == "rr")
    }

    #[test]
    fn read_around_is_off_only_while_lookups_run_alone() {
        let (env, _dir) = environment();
        let first = env.map.enter(AccessPattern::Lookup);
        let second = env.map.enter(AccessPattern::Lookup);
        drop(first);
        assert!(is_off(&env));
        drop(second);
        assert!(!is_off(&env));

        let _bulk = env.map.enter(AccessPattern::Bulk);
        let _lookup = env.map.enter(AccessPattern::Lookup);
        assert!(!is_off(&env));
    }

    #[test]
    fn a_streak_of_lookups_keeps_read_around_on_until_one_waits_or_its_time_is_over() {
        let (env, _dir) = environment();
        let read_around = ReadAround::default();
        read_around.set_map(env.map.addresses());
        // The lookups end without their guards, so that the test decides which has waited.
        let is_off_in_lookup = |now, has_waited| {
            std::mem::forget(read_around.enter(AccessPattern::Lookup, now));
            let is_on = read_around.0.locked().is_on;
            read_around.end_lookup(has_waited);
            !is_on
        };

        let now = Instant::now();
        for ends_with_wait in [true, false] {
            assert!((0..STREAK_LOOKUPS).all(|_| is_off_in_lookup(now, false)));
            assert!(!is_off_in_lookup(now, ends_with_wait));
        }
        assert!(is_off_in_lookup(now + STREAK_DURATION, false));
    }

    #[test]
    fn after_a_wait_for_the_disk_cached_lookups_report_their_pages() {
        // Fresh memory stands for the map. Nothing touches it, so only a report gives it a page.
        let memory = vec![0_u8; 64 << 20];
        let page_bytes = rustix::param::page_size();
        let middle = (memory.as_ptr().addr() + memory.len() / 2).next_multiple_of(page_bytes);
        let value = &memory[middle - memory.as_ptr().addr()..][..page_bytes];
        let read_around = ReadAround::default();
        read_around.set_map(middle..middle + page_bytes);

        let is_reported = |has_waited| {
            std::mem::forget(read_around.enter(AccessPattern::Lookup, Instant::now()));
            Prefetcher::default().fetch(value);
            read_around.end_lookup(has_waited);
            page_cache::is_cached(middle).unwrap()
        };
        assert_eq!([false, true, true, false].map(is_reported), [false, false, false, true]);
    }
}
