//! Reads the first or the last value of each group of series as tables, without reading the periods
//! that add nothing. One value completes a group, however many of its series are silent.
//!
//! The caller merges the tables, so they are passed on as they arrive, and in no order of keys. A
//! value may arrive twice, or after a nearer one, which changes no first or last value.
//!
//! Invariant: a period is skipped for a group only if a period that is at least as near has been
//! read for the whole group, and had a value.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    ops::Range,
    pin::pin,
};

use bytes::Bytes;
use quorate_protocol::{
    point::key::{measurement_of, unescape_measurement},
    select::{
        Condition, Grouping, Listed,
        group::{Grouper, key_of, parts, value_of},
    },
};

use super::{History, align, in_requests, steps};
use crate::{
    error::Error,
    read::{
        Reduced,
        outlet::{ResultReceiver, ResultSender},
        plan::ShardReadPlan,
        prepare::ReadPreparation,
        query::Query,
        reduce::{self, PassThroughJoin},
        series::ReadStrategy,
    },
};

/// The memory of a group in a map, apart from its key.
const GROUP_BYTES: usize = 96;

type Results = ResultSender<PassThroughJoin<Reduced>>;

/// A read of the first or last value of each group. A group's key here begins with its
/// measurement, which is followed by the values of the grouping's tags.
pub(in crate::read) struct NearestGroups {
    history: History,
    grouping: Grouping,
    grouper: Grouper,
    /// For each group that has a value, a period from which on it needs no read. A group that does
    /// not fit is merely read again.
    found: HashMap<Box<[u8]>, usize>,
    found_bytes: usize,
    /// The groups that are being searched, each with its nearest unread period.
    open: BTreeMap<Bytes, usize>,
    /// The buffer for the key of a group, and the measurement whose encoding it begins with.
    key: Vec<u8>,
    measurement: (Vec<u8>, usize),
}

impl NearestGroups {
    /// Returns `None` if it is better to read all shards together. The query must name a
    /// measurement, or a set of them.
    pub(in crate::read) fn new(history: History, grouping: Grouping) -> Option<Self> {
        history.is_worth_locating().then(|| Self {
            history,
            grouper: Grouper::new(&grouping.tags),
            grouping,
            found: HashMap::new(),
            found_bytes: 0,
            open: BTreeMap::new(),
            key: Vec::new(),
            measurement: (Vec::new(), 0),
        })
    }

    fn read(&self, query: &Query, bytes: usize) -> Result<ResultReceiver<Reduced>, Error> {
        let preparation = ReadPreparation::step_of(&self.history.read_context);
        reduce::start(&self.history.core, query, &self.grouping, Some(bytes), preparation)
    }

    /// Puts the key of a group into `self.key`. Without `tags`, it is the group of `series`.
    /// Otherwise `series` only gives the measurement.
    fn set_key(&mut self, series: &[u8], tags: Option<&[u8]>) {
        let (name, encoded_bytes) = &mut self.measurement;
        if name != measurement_of(series) {
            *name = measurement_of(series).to_vec();
            self.key = key_of(&[unescape_measurement(name).into()]);
            *encoded_bytes = self.key.len();
        }
        self.key.truncate(*encoded_bytes);
        self.key.extend(tags.unwrap_or_else(|| self.grouper.of(series)));
    }

    /// Records that the group in `self.key` has a value in one of these periods.
    fn note_value(&mut self, periods: &Range<usize>) {
        // A read may return more groups than it has asked for, and nearer periods of those may
        // still be unread.
        if self.open.get(&self.key[..]).is_some_and(|next| *next >= periods.start) {
            self.open.remove(&self.key[..]);
        }

        let furthest = periods.end - 1;
        if let Some(known) = self.found.get_mut(&self.key[..]) {
            *known = furthest.min(*known);
        } else if self.found_bytes < self.history.part_bytes() {
            self.found_bytes += GROUP_BYTES + self.key.len();
            self.found.insert(self.key[..].into(), furthest);
        }
    }

    /// Passes on the answer of a read of some periods. Returns whether it had anything.
    async fn forward(
        &mut self,
        mut answer: ResultReceiver<Reduced>,
        periods: Range<usize>,
        results: &mut Results,
    ) -> Result<bool, Error> {
        let mut has_items = false;
        while let Some((_, item)) = results.during(pin!(answer.next())).await? {
            match &item {
                Reduced::Groups(table) => {
                    for (group, cells) in table.groups() {
                        if table.fields().iter().any(|field| field.count(cells.start) > 0) {
                            self.set_key(&table.last, Some(group));
                            self.note_value(&periods);
                        }
                    }
                }
                Reduced::Rows(series, _) => {
                    self.set_key(series, None);
                    self.note_value(&periods);
                }
                // A read with a selector has no such items.
                Reduced::Windows(_) => {}
            }
            has_items = true;
            results.add(&Bytes::new(), item).await;
        }
        Ok(has_items)
    }

    /// The lists whose names together show all groups. The index has the values of one tag without
    /// a walk over the series, but not the series that lack the tag.
    fn lists(&self) -> Vec<(Query, Listed)> {
        let query = self.history.query.clone();
        match &self.grouping.tags[..] {
            [] => vec![(query, Listed::Measurements)],
            [tag] => {
                let untagged = with_test(query.clone(), Condition::tag(tag, ""));
                vec![
                    (query, Listed::TagValues(vec![tag.clone()])),
                    (untagged, Listed::Measurements),
                ]
            }
            _ => vec![(query, Listed::Series)],
        }
    }

    /// Reads further periods in rounds, until each open group has a value or no period is left.
    /// Returns true if it has instead read all groups in all periods from `first` on.
    async fn search(&mut self, first: usize, results: &mut Results) -> Result<bool, Error> {
        let step_bytes = self.history.step_bytes();
        let mut round = 0;
        while !self.open.is_empty() {
            let keys: Vec<_> = self.open.keys().cloned().collect();
            let reach = |next: &usize| self.history.reach(*next, round, None, step_bytes);
            let mut searches: Vec<_> = self.open.values().map(reach).collect();
            if round == 0
                && let Some(periods) = self.history.rest_at_once(first, &searches, self.found.len())
            {
                let query = self.history.query_of(&periods);
                let mut answer = self.read(&query, self.history.part_bytes())?;
                while let Some((_, item)) = results.during(pin!(answer.next())).await? {
                    results.add(&Bytes::new(), item).await;
                }
                return Ok(true);
            }

            align(&mut searches, self.found.len() + self.open.len(), |_| true);

            let mut started = VecDeque::new();
            for (periods, members) in steps(&searches) {
                let groups = members.iter().map(|member| &keys[*member]);
                let groups = groups.filter(|key| self.open.contains_key(*key)).cloned().collect();
                for query in self.queries_for(&periods, groups) {
                    if started.len() == self.history.concurrent_steps()
                        && let Some((answer, periods)) = started.pop_front()
                    {
                        self.forward(answer, periods, results).await?;
                    }
                    started.push_back((self.read(&query, step_bytes)?, periods.clone()));
                }
            }
            for (answer, periods) in started {
                self.forward(answer, periods, results).await?;
            }

            for (key, search) in keys.iter().zip(searches) {
                self.open.entry(key.clone()).and_modify(|next| *next = search.end);
            }
            self.open.retain(|key, next| {
                let has_value = self.found.get(&key[..]).is_some_and(|found| found <= next);
                !has_value && *next < self.history.len()
            });
            round += 1;
        }
        Ok(false)
    }

    /// The queries that read at least these groups in some periods.
    fn queries_for(&self, periods: &Range<usize>, groups: Vec<Bytes>) -> Vec<Query> {
        let query = self.history.query_of(periods);
        let Some(lists) = in_requests(&query, groups, self.found.len() + self.open.len()) else {
            return vec![query];
        };

        let narrowed = |groups: Vec<Bytes>| {
            let mut columns = vec![BTreeSet::new(); 1 + self.grouping.tags.len()];
            for group in &groups {
                for (column, part) in columns.iter_mut().zip(parts(group)) {
                    column.insert(part);
                }
            }
            let mut columns =
                columns.into_iter().map(|column| column.into_iter().map(value_of).collect());

            let measurements = columns.next().filter(|_| query.measurement.is_none());
            let tags = self.grouping.tags.iter().cloned().zip(columns);
            let tests = tags.map(|(key, values)| Condition::TagIn { key, values });
            tests.chain(measurements.map(Condition::MeasurementIn)).fold(query.clone(), with_test)
        };
        lists.into_iter().map(narrowed).collect()
    }
}

fn with_test(mut query: Query, test: Condition) -> Query {
    query.condition = Some(query.condition.unwrap_or_default().and(test));
    query
}

impl ReadStrategy<PassThroughJoin<Reduced>> for NearestGroups {
    fn shards(&mut self) -> &mut [ShardReadPlan] {
        &mut self.history.shards
    }

    async fn read_into(mut self, results: &mut Results, _: Option<usize>) -> Result<(), Error> {
        metrics::counter!("quorate_client_reads_total", "way" => "nearest").increment(1);
        let part_bytes = self.history.part_bytes();
        let mut nearest = self.history.nearest();
        let answer = self.read(&self.history.query_of(&nearest), part_bytes)?;
        if !self.forward(answer, nearest.clone(), results).await? {
            let Some(first) = self.history.first_with_measurement(nearest.end).await? else {
                return Ok(());
            };
            nearest = first..first + 1;
            let answer = self.read(&self.history.query_of(&nearest), part_bytes)?;
            self.forward(answer, nearest.clone(), results).await?;
        }

        let start = |(query, listed)| self.history.locate(&query, &listed, nearest.end, None);
        let lists: Vec<_> = self.lists().into_iter().map(start).collect();
        let mut open_bytes = 0;
        for mut list in lists {
            while let Some((name, period)) = self.history.next_located(&mut list).await? {
                self.set_key(&name, None);
                if self.found.get(&self.key[..]).is_some_and(|found| *found <= period) {
                    continue;
                }

                let next =
                    self.open.entry(Bytes::copy_from_slice(&self.key)).or_insert_with(|| {
                        open_bytes += GROUP_BYTES + self.key.len();
                        period
                    });
                *next = period.min(*next);
                if open_bytes > part_bytes / 2 {
                    if self.search(nearest.end, results).await? {
                        return Ok(());
                    }
                    open_bytes = 0;
                }
            }
        }
        self.search(nearest.end, results).await.map(drop)
    }
}
