//! Lists the names (series keys, measurements, tag keys or tag values) of many shards as one sorted
//! list without duplicates. Each name comes with the position of the first shard that has it.
//!
//! A shard is *settled* if it is intact, and has no deletions to purge that concern the list. Its
//! *outline* is a small description of its stored rows that every write replaces, so it also serves
//! to detect changes.
//!
//! This is a k-way merge in rounds. Each shard has a [`ListingFrontier`], the name up to which it
//! has been listed. It starts after the names that the [cache](super::name_cache) has for that
//! shard. The shard with the lowest frontier is read next, and the names up to that frontier are
//! delivered. The names of a round go into the cache if they can, and otherwise wait here.
//!
//! Invariants: the list has exactly the names that the lists of its shards have. The cache answers
//! for a shard only if the shard is settled, has had no removals since, and the batches that it has
//! accepted since add no name. A round is cached only if its shard was settled, with the same
//! outline, both before and after it.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{id::Sequence, message::LocatedName, select::Matcher};

use super::{
    NameLister,
    name_cache::{
        CachedUnion, ListQuestion, ListingFrontier, NAME_BYTES, NameBatch, ShardBitmap, UnionMember,
    },
    names::SmallestNames,
    round_bytes,
};
use crate::{
    StoreState,
    error::ShardError,
    read::{
        access::{Access, Removals},
        concurrent::ConcurrentShards,
        fresh_keys::FreshKeys,
        memory::{CACHE_BYTES, Lease},
        paged::{PagedRead, ResultPage, StepOutput, SteppedRead},
    },
    request::time_slice::TimeSlice,
    store::outline::StoredOutline,
};

/// A smaller round would take longer to find its place in the index than to read its names.
const MIN_ROUND_BYTES: usize = 8 << 10;
/// The factor by which the rounds of a shard grow. They begin small, because the reader may want
/// only the first names.
const ROUND_GROWTH: usize = 8;
/// The most bytes of new batches that are compared with a shard's cached names. That work cannot
/// pause, so a shard with more is listed again.
const MAX_NEW_BATCH_BYTES: u64 = 4 << 20;

/// A list of many shards in progress.
pub struct UnionListing(PagedRead<NameMerger>);

impl UnionListing {
    /// Begins to list the names after `after`. `condition` is the condition that `question` has in
    /// encoded form. Returns `None` if there are no shards. There may be up to 256.
    pub fn begin(
        shards: &[Access],
        question: &ListQuestion,
        condition: Matcher,
        after: Option<Bytes>,
        page_bytes: usize,
    ) -> Option<Self> {
        let first = shards.first()?;
        let memory = first.store.reads();
        let after = after.unwrap_or_default();
        let round_bytes = round_bytes(first, page_bytes);

        let lister = NameLister::new(
            question.measurement.clone(),
            condition,
            Some(question.encoded_condition.clone()),
            question.listed.clone(),
            SmallestNames::new(after.clone(), round_bytes),
        );

        let start = |(access, position): (&Access, u8)| ShardNameCursor {
            access: access.clone(),
            position,
            frontier: ListingFrontier::Through(after.clone()),
            round_bytes: 0,
            is_untouched: true,
        };
        let mut cursors: Vec<ShardNameCursor> = shards.iter().zip(0..=u8::MAX).map(start).collect();

        // Move the frontier of each settled shard past the names that the cache has for it.
        let settled: Vec<&mut ShardNameCursor> =
            cursors.iter_mut().filter(|cursor| cursor.access.is_settled(&lister.scope)).collect();
        let outlines: Vec<_> = settled.iter().map(|cursor| cursor.access.known_outline()).collect();
        let mut remembered = memory.names.get(question, &outlines, memory);

        let mut changed = Vec::new();
        for (cursor, outline) in settled.iter().zip(&outlines) {
            if let Some(outline) = outline
                && let Some(member) = remembered.member(outline)
                && !is_up_to_date(&remembered, member, &cursor.access, outline, &lister)
            {
                changed.push(member.slot);
            }
        }
        if !changed.is_empty() {
            remembered = remembered.without(&changed, memory);
        }

        let mut listed_shards = ListedShards::default();
        let mut hits = 0;
        for (cursor, outline) in settled.into_iter().zip(outlines) {
            if let Some(member) = outline.and_then(|outline| remembered.member(&outline))
                && member.frontier > cursor.frontier
            {
                cursor.frontier = member.frontier.clone();
                listed_shards.insert(cursor.position, member.slot);
                hits += 1;
            }
        }
        metrics::counter!("quorate_shard_name_cache_hits_total").increment(hits);

        cursors.retain(|cursor| cursor.frontier != ListingFrontier::End);

        let merger = NameMerger {
            store: Arc::clone(&first.store),
            lister,
            cursors,
            visit: None,
            cached_union: remembered,
            listed_shards,
            waiting: UndeliveredNames::default(),
            lease: memory.lease(),
            delivered_through: after,
            round_bytes,
        };
        Some(Self(PagedRead::new(first.clone(), merger, page_bytes)))
    }

    /// Reads about one page of names, or as many as one time slice finds. This call blocks.
    pub fn page(&mut self, time_slice: TimeSlice) -> ResultPage<LocatedName> {
        self.0.page_in(time_slice)
    }

    /// Whether the last page was returned.
    pub fn is_over(&self) -> bool {
        self.0.is_over()
    }
}

/// Whether a union still has all names of a shard up to the member's frontier. Senders mostly write
/// to the same series, so their batches seldom add a name.
fn is_up_to_date(
    union: &CachedUnion,
    member: &UnionMember,
    access: &Access,
    outline: &Arc<StoredOutline>,
    lister: &NameLister,
) -> bool {
    let mut last = member.fresh_through();
    let mut has_all = true;
    if access.last_fresh() > Some(last) {
        let Some((mut keys, newest)) =
            FreshKeys::since(access, last, MAX_NEW_BATCH_BYTES, lister.key_detail())
        else {
            return false;
        };
        let mut compare = |key: &[u8]| {
            lister.listed.names(key, |name| {
                has_all &= union.has(name, member.slot) || !member.frontier.covers(name);
            });
            true
        };
        while !keys.advance(access, &lister.scope, &mut compare) {}
        last = newest;
    }

    // Without a fold or a deletion, no batch was missed, and no name has gone.
    let is_unchanged = has_all
        && access.removals() == member.removals
        && access.known_outline().is_some_and(|now| Arc::ptr_eq(outline, &now));
    if is_unchanged {
        member.confirm(last);
    }
    is_unchanged
}

/// The position of the merge in one shard.
struct ShardNameCursor {
    access: Access,
    /// The position of the shard in the request.
    position: u8,
    frontier: ListingFrontier,
    /// The size of the shard's last round.
    round_bytes: usize,
    /// Whether the list has neither read the shard nor asked for its pages.
    is_untouched: bool,
}

/// A round in progress.
struct ShardVisit {
    /// The index of its shard in `NameMerger::cursors`.
    cursor: usize,
    /// The shard's outline before the round, if its names may be cached.
    outline: Option<Arc<StoredOutline>>,
    /// The round sees the fresh batches up to this journal record, and perhaps later ones.
    fresh_through: Sequence,
    removals: Removals,
}

/// The shards of a cached union that belong to a list.
#[derive(Default)]
struct ListedShards {
    slots: ShardBitmap,
    /// The slot of each shard, by the shard's position in the request.
    by_position: BTreeMap<u8, usize>,
}

impl ListedShards {
    fn insert(&mut self, position: u8, slot: usize) {
        self.slots.insert(slot);
        self.by_position.insert(position, slot);
    }

    /// The position of the first listed shard that is among `slots`.
    fn first_of(&self, slots: ShardBitmap) -> Option<u8> {
        let listed = slots.intersection(self.slots)?;
        let (position, _) = self.by_position.iter().find(|(_, slot)| listed.contains(**slot))?;
        Some(*position)
    }
}

/// Names that were read and not yet delivered, each with the first shard known to have it.
#[derive(Default)]
struct UndeliveredNames {
    names: BTreeMap<Bytes, u8>,
    bytes: usize,
}

impl UndeliveredNames {
    fn insert(&mut self, name: Bytes, position: u8) {
        match self.names.entry(name) {
            Entry::Occupied(mut known) => *known.get_mut() = position.min(*known.get()),
            Entry::Vacant(new) => {
                self.bytes += NAME_BYTES + new.key().len();
                new.insert(position);
            }
        }
    }

    fn pop_within(&mut self, frontier: &ListingFrontier) -> Option<LocatedName> {
        let first = self.names.first_entry().filter(|first| frontier.covers(first.key()))?;
        let (name, shard) = first.remove_entry();
        self.bytes -= NAME_BYTES + name.len();
        Some(LocatedName { name, shard })
    }
}

/// The state of the k-way merge.
struct NameMerger {
    store: Arc<StoreState>,
    lister: NameLister,
    /// The shards that may have further names.
    cursors: Vec<ShardNameCursor>,
    visit: Option<ShardVisit>,
    /// The cached names, which this list extends with the rounds that it reads.
    cached_union: Arc<CachedUnion>,
    listed_shards: ListedShards,
    waiting: UndeliveredNames,
    /// The memory of `waiting`.
    lease: Lease,
    /// All names up to this one were delivered. No frontier is less.
    delivered_through: Bytes,
    /// The size of the largest round.
    round_bytes: usize,
}

impl SteppedRead for NameMerger {
    type Item = LocatedName;

    fn step(
        &mut self,
        _: &mut Access,
        output: &mut StepOutput<LocatedName>,
    ) -> Result<bool, ShardError> {
        // No frontier is less than the delivered name, so the search for the least one can stop at
        // the first that equals it.
        let delivered = ListingFrontier::Through(self.delivered_through.clone());
        let Some(index) = self.cursors.iter().position(|cursor| cursor.frontier == delivered)
        else {
            let least = self.cursors.iter().map(|cursor| &cursor.frontier).min();
            return Ok(self.deliver(least.cloned().unwrap_or(ListingFrontier::End), output));
        };

        let store = Arc::clone(&self.store);
        let mut shards = ConcurrentShards::new(&store, CACHE_BYTES, false);
        let visit = match self.visit.take() {
            Some(visit) => visit,
            None => self.begin_round(index)?,
        };
        let round = self.read(&visit, output)?;
        if shards.is_cold() {
            self.prefetch(&mut shards);
        }

        let Some(round) = round else {
            self.visit = Some(visit);
            return Ok(false);
        };
        // A round skips work once its caller has gone, so it must not be remembered.
        if output.time_slice.is_abandoned() {
            return Err(ShardError::Closed);
        }
        self.end_round(visit, round);
        self.lease.hold(self.waiting.bytes);
        output.time_slice.overdraw(self.lease.overdraft());
        Ok(false)
    }
}

impl NameMerger {
    /// Chooses the size of the next round for the shard at `index`, and begins that round.
    fn begin_round(&mut self, index: usize) -> Result<ShardVisit, ShardError> {
        let share = (self.round_bytes / self.cursors.len()).max(MIN_ROUND_BYTES);
        let cursor = &mut self.cursors[index];
        cursor.is_untouched = false;
        let removals = cursor.access.removals();
        let is_settled = cursor.access.is_settled(&self.lister.scope);
        // A name takes up to twice as much memory while it waits as in its round.
        let last_fresh = cursor.access.last_fresh();
        let affordable = if is_settled && last_fresh.is_none() {
            // A shard gets more than its share while few names wait, as is the case if the shards
            // have the same names.
            let free = self.round_bytes.saturating_sub(self.waiting.bytes / 2);
            (cursor.round_bytes * ROUND_GROWTH).min(free / 2)
        } else {
            // Each round visits all fresh or surviving series, so it is as large as spare memory
            // allows.
            let leased = self.lease.grow_towards(self.waiting.bytes + 2 * self.round_bytes);
            leased.saturating_sub(self.waiting.bytes) / 2
        };
        cursor.round_bytes = affordable.max(share).min(self.round_bytes);
        self.lister.names = SmallestNames::new(self.delivered_through.clone(), cursor.round_bytes);
        let outline = if is_settled { cursor.access.outline()? } else { None };
        let fresh_through = last_fresh.unwrap_or_default();
        Ok(ShardVisit { cursor: index, outline, fresh_through, removals })
    }

    /// Opens some of the shards that the list will read, and asks for their first pages. The round
    /// of such a shard meets any error again.
    fn prefetch(&mut self, shards: &mut ConcurrentShards<'_>) {
        let measurement = self.lister.scope.measurement.as_deref();
        let mut untouched = self.cursors.iter_mut().rev().filter_map(|cursor| {
            let outline = cursor.access.known_outline();
            let is_needless =
                outline.is_some_and(|known| known.first_key(measurement) == Some(None));
            (std::mem::take(&mut cursor.is_untouched) && !is_needless).then_some(&cursor.access)
        });
        shards.next(&mut untouched, Access::prefetch);
    }

    /// Takes one step of a round, and returns its names once it is over.
    fn read(
        &mut self,
        visit: &ShardVisit,
        output: &mut StepOutput<LocatedName>,
    ) -> Result<Option<NameBatch>, ShardError> {
        let access = &mut self.cursors[visit.cursor].access;
        access.time_slice = output.time_slice.clone();

        // If the outline shows that the shard lacks the measurement, the round is empty.
        let measurement = self.lister.scope.measurement.as_deref();
        let first_key = visit.outline.as_ref().and_then(|outline| outline.first_key(measurement));
        let lacks_measurement =
            first_key == Some(None) && visit.fresh_through == Sequence::default();
        if !lacks_measurement && !output.lend(|output| self.lister.advance(access, output))? {
            return Ok(None);
        }
        access.check_losses()?;
        let (names, is_last) = self.lister.names.finish();
        let frontier = match names.last() {
            Some(last) if !is_last => ListingFrontier::Through(last.clone()),
            _ => ListingFrontier::End,
        };
        let after = self.delivered_through.clone();
        let ShardVisit { fresh_through, removals, .. } = *visit;
        Ok(Some(NameBatch { after, names, fresh_through, removals, frontier }))
    }

    /// Advances the shard's frontier. The names of the round go into the cached union if the shard
    /// has not changed and they fit, and otherwise into `waiting`.
    fn end_round(&mut self, visit: ShardVisit, round: NameBatch) {
        let ShardNameCursor { ref access, position, .. } = self.cursors[visit.cursor];
        let unchanged = visit.outline.filter(|before| {
            access.is_settled(&self.lister.scope)
                && access.known_outline().is_some_and(|now| Arc::ptr_eq(before, &now))
        });
        let memory = self.store.reads();
        match unchanged.and_then(|outline| self.cached_union.record(&outline, &round, memory)) {
            Some(slot) => self.listed_shards.insert(position, slot),
            None => round.names.into_iter().for_each(|name| self.waiting.insert(name, position)),
        }
        if round.frontier == ListingFrontier::End {
            self.cursors.swap_remove(visit.cursor);
        } else {
            self.cursors[visit.cursor].frontier = round.frontier;
        }
    }

    /// Delivers some more of the names up to a frontier that all shards have reached. Returns
    /// whether the list has ended.
    fn deliver(
        &mut self,
        mut frontier: ListingFrontier,
        output: &mut StepOutput<LocatedName>,
    ) -> bool {
        let mut bytes = 0;
        for (name, slots) in self.cached_union.names_after(&self.delivered_through) {
            if !frontier.covers(name) {
                break;
            }
            if let Some(position) = self.listed_shards.first_of(slots) {
                self.waiting.insert(Bytes::copy_from_slice(name), position);
            }
            bytes += NAME_BYTES + name.len();
            if bytes >= self.round_bytes {
                frontier = ListingFrontier::Through(Bytes::copy_from_slice(name));
            }
        }
        while let Some(located) = self.waiting.pop_within(&frontier) {
            output.push(size_of::<Bytes>() + located.name.len(), Ok(located));
        }
        let ListingFrontier::Through(last) = frontier else { return true };
        self.delivered_through = last;
        false
    }
}

impl Drop for NameMerger {
    /// Caches the rounds even if the list ends early, so that the request for its next page does
    /// not read them again.
    fn drop(&mut self) {
        self.store.reads().names.insert(&self.cached_union);
    }
}
