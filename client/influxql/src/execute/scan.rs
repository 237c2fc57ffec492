//! Reads one measurement, and turns the cluster's order, by series key, into that of the answer, by group and time.
//!
//! A scan first tries to read everything at once, which is all that a dashboard's query ever does. If that takes more
//! than a fair share of memory, the scan gives up, lists the groups from the index, and reads them in slices.
//!
//! Invariant: nothing of a slice is passed on before all of it has been read.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use quorate_client::{Query, read::SeriesWindows};
use quorate_protocol::{
    point::key::{escape_tag, tags_of, unescape_tag},
    rows::Rows,
    select::{Condition, Grid, Listed},
};

use super::{
    collect::{Collector, bytes_of, detached},
    piece::{Group, Piece, Pieces, Run, rows_at_once},
    shape,
    slices::{Overflow, Slice, Slices},
};
use crate::{
    ast::Page,
    error::{Error, Limit},
    limits::Held,
    plan::tree::{Scan, Work},
    source::Items,
};

pub(super) struct Scanning {
    run: Arc<Run>,
    scan: Box<Scan>,
    grouper: Grouper,
    collector: Collector,
    /// What remains to be read; `None` before the first read.
    slices: Option<Slices>,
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
                    piece.ends_group = !self.slices.as_ref().is_some_and(Slices::is_within_group);
                    return Ok(Some(piece));
                }
                // This future is made for every group, so it does not contain the large ones of reads.
                match self.slices.as_ref().map(Slices::current) {
                    None => self.slices = Some(Box::pin(self.begin()).await?),
                    Some(Some(slice)) => Box::pin(self.read_slice(slice)).await?,
                    Some(None) => return Ok(None),
                }
            }
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.slices.iter_mut().for_each(|slices| slices.skip(group));
    }
}

impl Scanning {
    pub(super) fn new(scan: Box<Scan>, run: &Arc<Run>) -> Self {
        let (grouper, collector) =
            (Grouper::new(&scan.dimensions), Collector::new(scan.work.clone(), run));
        Self {
            run: Arc::clone(run),
            scan,
            grouper,
            collector,
            slices: None,
            held: run.budget.hold(),
        }
    }

    /// Reads everything if that is possible, and returns what remains.
    async fn begin(&mut self) -> Result<Slices, Error> {
        if self.scan.dimensions.is_empty() {
            let groups = [Group::default()].into_iter().skip(self.scan.series.offset);
            return Ok(self.slices_of(groups.collect()));
        }
        if self.scan.series != Page::default() {
            return self.list().await;
        }
        let Some(seen) = self.read(self.scan.query.clone(), &[], true).await? else {
            return Ok(self.slices_of(VecDeque::new()));
        };
        let mut slices = self.list().await?;
        slices.overflowed(seen);
        Ok(slices)
    }

    fn slices_of(&self, groups: VecDeque<Group>) -> Slices {
        let grid = match &self.scan.work {
            Work::Sort { .. } => Grid::new(1, 0),
            Work::Reduce { grid, .. } => grid.as_deref().cloned().unwrap_or(Grid::WHOLE),
        };
        Slices::new(groups, self.scan.query.from..self.scan.query.to, grid, self.run.descending)
    }

    /// Lists the groups from the index. As in InfluxDB, `SLIMIT` and `SOFFSET` count them in ascending order.
    async fn list(&mut self) -> Result<Slices, Error> {
        let Page { limit, offset } = self.scan.series;
        let wanted = limit.map_or(usize::MAX, |limit| limit.saturating_add(offset));
        let query = Query {
            pick: None,
            limit_per_series: None,
            newest_first: false,
            ..self.scan.query.clone()
        };
        let mut keys = self.run.reader().list(query, Listed::Series);
        let (mut groups, mut bytes) = (BTreeSet::<Group>::new(), 0);
        while let Some(key) = keys.try_next().await? {
            let group = self.grouper.of(&key);
            if !groups.contains(group) && shape::selects(&self.scan.selector, &key) {
                bytes += bytes_of(group);
                groups.insert(detached(group));
            }
            if groups.len() > wanted {
                bytes -= groups.pop_last().map_or(0, |last| bytes_of(&last));
            }
            self.run.budget.limits().check(Limit::Series, groups.len() as u64)?;
            self.held.set(bytes)?;
            self.run.budget.pause().await;
        }
        let groups = groups.into_iter().skip(offset);
        Ok(self.slices_of(if self.run.descending {
            groups.rev().collect()
        } else {
            groups.collect()
        }))
    }

    async fn read_slice(
        &mut self,
        Slice { groups, times, is_divisible }: Slice,
    ) -> Result<(), Error> {
        let mut query = Query { from: times.start, to: times.end, ..self.scan.query.clone() };
        // With several dimensions this also selects other groups, which `read` leaves out.
        let tests = self.scan.dimensions.iter().enumerate().map(|(dimension, key)| {
            let values: BTreeSet<_> =
                groups.iter().filter_map(|group| group.get(dimension)).cloned().collect();
            Condition::TagIn { key: key.clone().into(), values: values.into_iter().collect() }
        });
        query.condition = query.condition.take().into_iter().chain(tests).reduce(Condition::and);
        let overflow = self.read(query, &groups, is_divisible).await?;
        match (&mut self.slices, overflow) {
            (Some(slices), Some(seen)) => slices.overflowed(seen),
            (Some(slices), None) => {
                slices.completed(self.collector.bytes(), self.collector.fair_bytes())
            }
            (None, _) => {}
        }
        Ok(())
    }

    /// What the cluster answers, with rows cut into pieces that are quick to work on.
    fn items(&self, query: Query) -> Items<Item> {
        if let Some(grid) = self.scan.partials.clone() {
            return self.run.reader().windows(query, grid).map_ok(Item::Partials).boxed();
        }
        let most = rows_at_once(self.scan.shape.slots.len());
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
        self.run.reader().rows(query).map_ok(cut).try_flatten().boxed()
    }

    /// Collects the answer to a query, for the given consecutive groups or else for all. A divisible read is given up
    /// when it overflows.
    async fn read(
        &mut self,
        query: Query,
        groups: &[Group],
        is_divisible: bool,
    ) -> Result<Option<Overflow>, Error> {
        let mut items = self.items(query);
        let ends = groups.iter().min().zip(groups.iter().max());
        let (mut earliest, mut latest) = (i64::MAX, i64::MIN);
        let (mut series, mut key) = (0, Bytes::new());
        while let Some(item) = items.try_next().await? {
            self.run.budget.pause().await;
            if *item.key() != key {
                (series, key) = (series + 1, item.key().clone());
                self.run.budget.limits().check(Limit::Series, series)?;
            }
            let group = self.grouper.of(&key);
            let is_outside =
                ends.is_some_and(|(least, most)| group < &least[..] || group > &most[..]);
            if is_outside || !shape::selects(&self.scan.selector, &key) {
                continue;
            }
            let Some((first, last)) = item.times() else { continue };
            (earliest, latest) = (earliest.min(first), latest.max(last));
            match item {
                Item::Rows(key, rows) => {
                    self.collector.add_rows(group, shape::stored(&self.scan.shape, &key, rows)?)
                }
                Item::Partials(series) => {
                    self.collector.add_partials(group, &self.scan.shape.slots, &series.fields)
                }
            }
            if is_divisible && self.collector.bytes() > self.collector.fair_bytes() {
                let groups = self.collector.groups();
                self.collector.clear();
                return Ok(Some(Overflow { groups, earliest, latest }));
            }
            self.collector.account()?;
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

/// Finds the group of a series.
struct Grouper {
    /// The escaped keys of the dimensions.
    keys: Vec<Vec<u8>>,
    values: Vec<Bytes>,
}

impl Grouper {
    fn new(dimensions: &[String]) -> Self {
        let mut keys = vec![Vec::new(); dimensions.len()];
        keys.iter_mut().zip(dimensions).for_each(|(key, name)| escape_tag(key, name.as_bytes()));
        Self { keys, values: vec![Bytes::new(); dimensions.len()] }
    }

    fn of(&mut self, series: &Bytes) -> &[Bytes] {
        for (key, value) in self.keys.iter().zip(&mut self.values) {
            *value = match tags_of(series).find(|(tag, _)| *tag == &key[..]) {
                Some((_, escaped)) if escaped.contains(&b'\\') => unescape_tag(escaped).into(),
                Some((_, plain)) => series.slice_ref(plain),
                None => Bytes::new(),
            };
        }
        &self.values
    }
}
