//! Caches the results of listing names (series keys, measurements, tag keys or tag values) over
//! many shards, so that a dashboard's variable does not read every shard each time. Such a result
//! is called a *union*.
//!
//! A union has each name once, with a bitmap of the shards that have it. So it also answers for any
//! subset of its shards, and a shard that changes is the only one to be read again.
//!
//! Invariants: a union identifies the state of a shard by the address of its [`StoredOutline`],
//! which every write and every new file replaces. So no entry is ever invalid, and an outdated
//! entry is merely not asked for again. A union has all names of a shard up to that shard's
//! [`ListingFrontier`], apart from those of the fresh batches that came after the member's journal
//! record. The names of a union that is shared never change, and a lease covers it for as long as
//! the cache or a read has it.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_memory::{MutexExt, is_tight};
use quorate_protocol::{id::Sequence, message::ListUnion, select::Listed};

use crate::{
    read::{
        access::Removals,
        memory::{Lease, ReadMemory},
    },
    store::outline::StoredOutline,
};

/// The maximum number of shards in a union.
const MAX_SLOTS: usize = ListUnion::MAX_SHARDS;
/// The most unions that are remembered, which bounds the time of a lookup.
const MAX_ENTRIES: usize = 256;
/// The memory of a name apart from its text, in a tree that is half full.
pub(super) const NAME_BYTES: usize = 112;
/// The memory of a shard in a union, apart from the text of its frontier.
const MEMBER_BYTES: usize = 192;
/// The memory of an empty union, apart from its question.
const UNION_BYTES: usize = 1 << 10;
/// The time after which an unused union is forgotten. Many dashboards are opened about once a day.
const UNUSED_LIFETIME: Duration = Duration::from_hours(4 * 24);

/// How far the names of a shard have been listed.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ListingFrontier {
    /// Up to and including this name, which is empty at the start.
    Through(Bytes),
    End,
}

impl ListingFrontier {
    pub(super) fn covers(&self, name: &[u8]) -> bool {
        match self {
            Self::Through(last) => name <= &last[..],
            Self::End => true,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Through(last) => last.len(),
            Self::End => 0,
        }
    }
}

/// A set of the shards of one union, as a bitmap.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ShardBitmap([u64; MAX_SLOTS / 64]);

impl ShardBitmap {
    pub(super) const fn insert(&mut self, slot: usize) {
        self.0[slot / 64] |= 1 << (slot % 64);
    }

    pub(super) const fn contains(self, slot: usize) -> bool {
        self.0[slot / 64] & (1 << (slot % 64)) != 0
    }

    /// The slots that are in both sets, if there are any.
    pub(super) fn intersection(self, other: Self) -> Option<Self> {
        let both = Self(std::array::from_fn(|word| self.0[word] & other.0[word]));
        (both != Self::default()).then_some(both)
    }
}

impl FromIterator<usize> for ShardBitmap {
    fn from_iter<I: IntoIterator<Item = usize>>(slots: I) -> Self {
        let mut set = Self::default();
        for slot in slots {
            set.insert(slot);
        }
        set
    }
}

/// The parameters of a list, which are its key in the cache.
#[derive(Clone, PartialEq, Eq)]
pub struct ListQuestion {
    /// The unescaped name of one measurement, or `None` for all.
    pub measurement: Option<Bytes>,
    /// Bytes that are the same only for the same condition.
    pub encoded_condition: Bytes,
    /// The kind of names.
    pub listed: Listed,
}

impl ListQuestion {
    fn bytes(&self) -> usize {
        let tags = match &self.listed {
            Listed::TagValues(tags) => &tags[..],
            _ => &[],
        };
        let texts = tags.iter().chain(&self.measurement).chain([&self.encoded_condition]);
        texts.map(|text| NAME_BYTES + text.len()).sum()
    }
}

/// One state of a shard in a union.
pub(super) struct UnionMember {
    /// The weak reference keeps any other outline from getting the same address.
    outline: Weak<StoredOutline>,
    /// The shard's bit in the bitmaps of the union.
    pub(super) slot: usize,
    pub(super) frontier: ListingFrontier,
    /// The union has the names of the shard's fresh batches up to this journal record.
    fresh_through: AtomicU64,
    /// The shard's removals when the listing began.
    pub(super) removals: Removals,
}

impl Clone for UnionMember {
    fn clone(&self) -> Self {
        Self {
            outline: Weak::clone(&self.outline),
            slot: self.slot,
            frontier: self.frontier.clone(),
            fresh_through: self.fresh_through().0.into(),
            removals: self.removals,
        }
    }
}

impl UnionMember {
    pub(super) fn fresh_through(&self) -> Sequence {
        Sequence(self.fresh_through.load(Relaxed))
    }

    /// Records that the batches up to a journal record have added no name.
    pub(super) fn confirm(&self, through: Sequence) {
        self.fresh_through.fetch_max(through.0, Relaxed);
    }

    fn is_outdated(&self) -> bool {
        self.outline.strong_count() == 0
    }
}

/// The next names of one shard.
pub(super) struct NameBatch {
    /// The name before them, which is empty at the start.
    pub(super) after: Bytes,
    pub(super) names: Vec<Bytes>,
    /// They include those of the fresh batches up to this journal record.
    pub(super) fresh_through: Sequence,
    pub(super) removals: Removals,
    pub(super) frontier: ListingFrontier,
}

/// The names that some shards have for one question.
pub(super) struct CachedUnion {
    question: ListQuestion,
    /// The shards, by the addresses of their outlines.
    members: BTreeMap<usize, UnionMember>,
    names: BTreeMap<Box<[u8]>, ShardBitmap>,
    bytes: usize,
    lease: Lease,
}

impl CachedUnion {
    fn new(question: ListQuestion, lease: Lease) -> Self {
        let bytes = UNION_BYTES + question.bytes();
        Self { question, members: BTreeMap::new(), names: BTreeMap::new(), bytes, lease }
    }

    pub(super) fn member(&self, outline: &Arc<StoredOutline>) -> Option<&UnionMember> {
        self.members.get(&Arc::as_ptr(outline).addr())
    }

    /// Whether the union has this name for the shard in `slot`.
    pub(super) fn has(&self, name: &[u8], slot: usize) -> bool {
        self.names.get(name).is_some_and(|slots| slots.contains(slot))
    }

    /// The same union without some of its shards. It is empty if there is no memory for a copy.
    pub(super) fn without(&self, slots: &[usize], memory: &ReadMemory) -> Arc<Self> {
        let all = self.members.values().map(|member| member.slot);
        let copy = self.copy(all.filter(|slot| !slots.contains(slot)).collect(), memory);
        copy.unwrap_or_else(|| Arc::new(Self::new(self.question.clone(), memory.lease())))
    }

    /// The names after this one in ascending order, each with the shards that have it.
    pub(super) fn names_after(&self, after: &[u8]) -> impl Iterator<Item = (&[u8], ShardBitmap)> {
        let names = self.names.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded));
        names.map(|(name, slots)| (&name[..], *slots))
    }

    /// Adds the next names of a shard, and returns the shard's slot. A union that is shared is
    /// copied first. Returns `None` if the names do not continue at the shard's frontier, or do not
    /// fit.
    pub(super) fn record(
        self: &mut Arc<Self>,
        outline: &Arc<StoredOutline>,
        round: &NameBatch,
        memory: &ReadMemory,
    ) -> Option<usize> {
        let taken = self.slots();
        let (slot, replaced_bytes) = match self.member(outline) {
            Some(member)
                if member.frontier == ListingFrontier::Through(round.after.clone())
                    && member.removals == round.removals =>
            {
                (member.slot, MEMBER_BYTES + member.frontier.bytes())
            }
            None if round.after.is_empty() => {
                ((0..MAX_SLOTS).find(|slot| !taken.contains(*slot))?, 0)
            }
            _ => return None,
        };

        let (known_names, new_names) = self.partition_known(&round.names);
        let name_bytes: usize = new_names.iter().map(|name| NAME_BYTES + name.len()).sum();
        let bytes =
            self.bytes - replaced_bytes + MEMBER_BYTES + round.frontier.bytes() + name_bytes;
        if bytes > memory.names.union_bytes() {
            return None;
        }

        if Arc::get_mut(self).is_none() {
            *self = self.copy(taken, memory)?;
        }
        let union = Arc::get_mut(self)?;
        if !union.lease.cover(bytes) {
            return None;
        }
        union.bytes = bytes;

        union.mark_known(&known_names, slot);
        for name in new_names {
            union.names.entry(name[..].into()).or_default().insert(slot);
        }

        let frontier = round.frontier.clone();
        let removals = round.removals;
        let earlier = union.member(outline).map(UnionMember::fresh_through);
        let fresh_through =
            earlier.unwrap_or(round.fresh_through).min(round.fresh_through).0.into();
        let member = UnionMember {
            outline: Arc::downgrade(outline),
            slot,
            frontier,
            fresh_through,
            removals,
        };
        union.members.insert(Arc::as_ptr(outline).addr(), member);
        Some(slot)
    }

    /// Divides ascending names into those that the union has, and the others.
    ///
    /// Shards mostly have the same names, so this walks both lists together. It searches only where
    /// they differ, so that a shard with few of the union's names does not walk past all others.
    fn partition_known<'n>(&self, names: &'n [Bytes]) -> (Vec<&'n Bytes>, Vec<&'n Bytes>) {
        let mut cached = self.names.range::<[u8], _>(..);
        names.iter().partition(|name| {
            if cached.next().is_some_and(|(next, _)| next[..] == name[..]) {
                return true;
            }
            cached = self.names.range::<[u8], _>(starting_at(name));
            cached.next().is_some_and(|(next, _)| next[..] == name[..])
        })
    }

    /// Adds a shard to ascending names that the union has. It walks like [`Self::partition_known`].
    fn mark_known(&mut self, names: &[&Bytes], slot: usize) {
        let mut cached = self.names.range_mut::<[u8], _>(..);
        for name in names {
            let mut found = cached.next().filter(|(next, _)| next[..] == name[..]);
            if found.is_none() {
                cached = self.names.range_mut::<[u8], _>(starting_at(name));
                found = cached.next();
            }
            if let Some((_, slots)) = found {
                slots.insert(slot);
            }
        }
    }

    fn lists_series(&self) -> bool {
        self.question.listed == Listed::Series
    }

    fn slots(&self) -> ShardBitmap {
        self.members.values().map(|member| member.slot).collect()
    }

    /// A copy with only some of the shards, if there is memory for it.
    fn copy(&self, kept: ShardBitmap, memory: &ReadMemory) -> Option<Arc<Self>> {
        let mut copy = Self::new(self.question.clone(), memory.lease());
        if !copy.lease.cover(self.bytes) {
            return None;
        }
        copy.members.clone_from(&self.members);
        copy.members.retain(|_, member| kept.contains(member.slot));
        let names = self.names.iter();
        copy.names = names
            .filter_map(|(name, slots)| Some((name.clone(), slots.intersection(kept)?)))
            .collect();
        let member_bytes =
            copy.members.values().map(|member| MEMBER_BYTES + member.frontier.bytes());
        let name_bytes = copy.names.keys().map(|name| NAME_BYTES + name.len());
        copy.bytes += member_bytes.chain(name_bytes).sum::<usize>();
        copy.lease.cover(copy.bytes);
        Some(Arc::new(copy))
    }

    /// Whether this union answers for every shard that another one can still answer for.
    fn replaces(&self, other: &Self) -> bool {
        let mut members = other.members.iter();
        self.question == other.question
            && members
                .all(|(address, member)| member.is_outdated() || self.members.contains_key(address))
    }
}

const fn starting_at(name: &[u8]) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Included(name), Bound::Unbounded)
}

struct NameCacheEntry {
    union: Arc<CachedUnion>,
    /// The time since the union was last used.
    unused_for: Duration,
}

/// The unions that were used most recently.
pub(crate) struct NameCache {
    /// The entry that was used last comes last.
    entries: Mutex<VecDeque<NameCacheEntry>>,
    max_bytes: usize,
}

impl NameCache {
    pub(crate) const fn new(max_bytes: usize) -> Self {
        Self { entries: Mutex::new(VecDeque::new()), max_bytes }
    }

    /// The most memory of one union. Only the start of a longer list is remembered.
    const fn union_bytes(&self) -> usize {
        self.max_bytes / 2
    }

    /// Returns the cached union that has the most of the given shards, with free slots for the
    /// others, or else an empty union. `outlines` has an item for each shard that can be cached,
    /// which is `None` while its outline is not known.
    pub(super) fn get(
        &self,
        question: &ListQuestion,
        outlines: &[Option<Arc<StoredOutline>>],
        memory: &ReadMemory,
    ) -> Arc<CachedUnion> {
        let wanted_in = |union: &CachedUnion| -> Vec<usize> {
            let members = outlines.iter().flatten().filter_map(|outline| union.member(outline));
            members.map(|member| member.slot).collect()
        };

        let entries = self.entries.locked();
        let unions = entries.iter().map(|entry| &entry.union);
        let best = unions
            .filter(|union| union.question == *question)
            .map(|union| (Arc::clone(union), wanted_in(union)))
            .filter(|(_, wanted)| !wanted.is_empty())
            .max_by_key(|(_, wanted)| wanted.len());
        drop(entries);
        let Some((union, wanted)) = best else {
            return Arc::new(CachedUnion::new(question.clone(), memory.lease()));
        };

        // Outdated shards are always dropped. If shards must be added and the union is short of
        // slots or memory, those that this list does not need are dropped too.
        let missing = outlines.len() - wanted.len();
        let current = union.members.values().filter(|member| !member.is_outdated());
        let is_crowded =
            current.clone().count() + missing > MAX_SLOTS || union.bytes > self.union_bytes() / 2;
        let kept: ShardBitmap = if missing > 0 && is_crowded {
            wanted.into_iter().collect()
        } else {
            current.map(|member| member.slot).collect()
        };

        if kept == union.slots() { union } else { union.copy(kept, memory).unwrap_or(union) }
    }

    /// Remembers a union as the one that was used last. Lists of series give way to all others,
    /// because an application may ask for the latest state of each of thousands of devices.
    pub(super) fn insert(&self, union: &Arc<CachedUnion>) {
        if union.members.is_empty() {
            return;
        }
        let mut entries = self.entries.locked();
        entries.retain(|entry| !union.replaces(&entry.union));
        let mut bytes = union.bytes + bytes_of(&entries);
        while bytes > self.max_bytes || entries.len() >= MAX_ENTRIES {
            let oldest = match entries.iter().position(|entry| entry.union.lists_series()) {
                Some(oldest) => oldest,
                None if union.lists_series() => return,
                None => 0,
            };
            let Some(evicted) = entries.remove(oldest) else { break };
            bytes -= evicted.union.bytes;
        }
        entries.push_back(NameCacheEntry { union: Arc::clone(union), unused_for: Duration::ZERO });
    }

    /// Advances the age of the entries by `time`, and frees the unions that are unused or outdated.
    /// It frees all if the process is short of memory.
    pub(crate) fn age(&self, time: Duration) {
        let mut entries = self.entries.locked();
        if is_tight() {
            entries.clear();
        }
        entries.retain_mut(|entry| {
            entry.unused_for += time;
            entry.unused_for < UNUSED_LIFETIME
                && !entry.union.members.values().all(UnionMember::is_outdated)
        });
        metrics::gauge!("quorate_shard_name_cache_bytes").set(bytes_of(&entries) as f64);
    }
}

fn bytes_of(entries: &VecDeque<NameCacheEntry>) -> usize {
    entries.iter().map(|entry| entry.union.bytes).sum()
}
