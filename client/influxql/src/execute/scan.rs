//! Reads one measurement. The cluster returns rows by series key, and the scan reorders them by
//! group and time, as the answer needs.
//!
//! A scan first tries to read everything at once, which is enough for a typical dashboard query. If
//! that takes more than a fair share of memory, the scan drops the end of its answer or stops, and
//! lists the unfinished groups from the index. It passes on the finished groups, and reads the
//! others in portions.
//!
//! The nodes answer with rows, with the aggregates of each series, or with *tables*, which hold
//! aggregates by group and window. Each item comes with a *resume key*: all series before that key
//! have been delivered completely. An empty key promises nothing.
//!
//! Invariants: no row of a group is passed on before all series of the group have been read up to
//! that row's time. No row comes from a series with a tag key that was missed when the statement's
//! wildcards were expanded.

mod attempt;

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::AtomicUsize},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use quorate_client::{Query, read::Reduced};
use quorate_protocol::select::{Condition, Grouping, Listed};

use self::attempt::has_new_tag;
use super::{
    collect::GroupCollector,
    group::{self, EncodedGroupKey, Grouper},
    piece::{GroupPiece, PieceSharingRules, PieceStream, QueryExecution},
    portions::{GroupListing, RemainingPortions, ScanPortion},
    shape,
    stretches::TimeSlicedRead,
};
use crate::{
    SeriesFilter,
    ast::Page,
    error::{Error, Limit},
    limits::Held,
    plan::tree::ScanNode,
    series_filter::for_keys,
    source::{Items, Pushdown, Source},
};

/// The maximum number of attempts at a read while other queries hold the memory that it needs.
const MAX_READ_ATTEMPTS: usize = 20;
/// A list of tag values that is too long for one request is sent as several sublists. A portion
/// does so only while the number of sublists, times its own number of values for a tag, is at most
/// this. Beyond that it is cheaper to test the keys of its few series, because many such portions
/// would each send the whole list.
const MAX_SUBLISTS_TIMES_VALUES: usize = 2_000;

/// A running `ScanNode` node of the plan.
pub(super) struct ScanOperator {
    execution: Arc<QueryExecution>,
    scan: Box<ScanNode>,
    /// The source without the scan's series filter.
    unfiltered_source: Arc<dyn Source>,
    /// The source with that filter.
    source: Arc<dyn Source>,
    grouper: Grouper,
    collector: GroupCollector,
    /// The portions that remain to be read; `None` before the first read.
    portions: Option<RemainingPortions>,
    /// The conditions under which many groups may go into one piece, if they may.
    sharing: Option<PieceSharingRules>,
    /// Whether the last piece has left its group unfinished.
    is_within_group: bool,
    /// An upper bound on the number of distinct series in the reads so far.
    most_series: u64,
    /// The least and the greatest group that `SLIMIT` and `SOFFSET` select.
    page: Option<(EncodedGroupKey, EncodedGroupKey)>,
    /// The memory of the listed groups.
    held: Held,
}

impl PieceStream for ScanOperator {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<GroupPiece>, Error>> {
        Box::pin(async move {
            loop {
                // A group that is read in portions of time continues in the next portion. Its
                // pieces must not claim to end it, or hold other groups.
                let is_cut = self.portions.as_ref().is_some_and(RemainingPortions::is_within_group);
                let sharing = self.sharing.as_ref().filter(|_| !is_cut && !self.is_within_group);
                if let Some(mut piece) = self.collector.pop(sharing).await? {
                    piece.ends_group &= !is_cut;
                    self.is_within_group = !piece.ends_group;
                    return Ok(Some(piece));
                }
                // Box the large future of a read, because this future is created for every group.
                match self.portions.as_ref().map(RemainingPortions::current) {
                    Some(None) => return Ok(None),
                    portion => Box::pin(self.read_next(portion.flatten())).await?,
                }
            }
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.collector.skip(group);
        if let Some(portions) = &mut self.portions {
            portions.skip(&group::key_of(group));
        }
    }
}

impl ScanOperator {
    pub(super) fn new(
        scan: Box<ScanNode>,
        sharing: Option<PieceSharingRules>,
        execution: &Arc<QueryExecution>,
    ) -> Self {
        Self {
            execution: Arc::clone(execution),
            unfiltered_source: Arc::clone(&execution.source),
            source: scan.source(Arc::clone(&execution.source), &execution.budget),
            grouper: Grouper::new(&scan.dimensions),
            collector: GroupCollector::for_scan(&scan, execution),
            scan,
            sharing,
            is_within_group: false,
            most_series: 0,
            page: None,
            portions: None,
            held: execution.budget.hold(),
        }
    }

    /// Reads a portion, or begins the scan. If queries are waiting for each other's memory, this
    /// scan drops its rows and reads again.
    async fn read_next(&mut self, portion: Option<ScanPortion>) -> Result<(), Error> {
        let mut attempts = 1..MAX_READ_ATTEMPTS;
        loop {
            let outcome = match &portion {
                Some(portion) => self.read_portion(portion).await,
                None => self.begin().await.map(|portions| self.portions = Some(portions)),
            };
            if !outcome.as_ref().is_err_and(Error::is_crowded) || attempts.next().is_none() {
                return outcome;
            }
            self.collector.clear();
            if portion.is_none() {
                self.held.set(0)?;
            }
            if !self.execution.budget.give_way().await {
                return outcome;
            }
        }
    }

    /// Reads everything if that is possible, and returns the portions that remain.
    async fn begin(&mut self) -> Result<RemainingPortions, Error> {
        // Without `GROUP BY` tags there is one group, so nothing needs to be listed.
        if self.scan.dimensions.is_empty() {
            let groups =
                [EncodedGroupKey::default()].into_iter().skip(self.scan.series.offset).collect();
            return Ok(self.portions_of(GroupListing { groups, ..GroupListing::default() }));
        }
        if self.scan.series != Page::default() {
            let listing = self.page().await?;
            return Ok(self.portions_of(listing));
        }

        let (overflow, series) = self.read(None).await?.unzip();
        if overflow.is_none() && self.collector.first_dropped().is_none() {
            return Ok(self.portions_of(GroupListing::default()));
        }

        let listing = self.list_unfinished_groups(series.as_deref()).await?;
        let mut portions = self.portions_of(listing);
        match overflow {
            Some(seen) => portions.shrink_after_overflow(None, seen),
            None => portions.advance_past_kept(&self.collector),
        }
        Ok(portions)
    }

    fn portions_of(&self, listing: GroupListing) -> RemainingPortions {
        let ScanNode { query, work, .. } = &*self.scan;
        RemainingPortions::new(
            listing,
            query.from..query.to,
            work.windows(),
            self.execution.descending,
        )
    }

    /// Lists the groups that `SLIMIT` and `SOFFSET` select. As in InfluxDB, those count in
    /// ascending order.
    async fn page(&mut self) -> Result<GroupListing, Error> {
        let Page { limit, offset } = self.scan.series;
        let wanted = limit.map_or(usize::MAX, |limit| limit.saturating_add(offset));
        let mut groups = BTreeSet::new();
        self.list(&mut groups, Some(&[]), wanted.saturating_add(1)).await?;

        // Remember the groups on both sides of the page, so that no portion reads them.
        let greater = if groups.len() > wanted { groups.pop_last() } else { None };
        let less = (0..offset).map_while(|_| groups.pop_first()).last();
        let (before, after) =
            if self.execution.descending { (greater, less) } else { (less, greater) };
        self.page = groups.first().cloned().zip(groups.last().cloned());
        Ok(GroupListing { before, groups, after })
    }

    /// Lists the groups that remain after a read has dropped some, or has stopped at the key
    /// `series`. The collector keeps the groups before them.
    async fn list_unfinished_groups(
        &mut self,
        series: Option<&[u8]>,
    ) -> Result<GroupListing, Error> {
        let mut groups = BTreeSet::new();
        match series {
            // The read stopped before its last stretch, or in the first table of a shard, so no
            // group is known to be complete.
            Some([]) => self.collector.clear(),
            Some(series) => _ = groups.insert(EncodedGroupKey::from(self.grouper.of(series))),
            None => {}
        }
        groups.extend(self.collector.first_dropped().cloned());
        self.list(&mut groups, series, usize::MAX).await?;
        if series.is_none() && self.collector.kept_times().is_some() {
            return Ok(GroupListing { groups, ..GroupListing::default() });
        }

        // Groups must be returned in order. So a collected group is read again too, unless it comes
        // before the first unfinished one.
        let first = self.execution.first(groups.first().into_iter().chain(groups.last())).cloned();
        while let (Some(first), Some(last)) = (&first, self.collector.last())
            && !self.execution.precedes(last, first)
        {
            self.list_last_collected(&mut groups).await?;
        }
        Ok(GroupListing { before: self.collector.last().cloned(), groups, after: None })
    }

    /// Lists the keys of the scan's series from the index. Keys up to `after` are left out if the
    /// source supports that.
    fn keys(&self, after: &[u8]) -> Items<Bytes> {
        let query = for_keys(&self.scan.query);
        let later = self.source.listing_after(Bytes::copy_from_slice(after));
        self.execution.reader(&**later.as_ref().unwrap_or(&self.source)).list(query, Listed::Series)
    }

    /// Adds `more` to the upper bound on the series that were read. Different shards and portions
    /// may have the same series, so once the bound passes the limit, the series are counted in the
    /// index.
    async fn count_series(&mut self, more: u64) -> Result<(), Error> {
        let limits = self.execution.budget.limits();
        let most = self.most_series.saturating_add(more);
        if (self.most_series..most).contains(&limits.max_series) {
            let mut keys = self.keys(&[]);
            let mut count = 0;
            while let Some(series) = keys.try_next().await? {
                let is_read = self.page.as_ref().is_none_or(|(first, last)| {
                    (&first[..]..=&last[..]).contains(&self.grouper.of(&series))
                });
                count += u64::from(is_read);
                limits.check(Limit::Series, count)?;
                self.execution.budget.pause().await;
            }
        }
        self.most_series = most;
        Ok(())
    }

    /// Adds to `groups` the dropped groups and the groups of all series after the key `from`. Only
    /// the `most` least groups are kept.
    async fn list(
        &mut self,
        groups: &mut BTreeSet<EncodedGroupKey>,
        from: Option<&[u8]>,
        most: usize,
    ) -> Result<(), Error> {
        let has_dropped = self.collector.first_dropped().is_some();
        let mut keys = self.keys(from.filter(|_| !has_dropped).unwrap_or_default());

        while let Some(series) = keys.try_next().await? {
            self.execution.budget.pause().await;
            let is_unfinished = from.is_some_and(|from| series[..] > *from)
                || (has_dropped && self.collector.has_dropped(self.grouper.of(&series)));
            if !is_unfinished
                || has_new_tag(&self.scan, &series)
                || !shape::selects(&self.scan.selector, &series, &self.execution.budget).await?
            {
                continue;
            }

            let key = EncodedGroupKey::from(self.grouper.of(&series));
            if groups.len() == most && groups.last().is_some_and(|last| *last <= key) {
                continue;
            }

            self.add_group(groups, key).await?;
            if groups.len() > most
                && let Some(last) = groups.pop_last()
            {
                self.held.set(self.held.bytes() - group::bytes_of(&last))?;
            }

            // If the list gets long, free the memory of collected rows, which can be read again.
            if self.held.bytes() > self.execution.budget.most_bytes() / 2 {
                self.list_last_collected(groups).await?;
            }
        }
        Ok(())
    }

    /// Drops the rows of the last collected group, and lists that group so that a portion reads it
    /// again.
    async fn list_last_collected(
        &mut self,
        groups: &mut BTreeSet<EncodedGroupKey>,
    ) -> Result<(), Error> {
        let Some(key) = self.collector.forget_last() else { return Ok(()) };
        self.execution.budget.pause().await;
        self.add_group(groups, key).await
    }

    async fn add_group(
        &mut self,
        groups: &mut BTreeSet<EncodedGroupKey>,
        key: EncodedGroupKey,
    ) -> Result<(), Error> {
        let bytes = group::bytes_of(&key);
        if groups.insert(key) {
            // Subtract one, because a page lists one extra group to find where it ends.
            self.execution.budget.limits().check(Limit::Series, groups.len() as u64 - 1)?;
            self.held.reserve(self.held.bytes() + bytes).await?;
        }
        Ok(())
    }

    /// The query for a portion.
    fn query_of(&self, portion: &ScanPortion) -> Query {
        let mut query =
            Query { from: portion.times.start, to: portion.times.end, ..self.scan.query.clone() };
        let tests = self.scan.dimensions.iter().zip(&portion.values).map(|(key, values)| {
            Condition::TagIn { key: key.clone().into(), values: values.clone() }
        });
        query.condition = query.condition.take().into_iter().chain(tests).reduce(Condition::and);
        query
    }

    async fn read_portion(&mut self, portion: &ScanPortion) -> Result<(), Error> {
        let overflow = self.read(Some(portion)).await?;
        let Some(portions) = &mut self.portions else { return Ok(()) };
        if let Some((seen, _)) = overflow {
            self.collector.clear();
            portions.shrink_after_overflow(Some(portion), seen);
        } else if self.collector.first_dropped().is_some() {
            portions.advance_past_kept(&self.collector);
        } else {
            portions.completed(portion, self.collector.bytes(), self.execution.budget.fair_bytes());
        }
        Ok(())
    }

    /// Starts the read of a portion, or of everything, and returns the items with their resume
    /// keys. Long series are cut into pieces that are quick to process. The caller adds the number
    /// of rows that it keeps to `kept`.
    fn items(
        &self,
        portion: Option<&ScanPortion>,
        kept: Arc<AtomicUsize>,
    ) -> Items<(Bytes, Reduced)> {
        let query =
            portion.map_or_else(|| self.scan.query.clone(), |portion| self.query_of(portion));
        let values =
            portion.and_then(|portion| portion.values.iter().map(Vec::len).max()).unwrap_or(0);

        let sublists = self.scan.filter.as_ref().and_then(SeriesFilter::as_sublists);
        let sublists =
            sublists.filter(|sublists| sublists.len() * values <= MAX_SUBLISTS_TIMES_VALUES);
        let tests_keys = self.scan.filter.is_some() && sublists.is_none();

        // A table hides its series and rows. So ask for tables only if the engine need not test
        // series keys, or count rows to stop early.
        let whole = TimeSlicedRead::new(&self.scan, query, kept, &self.execution);
        let grouping = self.scan.grouping.clone().filter(|_| whole.takes_tables() && !tests_keys);
        let (source, reads) = match sublists {
            Some(sublists) => {
                (&self.unfiltered_source, stream::iter(whole.divide(sublists)).boxed())
            }
            None => (&self.source, stream::iter([whole]).boxed()),
        };

        let shared =
            (Arc::clone(&self.execution), Arc::clone(source), grouping, self.scan.partials.clone());
        let items = reads.flat_map(move |stretches| {
            let (execution, source, grouping, partials) = shared.clone();
            stretches.read(move |mut query| {
                // A grid of months grows with its time range, so each request gets only the windows
                // of its own range.
                let source = execution.reader(&*source);
                let times = query.from..query.to;
                if let Some(pick) = &mut query.pick {
                    pick.grid = pick.grid.within(times.clone());
                }
                let pushdown = match (&grouping, &partials) {
                    (Some(grouping), _) => {
                        let grid = grouping.grid.within(times);
                        Pushdown::Groups(Grouping { grid, ..Grouping::clone(grouping) })
                    }
                    (None, Some(grid)) if query.pick.is_none() => {
                        Pushdown::Windows(grid.within(times))
                    }
                    (None, _) => Pushdown::Rows,
                };
                source.read(query, pushdown)
            })
        });

        let most = self.execution.rows_at_once(self.scan.width());
        let cut = move |(resume_key, item): (Bytes, Reduced)| match item {
            Reduced::Rows(key, rows) if rows.len() > most => {
                let pieces = (0..rows.len()).step_by(most).map(move |start| {
                    let piece = rows.range(start..rows.len().min(start + most));
                    Ok((resume_key.clone(), Reduced::Rows(key.clone(), piece)))
                });
                stream::iter(pieces).left_stream()
            }
            item => stream::iter([Ok::<_, Error>((resume_key, item))]).right_stream(),
        };
        items.map_ok(cut).try_flatten().boxed()
    }
}
