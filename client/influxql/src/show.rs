//! Runs the `SHOW` statements that list or count what a database contains.
//!
//! Invariants: no value of a field is read. Measurements and fields come from the cluster map, and
//! everything about tags from the index of series. Series are streamed. Other lists are sorted by
//! their unescaped names, so they are held in memory, within the budget of the query.

pub(crate) mod by_policy;
pub(crate) mod catalog;
mod count;
mod filter;
mod scope;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    mem::take,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use quorate_protocol::{
    batch::Values,
    map::ClusterMap,
    point::key::{measurement_of, tags_of, unescape_measurement, unescaped_tag},
    select::{Condition, Listed},
};

use self::{filter::ShowPredicate, scope::ShowScope};
use crate::{
    ast::{Keys, Matcher, Page, Show, Subject},
    column::{Column, capacity_bytes, growth},
    engine::Context,
    error::Error,
    limits::{Budget, Held},
    result::{Chunk, Chunks, Series},
    source::Source,
};

/// The approximate memory overhead of an entry in an ordered map, in bytes.
const ENTRY_BYTES: usize = 128;

/// A chunk of series keys ends when it reaches the query's memory divided by this.
const CHUNK_MEMORY_DIVISOR: usize = 128;

/// The most rows in a chunk of a list.
const LIST_ROWS: usize = 2_048;

/// If the condition of `SHOW MEASUREMENTS` has at most this many comparisons, the nodes are asked
/// about each one separately.
const MAX_SEPARATE_COMPARISONS: usize = 4;

/// A row of a list. A list with one column uses only the first text.
type ShowRow = [Bytes; 2];

/// The ordered rows of each measurement.
type RowsByMeasurement = BTreeMap<Bytes, Vec<ShowRow>>;

pub(crate) fn run(
    source: Arc<dyn Source>,
    show: impl Into<Arc<Show>>,
    context: Context,
    budget: Budget,
) -> Chunks {
    let show = show.into();
    let source = budget.reading(source);
    let chunks = run_with_confirmed_map(source, show, context, budget.clone()).try_flatten_stream();
    enforce_limits(chunks.boxed(), budget)
}

/// Counts the series and rows of an answer against the limits of its query.
fn enforce_limits(chunks: Chunks, budget: Budget) -> Chunks {
    let counted = move |chunk: Chunk| {
        ready(budget.count(usize::from(!chunk.continues), chunk.len()).map(|()| chunk))
    };
    chunks.and_then(counted).boxed()
}

/// Starts the statement with the cached map while that is being confirmed, and starts again if the
/// map was out of date.
async fn run_with_confirmed_map(
    source: Arc<dyn Source>,
    show: Arc<Show>,
    context: Context,
    budget: Budget,
) -> Result<Chunks, Error> {
    let map = source.map();
    let attempt = start(Arc::clone(&source), Arc::clone(&map), &show, &context, budget.clone());
    let attempt = async { Ok(attempt.await) };
    let (attempt, ()) = tokio::try_join!(biased; attempt, source.confirm(context.level))?;
    let current = source.map();
    if current.has_same_databases(&map) {
        return attempt;
    }
    drop(attempt);
    start(source, current, &show, &context, budget).await
}

async fn start(
    source: Arc<dyn Source>,
    map: Arc<ClusterMap>,
    show: &Show,
    context: &Context,
    budget: Budget,
) -> Result<Chunks, Error> {
    let mut held = budget.hold();
    let scope = Arc::new(ShowScope::new(source, map, show, context, budget).await?);

    let chunks = match &show.subject {
        _ if show.cardinality.is_some() => count::count(&scope, show, &mut held).await?,
        Subject::Measurements => measurements(&scope, show.rows, &mut held).await?,
        Subject::Series => series_keys(&scope, show.rows),
        Subject::FieldKeys => {
            let scope = Arc::clone(&scope);
            let names = show.series.of(scope.measurements());
            let fields = move |name: Bytes| (name.clone(), Vec::from_iter(scope.fields(&name)));
            by_measurement(names.map(fields), &["fieldKey", "fieldType"], show.rows)
        }
        Subject::TagKeys | Subject::TagValues(_) => {
            let keys = show.subject == Subject::TagKeys;
            let most =
                show.rows.limit.map_or(usize::MAX, |limit| limit.saturating_add(show.rows.offset));
            let lists = tags(&scope, name_kind_to_list(&show.subject), most, &mut held).await?;
            let columns: &[&str] = if keys { &["tagKey"] } else { &["key", "value"] };
            by_measurement(show.series.of(lists), columns, show.rows)
        }
    };

    // The memory stays charged to the budget until the answer has been sent.
    let mut last = scope.budget.hold();
    let counted = move |chunk: Result<Chunk, Error>| {
        let _kept = (&held, &scope);
        last.force(chunk.iter().flat_map(|chunk| &chunk.columns).map(Column::slot_bytes).sum());
        chunk
    };
    Ok(chunks.map(counted).boxed())
}

/// Returns the kind of names that the index must list for a subject.
fn name_kind_to_list(subject: &Subject) -> Listed {
    let name = |key: &Matcher| match key {
        Matcher::Name(name) => Some(Bytes::from(name.clone())),
        Matcher::Regex(_) => None,
    };
    match subject {
        Subject::Measurements | Subject::FieldKeys => Listed::Measurements,
        Subject::TagKeys => Listed::TagKeys,
        Subject::TagValues(Keys::Among(keys)) => {
            Listed::TagValues(keys.iter().map(name).collect::<Option<_>>().unwrap_or_default())
        }
        Subject::TagValues(Keys::Except(_)) => Listed::TagValues(Vec::new()),
        Subject::Series => Listed::Series,
    }
}

async fn measurements(scope: &ShowScope, page: Page, held: &mut Held) -> Result<Chunks, Error> {
    let names = measurement_names(scope, held).await?;
    let rows = page.of(names).map(|name| [name, Bytes::new()]);
    Ok(stream::iter(table(heading(Some(b"measurements"), &["name"]), rows).map(Ok)).boxed())
}

/// The measurements of a scope that meet the condition of `SHOW MEASUREMENTS`, in order.
async fn measurement_names(scope: &ShowScope, held: &mut Held) -> Result<Vec<Bytes>, Error> {
    let mut names = Vec::from_iter(scope.measurements());
    if let Some(test) = &scope.filter.whole {
        // Listing the measurements that have a matching series costs far less than listing all
        // values of the tag.
        let tests = Some(test.conjuncts()).filter(|tests| tests.len() <= MAX_SEPARATE_COMPARISONS);
        let conditions: Option<Vec<_>> =
            tests.and_then(|tests| tests.iter().map(ShowPredicate::on_series).collect());
        if let Some(conditions) = conditions {
            for condition in &conditions {
                names = with_series(scope, names, condition).await?;
            }
            return Ok(names);
        }

        // Otherwise list all values of the compared tags, and test each measurement here.
        let mut lists = tags(scope, Listed::TagValues(test.tag_keys()), usize::MAX, held).await?;
        for name in take(&mut names) {
            let rows = lists.remove(&name);
            let bytes = rows.as_ref().map_or(0, capacity_bytes);
            let _copy = scope.budget.reserve(2 * bytes).await?;
            if test.holds_for_measurement(&name, rows.map(BTreeSet::from_iter).as_ref()) {
                names.push(name);
            }
            scope.budget.pause().await;
        }
    }
    Ok(names)
}

/// Keeps the measurements in `names` that have a series which meets a condition. The names must
/// ascend.
async fn with_series(
    scope: &ShowScope,
    mut names: Vec<Bytes>,
    condition: &Condition,
) -> Result<Vec<Bytes>, Error> {
    let mut has_series = vec![false; names.len()];
    let mut listed = scope.names_where(&Listed::Measurements, Some(condition));
    while let Some(key) = listed.try_next().await? {
        let name = unescape_measurement(measurement_of(&key));
        if let Ok(position) = names.binary_search_by(|known| known[..].cmp(&name)) {
            has_series[position] = true;
        }
    }

    let mut has_series = has_series.into_iter();
    names.retain(|_| has_series.next() == Some(true));
    Ok(names)
}

fn series_keys(scope: &ShowScope, page: Page) -> Chunks {
    let series = Arc::new(heading(None, &["key"]));

    let mut skip = page.offset;
    let skipped = move |_: &Bytes| {
        let skips = skip > 0;
        skip = skip.saturating_sub(1);
        ready(Ok(skips))
    };

    let keys = scope.names(&Listed::Series).try_skip_while(skipped);
    let keys = keys.take(page.limit.unwrap_or(usize::MAX)).fuse();

    let most = scope.budget.most_bytes() / CHUNK_MEMORY_DIVISOR;
    let batches =
        stream::try_unfold((keys, scope.budget.hold()), move |(mut keys, mut held)| async move {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < LIST_ROWS
                && bytes <= most
                && let Some(key) = keys.try_next().await?
            {
                bytes += key.len() + 2 * size_of::<Bytes>();
                held.reserve(bytes).await?;
                batch.push(Bytes::copy_from_slice(&key));
            }
            Ok((!batch.is_empty()).then_some((batch, (keys, held))))
        });

    let chunk = move |(at, keys): (usize, Result<Vec<Bytes>, Error>)| {
        let columns = vec![Values::String(keys?).into()];
        Ok(Chunk {
            series: Arc::clone(&series),
            continues: at > 0,
            times: None,
            columns,
            ..Chunk::default()
        })
    };
    batches.enumerate().map(chunk).boxed()
}

/// Collects the first tag keys or tags of each measurement, at most `most` of them.
async fn tags(
    scope: &ShowScope,
    listed: Listed,
    most: usize,
    held: &mut Held,
) -> Result<RowsByMeasurement, Error> {
    let mut lists = RowsByMeasurement::new();
    let mut names = scope.names(&listed);
    let mut measurement = Vec::new();
    let mut rows = Vec::<ShowRow>::new();

    loop {
        let name = names.try_next().await?;
        // The names of a measurement follow each other.
        if name.as_ref().is_none_or(|name| measurement_of(name) != measurement) {
            if !rows.is_empty() {
                held.reserve(held.bytes() + ENTRY_BYTES + measurement.len()).await?;
                let rows = first_rows(take(&mut rows), most, held).await?;
                lists.insert(unescape_measurement(&measurement).into(), rows);
            }
            measurement = name.as_deref().map(measurement_of).unwrap_or_default().to_vec();
        }

        let Some(name) = name else { return Ok(lists) };
        let Some((key, value)) = tags_of(&name).last() else { continue };
        let key = unescaped_tag(key);
        let value = unescaped_tag(value);
        if !scope.filter.shows(&key, &value) {
            continue;
        }

        // Copy the strings, because they would keep the read's response buffers alive.
        let known = rows.last().map(|[known, _]| known).filter(|known| known[..] == key[..]);
        let row = [
            known.map_or_else(|| Bytes::copy_from_slice(&key), Bytes::clone),
            Bytes::copy_from_slice(&value),
        ];

        let others = held.bytes() - capacity_bytes(&rows);
        let texts = text_bytes(&row);
        held.reserve(held.bytes() + texts + growth(&rows, 1)).await?;
        rows.push(row);
        held.reserve(others + texts + capacity_bytes(&rows)).await?;

        // Sort and truncate instead of stopping. The index sorts by escaped names, so a later name
        // may still be among the first.
        if rows.len() / 2 > most {
            rows = first_rows(rows, most, held).await?;
        }
    }
}

fn text_bytes(row: &ShowRow) -> usize {
    let [key, value] = row;
    key.len() + value.len().next_multiple_of(16)
}

/// Sorts rows, and frees all but the first `most`.
async fn first_rows(
    mut rows: Vec<ShowRow>,
    most: usize,
    held: &mut Held,
) -> Result<Vec<ShowRow>, Error> {
    let bytes = capacity_bytes(&rows);
    let sorted = held.compute(bytes, move |_| {
        rows.sort_unstable();
        let freed: usize = rows.drain(most.min(rows.len())..).map(|row| text_bytes(&row)).sum();
        (rows, freed)
    });
    let (rows, freed) = sorted.await?;
    held.set(held.bytes() - freed)?;
    Ok(rows)
}

/// One series for each measurement that has rows.
fn by_measurement(
    lists: impl Iterator<Item = (Bytes, Vec<ShowRow>)> + Send + 'static,
    columns: &'static [&'static str],
    page: Page,
) -> Chunks {
    let series = move |(name, rows): (Bytes, Vec<ShowRow>)| {
        let chunks = table(heading(Some(&name), columns), page.of(rows));
        chunks.map(move |mut chunk| {
            chunk.later.keep_exact(&name, &[]);
            chunk
        })
    };
    stream::iter(lists.flat_map(series).map(Ok)).boxed()
}

fn heading(name: Option<&[u8]>, columns: &[&str]) -> Series {
    Series {
        name: name.map(|name| String::from_utf8_lossy(name).into_owned()),
        columns: columns.iter().map(|column| (*column).to_owned()).collect(),
        ..Series::default()
    }
}

/// The chunks of one series. Without rows, there are none.
fn table(series: Series, mut rows: impl Iterator<Item = ShowRow>) -> impl Iterator<Item = Chunk> {
    let series = Arc::new(series);
    (0..).map_while(move |at: usize| {
        let rows = rows.by_ref().take(LIST_ROWS);
        let (keys, values): (Vec<_>, Vec<_>) = rows.map(|[key, value]| (key, value)).unzip();
        let has_rows = !keys.is_empty();
        let columns = [keys, values].into_iter().take(series.columns.len());
        let columns = columns.map(|texts| Values::String(texts).into()).collect();
        has_rows.then(|| Chunk {
            series: Arc::clone(&series),
            continues: at > 0,
            columns,
            ..Chunk::default()
        })
    })
}

#[cfg(test)]
mod tests;
