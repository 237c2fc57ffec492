//! Runs the `SHOW` statements that list or count what a database contains.
//!
//! Invariants: no value of a field is read. Measurements and fields come from the cluster map, and everything about
//! tags from the index of series. Series are streamed. Other lists are sorted by their unescaped names, so they are
//! held in memory, within the budget of the query.

pub(crate) mod catalog;
mod count;
mod filter;
mod scope;

use std::{
    collections::{BTreeMap, BTreeSet},
    future::ready,
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use quorate_protocol::{
    batch::Values,
    map::ClusterMap,
    point::key::{measurement_of, tags_of, unescape_measurement, unescape_tag},
    select::Listed,
};

use self::scope::Scope;
use crate::{
    ast::{Keys, Matcher, Page, Show, Subject},
    engine::Context,
    error::Error,
    limits::{Budget, Held},
    result::{CHUNK_ROWS, Chunk, Chunks, Series},
    source::Source,
};

/// Roughly what an entry of a sorted list takes beside its text.
const ENTRY_BYTES: usize = 128;

/// A row of a list. A list with one column uses only the first text.
type Row = [Bytes; 2];

/// The rows of each measurement.
type Lists = BTreeMap<Bytes, BTreeSet<Row>>;

pub(crate) fn run(
    source: Arc<dyn Source>,
    show: impl Into<Arc<Show>>,
    context: Context,
    budget: Budget,
) -> Chunks {
    let (show, source) = (show.into(), budget.reading(source));
    let chunks = confirmed(source, show, context, budget.clone()).try_flatten_stream();
    let counted = move |chunk: Chunk| {
        ready(budget.count(usize::from(!chunk.continues), chunk.len()).map(|()| chunk))
    };
    chunks.and_then(counted).boxed()
}

/// Starts with the map at hand while that is being confirmed, and starts again if it was out of date.
async fn confirmed(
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
    if current.databases == map.databases {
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
    let scope = Scope::new(source, map, show, context, budget).await?;
    let chunks = match &show.subject {
        _ if show.cardinality.is_some() => count::count(&scope, show, &mut held).await?,
        Subject::Measurements => measurements(&scope, show.rows, &mut held).await?,
        Subject::Series => series_keys(&scope, show.rows),
        Subject::FieldKeys => {
            let fields = |name: Bytes| (name.clone(), scope.fields(&name));
            let lists = scope.measurements().into_iter().map(fields).collect();
            by_measurement(lists, &["fieldKey", "fieldType"], show)
        }
        Subject::TagKeys | Subject::TagValues(_) => {
            let keys = show.subject == Subject::TagKeys;
            let most = show.rows.limit.map_or(usize::MAX, |it| it.saturating_add(show.rows.offset));
            let lists = tags(&scope, listed(&show.subject), most, &mut held).await?;
            by_measurement(lists, if keys { &["tagKey"] } else { &["key", "value"] }, show)
        }
    };
    // The memory stays on the account until the answer has been sent.
    Ok(chunks.inspect(move |_| _ = held.bytes()).boxed())
}

/// What to ask the index for.
fn listed(subject: &Subject) -> Listed {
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

async fn measurements(scope: &Scope, page: Page, held: &mut Held) -> Result<Chunks, Error> {
    let mut names = Vec::from_iter(scope.measurements());
    if let Some(test) = &scope.filter.whole {
        let lists = tags(scope, Listed::TagValues(test.tag_keys()), usize::MAX, held).await?;
        for name in std::mem::take(&mut names) {
            if test.holds_for_measurement(&name, lists.get(&name)) {
                names.push(name);
            }
            scope.budget.pause().await;
        }
    }
    let rows = page.of(names).map(|name| [name, Bytes::new()]).collect();
    Ok(stream::iter(table(heading(Some(b"measurements"), &["name"]), rows).map(Ok)).boxed())
}

fn series_keys(scope: &Scope, page: Page) -> Chunks {
    let series = Arc::new(heading(None, &["key"]));
    let mut skip = page.offset;
    let skipped = move |_: &Bytes| {
        let skips = skip > 0;
        skip = skip.saturating_sub(1);
        ready(Ok(skips))
    };
    let keys = scope.names(&Listed::Series).try_skip_while(skipped);
    let batches = keys.take(page.limit.unwrap_or(usize::MAX)).try_chunks(CHUNK_ROWS).enumerate();
    let chunk =
        move |(at, keys): (usize, Result<Vec<Bytes>, stream::TryChunksError<Bytes, Error>>)| {
            let columns = vec![Values::String(keys.map_err(|failed| failed.1)?).into()];
            Ok(Chunk { series: Arc::clone(&series), continues: at > 0, times: None, columns })
        };
    batches.map(chunk).boxed()
}

/// Collects the first tag keys or tags of each measurement, at most `most` of them.
async fn tags(scope: &Scope, listed: Listed, most: usize, held: &mut Held) -> Result<Lists, Error> {
    let size = |[key, value]: &Row| ENTRY_BYTES + key.len() + value.len();
    let (mut lists, mut names) = (Vec::<(Bytes, Vec<Row>)>::new(), scope.names(&listed));
    while let Some(name) = names.try_next().await? {
        let Some((key, value)) = tags_of(&name).last() else { continue };
        let row = [key, value].map(|part| plain(&name, part));
        if !scope.filter.shows(&row[0], &row[1]) {
            continue;
        }
        // The names of a measurement follow each other.
        let measurement = measurement_of(&name);
        if lists.last().is_none_or(|(last, _)| last != measurement) {
            lists.push((name.slice_ref(measurement), Vec::new()));
        }
        let Some((_, rows)) = lists.last_mut() else { continue };
        let mut bytes = held.bytes() + size(&row);
        rows.push(row);
        // Escapes change the order, so a later name may still be among the first.
        if rows.len() / 2 > most {
            rows.sort();
            bytes -= rows.drain(most..).map(|row| size(&row)).sum::<usize>();
        }
        held.set(bytes)?;
    }
    let sorted = |(measurement, mut rows): (Bytes, Vec<Row>)| {
        rows.sort();
        rows.truncate(most);
        (unescape_measurement(&measurement).into(), BTreeSet::from_iter(rows))
    };
    Ok(lists.into_iter().map(sorted).collect())
}

/// A tag key or value of a name without its escapes. It shares the memory of the name if it has none.
fn plain(name: &Bytes, part: &[u8]) -> Bytes {
    if part.contains(&b'\\') { unescape_tag(part).into() } else { name.slice_ref(part) }
}

/// One series for each measurement that has rows.
fn by_measurement(lists: Lists, columns: &'static [&'static str], show: &Show) -> Chunks {
    let page = show.rows;
    let series = move |(name, rows): (Bytes, BTreeSet<Row>)| {
        table(heading(Some(&name), columns), page.of(rows).collect())
    };
    stream::iter(show.series.of(lists).flat_map(series).map(Ok)).boxed()
}

fn heading(name: Option<&[u8]>, columns: &[&str]) -> Series {
    Series {
        name: name.map(|name| String::from_utf8_lossy(name).into_owned()),
        columns: columns.iter().map(|column| (*column).to_owned()).collect(),
        ..Series::default()
    }
}

/// The chunks of one series. Without rows, there are none.
fn table(series: Series, rows: Vec<Row>) -> std::vec::IntoIter<Chunk> {
    let series = Arc::new(series);
    let chunk = |(at, rows): (usize, &[Row])| {
        let keys = rows.iter().map(|[key, _]| key.clone()).collect();
        let values = rows.iter().map(|[_, value]| value.clone()).collect();
        let columns = [keys, values].into_iter().take(series.columns.len());
        let columns = columns.map(|texts| Values::String(texts).into()).collect();
        Chunk { series: Arc::clone(&series), continues: at > 0, times: None, columns }
    };
    Vec::from_iter(rows.chunks(CHUNK_ROWS).enumerate().map(chunk)).into_iter()
}

#[cfg(test)]
mod tests;
