//! Shortens the time range of a read under a `LIMIT`, by finding a time (the *bound*) up to which
//! it has enough rows.
//!
//! Nodes apply a limit to each series, so a read of many series would fetch the limit from every
//! one. A *probe* first reads a few times of one field from each series, and takes the time of the
//! last wanted row among those.
//!
//! Invariant: the bound only splits a read. A read that finds too few rows before the bound
//! continues after it, so a wrong bound costs time but never loses a row.

use bytes::Bytes;
use futures_util::TryStreamExt;
use quorate_client::{Query, read::Reduced};

use crate::{column::growth, error::Error, limits::Budget, source::Items};

/// A limit below this is not worth the extra request of a probe.
const MIN_WANTED: usize = 64;
/// The rows of each series that the first probe reads.
const FIRST_ROWS: usize = 16;
/// A probe is worth its cost if it reads at most the limit divided by this from each series.
const MIN_SAVING: usize = 4;
/// A query's memory must be this many times the size of the timestamps that a probe collects.
const MEMORY_SHARE: usize = 128;

/// The result of a probe.
#[derive(Default)]
struct ProbedTimes {
    /// The first times in the order of the read. The times of a descending read are bitwise
    /// inverted, so that a lesser value always comes first.
    times: Vec<i64>,
    /// How many series may have more rows.
    full_series: usize,
}

/// Returns a time at which `query` can be split, so that the range that is read first has `wanted`
/// rows.
pub(super) async fn find(
    query: &Query,
    field: &Bytes,
    wanted: usize,
    read: &(dyn Fn(Query) -> Items<(Bytes, Reduced)> + Sync),
    budget: &Budget,
) -> Result<Option<i64>, Error> {
    if wanted < MIN_WANTED || wanted > budget.most_bytes() / MEMORY_SHARE / size_of::<i64>() {
        return Ok(None);
    }

    let mut rows = FIRST_ROWS;
    while rows <= wanted / MIN_SAVING {
        let fields = vec![field.clone()];
        let items = read(Query { fields, limit_per_series: Some(rows), ..query.clone() });
        let mut probed = probe(items, rows, wanted, query.newest_first, budget).await?;

        if probed.times.len() >= wanted {
            let (_, &mut last, _) = probed.times.select_nth_unstable(wanted - 1);
            return Ok(Some(if query.newest_first { !last } else { last.saturating_add(1) }));
        }
        if probed.full_series == 0 {
            break;
        }

        // Read twice the even share from each series. That keeps the bound tight even if some
        // series ended long ago.
        rows = 2 * wanted.div_ceil(probed.full_series).max(rows);
    }
    Ok(None)
}

/// Collects at least the first `wanted` times of a read that has up to `rows` rows of each series.
async fn probe(
    mut items: Items<(Bytes, Reduced)>,
    rows: usize,
    wanted: usize,
    newest_first: bool,
    budget: &Budget,
) -> Result<ProbedTimes, Error> {
    let mut probed = ProbedTimes::default();
    let mut held = budget.hold();
    let mut series = Bytes::new();
    let mut series_rows = 0;

    while let Some((_, item)) = items.try_next().await? {
        let Reduced::Rows(key, piece) = item else { continue };
        if key != series {
            series = key;
            series_rows = 0;
        }
        series_rows += piece.len();
        probed.full_series += usize::from(series_rows == rows);

        held.reserve(held.bytes().max(2 * growth(&probed.times, piece.len()))).await?;
        let times = piece.times.iter().map(|time| if newest_first { !*time } else { *time });
        probed.times.extend(times);
        if probed.times.len() >= 2 * wanted {
            probed.times.select_nth_unstable(wanted - 1);
            probed.times.truncate(wanted);
        }
        budget.pause().await;
    }
    Ok(probed)
}
