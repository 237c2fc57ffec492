//! Tracks the order of one client's unfinished (*open*) writes, and their versions. Each write has
//! a *ticket*, a number that grows with each write that begins. An open write is *raised* to a
//! higher version when a node reports an earlier write that it must win over. The module has no
//! clock and no tasks.
//!
//! Invariants: the versions of open writes ascend with their tickets, and are lowered only if no
//! node can have accepted them. Once a write has its final version in a shard, neither that write
//! nor an earlier one is raised there. A write is thus raised at most once in each shard, and never
//! overtakes a later one.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    ops::RangeInclusive,
};

use quorate_protocol::{
    hlc::HybridClock,
    id::{ShardId, Version},
};

use super::{
    leaps::{VersionLeap, VersionLeaps},
    renewal::VersionRenewal,
};
use crate::shard_versions::ShardVersions;

/// An unsent write normally gets a new version whenever a row is added. It keeps its version if
/// that is at most this many ns old, because no other write can have begun and been acknowledged in
/// so short a time.
const FRESH_VERSION_NS: u64 = 10_000;
/// A version must not be replaced if nodes would accept it within this many ns from now. A write
/// with that version may still be on its way to them.
const IN_FLIGHT_NS: u64 = 5_000_000_000;

/// The hash of a database's name. The order of two writes matters only within one database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DatabaseHash(u64);

impl DatabaseHash {
    pub(super) fn of(name: &str) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::new().hash_one(name))
    }
}

/// Where a write comes from. Writers order their batches among themselves, and so do small calls.
/// An unsent write of either kind takes no more rows once a write of another kind has begun.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WriteOrigin {
    /// A `Writer`, which may add further points to the batch.
    Writer,
    /// A small call of `Client::write`, which further calls may join.
    SmallCall,
    /// Any other write, or a deletion.
    Direct,
}

/// The origin of a write, and its database. Without a database, the write may go to any.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WriteSource {
    pub(super) origin: WriteOrigin,
    pub(super) database: Option<DatabaseHash>,
}

/// A write whose caller has no result yet.
struct UnfinishedWrite {
    versions: ShardVersions,
}

pub(super) struct WriteOrder {
    clock: HybridClock,
    /// The highest version that was adopted from elsewhere.
    highest_adopted: Version,
    /// A correction of the clock never replaces a version up to this one. Nodes have reported such
    /// versions, or the client has issued them to exceed a reported version.
    irreplaceable_up_to: Version,
    leaps: VersionLeaps,
    max_skew_ns: u64,
    open: BTreeMap<u64, UnfinishedWrite>,
    tickets: u64,
    /// The ticket (write number) that follows the ticket of the latest write that was sent.
    first_unsent: u64,
    /// For each source, the ticket number of its latest write. An entry stays while that write or
    /// an earlier one is unfinished.
    last_begun: BTreeMap<WriteSource, u64>,
    /// For each shard, the ticket number of the latest write whose version is final there. An entry
    /// stays while that write or an earlier one is unfinished.
    finished: BTreeMap<Option<ShardId>, u64>,
}

impl WriteOrder {
    /// Creates an empty order that adopts reported versions if they are at most `skew` ns ahead.
    pub(super) const fn new(skew: u64) -> Self {
        Self {
            clock: HybridClock::new(skew),
            highest_adopted: Version(0),
            irreplaceable_up_to: Version(0),
            leaps: VersionLeaps::new(),
            max_skew_ns: skew,
            open: BTreeMap::new(),
            tickets: 0,
            first_unsent: 0,
            last_begun: BTreeMap::new(),
            finished: BTreeMap::new(),
        }
    }

    /// Opens a write, and returns its ticket.
    pub(super) fn begin(&mut self, wall: u64, source: WriteSource) -> u64 {
        let ticket = self.append(wall);
        self.last_begun.insert(source, ticket);
        ticket
    }

    fn append(&mut self, wall: u64) -> u64 {
        let from = self.clock.last();
        let ticket = self.tickets;
        let version = self.clock.next(wall);
        self.leaps.note(VersionLeap { from, to: version, ticket }, self.irreplaceable_up_to);
        self.tickets += 1;
        let versions = ShardVersions { highest: version, pinned_versions: Vec::new() };
        self.open.insert(ticket, UnfinishedWrite { versions });
        ticket
    }

    /// Reserves `count` tickets (write numbers) for earlier writes, such as those found in a spool
    /// on disk. Those writes already have `versions`, and new writes get higher versions, however
    /// far ahead of the clock that is. Returns the first ticket.
    pub(super) fn inherit(&mut self, versions: RangeInclusive<Version>, count: u64) -> u64 {
        let ticket = self.tickets;
        let from = self.clock.last();
        self.tickets = ticket.saturating_add(count);
        if *versions.end() > from {
            self.leaps.note(
                VersionLeap { from, to: from.max(*versions.start()), ticket },
                self.irreplaceable_up_to,
            );
            self.clock.next(versions.end().0);
        }
        ticket
    }

    /// The highest version that a node can have accepted by this time.
    fn limit(&self, time: u64) -> Version {
        Version(
            time.saturating_add(self.max_skew_ns)
                .max(self.irreplaceable_up_to.0)
                .saturating_add(IN_FLIGHT_NS),
        )
    }

    /// Forgets the versions that nodes have reported, if they are so far ahead of `time` that the
    /// cluster would refuse them. Such versions came from a node that was cut off from the others.
    pub(super) fn forget_implausible_reports(&mut self, time: u64) {
        if self.irreplaceable_up_to.0
            > time.saturating_add(self.max_skew_ns).saturating_add(IN_FLIGHT_NS)
        {
            self.irreplaceable_up_to = Version(0);
            self.highest_adopted = Version(0);
        }
    }

    /// Whether the last version is so far ahead of `time` that no node can have accepted it.
    pub(super) fn is_out_of_reach(&self, time: u64) -> bool {
        self.clock.last() > self.limit(time)
    }

    /// Replaces the versions that are so far ahead that no node can have accepted them by the time
    /// `latest`. The new versions lie just below the time `earliest`. They lie higher if that is
    /// needed to exceed a version that is kept. Returns `None` if there is nothing to replace.
    pub(super) fn renew(&mut self, latest: u64, earliest: u64) -> Option<VersionRenewal> {
        let limit = self.limit(latest);
        let highest = self.clock.last();
        let end = self.tickets;
        if highest <= limit {
            return None;
        }
        let (floor, first) = self.leaps.split(limit);
        let above = floor.max(self.irreplaceable_up_to).0.saturating_add(1);
        let top = Version(above.saturating_add(end - first).max(earliest));
        let renewal = VersionRenewal { limit, highest, end, top };
        for (ticket, UnfinishedWrite { versions, .. }) in &mut self.open {
            let pins = versions.pinned_versions.iter_mut().map(|(_, version)| version);
            for version in pins.chain([&mut versions.highest]) {
                *version = renewal.apply(*ticket, *version);
            }
        }
        self.clock = HybridClock::new(self.max_skew_ns);
        self.leaps = VersionLeaps::new();
        self.irreplaceable_up_to = top;
        self.clock.next(top.0);
        Some(renewal)
    }

    pub(super) fn end(&mut self, ticket: u64) {
        self.open.remove(&ticket);
        let oldest = self.open.first_key_value().map_or(u64::MAX, |(oldest, _)| *oldest);
        if ticket < oldest {
            self.finished.retain(|_, last| *last >= oldest);
            self.last_begun.retain(|_, last| *last >= oldest);
        }
    }

    pub(super) fn version(&self, ticket: u64, shard: Option<ShardId>) -> Version {
        self.open.get(&ticket).map_or(self.clock.last(), |open| open.versions.of(shard))
    }

    pub(super) fn versions(&self, ticket: u64) -> Option<ShardVersions> {
        self.open.get(&ticket).map(|open| open.versions.clone())
    }

    /// The versions of a write, if they differ between shards.
    pub(super) fn split(&self, ticket: u64) -> Option<ShardVersions> {
        self.versions(ticket).filter(|versions| !versions.pinned_versions.is_empty())
    }

    /// Gives an unsent write the version and the position of a write that begins now, and returns
    /// its new ticket. Returns `None` if that would take it past a write of another origin which
    /// may go to the same database.
    pub(super) fn advance(&mut self, ticket: u64, source: WriteSource, wall: u64) -> Option<u64> {
        let origins = [WriteOrigin::Writer, WriteOrigin::SmallCall, WriteOrigin::Direct];
        let others = origins.into_iter().filter(|origin| *origin != source.origin);
        let mut rivals = others
            .map(|origin| WriteSource { origin, ..source })
            .chain([WriteSource { origin: WriteOrigin::Direct, database: None }]);
        if rivals.any(|rival| self.last_begun.get(&rival).is_some_and(|last| *last > ticket)) {
            return None;
        }

        // A small call must also win over the small calls that have just been sent.
        let keeps_position = source.origin == WriteOrigin::Writer || ticket + 1 == self.tickets;
        let version = self.version(ticket, None);
        let is_fresh =
            version > self.highest_adopted && wall <= version.0.saturating_add(FRESH_VERSION_NS);
        if keeps_position && is_fresh {
            return Some(ticket);
        }

        self.end(ticket);
        Some(self.append(wall))
    }

    pub(super) fn send(&mut self, ticket: u64) -> Version {
        self.first_unsent = self.first_unsent.max(ticket + 1);
        self.version(ticket, None)
    }

    /// Adopts a version if it is plausible at this time. Returns whether later writes get a higher
    /// one.
    pub(super) fn observe(&mut self, seen: Version, wall: u64) -> bool {
        let is_adopted = self.clock.observe(seen, wall);
        if is_adopted {
            self.highest_adopted = self.highest_adopted.max(seen);
            self.irreplaceable_up_to = self.irreplaceable_up_to.max(seen);
        }
        is_adopted
    }

    /// Gives the unsent writes higher versions than `above`. A write is skipped if a later write
    /// has already been sent.
    pub(super) fn raise_unsent(&mut self, above: Version, wall: u64) {
        self.raise(self.first_unsent, above, wall);
    }

    /// Decides the version that a write finally has in a shard, after the shard's owners have
    /// reported a previous write with the version `earlier`. This client's unfinished writes all
    /// get versions above `earlier` now, and not only this one. A write that began before this one
    /// cannot get a higher version later, because it would then win over this one.
    pub(super) fn settle(
        &mut self,
        ticket: u64,
        shard: ShardId,
        earlier: Version,
        wall: u64,
    ) -> Version {
        self.raise(0, earlier, wall);
        self.finish(ticket, Some(shard))
    }

    /// Makes the version of a write final in a shard, or in all, and returns it.
    pub(super) fn finish(&mut self, ticket: u64, shard: Option<ShardId>) -> Version {
        let last = self.finished.entry(shard).or_default();
        *last = ticket.max(*last);
        self.version(ticket, shard)
    }

    /// Gives the unfinished writes from ticket `first` on higher versions than `above`. The
    /// versions rise as little as possible, and keep their order.
    fn raise(&mut self, first: u64, mut above: Version, wall: u64) {
        if !self.observe(above, wall) {
            return;
        }
        for (ticket, UnfinishedWrite { versions, .. }) in self.open.range_mut(first..) {
            if versions.highest > above {
                return;
            }
            for (shard, _) in self.finished.iter().filter(|(_, last)| *last >= ticket) {
                if versions.pinned_versions.iter().all(|(pinned, _)| pinned != shard) {
                    versions.pinned_versions.push((*shard, versions.highest));
                }
            }
            above = Version(above.0.saturating_add(1));
            versions.highest = above;
            self.irreplaceable_up_to = self.irreplaceable_up_to.max(above);
            if self.clock.last() < above {
                self.clock.next(above.0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const WALL: u64 = 1_000;
    const AHEAD: Version = Version(5_000);
    const DIRECT: WriteSource = WriteSource { origin: WriteOrigin::Direct, database: None };
    const SHARDS: [ShardId; 2] = [ShardId(1), ShardId(2)];

    fn with_writes<const N: usize>() -> (WriteOrder, [u64; N]) {
        let mut order = WriteOrder::new(SECOND);
        let tickets = [(); N].map(|()| order.begin(WALL, DIRECT));
        (order, tickets)
    }

    #[test]
    fn writes_that_wait_keep_their_order_whatever_is_heard_meanwhile() {
        let (mut order, [first, second, gone]) = with_writes();
        order.end(gone);
        order.raise_unsent(AHEAD, WALL);
        let third = order.begin(WALL, DIRECT);
        let versions = [first, second, third].map(|ticket| order.version(ticket, None));
        assert_eq!(versions, [5_001, 5_002, 5_003].map(Version));
        order.raise_unsent(Version(4_000), WALL);
        order.raise_unsent(Version(WALL + SECOND + 1), WALL);
        assert_eq!(order.version(first, None), versions[0], "one is lower, and one implausible");
    }

    #[test]
    fn a_write_that_a_later_one_has_overtaken_stays_before_it() {
        let (mut order, [first, second, third]) = with_writes();
        let sent = order.send(second);
        order.raise_unsent(AHEAD, WALL);
        assert!(order.send(first) < sent);
        assert!(AHEAD < order.send(third));
    }

    #[test]
    fn a_later_write_holds_an_earlier_one_back_only_in_its_own_shard() {
        let (mut order, [first, second]) = with_writes();
        let later = order.settle(second, SHARDS[0], Version(0), WALL);
        order.end(second);
        assert!(order.settle(first, SHARDS[1], AHEAD, WALL) > AHEAD);
        assert!(order.settle(first, SHARDS[0], AHEAD, WALL) < later);
    }

    fn source(origin: WriteOrigin, database: &str) -> WriteSource {
        WriteSource { origin, database: Some(DatabaseHash::of(database)) }
    }

    #[test]
    fn a_batch_that_takes_a_point_moves_behind_what_was_written_meanwhile() {
        let writer = source(WriteOrigin::Writer, "own");
        let mut order = WriteOrder::new(SECOND);
        let batch = order.begin(WALL, writer);
        assert_eq!(order.advance(batch, writer, WALL + FRESH_VERSION_NS), Some(batch));
        order.observe(AHEAD, WALL);
        let batch = order.advance(batch, writer, WALL).unwrap();
        assert!(order.version(batch, None) > AHEAD);
        let batch = order.advance(batch, writer, SECOND).unwrap();
        assert_eq!((order.version(batch, None), order.open.len()), (Version(SECOND), 1));
    }

    #[test]
    fn a_shared_write_moves_behind_a_small_call_of_the_same_instant() {
        let small = source(WriteOrigin::SmallCall, "own");
        let mut order = WriteOrder::new(SECOND);
        let shared = order.begin(WALL, small);
        let alone = order.begin(WALL, small);
        let shared = order.advance(shared, small, WALL).unwrap();
        assert!(order.version(shared, None) > order.version(alone, None));
    }

    #[test]
    fn only_a_write_of_another_origin_that_may_go_to_its_database_ends_a_batch() {
        use WriteOrigin::{Direct, SmallCall, Writer};
        for (own, other) in [(Writer, SmallCall), (SmallCall, Writer)] {
            for (later, takes_more) in [
                (source(own, "own"), true),
                (source(other, "other"), true),
                (source(Direct, "other"), true),
                (source(other, "own"), false),
                (source(Direct, "own"), false),
                (DIRECT, false),
            ] {
                let mut order = WriteOrder::new(SECOND);
                let earlier = order.begin(WALL, source(Direct, "own"));
                let batch = order.begin(WALL, source(own, "own"));
                let later = order.begin(WALL, later);
                order.end(later);
                order.end(earlier);
                let advanced = order.advance(batch, source(own, "own"), WALL);
                assert_eq!(advanced.is_some(), takes_more);

                order.end(advanced.unwrap_or(batch));
                assert!(order.last_begun.is_empty());
            }
        }
    }

    const HOUR: u64 = 3_600 * SECOND;

    #[test]
    fn a_corrected_clock_returns_to_the_time_and_stays_above_what_was_accepted() {
        let mut order = WriteOrder::new(60 * SECOND);
        let now = 10 * HOUR;
        let early = order.begin(now, DIRECT);
        let wrong = [0, 1].map(|step| order.begin(now + 2 * HOUR + step * SECOND, DIRECT));
        assert_eq!(order.renew(now + 2 * HOUR, now), None, "the clock is still wrong");
        order.renew(now + SECOND, now + SECOND).unwrap();
        let late = order.begin(now + SECOND, DIRECT);
        let versions =
            [early, wrong[0], wrong[1], late].map(|ticket| order.version(ticket, None).0);
        assert_eq!(versions, [now, now + SECOND - 2, now + SECOND - 1, now + SECOND + 1]);
        // Nodes that tolerate more than this client expects have accepted a version.
        let accepted = order.begin(now + HOUR, DIRECT);
        order.observe(order.version(accepted, None), now + HOUR);
        assert!(!order.is_out_of_reach(now));
    }

    proptest! {
        #[test]
        fn whatever_the_clock_does_versions_follow_the_tickets_and_credible_ones_stay(
            steps in prop::collection::vec((0..8_u8, 0..6_usize, 0..3_usize), 1..120),
        ) {
            let mut order = WriteOrder::new(60 * SECOND);
            let mut now = 100 * HOUR;
            let mut given: Vec<(u64, Version)> = Vec::new();
            for (step, offset, pause) in steps {
                now += [0, 2 * SECOND, HOUR][pause];
                let ahead = [0, 0, 30 * SECOND, 90 * SECOND, 2 * HOUR, 50 * HOUR][offset];
                let wall = if step == 7 { now - ahead } else { now + ahead };
                let credible = Version(now + 60 * SECOND);
                let heard = given.iter().rev().find(|(_, version)| *version <= credible);
                if let (0, Some((_, heard))) = (step, heard) {
                    order.observe(*heard, now);
                } else if step > 2 {
                    let ticket = order.begin(wall, DIRECT);
                    given.push((ticket, order.version(ticket, None)));
                } else if let Some(renewal) = order.renew(wall, now) {
                    prop_assert!(!order.is_out_of_reach(wall));
                    for (ticket, version) in &mut given {
                        let new = renewal.apply(*ticket, *version);
                        prop_assert!(new == *version || *version > credible);
                        prop_assert_eq!(new, order.version(*ticket, None));
                        *version = new;
                    }
                }
                prop_assert!(given.is_sorted_by(|a, b| a.1 < b.1));
            }
        }

        #[test]
        fn final_versions_never_change_and_follow_the_tickets_in_each_shard(
            steps in prop::collection::vec((0..5_u8, 0..8_usize, 0..2_usize, 0..40_u64), 1..60),
        ) {
            let mut order = WriteOrder::new(SECOND);
            let mut open = Vec::new();
            let mut finals = [BTreeMap::new(), BTreeMap::new()];
            for (step, which, shard, lead) in steps {
                let heard = Version(WALL + lead);
                let ticket = open.get(which % open.len().max(1)).copied();
                let (ticket, version) = match (step, ticket) {
                    (1, Some(ticket)) => (ticket, order.settle(ticket, SHARDS[shard], heard, WALL)),
                    (2, Some(ticket)) => (ticket, order.finish(ticket, Some(SHARDS[shard]))),
                    (3, Some(ticket)) => {
                        open.retain(|other| *other != ticket);
                        order.end(ticket);
                        continue;
                    }
                    (4, _) => {
                        order.raise_unsent(heard, WALL);
                        continue;
                    }
                    _ => {
                        open.push(order.begin(WALL, DIRECT));
                        continue;
                    }
                };
                prop_assert_eq!(*finals[shard].entry(ticket).or_insert(version), version);
                prop_assert!(finals[shard].values().is_sorted_by(|a, b| a < b));
            }
            for ticket in open {
                order.end(ticket);
            }
            prop_assert!(order.open.is_empty() && order.finished.is_empty());
        }
    }
}
