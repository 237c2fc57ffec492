//! Reads the series that pass a tag filter which is too large for a request to the nodes.
//!
//! Keys are far cheaper to read than rows, so a read first lists the series keys and tests them
//! here. If most series pass, it reads all series and drops the rejected ones. Otherwise it reads
//! the accepted series in batches, each with a condition built from their own tags.
//!
//! If the filter includes a list of tag values, and the measurement has many more series than the
//! list has values, the index is queried for that list in *sublists* that each fit into a request.
//! If the list is the whole filter, a scan sends the sublists with its reads instead, and lists no
//! keys.
//!
//! Invariant: the answers are those of the underlying source, in the same order, without the series
//! that fail the filter.

mod merge;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    pin::Pin,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{
    StreamExt, TryFutureExt, TryStreamExt,
    stream::{self, Peekable},
};
use quorate_client::{Query, read::Reduced};
use quorate_protocol::{
    point::key::{tags_of, unescape_tag},
    select::{Condition, Listed},
};

use crate::{
    error::Error,
    limits::{Budget, Held},
    source::{self, Items, Pushdown, Source, forward},
};

/// The maximum number of bytes that this module adds to a request.
pub(crate) const REQUEST_BYTES: usize = 16 << 10;
/// The overhead of a value or a test in a request, in bytes.
const VALUE_OVERHEAD: usize = 4;
/// The size of a value's length prefix in a request.
const LENGTH_BYTES: usize = 2;
/// The memory overhead of a key, in bytes.
const KEY_BYTES: usize = 96;
/// The memory for the keys of one batch.
const BATCH_BYTES: usize = 512 << 10;
/// Listing this many keys costs about as much as one more request.
const SPARE_KEYS: usize = 1_024;

type AcceptsKeyFn = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// A test of series keys that may be of any size. Clones are cheap.
#[derive(Clone)]
pub struct SeriesFilter {
    accepts: AcceptsKeyFn,
    /// A tag key and a list of values, if every accepted series has one of those values.
    among: Option<(Bytes, Arc<[Bytes]>)>,
    /// Whether all series with these values are accepted, and the values are distinct.
    is_list: bool,
}

impl SeriesFilter {
    /// Accepts the series whose canonical key passes this test.
    pub fn new(accepts: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        Self { accepts: Arc::new(accepts), among: None, is_list: false }
    }

    /// Promises that in every accepted series this tag has one of these values, so that the index
    /// can find them. The key and the values are unescaped.
    #[must_use]
    pub fn among(self, key: Bytes, values: Arc<[Bytes]>) -> Self {
        Self { among: Some((key, values)), is_list: false, ..self }
    }

    /// Promises that the filter accepts every series that has one of the values of [`Self::among`].
    pub(crate) fn without_other_tests(self) -> Self {
        let ascend = |(_, values): &(_, Arc<[Bytes]>)| values.is_sorted_by(|one, next| one < next);
        Self { is_list: self.among.as_ref().is_some_and(ascend), ..self }
    }

    /// Returns sublists that can replace the filter, if it is only a list. Each accepted series is
    /// in exactly one of them.
    pub(crate) fn as_sublists(&self) -> Option<Vec<TagValueSublist>> {
        self.is_list.then(|| self.sublists())?
    }

    /// Splits the list of values into sublists that fit into a request. Returns `None` if there is
    /// no list or a value is too long.
    fn sublists(&self) -> Option<Vec<TagValueSublist>> {
        let (key, values) = self.among.as_ref()?;
        let mut sublists = Vec::new();
        let mut start = 0;
        while start < values.len() {
            let mut bytes = key.len() + 2 * VALUE_OVERHEAD;
            let fitting = values[start..].iter().take_while(|value| {
                bytes += value.len() + LENGTH_BYTES;
                bytes <= REQUEST_BYTES
            });
            let end = start + Some(fitting.count()).filter(|count| *count > 0)?;
            sublists.push(TagValueSublist {
                key: key.clone(),
                values: Arc::clone(values),
                value_range: start..end,
            });
            start = end;
        }
        Some(sublists)
    }

    /// A source that has only the accepted series of another one. Its queries must leave 16 KiB of
    /// a request free, and must have no [`Query::limit`].
    #[must_use]
    pub fn over(&self, source: Arc<dyn Source>, budget: Budget) -> Arc<dyn Source> {
        Arc::new(FilteredSource { source, filter: self.clone(), budget })
    }
}

impl fmt::Debug for SeriesFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SeriesFilter").finish_non_exhaustive()
    }
}

/// A range of a list of tag values. The values are copied only when a request is made.
pub(crate) struct TagValueSublist {
    key: Bytes,
    values: Arc<[Bytes]>,
    value_range: Range<usize>,
}

impl TagValueSublist {
    /// The query for the series that have one of these values.
    pub(crate) fn narrow(&self, query: &Query) -> Query {
        let values = self.values[self.value_range.clone()].to_vec();
        narrowed(query, Condition::TagIn { key: self.key.clone(), values })
    }
}

#[derive(Clone)]
struct FilteredSource {
    source: Arc<dyn Source>,
    filter: SeriesFilter,
    budget: Budget,
}

/// How many of a query's series the filter accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FilterSelectivity {
    None,
    Most,
    /// Less than half, and the series are few enough to list them all.
    Some,
    /// Less than half of the series that were sampled, and there are more series.
    Few,
}

impl Source for FilteredSource {
    forward!(|wrapper| &*wrapper.source => map, confirm, write);

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        // The filter tests the key of each item, which a table of several series does not have.
        let pushdown = pushdown.by_series(&query);
        self.clone().values(query, pushdown).try_flatten_stream().boxed()
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        self.clone().names(query, listed).try_flatten_stream().boxed()
    }
}

impl FilteredSource {
    /// Reads the accepted series only.
    async fn values(
        self,
        query: Query,
        pushdown: Pushdown,
    ) -> Result<Items<(Bytes, Reduced)>, Error> {
        let share = self.share(&query).await?;
        if share == FilterSelectivity::Most {
            return Ok(self.drop_rejected(
                self.source.read(query, pushdown),
                |(key, _)| key,
                Arc::clone(&self.filter.accepts),
            ));
        }

        let keys = self.keys(&query, share).peekable();
        // The keys have already passed the tests of tags. Drop those tests, to leave space in the
        // request for the batch's condition.
        let mut query = Query { tags: Vec::new(), ..query };
        query.condition = query.condition.take().map(only_with_fields);

        let batches =
            stream::try_unfold((keys, self.budget.clone()), |(mut keys, budget)| async move {
                let batch = KeyBatch::take(&mut keys, &budget).await?;
                Ok::<_, Error>(batch.map(|batch| (batch, (keys, budget))))
            });
        let answers = batches.map_ok(move |batch: KeyBatch| {
            let items = self.source.read(narrowed(&query, batch.condition()), pushdown.clone());
            let has = move |key: &[u8]| batch.has(key);
            self.drop_rejected(items, |(key, _)| key, Arc::new(has))
        });
        Ok(answers.try_flatten().boxed())
    }

    /// Lists the names that the accepted series have, such as their tag values.
    async fn names(self, query: Query, listed: Listed) -> Result<Items<Bytes>, Error> {
        if listed != Listed::Series
            && let Some(sublists) = self.filter.as_sublists()
        {
            let mut names = BudgetedNameSet::new(&self.budget);
            for sublist in sublists {
                let mut some = self.source.list(sublist.narrow(&query), listed.clone());
                while let Some(name) = some.try_next().await? {
                    names.insert(&name)?;
                    self.budget.pause().await;
                }
            }
            return Ok(names.into_items());
        }
        // Sample the keys only if the share decides between querying the list and listing all keys.
        let has_choice = self.filter.among.is_some() && !self.filter.is_list;
        let share = if has_choice { self.share(&query).await? } else { FilterSelectivity::Few };
        let mut keys = self.keys(&query, share);
        if listed == Listed::Series {
            return Ok(keys);
        }
        let mut names = BudgetedNameSet::new(&self.budget);
        let mut new = Vec::new();
        while let Some(key) = keys.try_next().await? {
            listed.names(&key, |name| new.push(name.to_vec()));
            new.drain(..).try_for_each(|name| names.insert(&name))?;
        }
        Ok(names.into_items())
    }

    /// Estimates the share of accepted series. It samples keys until they end, or until the
    /// rejected ones have cost more than querying the list of values would.
    async fn share(&self, query: &Query) -> Result<FilterSelectivity, Error> {
        let spare = SPARE_KEYS + self.filter.among.as_ref().map_or(0, |(_, values)| values.len());
        let mut keys = self.all_keys(query);
        let mut accepted = 0_usize;
        let mut rejected = 0_usize;
        while let Some(key) = keys.try_next().await? {
            *if (self.filter.accepts)(&key) { &mut accepted } else { &mut rejected } += 1;
            if rejected > accepted + spare {
                return Ok(FilterSelectivity::Few);
            }
            self.budget.pause().await;
        }
        Ok(match accepted {
            0 => FilterSelectivity::None,
            _ if accepted >= rejected => FilterSelectivity::Most,
            _ => FilterSelectivity::Some,
        })
    }

    /// The keys of the accepted series, in ascending order.
    fn keys(&self, query: &Query, share: FilterSelectivity) -> Items<Bytes> {
        match (share, self.filter.sublists()) {
            (FilterSelectivity::None, _) => stream::empty().boxed(),
            (FilterSelectivity::Few, Some(sublists)) => merge::keys(self, query, sublists),
            _ => self.drop_rejected(
                self.all_keys(query),
                |key| key,
                Arc::clone(&self.filter.accepts),
            ),
        }
    }

    fn all_keys(&self, query: &Query) -> Items<Bytes> {
        self.source.list(for_keys(query), Listed::Series)
    }

    /// Drops the items of rejected series. There may be many in a row, so this yields to other
    /// tasks between them.
    fn drop_rejected<T: Send + 'static>(
        &self,
        items: Items<T>,
        key: fn(&T) -> &Bytes,
        accepts: AcceptsKeyFn,
    ) -> Items<T> {
        let state = (items, accepts, self.budget.clone());
        let accepted = stream::try_unfold(state, move |(mut items, accepts, budget)| async move {
            while let Some(item) = items.try_next().await? {
                budget.pause().await;
                if accepts(key(&item)) {
                    return Ok(Some((item, (items, accepts, budget))));
                }
            }
            Ok::<_, Error>(None)
        });
        accepted.boxed()
    }
}

/// Returns the query that lists the keys of the series that `query` reads.
pub(crate) fn for_keys(query: &Query) -> Query {
    Query { pick: None, limit_per_series: None, newest_first: false, ..query.clone() }
}

fn narrowed(query: &Query, test: Condition) -> Query {
    let mut query = query.clone();
    query.condition = Some(query.condition.take().unwrap_or_default().and(test));
    query
}

/// Removes the conjuncts that test only tags.
fn only_with_fields(condition: Condition) -> Condition {
    let mut conjuncts = if let Condition::All(all) = condition { all } else { vec![condition] };
    conjuncts.retain(|conjunct| !conjunct.fields().is_empty());
    Condition::All(conjuncts)
}

/// A sorted set of names, whose memory is charged to the query's budget.
struct BudgetedNameSet {
    names: BTreeSet<Bytes>,
    held: Held,
}

impl BudgetedNameSet {
    fn new(budget: &Budget) -> Self {
        Self { names: BTreeSet::new(), held: budget.hold() }
    }

    /// Adds a copy of the name, because the original would keep its whole response buffer alive.
    fn insert(&mut self, name: &[u8]) -> Result<(), Error> {
        if !self.names.contains(name) {
            self.held.set(self.held.bytes() + KEY_BYTES + name.len())?;
            self.names.insert(Bytes::copy_from_slice(name));
        }
        Ok(())
    }

    fn into_items(self) -> Items<Bytes> {
        let Self { names, held } = self;
        // The closure owns the guard, so the memory stays charged as long as the stream lives.
        stream::iter(names).map(Ok).inspect(move |_| _ = held.bytes()).boxed()
    }
}

/// Consecutive accepted series, which one request reads.
struct KeyBatch {
    keys: BudgetedNameSet,
    /// For each escaped tag key, how many of the series have it, and its escaped values.
    tags: BTreeMap<Vec<u8>, (usize, BTreeSet<Vec<u8>>)>,
}

impl KeyBatch {
    /// Takes as many keys as a request can describe, and at least one.
    async fn take(
        keys: &mut Peekable<Items<Bytes>>,
        budget: &Budget,
    ) -> Result<Option<Self>, Error> {
        let mut batch = Self { keys: BudgetedNameSet::new(budget), tags: BTreeMap::new() };
        let mut bytes = 0;
        while batch.keys.held.bytes() < BATCH_BYTES {
            if let Some(Ok(key)) = Pin::new(&mut *keys).peek().await {
                bytes += batch.growth(key);
                if bytes > REQUEST_BYTES && !batch.tags.is_empty() {
                    break;
                }
            }
            let Some(key) = keys.try_next().await? else { break };
            batch.keys.insert(&key)?;
            for (tag, value) in tags_of(&key) {
                let (series, values) = batch.tags.entry(tag.to_vec()).or_default();
                *series += 1;
                values.insert(value.to_vec());
            }
        }
        Ok((!batch.keys.names.is_empty()).then_some(batch))
    }

    /// The bytes that one more series adds to the condition.
    fn growth(&self, key: &[u8]) -> usize {
        let each = tags_of(key).map(|(tag, value)| match self.tags.get(tag) {
            Some((_, values)) if values.contains(value) => 0,
            Some(_) => value.len() + VALUE_OVERHEAD,
            None => tag.len() + value.len() + 3 * VALUE_OVERHEAD,
        });
        each.sum()
    }

    /// A condition that all of the series meet, and few others.
    fn condition(&self) -> Condition {
        let mut headroom = REQUEST_BYTES;
        let tests = self.tags.iter().filter_map(|(tag, (series, values))| {
            // Skip a test that does not fit. That happens only in a batch of one very long key.
            let bytes = values.iter().map(|value| value.len() + VALUE_OVERHEAD).sum::<usize>();
            headroom = headroom.checked_sub(tag.len() + 2 * VALUE_OVERHEAD + bytes)?;
            let absent = (*series < self.keys.names.len()).then(Bytes::new);
            let values = values.iter().map(|value| Bytes::from(unescape_tag(value))).chain(absent);
            Some(Condition::TagIn { key: unescape_tag(tag).into(), values: values.collect() })
        });
        Condition::All(tests.collect())
    }

    fn has(&self, key: &[u8]) -> bool {
        self.keys.names.contains(key)
    }
}

#[cfg(test)]
mod tests;
