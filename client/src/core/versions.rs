//! Assigns versions to writes, from the client's clock and from the highest versions that nodes have accepted.
//!
//! Invariants:
//!
//! - A new version is higher than every plausible version that a node has reported. The client records a node's
//!   `Welcome` before it sends that node a write. So a write wins over everything that a quorum of its owners had when
//!   the client connected to them, whichever clock is wrong.
//! - Of two writes of one client, the write that began later has the higher version, whatever each waits for before it
//!   is sent.
//! - If these two rules conflict, the order wins: a write that still waits when a later write is sent keeps its
//!   version, whatever a node reports afterwards.
//! - While a deletion's version is ahead of the clocks, the writes of different clients are still ordered by their clocks.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_protocol::{hlc::HybridClock, id::Version, message::ReadClock};
use quorate_transport::{connection::Connection, env::Clock};
use tokio::time::Instant;

/// How much slower than the wall clock versions grow while they are ahead of it because of a deletion.
const SLOWDOWN: u64 = 1 << 16;

/// The version source of one client.
pub(crate) struct Versions {
    wall: Arc<dyn Clock>,
    issued: Mutex<Issued>,
    /// How far the wall clock is known to be behind the nodes', in ns.
    behind: AtomicU64,
    /// How far ahead of their clocks nodes accept versions, in ns.
    skew: u64,
    /// The highest version of any deletion that this client has moved past.
    deleted: AtomicU64,
}

struct Issued {
    clock: HybridClock,
    /// The provisional versions of writes that have begun and are not sent yet, by turn.
    begun: BTreeMap<u64, Version>,
    turns: u64,
    /// The first turn whose version may still change. Earlier turns began before a write that has been sent.
    free: u64,
}

/// The position of a write in the order of writes, from its start until its version is final.
pub(crate) struct Turn {
    versions: Arc<Versions>,
    number: u64,
}

impl Turn {
    /// The version that the write gets if it is sent now.
    pub(crate) fn version(&self) -> Version {
        self.versions.issued().version(self.number)
    }

    /// Makes the version final, because the write is being sent.
    pub(crate) fn send(self) -> Version {
        let mut issued = self.versions.issued();
        issued.free = issued.free.max(self.number + 1);
        issued.version(self.number)
    }
}

impl Issued {
    fn version(&self, turn: u64) -> Version {
        self.begun.get(&turn).copied().unwrap_or(self.clock.last())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.versions.issued().begun.remove(&self.number);
    }
}

impl Versions {
    pub(crate) fn new(wall: Arc<dyn Clock>, max_clock_skew: Duration) -> Self {
        let skew = u64::try_from(max_clock_skew.as_nanos()).unwrap_or(u64::MAX);
        let clock = HybridClock::new(skew);
        let issued = Issued { clock, begun: BTreeMap::new(), turns: 0, free: 0 };
        let (behind, deleted) = Default::default();
        Self { wall, issued: Mutex::new(issued), behind, skew, deleted }
    }

    /// The time that new versions start from. A deletion that has missed a member is up to `skew` ahead, and clients that
    /// merely counted on from there would order their writes by their counts. So all clients derive the same slow clock
    /// from that version and the wall clock. It stays within `skew` of the wall clock, which soon overtakes it.
    fn now(&self) -> u64 {
        let (wall, deleted) = (self.wall.wall_ns(), self.deleted.load(Ordering::Relaxed));
        let since = wall.saturating_add(self.skew).saturating_sub(deleted);
        if deleted == 0 { wall } else { wall.max(deleted.saturating_add(since / SLOWDOWN)) }
    }

    fn issued(&self) -> MutexGuard<'_, Issued> {
        self.issued.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a write that begins now.
    pub(crate) fn begin(self: &Arc<Self>) -> Turn {
        let wall = self.now();
        let mut issued = self.issued();
        let (number, version) = (issued.turns, issued.clock.next(wall));
        issued.turns += 1;
        issued.begun.insert(number, version);
        drop(issued);
        Turn { versions: Arc::clone(self), number }
    }

    /// Raises the versions of waiting writes above a version that a node has accepted, keeping their order. A write
    /// that a later write has overtaken keeps its version.
    fn follow(&self, accepted: Version) {
        let wall = self.now();
        let mut issued = self.issued();
        let Issued { clock, begun, free, .. } = &mut *issued;
        let mut waiting = begun.range(*free..);
        if clock.last() >= accepted && waiting.any(|(_, version)| *version <= accepted) {
            begun.range_mut(*free..).for_each(|(_, version)| *version = clock.next(wall));
        }
    }

    /// The version of a write that starts now.
    pub(crate) fn next(&self) -> Version {
        let wall = self.now();
        self.issued().clock.next(wall)
    }

    /// Records a version that was written elsewhere. Returns whether later versions will be higher.
    pub(crate) fn observe(&self, version: Version) -> bool {
        let wall = self.wall.wall_ns().saturating_add(self.behind.load(Ordering::Relaxed));
        self.issued().clock.observe(version, wall)
    }

    async fn ask_whose_clock_is_wrong(
        &self,
        connection: &Connection,
        accepted: Version,
        timeout: Duration,
    ) {
        if connection.welcome().minor < ReadClock::MINOR {
            return;
        }
        let deadline = Instant::now() + timeout;
        let Ok((read, _)) = connection.request(&ReadClock {}, Bytes::new(), deadline).await else {
            return;
        };
        let behind = read.median_ns.saturating_sub(self.wall.wall_ns());
        self.behind.store(behind, Ordering::Relaxed);
        if self.observe(accepted) {
            tracing::warn!(
                behind = ?Duration::from_nanos(behind),
                "this machine's clock is behind the cluster's; set it, for example with 'chronyc makestep'"
            );
        }
    }

    /// Records the highest version that a node has accepted. If it is too far ahead, either a
    /// client with a wrong clock has written there, or this machine's clock is behind. The cluster's clock decides which.
    pub(super) async fn move_past(
        &self,
        accepted: Version,
        connection: &Connection,
        timeout: Duration,
    ) {
        if !self.observe(accepted) {
            self.ask_whose_clock_is_wrong(connection, accepted, timeout).await;
        }
        self.follow(accepted);
    }

    /// Like [`Self::move_past`], for the version of a deletion.
    pub(crate) async fn move_past_deletion(
        &self,
        deleted: Version,
        connection: &Connection,
        timeout: Duration,
    ) {
        self.move_past(deleted, connection, timeout).await;
        self.note_deletion(deleted);
    }

    fn note_deletion(&self, deleted: Version) {
        if self.observe(deleted) {
            self.deleted.fetch_max(deleted.0, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FixedClock;

    impl Clock for FixedClock {
        fn wall_ns(&self) -> u64 {
            1_000
        }
    }

    #[test]
    fn writes_that_wait_keep_their_order_whatever_is_heard_meanwhile() {
        let versions = Arc::new(Versions::new(Arc::new(FixedClock), Duration::from_secs(1)));
        let (first, second, gone) = (versions.begin(), versions.begin(), versions.begin());
        let before = (first.version(), second.version());
        assert!(before.0 < before.1 && before.1 < versions.next());
        drop(gone);
        // A node has accepted this version from a client whose clock is ahead.
        assert!(versions.observe(Version(5_000)));
        versions.follow(Version(5_000));
        let third = versions.begin();
        assert!(Version(5_000) < first.version() && first.version() < second.version());
        assert!(second.version() < third.version());
        // A lower version changes nothing.
        let now = first.version();
        versions.follow(Version(4_000));
        assert_eq!(first.version(), now);
    }

    struct SetClock(AtomicU64);

    impl Clock for SetClock {
        fn wall_ns(&self) -> u64 {
            self.0.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn clients_keep_the_order_of_their_clocks_behind_a_deletion_that_is_ahead() {
        const SECOND: u64 = 1_000_000_000;
        let clock = Arc::new(SetClock(AtomicU64::new(100 * SECOND)));
        let client = || Versions::new(Arc::<SetClock>::clone(&clock), Duration::from_secs(60));
        let (busy, idle, deleted) = (client(), client(), Version(160 * SECOND));
        [&busy, &idle].iter().for_each(|client| client.note_deletion(deleted));
        for _ in 0..70 {
            let earlier = (0..100).map(|_| busy.next()).max().unwrap();
            let wall = clock.0.fetch_add(SECOND, Ordering::Relaxed) + SECOND;
            let later = idle.next();
            assert!(deleted < earlier && earlier < later && later.0 <= wall + 60 * SECOND);
        }
        assert_eq!(idle.now(), 170 * SECOND);
    }

    #[test]
    fn a_write_that_a_later_one_has_overtaken_stays_before_it() {
        let versions = Arc::new(Versions::new(Arc::new(FixedClock), Duration::from_secs(1)));
        let (first, second, third) = (versions.begin(), versions.begin(), versions.begin());
        let sent = second.send();
        assert!(versions.observe(Version(5_000)));
        versions.follow(Version(5_000));
        assert!(first.send() < sent);
        assert!(Version(5_000) < third.send());
    }
}
