//! Reads the newest or the oldest data of each series, at a cost that does not grow with the
//! history.
//!
//! The query's time range is divided into *periods*, one for each shard group, and they are
//! numbered from the wanted end. The read has three parts:
//!
//! 1. It reads the nearest period, which completes most series.
//! 2. It has the nodes *locate* the series of all further periods. They answer from a cache, with
//!    each name once, and the nearest period that has it.
//! 3. It reads the series that are still incomplete, each from that period on. This happens in
//!    rounds, which cover more and more periods. If the first round would already read most
//!    periods whole, one read of all of them replaces the rounds.
//!
//! Each part is an ordinary read at the query's level, so replicas are compared and deletions
//! applied as in any other. `series` does this for rows, and `groups` for the tables of `reduce`.
//!
//! Invariants: the periods cover exactly the query's time range. A period is skipped for a series
//! only if nearer periods have completed it, or if as many owners as the level requires do not
//! have the series there.

pub(super) mod groups;
pub(super) mod series;

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::select::{Condition, Listed};

use super::{
    names,
    options::ReadOptions,
    outlet::ResultReceiver,
    owners::budget::PageBudget,
    plan::{ShardReadPlan, plan},
    prepare::ReadPreparation,
    query::{Query, encoded_bytes},
    run::ReadContext,
};
use crate::{
    core::ClientCore,
    error::{Error, MAX_QUERY_BYTES},
};

/// With fewer periods, reading them all at once costs less than the further round trips.
const MIN_PERIODS: usize = 5;
/// The most reads of one round that are under way at once.
const MAX_CONCURRENT_STEPS: usize = 8;
/// The memory that each of them should have.
const STEP_BYTES: usize = 1 << 20;
/// A read of up to this many series or groups names them, even if it wants all that are known.
const FEW_NAMES: usize = 64;
/// The bytes that a name takes in a request, in addition to its text.
const NAME_OVERHEAD: usize = 3;

/// The time from the start of one shard group to that of the next.
struct Period {
    times: Range<i64>,
    /// The positions of its shards in [`History::shards`].
    shards: Range<usize>,
    /// The number of replicas that a read of the period asks.
    replicas: usize,
}

/// The shards of a query, ordered from the wanted end, and the means to read parts of them.
pub(super) struct History {
    core: Arc<ClientCore>,
    query: Query,
    read_context: ReadContext,
    pub(super) shards: Vec<ShardReadPlan>,
    periods: Vec<Period>,
    newest_first: bool,
    /// The memory of the whole read.
    bytes: usize,
}

impl History {
    /// Divides the time range of a query into periods.
    pub(super) fn new(
        core: &Arc<ClientCore>,
        query: &Query,
        newest_first: bool,
        options: &ReadOptions,
        read_context: &ReadContext,
    ) -> Result<Self, Error> {
        let budget =
            |owners| PageBudget::within(options.bytes, core.config.query_bytes, owners, false);
        let mut shards = plan(core, query, budget)?;
        if newest_first {
            shards.reverse();
        }

        let mut periods = Vec::new();
        let mut rest = query.from..query.to;
        let mut taken = 0;
        for group in shards.chunk_by(|one, next| one.group_start == next.group_start) {
            let positions = taken..taken + group.len();
            taken = positions.end;

            let times = match shards.get(taken) {
                None => rest.clone(),
                Some(_) if newest_first => {
                    let start = group[0].group_start;
                    start..std::mem::replace(&mut rest.end, start)
                }
                Some(next) => {
                    std::mem::replace(&mut rest.start, next.group_start)..next.group_start
                }
            };
            let replicas = group.iter().map(ShardReadPlan::required).sum();
            periods.push(Period { times, shards: positions, replicas });
        }
        if periods.is_empty() {
            periods.push(Period { times: rest, shards: 0..0, replicas: 0 });
        }

        Ok(Self {
            core: Arc::clone(core),
            query: query.clone(),
            read_context: read_context.clone(),
            shards,
            periods,
            newest_first,
            bytes: options.memory(core),
        })
    }

    /// Whether locating series pays, and the read has the memory for its three parts.
    fn is_worth_locating(&self) -> bool {
        self.len() >= MIN_PERIODS && self.least_step_bytes() <= self.part_bytes()
    }

    /// The number of periods.
    pub(super) const fn len(&self) -> usize {
        self.periods.len()
    }

    /// The memory of each part of the read. The fourth quarter is for what the read has found.
    pub(super) const fn part_bytes(&self) -> usize {
        self.bytes / 4
    }

    /// The memory with which any two periods can be read together.
    fn least_step_bytes(&self) -> usize {
        let widest = self.periods.iter().map(|period| period.replicas).max().unwrap_or(0);
        PageBudget::min_memory_bytes(2 * widest)
    }

    fn concurrent_steps(&self) -> usize {
        (self.part_bytes() / self.least_step_bytes().max(STEP_BYTES)).clamp(1, MAX_CONCURRENT_STEPS)
    }

    pub(super) fn step_bytes(&self) -> usize {
        self.part_bytes() / self.concurrent_steps()
    }

    /// The periods that are read first. The newest shard group is often made ahead of its time, and
    /// then does not count.
    pub(super) fn nearest(&self) -> Range<usize> {
        let now = self.core.env.clock.wall_ns().cast_signed();
        let is_ahead = self.newest_first && self.periods[0].times.start > now;
        0..self.len().min(1 + usize::from(is_ahead))
    }

    /// The times of some periods, of which there must be at least one.
    pub(super) fn times(&self, periods: &Range<usize>) -> Range<i64> {
        let nearest = &self.periods[periods.start].times;
        let furthest = &self.periods[periods.end - 1].times;
        nearest.start.min(furthest.start)..nearest.end.max(furthest.end)
    }

    /// The query, restricted to some periods.
    fn query_of(&self, periods: &Range<usize>) -> Query {
        let times = self.times(periods);
        Query { from: times.start, to: times.end, ..self.query.clone() }
    }

    /// The periods that a round reads for a series, from `next` on. Round 0 reads one period, and
    /// later rounds more and more. The range is longer if it must be to include `horizon`, a time.
    /// It is as short as `bytes` of memory require.
    pub(super) fn reach(
        &self,
        next: usize,
        round: u32,
        horizon: Option<i64>,
        bytes: usize,
    ) -> Range<usize> {
        let width =
            round.checked_sub(1).map_or(1, |later| 4_usize.saturating_pow(later).saturating_mul(2));
        let is_nearer = |period: &Period, time: i64| {
            if self.newest_first { period.times.start > time } else { period.times.end <= time }
        };
        let expected = horizon
            .map_or(0, |time| 1 + self.periods.partition_point(|period| is_nearer(period, time)));
        let wanted = next.saturating_add(width).max(expected).min(self.len());

        let mut end = next;
        let mut replicas = 0;
        while end < wanted {
            replicas += self.periods[end].replicas;
            if end > next && PageBudget::min_memory_to_merge(replicas) > bytes {
                break;
            }
            end += 1;
        }
        next..end
    }

    /// The periods from `first` on, if one read of them costs less than rounds that begin with
    /// `searches`. That is so if series are short-lived, or if a limit wants most of their rows.
    /// The nearest period has `in_nearest` series or groups.
    fn rest_at_once(
        &self,
        first: usize,
        searches: &[Range<usize>],
        in_nearest: usize,
    ) -> Option<Range<usize>> {
        let mut wanted = vec![0; self.len()];
        searches.iter().cloned().flatten().for_each(|period| wanted[period] += 1);

        // No period is known to have more series than this.
        let widest = wanted.iter().copied().fold(in_nearest, usize::max);
        let whole = wanted.iter().filter(|count| **count > FEW_NAMES.max(widest / 2)).count();
        let rest = self.reach(first, u32::MAX, None, self.part_bytes());
        (rest.end == self.len() && whole > (rest.len() / 2).max(1)).then_some(rest)
    }

    /// Starts to list the names after `after` in the periods from `first` on.
    fn locate(
        &self,
        query: &Query,
        listed: &Listed,
        first: usize,
        after: Option<&Bytes>,
    ) -> LocatedNames {
        let skipped =
            self.periods.get(first).map_or(self.shards.len(), |period| period.shards.start);
        let mut shards = self.shards[skipped..].to_vec();
        let owners = shards.iter().map(ShardReadPlan::required).sum();
        let budget = PageBudget::for_unions(self.part_bytes(), owners).for_limit(query.limit);
        for shard in &mut shards {
            shard.budget = budget.clone();
            shard.after = after.cloned();
        }

        let preparation = ReadPreparation::step_of(&self.read_context);
        let names = (!shards.is_empty())
            .then(|| names::locate(&self.core, query, listed, shards, preparation));
        LocatedNames { names, skipped }
    }

    /// The next name of a list, with a period before which no listed period has it.
    async fn next_located(&self, list: &mut LocatedNames) -> Result<Option<(Bytes, usize)>, Error> {
        let Some(names) = &mut list.names else { return Ok(None) };
        let Some((name, index)) = names.next().await? else { return Ok(None) };
        let shard = list.skipped + index;
        Ok(Some((name, self.periods.partition_point(|period| period.shards.end <= shard))))
    }

    /// The nearest period from `first` on that may have one of the query's measurements. If the
    /// nearest periods have none, reading that one first saves locating its series.
    async fn first_with_measurement(&self, first: usize) -> Result<Option<usize>, Error> {
        let condition = self.query.condition.as_ref().and_then(Condition::measurement_set).cloned();
        let query = Query { condition, tags: Vec::new(), limit: None, ..self.query.clone() };
        let mut names = self.locate(&query, &Listed::Measurements, first, None);

        let mut nearest = None;
        while nearest != Some(first)
            && let Some((_, period)) = self.next_located(&mut names).await?
        {
            nearest = Some(period.min(nearest.unwrap_or(period)));
        }
        Ok(nearest)
    }
}

/// A list of the names in some periods.
struct LocatedNames {
    /// `None` if there are no such periods.
    names: Option<ResultReceiver<usize>>,
    /// The number of shards before the first listed one.
    skipped: usize,
}

/// Makes a round one step if most of the `known` series or groups continue at its first period.
/// Each step would then read nearly all of them, and many short steps cost more than a long one.
///
/// A search that begins within that step joins it, if `may_repeat` allows to read periods again
/// for its position. A search that begins after it becomes empty, and waits for a later round.
fn align(searches: &mut [Range<usize>], known: usize, may_repeat: impl Fn(usize) -> bool) {
    let open = searches.iter().filter(|search| !search.is_empty());
    let Some(first) = open.clone().map(|search| search.start).min() else { return };
    let nearest = open.filter(|search| search.start == first);
    let mut ends: Vec<_> = nearest.map(|search| search.end).collect();
    if ends.len() <= FEW_NAMES.max(known / 2) {
        return;
    }

    ends.sort_unstable();
    let end = ends[ends.len() / 2];
    for (position, search) in searches.iter_mut().enumerate() {
        if search.start >= end {
            search.end = search.start;
        } else if search.start < search.end && (search.start == first || may_repeat(position)) {
            *search = first..end;
        }
    }
}

/// Divides a round into steps, nearest first, so that no period is in two of them. `searches` has
/// the periods to read for each series or group. A step is some periods, and the positions of the
/// searches that include them.
fn steps(searches: &[Range<usize>]) -> impl Iterator<Item = (Range<usize>, Vec<usize>)> {
    let open: Vec<_> = (0..searches.len()).filter(|at| !searches[*at].is_empty()).collect();
    let bounds: BTreeSet<_> =
        open.iter().flat_map(|at| [searches[*at].start, searches[*at].end]).collect();

    let ends = bounds.clone().into_iter().skip(1);
    bounds.into_iter().zip(ends).filter_map(move |(start, end)| {
        let members: Vec<_> =
            open.iter().copied().filter(|at| searches[*at].contains(&start)).collect();
        (!members.is_empty()).then_some((start..end, members))
    })
}

/// Divides the names that a step wants into lists that each fit into a request with `query`.
/// Returns `None` if the step should name none: if it wants most of the `known` ones, or if a name
/// is too long.
fn in_requests(query: &Query, names: Vec<Bytes>, known: usize) -> Option<Vec<Vec<Bytes>>> {
    if names.len() > FEW_NAMES.max(known / 2) {
        return None;
    }

    // The other half is for the key after which a later page begins, and for a grouping.
    let used = encoded_bytes(&query.selection(query.output()));
    let room = MAX_QUERY_BYTES.saturating_sub(used) / 2;

    let mut lists = Vec::<Vec<Bytes>>::new();
    let mut left = 0;
    for name in names {
        let bytes = name.len() + NAME_OVERHEAD;
        if bytes > left {
            lists.push(Vec::new());
            left = room;
        }
        left = left.checked_sub(bytes)?;
        lists.last_mut()?.push(name);
    }
    Some(lists)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn a_few_other_searches_do_not_divide_a_round_that_most_share() {
        let others = [0..0, 3..20, 5..13, 6..14, 30..38];
        let mut searches = [vec![3..11; 100], others.to_vec()].concat();
        let before = searches.clone();

        align(&mut searches, 300, |_| true);
        assert_eq!(searches, before, "a minority names its series");
        align(&mut searches, 105, |position| position != 103);
        assert_eq!(searches[99..], [3..11, 0..0, 3..11, 3..11, 6..14, 30..30]);
    }

    proptest! {
        #[test]
        fn the_steps_of_a_round_read_each_search_once_and_in_order(
            searches in vec((0_usize..20, 0_usize..6), 0..12),
        ) {
            let searches: Vec<_> = searches.iter().map(|(next, width)| *next..next + width).collect();
            let mut read = vec![Vec::new(); searches.len()];
            let mut reached = 0;
            for (periods, members) in steps(&searches) {
                prop_assert!(reached <= periods.start);
                reached = periods.end;
                for member in members {
                    read[member].extend(periods.clone());
                }
            }

            let wanted: Vec<Vec<_>> = searches.into_iter().map(Iterator::collect).collect();
            prop_assert_eq!(read, wanted);
        }
    }
}
