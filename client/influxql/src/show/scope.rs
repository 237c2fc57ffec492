//! Determines the measurements and policies that a `SHOW` statement covers, and reads their index.
//!
//! Invariant: the policies are the same as in InfluxDB 1.8. A list, and the estimate for a whole
//! database, cover all policies, whichever one the statement names. Other counts cover one policy,
//! as a `SELECT` does.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    future::ready,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use quorate_client::{Level, Query};
use quorate_protocol::{
    map::{ClusterMap, Database, Policy},
    point::key::{measurement_of, unescape_measurement},
    select::{Condition, Listed},
};

use super::{
    ShowRow,
    count::is_estimate,
    filter::{ShowFilter, matches},
};
use crate::{
    annotations::{SAMPLE_BITS, has_own_bits_field, is_sample_bits},
    ast::{Matcher, Measurement, Show, Subject},
    engine::Context,
    error::Error,
    limits::{Budget, Held},
    source::{self, Items, Source},
};

/// Up to this many measurements of a policy are read one by one. For more, one read of the whole
/// index is cheaper.
const SEPARATE_READS: usize = 8;

/// The memory of a selected measurement in the scope, including the copies for its reads and its
/// answer.
const NAME_BYTES: usize = 160;

/// The measurements and policies that one `SHOW` statement covers, with its filter.
pub(super) struct ShowScope {
    source: Arc<dyn Source>,
    map: Arc<ClusterMap>,
    level: Level,
    /// The measurements, by their database and their policy. `None` stands for all policies.
    selected: BTreeMap<(String, Option<String>), BTreeSet<Bytes>>,
    pub(super) filter: ShowFilter,
    pub(super) budget: Budget,
    /// The memory of the filter and of the names.
    _held: Held,
}

impl ShowScope {
    pub(super) async fn new(
        source: Arc<dyn Source>,
        map: Arc<ClusterMap>,
        show: &Show,
        context: &Context,
        budget: Budget,
    ) -> Result<Self, Error> {
        let mut held = budget.reserve(ShowFilter::most_bytes(show)).await?;
        let filter = ShowFilter::new(show, context.now)?;
        let level = context.level;
        let source = filter.source(source, &budget);
        let mut selected = BTreeMap::<_, BTreeSet<Bytes>>::new();

        // Stop at the `LIMIT` of a plain `SHOW MEASUREMENTS`, because a query editor asks for the
        // first measurements at each keystroke.
        let is_plain = show.subject == Subject::Measurements
            && show.cardinality.is_none()
            && filter.whole.is_none();
        let limit = show.rows.limit.filter(|_| is_plain);
        let most = limit.unwrap_or(usize::MAX).saturating_add(show.rows.offset);

        for from in show.sources().collect::<Vec<_>>() {
            let named = show.database_of(from).or(context.database.as_deref());
            let database = source::database(&map, named)?;
            let place = (database.name.clone(), policy(database, show, from, context)?);
            let names = selected.entry(place).or_default();

            let matcher = from.map(|from| &from.name);
            let all = &database.measurements[..];
            let candidates = match matcher {
                Some(Matcher::Name(name)) => {
                    let found = all
                        .binary_search_by(|measurement| measurement.name[..].cmp(name.as_bytes()));
                    found.map_or(&[][..], |at| &all[at..=at])
                }
                Some(Matcher::Regex(pattern)) => pattern.candidates(all),
                None => all,
            };

            let enough = names.len().saturating_add(most);
            for candidate in candidates {
                if names.len() == enough {
                    break;
                }
                let name = &candidate.name;
                let is_selected =
                    matcher.is_none_or(|matcher| matches(matcher, name)) && filter.selects(name);
                if is_selected && names.insert(name.clone()) {
                    held.reserve(held.bytes() + NAME_BYTES).await?;
                }
                budget.pause().await;
            }
        }

        Ok(Self { source, map, level, selected, filter, budget, _held: held })
    }

    /// Restricts a scope of one database to one of its policies, and to the measurements that this
    /// policy has.
    pub(super) async fn keep_to(&mut self, policy: &Policy) -> Result<(), Error> {
        let Some(((database, _), mut names)) = self.selected.pop_first() else { return Ok(()) };
        let place = (database, Some(policy.name.clone()));
        if let Some(own) = self.map.complete_schema(policy.id) {
            names.retain(|name| own.schema().measurement(name).is_some());
            self.selected.insert(place, names);
            return Ok(());
        }

        // Until a policy of an earlier release has its own list of fields, only its index knows its
        // measurements.
        self.selected.insert(place.clone(), names.clone());
        let mut listed = self.names(&Listed::Measurements);
        let mut kept = BTreeSet::new();
        while let Some(key) = listed.try_next().await? {
            kept.extend(names.take(&unescape_measurement(measurement_of(&key))[..]));
        }
        self.selected.insert(place, kept);
        Ok(())
    }

    pub(super) fn measurements(&self) -> BTreeSet<Bytes> {
        self.selected.values().flatten().cloned().collect()
    }

    /// The names and types of the fields of a measurement.
    pub(super) fn fields(&self, measurement: &[u8]) -> BTreeSet<ShowRow> {
        let places = self.selected.iter().filter(|(_, names)| names.contains(measurement));
        let schemas = places.filter_map(|((database, policy), _)| {
            self.map.schema_named(database, policy.as_deref())
        });
        let known = schemas.filter_map(|schema| schema.measurement(measurement));
        // Programs such as vmctl copy every listed number as a sample.
        let fields = known.flat_map(|measurement| {
            measurement.fields.iter().filter(move |field| {
                !is_sample_bits(&field.name, field.kind)
                    || (field.name == SAMPLE_BITS && has_own_bits_field(measurement))
            })
        });
        fields.map(|field| [field.name.clone(), field.kind.name().into()]).collect()
    }

    /// Names from the index, escaped, ascending and each once.
    pub(super) fn names(&self, listed: &Listed) -> Items<Bytes> {
        self.names_where(listed, self.filter.series.as_ref())
    }

    /// Like [`Self::names`], for the series that meet another condition than that of the statement.
    pub(super) fn names_where(&self, listed: &Listed, series: Option<&Condition>) -> Items<Bytes> {
        let mut reads = Vec::new();
        for ((database, policy), names) in &self.selected {
            let policies = self
                .map
                .database_named(database)
                .into_iter()
                .flat_map(|database| &database.policies);
            let wanted = policies
                .filter(|candidate| policy.as_ref().is_none_or(|name| *name == candidate.name));
            for policy in
                wanted.filter(|policy| !policy.groups.is_empty() && !self.filter.times.is_empty())
            {
                let query = Query {
                    policy: Some(policy.name.clone()),
                    condition: series.cloned(),
                    from: self.filter.times.start,
                    to: self.filter.times.end,
                    level: self.level,
                    ..Query::all(database)
                };
                reads.extend(self.read(query, names, listed));
            }
        }
        merge(reads, self.budget.clone())
    }

    /// Starts the index reads for these measurements of one policy.
    fn read(&self, query: Query, names: &BTreeSet<Bytes>, listed: &Listed) -> Vec<Items<Bytes>> {
        if names.len() <= SEPARATE_READS {
            let one = |name: &Bytes| Query { measurement: Some(name.clone()), ..query.clone() };
            return names.iter().map(|name| self.source.list(one(name), listed.clone())).collect();
        }
        let names = names.clone();
        let selected = move |key: &Bytes| {
            ready(names.contains(&unescape_measurement(measurement_of(key))[..]))
        };
        vec![self.source.list(query, listed.clone()).try_filter(selected).boxed()]
    }
}

/// The one policy that a source stands for, or `None` for all.
fn policy(
    database: &Database,
    show: &Show,
    from: Option<&Measurement>,
    context: &Context,
) -> Result<Option<String>, Error> {
    let named = from.and_then(|from| from.policy.as_deref());
    if show.cardinality.is_some() && !is_estimate(show) {
        let policy = source::policy(database, named.or(context.policy.as_deref()))?;
        return Ok(Some(policy.name.clone()));
    }
    // InfluxDB checks the policy only for these two subjects, and dashboards that work there name
    // missing policies in the other statements.
    if matches!(show.subject, Subject::Series | Subject::FieldKeys) {
        source::policy(database, named)?;
    }
    if show.subject == Subject::FieldKeys {
        let policy = source::policy(database, named.or(context.policy.as_deref()));
        return Ok(policy.ok().map(|policy| policy.name.clone()));
    }
    Ok(None)
}

/// The state of a k-way merge of ascending lists.
struct SortedListMerge {
    lists: Vec<Items<Bytes>>,
    /// The first name of each list that has one, with the list's position.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    budget: Budget,
}

fn merge(lists: Vec<Items<Bytes>>, budget: Budget) -> Items<Bytes> {
    let names = |merge| stream::try_unfold(merge, SortedListMerge::next);
    stream::once(SortedListMerge::start(lists, budget)).map_ok(names).try_flatten().boxed()
}

impl SortedListMerge {
    async fn start(mut lists: Vec<Items<Bytes>>, budget: Budget) -> Result<Self, Error> {
        let firsts: Vec<_> = lists.iter_mut().map(TryStreamExt::try_next).collect();
        let firsts = try_join_all(firsts).await?.into_iter().enumerate();
        let heads = firsts.filter_map(|(at, name)| Some(Reverse((name?, at)))).collect();
        Ok(Self { lists, heads, budget })
    }

    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Error> {
        self.budget.pause().await;
        while let Some(Reverse((name, at))) = self.heads.pop() {
            if let Some(list) = self.lists.get_mut(at)
                && let Some(next) = list.try_next().await?
            {
                self.heads.push(Reverse((next, at)));
            }
            // Remove duplicates by returning only the last of equal names.
            if self.heads.peek().is_none_or(|Reverse((other, _))| *other != name) {
                return Ok(Some((name, self)));
            }
        }
        Ok(None)
    }
}
