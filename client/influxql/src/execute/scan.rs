//! Reads one measurement, and turns the cluster's order, by series key, into that of the answer, by group and time.
//!
//! A scan first tries to read everything at once, which is all that a dashboard's query ever does. If that takes more
//! than a fair share of memory, the scan stops, and lists from the index the groups that it has not finished. It passes on
//! the groups before those, and reads the others in portions.
//!
//! Invariant: no row of a group is passed on before all series of the group have been read up to its time.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use quorate_client::{Query, read::SeriesWindows};
use quorate_protocol::{
    rows::Rows,
    select::{Condition, Grid, Listed},
};

use super::{
    collect::{Collector, Input},
    group::{self, Grouper, Key},
    piece::{Groups, MayShare, Piece, Pieces, Run},
    portions::{Listing, Overflow, Portion, Portions},
    shape,
};
use crate::{
    ast::Page,
    error::{Error, Limit},
    limits::Held,
    plan::tree::{Scan, Work},
    source::{Items, Source},
};

/// How often a read is tried while other queries have the memory for it.
const ATTEMPTS: usize = 20;

pub(super) struct Scanning {
    run: Arc<Run>,
    scan: Box<Scan>,
    source: Arc<dyn Source>,
    grouper: Grouper,
    collector: Collector,
    /// What remains to be read; `None` before the first read.
    portions: Option<Portions>,
    /// The memory of the listed groups.
    held: Held,
}

/// What the cluster sends of a series.
enum Item {
    Rows(Bytes, Rows),
    Partials(SeriesWindows),
}

impl Pieces for Scanning {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Piece>, Error>> {
        Box::pin(async move {
            loop {
                if let Some(mut piece) = self.collector.pop().await? {
                    piece.ends_group &=
                        !self.portions.as_ref().is_some_and(Portions::is_within_group);
                    return Ok(Some(piece));
                }
                // This future is made for every group, so it does not contain the large one of a read.
                match self.portions.as_ref().map(Portions::current) {
                    Some(None) => return Ok(None),
                    portion => Box::pin(self.read_next(portion.flatten())).await?,
                }
            }
        })
    }

    fn take_groups(&mut self, may_share: MayShare<'_>) -> Result<Option<Groups>, Error> {
        if self.portions.as_ref().is_some_and(Portions::is_within_group) {
            return Ok(None);
        }
        self.collector.take_groups(may_share)
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.collector.skip(group);
        self.portions.iter_mut().for_each(|portions| portions.skip(&group::key_of(group)));
    }
}

impl Scanning {
    pub(super) fn new(scan: Box<Scan>, run: &Arc<Run>) -> Self {
        let (grouper, collector) =
            (Grouper::new(&scan.dimensions), Collector::new(scan.work.clone(), run, true));
        Self {
            run: Arc::clone(run),
            source: scan.source(Arc::clone(&run.source), &run.budget),
            scan,
            grouper,
            collector,
            portions: None,
            held: run.budget.hold(),
        }
    }

    /// Reads a portion, or begins the scan. If queries wait for each other's memory, this one drops its rows and reads again.
    async fn read_next(&mut self, portion: Option<Portion>) -> Result<(), Error> {
        let mut attempts = 1..ATTEMPTS;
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
            if !self.run.budget.give_way().await {
                return outcome;
            }
        }
    }

    /// Reads everything if that is possible, and returns what remains.
    async fn begin(&mut self) -> Result<Portions, Error> {
        if self.scan.dimensions.is_empty() {
            let groups = [Key::default()].into_iter().skip(self.scan.series.offset).collect();
            return Ok(self.portions_of(Listing { groups, ..Listing::default() }));
        }
        if self.scan.series != Page::default() {
            let listing = self.page().await?;
            return Ok(self.portions_of(listing));
        }
        let Some((seen, series)) = self.read(self.scan.query.clone(), None).await? else {
            return Ok(self.portions_of(Listing::default()));
        };
        let listing = self.unfinished(&series).await?;
        let mut portions = self.portions_of(listing);
        portions.overflowed(None, seen);
        Ok(portions)
    }

    fn portions_of(&self, listing: Listing) -> Portions {
        let grid = match &self.scan.work {
            Work::Sort { .. } => Grid::new(1, 0),
            Work::Reduce { grid, .. } => grid.as_deref().cloned().unwrap_or(Grid::WHOLE),
        };
        Portions::new(listing, self.scan.query.from..self.scan.query.to, grid, self.run.descending)
    }

    /// The groups of `SLIMIT` and `SOFFSET`. As in InfluxDB, those count in ascending order.
    async fn page(&mut self) -> Result<Listing, Error> {
        let Page { limit, offset } = self.scan.series;
        let wanted = limit.map_or(usize::MAX, |limit| limit.saturating_add(offset));
        let mut groups = BTreeSet::new();
        self.list(&mut groups, &[], wanted.saturating_add(1)).await?;
        let greater = if groups.len() > wanted { groups.pop_last() } else { None };
        let less = (0..offset).map_while(|_| groups.pop_first()).last();
        let (before, after) = if self.run.descending { (greater, less) } else { (less, greater) };
        Ok(Listing { before, groups, after })
    }

    /// The groups that remain after a read has stopped at a series. The collector keeps those that come before them.
    async fn unfinished(&mut self, series: &Bytes) -> Result<Listing, Error> {
        let mut groups = BTreeSet::from([Key::from(self.grouper.of(series))]);
        self.list(&mut groups, series, usize::MAX).await?;
        let first = self.run.first(groups.first().into_iter().chain(groups.last())).cloned();
        while let (Some(first), Some(last)) = (&first, self.collector.last())
            && self.run.first([first, last].into_iter()) == Some(first)
        {
            self.list_last_collected(&mut groups).await?;
        }
        Ok(Listing { before: self.collector.last().cloned(), groups, after: None })
    }

    /// Adds the groups of the series from the key `from` on, and keeps the `most` least ones.
    async fn list(
        &mut self,
        groups: &mut BTreeSet<Key>,
        from: &[u8],
        most: usize,
    ) -> Result<(), Error> {
        let query = Query {
            pick: None,
            limit_per_series: None,
            newest_first: false,
            ..self.scan.query.clone()
        };
        let mut keys = self.run.reader(&*self.source).list(query, Listed::Series);
        while let Some(series) = keys.try_next().await? {
            self.run.budget.pause().await;
            if series[..] < *from
                || !shape::selects(&self.scan.selector, &series, &self.run.budget).await?
            {
                continue;
            }
            let key = Key::from(self.grouper.of(&series));
            if groups.len() == most && groups.last().is_some_and(|last| *last <= key) {
                continue;
            }
            self.note(groups, key).await?;
            if groups.len() > most
                && let Some(last) = groups.pop_last()
            {
                self.held.set(self.held.bytes() - group::bytes_of(&last))?;
            }
            // A long list needs the memory of the rows, which can be read again.
            if self.held.bytes() > self.run.budget.most_bytes() / 2 {
                self.list_last_collected(groups).await?;
            }
        }
        Ok(())
    }

    /// Gives up the rows of the last group that was collected, so that a portion reads them again.
    async fn list_last_collected(&mut self, groups: &mut BTreeSet<Key>) -> Result<(), Error> {
        let Some(key) = self.collector.forget_last() else { return Ok(()) };
        self.run.budget.pause().await;
        self.note(groups, key).await
    }

    async fn note(&mut self, groups: &mut BTreeSet<Key>, key: Key) -> Result<(), Error> {
        let bytes = group::bytes_of(&key);
        if groups.insert(key) {
            // One group more than a page tells where the page ends.
            self.run.budget.limits().check(Limit::Series, groups.len() as u64 - 1)?;
            self.held.reserve(self.held.bytes() + bytes).await?;
        }
        Ok(())
    }

    async fn read_portion(&mut self, portion: &Portion) -> Result<(), Error> {
        let mut query =
            Query { from: portion.times.start, to: portion.times.end, ..self.scan.query.clone() };
        let tests = self.scan.dimensions.iter().zip(&portion.values).map(|(key, values)| {
            Condition::TagIn { key: key.clone().into(), values: values.clone() }
        });
        query.condition = query.condition.take().into_iter().chain(tests).reduce(Condition::and);
        let overflow = self.read(query, Some(portion)).await?;
        let Some(portions) = &mut self.portions else { return Ok(()) };
        if let Some((seen, _)) = overflow {
            self.collector.clear();
            portions.overflowed(Some(portion), seen);
        } else {
            portions.completed(portion, self.collector.bytes(), self.run.budget.fair_bytes());
        }
        Ok(())
    }

    /// What the cluster answers, with rows cut into pieces that are quick to work on.
    fn items(&self, query: Query) -> Items<Item> {
        if let Some(grid) = self.scan.partials.clone() {
            return self
                .run
                .reader(&*self.source)
                .windows(query, grid)
                .map_ok(Item::Partials)
                .boxed();
        }
        let most = self.run.rows_at_once(self.scan.shape.slots.len());
        let cut = move |(key, mut rows): (Bytes, Rows)| {
            let len = rows.len();
            stream::iter((0..len).step_by(most).map(move |start| {
                let piece = if len > most {
                    rows.range(start..len.min(start + most))
                } else {
                    std::mem::take(&mut rows)
                };
                Ok(Item::Rows(key.clone(), piece))
            }))
        };
        self.run.reader(&*self.source).rows(query).map_ok(cut).try_flatten().boxed()
    }

    /// Collects the answer to a query, for the groups of a portion or else for all. A divisible read stops when it
    /// overflows, and then also returns the key of the series at which it stopped.
    async fn read(
        &mut self,
        query: Query,
        portion: Option<&Portion>,
    ) -> Result<Option<(Overflow, Bytes)>, Error> {
        let mut items = self.items(query);
        let Self { run, scan, grouper, collector, .. } = self;
        let (mut earliest, mut latest) = (i64::MAX, i64::MIN);
        let (mut count, mut series, mut key, mut is_wanted) = (0, Bytes::new(), &[][..], false);
        while let Some(item) = items.try_next().await? {
            run.budget.pause().await;
            if *item.key() != series {
                (count, series) = (count + 1, item.key().clone());
                run.budget.limits().check(Limit::Series, count)?;
                key = grouper.of(&series);
                // A series that is newer than the list can belong to a group that an earlier portion has passed.
                is_wanted = portion.is_none_or(|it| *it.ends[0] <= *key && *key <= *it.ends[1])
                    && shape::selects(&scan.selector, &series, &run.budget).await?;
            }
            let Some((first, last)) = item.times().filter(|_| is_wanted) else { continue };
            (earliest, latest) = (earliest.min(first), latest.max(last));
            let is_divisible = portion.is_none_or(|portion| portion.is_divisible(earliest, latest));
            let fits = match item {
                Item::Rows(_, rows) => {
                    let frame = shape::stored(&scan.shape, &series, rows, &run.budget).await?;
                    collector.add(key, Input::Rows(frame), is_divisible).await?
                }
                Item::Partials(it) => {
                    collector
                        .add(key, Input::Partials(&scan.shape.slots, &it.fields), is_divisible)
                        .await?
                }
            };
            if !fits {
                let seen = Overflow { groups: collector.groups(), earliest, latest };
                return Ok(Some((seen, Bytes::copy_from_slice(&series))));
            }
        }
        Ok(None)
    }
}

impl Item {
    const fn key(&self) -> &Bytes {
        match self {
            Self::Rows(key, _) | Self::Partials(SeriesWindows { key, .. }) => key,
        }
    }

    /// The earliest and the latest time of a row, or start of a window.
    fn times(&self) -> Option<(i64, i64)> {
        match self {
            Self::Rows(_, rows) => rows.time_range(),
            Self::Partials(series) => {
                let ends = series
                    .fields
                    .iter()
                    .filter_map(|it| Some((it.windows.first()?.0, it.windows.last()?.0)));
                ends.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
            }
        }
    }
}
