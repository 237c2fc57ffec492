//! A [`Source`] over points in memory, to run statements without a cluster.
//!
//! Invariant: it answers through the same [`Evaluator`] and [`Reducer`] as a node. With pushdown
//! switched off, it leaves as much work to the engine as a source is allowed to, and every
//! statement must still give the same answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use quorate_client::{
    Batch, Level, Query,
    read::{Reduced, SeriesWindows},
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    aggregate::{FieldWindows, Partial},
    batch::Column,
    id::{DatabaseId, FieldId, GroupId, PolicyId, Version},
    map::{ClusterMap, Database, Field, Group, Measurement, Policy},
    point::{Point, key::SeriesName},
    rows::Rows,
    schema::FieldType,
    select::{Content, EncodedAnswer, Evaluator, Grid, Grouping, Listed, Output, Reducer},
};

use crate::{
    error::Error,
    source::{self, Items, Pushdown, Source, rows_item, windows_item},
};

/// The rows in a piece without pushdown. The number is small, so that operators cross many piece
/// boundaries.
const PIECE_ROWS: usize = 3;

/// The length of a shard group, in nanoseconds.
const DAY_NANOS: u64 = 86_400_000_000_000;

/// One database in memory. Clones share their points.
#[derive(Clone, Debug)]
pub struct Memory {
    store: Arc<Mutex<InMemoryPoints>>,
    pushes_down: bool,
}

#[derive(Debug)]
struct InMemoryPoints {
    map: ClusterMap,
    /// For each policy and series key, one [`Rows`] for each point, in the order of writing.
    series: BTreeMap<(PolicyId, Bytes), Vec<Rows>>,
    /// Counts the points written. It also supplies versions and the ids of shard groups.
    points: u64,
}

impl Memory {
    /// An empty database with these policies, of which the first is the default.
    #[must_use]
    pub fn new(database: &str, policies: &[&str]) -> Self {
        let policy = |(name, id): (&&str, u32)| {
            Arc::new(Policy {
                id: PolicyId(id),
                name: (*name).to_owned(),
                duration: 0,
                group_duration: DAY_NANOS,
                replication: 1,
                groups: Vec::new(),
                deleted: Vec::new(),
            })
        };
        let database = Database {
            id: DatabaseId(1),
            name: database.to_owned(),
            default_policy: PolicyId(1),
            policies: policies.iter().zip(1..).map(policy).collect(),
            measurements: Vec::new(),
        };
        let map = ClusterMap { databases: vec![Arc::new(database)], ..ClusterMap::default() };
        let store = InMemoryPoints { map, series: BTreeMap::new(), points: 0 };
        Self { store: Arc::new(Mutex::new(store)), pushes_down: true }
    }

    /// A source for the same points that neither picks nor limits rows, cuts them into small
    /// pieces, and computes windows value by value.
    #[must_use]
    pub fn without_pushdown(&self) -> Self {
        Self { pushes_down: false, ..self.clone() }
    }

    /// The answer of each series that has one.
    fn evaluate(&self, query: &Query, output: Output) -> Result<Vec<(Bytes, Content)>, Error> {
        let store = self.store.locked();
        let policy = store.policy(&query.database, query.policy.as_deref())?;
        let stored = store.series.iter().filter(|((id, _), _)| *id == policy);
        evaluate(
            query,
            output,
            stored.map(|((_, key), point_rows)| (key, || Rows::merge(point_rows.clone()))),
        )
    }

    fn selected_rows(&self, query: &Query, output: Output) -> Result<Vec<(Bytes, Rows)>, Error> {
        Ok(self
            .evaluate(query, output)?
            .into_iter()
            .filter_map(|(key, content)| rows_of(key, content))
            .collect())
    }

    fn pieces(&self, query: &Query) -> Result<Vec<(Bytes, Rows)>, Error> {
        if self.pushes_down {
            return self.selected_rows(query, query.output());
        }
        let cut = |(key, rows): (Bytes, Rows)| {
            let piece =
                |start| (key.clone(), rows.range(start..rows.len().min(start + PIECE_ROWS)));
            let mut pieces: Vec<_> = (0..rows.len()).step_by(PIECE_ROWS).map(piece).collect();
            if query.newest_first {
                pieces.reverse();
            }
            pieces
        };
        Ok(self.selected_rows(query, ALL_ROWS)?.into_iter().flat_map(cut).collect())
    }

    fn partials(&self, query: &Query, grid: Grid) -> Result<Vec<SeriesWindows>, Error> {
        if self.pushes_down {
            let answers = self.evaluate(query, Output::Windows(grid))?;
            return Ok(answers
                .into_iter()
                .filter_map(|(key, content)| windows_of(key, content))
                .collect());
        }
        let windows = |(key, rows): (Bytes, Rows)| {
            let fields = rows.columns.iter().map(|column| fold(&key, &rows.times, column, &grid));
            SeriesWindows { fields: fields.collect(), key }
        };
        Ok(self.selected_rows(query, ALL_ROWS)?.into_iter().map(windows).collect())
    }

    /// Computes a query's aggregates by group and window, as tables that each cover some series.
    /// Each table comes with the series key after which it begins. Returns `None` if the reducer
    /// cannot handle the query.
    fn tables(&self, query: &Query, grouping: Grouping) -> Option<Vec<(Bytes, Reduced)>> {
        let store = self.store.locked();
        let policy = store.policy(&query.database, query.policy.as_deref()).ok()?;
        let evaluator = Evaluator::new(query.selection(query.output()).grouped(grouping)).ok()?;
        let mut reducer = Reducer::new(&evaluator)?;
        let mut entries = Vec::new();
        for ((_, key), point_rows) in store.series.iter().filter(|((id, _), _)| *id == policy) {
            reducer.begin(key.clone());
            reducer.push(Rows::merge(point_rows.clone()));
            entries.push(Vec::new());
            reducer.end(entries.last_mut()?);
        }
        entries.push(Vec::new());
        reducer.finish(entries.last_mut()?);

        // Decode the entries as a client would. Each table counts the series of all tables so far.
        let mut after = Bytes::new();
        let mut series = 0;
        let decode = |entry: Vec<u8>| {
            let answer = EncodedAnswer::parse(&entry.into()).ok()?;
            let mut table = answer.table().ok()??;
            series += table.series;
            table.series = series;
            Some((std::mem::replace(&mut after, answer.key), Reduced::Groups(table)))
        };
        entries.into_iter().filter(|entry| !entry.is_empty()).map(decode).collect()
    }

    fn names(&self, query: &Query, listed: &Listed) -> Result<Vec<Bytes>, Error> {
        let mut names = BTreeSet::new();
        for (key, _) in self.selected_rows(query, ALL_ROWS)? {
            listed.names(&key, |name| names.extend([Bytes::copy_from_slice(name)]));
        }
        Ok(names.into_iter().take(query.limit.unwrap_or(usize::MAX)).collect())
    }
}

const ALL_ROWS: Output = Output::Rows { newest_first: false, limit: 0 };

/// Evaluates a query over these series, and returns the non-empty answers. Only the series that the
/// query selects are asked for their rows.
pub(crate) fn evaluate<'a>(
    query: &Query,
    output: Output,
    all: impl Iterator<Item = (&'a Bytes, impl FnOnce() -> Rows)>,
) -> Result<Vec<(Bytes, Content)>, Error> {
    let evaluator = Evaluator::new(query.selection(output))
        .map_err(|cause| Error::statement(cause.to_string()))?
        .cut_after(usize::MAX);
    let answers = all.filter_map(|(key, rows)| {
        let mut series = evaluator.begin(key.clone())?;
        series.push(rows());
        series.finish().map(|answer| (answer.key, answer.content))
    });
    Ok(answers.collect())
}

/// The answer of a series as an item of [`Source::read`].
pub(crate) fn item_of((key, content): (Bytes, Content)) -> (Bytes, Reduced) {
    match content {
        Content::Rows(rows) => rows_item((key, rows)),
        Content::Windows(fields) => windows_item(SeriesWindows { key, fields }),
    }
}

fn rows_of(key: Bytes, content: Content) -> Option<(Bytes, Rows)> {
    if let Content::Rows(rows) = content { Some((key, rows)) } else { None }
}

fn windows_of(key: Bytes, content: Content) -> Option<SeriesWindows> {
    if let Content::Windows(fields) = content { Some(SeriesWindows { key, fields }) } else { None }
}

/// Aggregates one field into windows, by merging a partial aggregate for each value.
fn fold(key: &Bytes, times: &[i64], column: &Column, grid: &Grid) -> FieldWindows {
    let mut windows = BTreeMap::<i64, Partial>::new();
    for (row, time) in times.iter().enumerate() {
        let Some(value) = column.get(row) else { continue };
        let one = Partial::one(*time, value.to_value());
        windows.entry(grid.bounds(*time).0).and_modify(|known| known.merge(&one)).or_insert(one);
    }
    let key = key.clone();
    let name = column.name.clone();
    let windows = windows.into_iter().collect();
    FieldWindows { key, field: column.field, name, kind: column.kind(), windows }
}

impl InMemoryPoints {
    fn policy(&self, database: &str, policy: Option<&str>) -> Result<PolicyId, Error> {
        Ok(source::policy(source::database(&self.map, Some(database))?, policy)?.id)
    }

    fn insert(&mut self, policy: PolicyId, point: &Point) -> Result<(), Error> {
        let measurement = Bytes::from(SeriesName::parse(point.key()).measurement);
        let mut columns = Vec::new();
        for (name, value) in point.fields() {
            let field = self.field(&measurement, name, value.field_type());
            let mut column = Column::new(field.id, field.name, field.kind);
            if !column.values.push(value.clone()) {
                return Err(Error::statement(format!("the field {name:?} has another type")));
            }
            column.present.push(true);
            columns.push(column);
        }
        columns.sort_by_key(|column| column.field);
        self.points += 1;
        self.ensure_shard_group(policy, point.time());
        let point_row =
            Rows { times: vec![point.time()], versions: vec![Version(self.points)], columns };
        self.series.entry((policy, point.key().clone())).or_default().push(point_row);
        Ok(())
    }

    /// Adds a shard group for a time, unless there is one. Planning looks at the groups to see
    /// where data may be.
    fn ensure_shard_group(&mut self, policy: PolicyId, time: i64) {
        if let Some(policy) =
            self.map.policy_mut(policy).filter(|policy| policy.group_at(time).is_none())
        {
            let (start, end) = policy.new_group_at(time);
            let group = Group {
                id: GroupId(self.points),
                start,
                end,
                shards: Vec::new(),
                truncation: None,
            };
            policy.groups.push(Arc::new(group));
            policy.groups.sort_by_key(|group| group.start);
        }
    }

    /// Finds a field in the map, or adds it with this type.
    fn field(&mut self, measurement: &Bytes, name: &Bytes, kind: FieldType) -> Field {
        let measurements = &mut Arc::make_mut(&mut self.map.databases[0]).measurements;
        let index = measurements.binary_search_by(|known| known.name.cmp(measurement));
        let index = index.unwrap_or_else(|index| {
            let new = Measurement { name: measurement.clone(), fields: Vec::new() };
            measurements.insert(index, Arc::new(new));
            index
        });
        let fields = &mut Arc::make_mut(&mut measurements[index]).fields;
        let index = fields.binary_search_by(|known| known.name.cmp(name)).unwrap_or_else(|index| {
            fields.insert(
                index,
                Field { id: FieldId(self.map.next.field), name: name.clone(), kind },
            );
            self.map.next.field += 1;
            index
        });
        fields[index].clone()
    }
}

fn items<T: Send + 'static>(answer: Result<Vec<T>, Error>) -> Items<T> {
    match answer {
        Ok(items) => stream::iter(items.into_iter().map(Ok)).boxed(),
        Err(error) => stream::iter([Err(error)]).boxed(),
    }
}

impl Source for Memory {
    fn map(&self) -> Arc<ClusterMap> {
        Arc::new(self.store.locked().map.clone())
    }

    fn confirm(&self, _: Level) -> BoxFuture<'_, Result<(), Error>> {
        std::future::ready(Ok(())).boxed()
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        if self.pushes_down
            && let Pushdown::Groups(grouping) = &pushdown
            && let Some(tables) = self.tables(&query, grouping.clone())
        {
            return items(Ok(tables));
        }

        match pushdown.grid_by_series(&query) {
            Some(grid) => items(self.partials(&query, grid)).map_ok(windows_item).boxed(),
            None => items(self.pieces(&query)).map_ok(rows_item).boxed(),
        }
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        items(self.names(&query, &listed))
    }

    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        _: Level,
        batch: &'a Batch,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let mut store = self.store.locked();
            let policy = store.policy(database, Some(policy))?;
            batch.points().try_for_each(|point| store.insert(policy, &point))
        })
    }
}
