//! Answers `SHOW ... CARDINALITY`.
//!
//! Invariant: every count is exact, even where InfluxDB estimates. Without `GROUP BY`, the index
//! returns each name once, so names are counted as they stream past and none is kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_protocol::{
    batch::Values,
    point::key::{SeriesName, measurement_of},
    select::Listed,
};

use super::{ENTRY_BYTES, heading, name_kind_to_list, scope::ShowScope};
use crate::{
    ast::{Cardinality, Expr, Page, Show, Subject},
    error::Error,
    limits::Held,
    result::{Chunk, Chunks, Series},
};

/// A series of the answer: its measurement, if it is named after one, and the tags of `GROUP BY`.
type CardinalityGroup = (Option<Vec<u8>>, Vec<(String, String)>);

#[derive(Default)]
struct CardinalityTally {
    count: usize,
    /// The names that were counted, if a name can come twice.
    counted_names: BTreeSet<Vec<u8>>,
}

/// Whether InfluxDB answers with one estimate for the whole database, instead of a count for each
/// measurement.
pub(super) fn is_estimate(show: &Show) -> bool {
    show.cardinality == Some(Cardinality::Estimated)
        && matches!(show.subject, Subject::Series | Subject::Measurements)
        && show.from.is_empty()
        && show.condition.is_none()
        && show.group_by.is_empty()
        && show.rows == Page::default()
}

pub(super) async fn count(
    scope: &ShowScope,
    show: &Show,
    held: &mut Held,
) -> Result<Chunks, Error> {
    let mut tallies = tally(scope, show, held).await?;
    let column = if is_estimate(show) {
        tallies.entry(CardinalityGroup::default()).or_default();
        "cardinality estimation"
    } else {
        "count"
    };
    // Each series has one row, so any offset skips it.
    tallies.retain(|_, _| show.rows.offset == 0);
    let chunk = move |((name, tags), tally): (CardinalityGroup, CardinalityTally)| {
        let series = Arc::new(Series { tags, ..heading(name.as_deref(), &[column]) });
        let columns = vec![Values::Integer(vec![tally.count as i64]).into()];
        let mut chunk = Chunk { series, columns, ..Chunk::default() };
        chunk.later.keep_exact(name.as_deref().unwrap_or_default(), &[]);
        Ok(chunk)
    };
    Ok(stream::iter(tallies.into_iter().map(chunk)).boxed())
}

/// Counts the names in the index for each series of the answer.
async fn tally(
    scope: &ShowScope,
    show: &Show,
    held: &mut Held,
) -> Result<BTreeMap<CardinalityGroup, CardinalityTally>, Error> {
    let dimensions = dimensions(show)?;
    let counted = name_kind_to_list(&show.subject);
    let named = show.subject != Subject::Measurements && !is_estimate(show);

    // With `GROUP BY`, list whole series keys, because only those show the group. Several series
    // can then yield the same name.
    let repeats = !dimensions.is_empty() && counted != Listed::Series;
    let mut keys = scope.names(if repeats { &Listed::Series } else { &counted });
    let mut tallies = BTreeMap::<CardinalityGroup, CardinalityTally>::new();

    // Series keys only need to be counted, and those of a measurement mostly follow each other.
    if counted == Listed::Series && dimensions.is_empty() {
        let mut next = keys.try_next().await?;
        while let Some(first) = next.take() {
            let mut count = 1;
            while let Some(key) = keys.try_next().await? {
                if named && measurement_of(&key) != measurement_of(&first) {
                    next = Some(key);
                    break;
                }
                count += 1;
            }
            held.reserve(held.bytes() + 2 * ENTRY_BYTES + first.len()).await?;
            tallies
                .entry(group(&SeriesName::parse(&first), named, &dimensions))
                .or_default()
                .count += count;
        }
        return Ok(tallies);
    }

    while let Some(key) = keys.try_next().await? {
        let series = SeriesName::parse(&key);
        let mut bytes = held.bytes();
        counted.names(&key, |name| {
            let weight = weight(scope, &show.subject, name);
            if weight == 0 {
                return;
            }
            let tally = tallies.entry(group(&series, named, &dimensions)).or_insert_with(|| {
                bytes += ENTRY_BYTES * (2 + dimensions.len()) + key.len();
                CardinalityTally::default()
            });
            if !repeats || tally.counted_names.insert(name.to_vec()) {
                tally.count += weight;
                bytes += usize::from(repeats) * (ENTRY_BYTES + name.len());
            }
        });

        held.reserve(bytes).await?;
    }
    Ok(tallies)
}

/// How much a name from the index adds to its count.
fn weight(scope: &ShowScope, subject: &Subject, name: &[u8]) -> usize {
    match subject {
        Subject::Measurements | Subject::Series => 1,
        Subject::FieldKeys => scope.fields(&SeriesName::parse(name).measurement).len(),
        Subject::TagKeys | Subject::TagValues(_) => {
            let tags = SeriesName::parse(name).tags;
            tags.iter().filter(|(key, value)| scope.filter.shows(key, value)).count()
        }
    }
}

fn group(series: &SeriesName, named: bool, dimensions: &BTreeSet<String>) -> CardinalityGroup {
    let tag = |key: &String| {
        let value = series.tag(key.as_bytes()).unwrap_or_default();
        (key.clone(), String::from_utf8_lossy(value).into_owned())
    };
    (named.then(|| series.measurement.clone()), dimensions.iter().map(tag).collect())
}

fn dimensions(show: &Show) -> Result<BTreeSet<String>, Error> {
    let key = |expr: &Expr| match expr {
        Expr::Name { name, .. } => Ok(name.clone()),
        other => Err(Error::statement(format!(
            "GROUP BY {other} is not supported in {}; name the tags",
            show.words()
        ))),
    };
    show.group_by.iter().map(key).collect()
}
