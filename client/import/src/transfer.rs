//! The main loop of an import: it counts the values of InfluxDB, copies them, and compares the
//! counts of both sides. The unit of work is a *portion*, which is the values of one *table* (a
//! planned measurement) in a range of time. The small portions of a *bundle* share their requests.
//! A *first-start* import fills a new cluster unattended.
//!
//! Invariants: a portion is skipped only if it was copied completely into the same policy, and the
//! counts and sums of its series have since changed on neither side. Equal counts on both sides are
//! not enough, because the cluster may have other points. Every portion is compared, whether it was
//! copied or skipped. Only a first-start import, which is the cluster's only writer, relies on the
//! comparison of an earlier run.

use std::sync::Arc;

use quorate_protocol::cold::ColdSort;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    bundle::{Bundle, bundle},
    compare::{ClusterCounts, compare, compare_after, find, find_bundle},
    copy::{Mode, copy, copy_bundle},
    error::Error,
    groups,
    options::{Event, Phase},
    plan::Table,
    portions::{self, Portion, Selection},
    report::{Counts, Recorded},
    source::Source,
    span::Span,
    state::State,
    tasks::{Pool, Sides},
};

/// The index of a table in the plan, and counts to add to that table's report.
pub(crate) type TableCounts = (usize, Counts);

/// Counts, copies and compares some tables.
pub(crate) async fn transfer(
    sides: &Arc<Sides>,
    tables: &[Arc<Table>],
    state: &Arc<State>,
) -> Result<Vec<TableCounts>, Error> {
    let (portions, mut partials) = count_all(sides, tables).await?;
    groups::create(sides, &portions).await;
    partials.extend(copy_all(sides, &portions, state).await?);

    let compared = compare_all(sides, portions, Some(state)).await?;
    partials.extend(compared.into_iter().map(|(portion, counts)| (portion.table.index, counts)));
    Ok(partials)
}

/// Counts and compares some tables, and finds what a copy of the missing values would refuse.
pub(crate) async fn forecast(
    sides: &Arc<Sides>,
    tables: &[Arc<Table>],
) -> Result<Vec<TableCounts>, Error> {
    let (portions, mut partials) = count_all(sides, tables).await?;
    let mut lacking = Vec::new();
    for (portion, counts) in compare_all(sides, portions, None).await? {
        if counts.missing > 0 {
            lacking.push(portion.clone());
        }
        partials.push((portion.table.index, counts));
    }

    lacking.cold_sort_by(|a, b| order(&a.table, a.span).cmp(&order(&b.table, b.span)));
    partials.extend(rehearse_all(sides, lacking).await?);
    Ok(partials)
}

/// Returns the portions of some tables, and the counts of the expired values.
async fn count_all(
    sides: &Arc<Sides>,
    tables: &[Arc<Table>],
) -> Result<(Vec<Portion>, Vec<TableCounts>), Error> {
    let mut steps = Vec::new();
    for table in tables {
        steps.extend(table.spans.iter().map(|span| (table, *span)));
    }
    // Files are counted in order of time. Otherwise each measurement would unpack the same archives
    // again.
    if let Source::Files(_) = sides.source {
        steps.cold_sort_by(|a, b| order(a.0, a.1).cmp(&order(b.0, b.1)));
    }

    let mut portions = Vec::new();
    let mut partials = Vec::new();
    let mut keep = |found: Vec<Portion>, expired: Option<TableCounts>| {
        portions.extend(found);
        partials.extend(expired);
    };
    let mut pool = begin(sides, Phase::Counting, steps.len() as u64);
    for (table, span) in steps {
        pool.spawn(count_span(Arc::clone(sides), Arc::clone(table), span)).await?;
        for (found, expired) in pool.drain() {
            keep(found, expired);
        }
    }
    for (found, expired) in pool.finish().await? {
        keep(found, expired);
    }

    // In this order the cluster fills one shard group after another. It keeps few open, and
    // compacts each only once.
    portions.cold_sort_by(|a, b| order(&a.table, a.span).cmp(&order(&b.table, b.span)));
    Ok((portions, partials))
}

async fn copy_all(
    sides: &Arc<Sides>,
    portions: &[Portion],
    state: &Arc<State>,
) -> Result<Vec<TableCounts>, Error> {
    // Bundling comes first, because it weighs the values that the cluster has already too.
    let is_due = |portion: &Portion| !is_skipped(sides, portion, state);
    let bundles = bundle(portions.to_vec()).into_iter();
    let due: Vec<_> = bundles.filter_map(|bundle| bundle.filter(is_due)).collect();
    let values = due.iter().map(|bundle| portions::values(bundle.portions())).sum();

    let mut pool = begin(sides, Phase::Copying, values);
    for bundle in due {
        pool.spawn(copy_together(Arc::clone(sides), bundle, Arc::clone(state))).await?;
    }
    Ok(pool.finish().await?.into_iter().flatten().collect())
}

/// Copies the portions of a bundle, together as far as possible, and records those that are
/// complete in the state file.
async fn copy_together(
    sides: Arc<Sides>,
    bundle: Bundle,
    state: Arc<State>,
) -> Result<Vec<TableCounts>, Error> {
    let shared = copy_bundle(&sides, &bundle).await?;

    let mut is_copied = shared.iter().map(Option::is_some);
    if let Some(copied) = bundle.clone().filter(|_| is_copied.next() == Some(true)) {
        sides.options.emit(Event::Advanced(portions::values(copied.portions())));
        if sides.options.state.is_some() {
            for (portion, found) in
                copied.portions().iter().zip(find_bundle(&sides, &copied).await?)
            {
                record(&state, key(&sides, portion), &found)?;
            }
        }
    }

    let mode = if sides.options.again { Mode::Write } else { Mode::Resume };
    let mut partials = Vec::new();
    for (portion, counts) in bundle.portions().iter().zip(shared) {
        let counts = match counts {
            Some(counts) => counts,
            None => copy_portion(&sides, portion, 0, mode, &state).await?,
        };
        partials.push((portion.table.index, counts));
    }
    Ok(partials)
}

/// Reads portions as a copy would, and returns only the refusals.
async fn rehearse_all(
    sides: &Arc<Sides>,
    portions: Vec<Portion>,
) -> Result<Vec<TableCounts>, Error> {
    let mut pool = begin(sides, Phase::Rehearsing, portions::values(&portions));
    for portion in portions {
        let sides = Arc::clone(sides);
        let rehearsal = async move {
            let refusal = copy(&sides, &portion, 0, Mode::Rehearse).await?.refusal;
            Ok((portion.table.index, Counts { refusal, ..Counts::default() }))
        };
        pool.spawn(rehearsal).await?;
    }
    pool.finish().await
}

/// Compares all portions. If `state` is given, this is not a dry run, and a portion that lacks
/// values or has changed in the cluster is copied again.
async fn compare_all(
    sides: &Arc<Sides>,
    portions: Vec<Portion>,
    state: Option<&Arc<State>>,
) -> Result<Vec<(Portion, Counts)>, Error> {
    let mut pool = begin(sides, Phase::Comparing, portions::values(&portions));
    for bundle in bundle(portions) {
        pool.spawn(compare_together(Arc::clone(sides), bundle, state.cloned())).await?;
    }
    Ok(pool.finish().await?.into_iter().flatten().collect())
}

/// Reports the beginning of a phase, and returns a pool for its tasks.
fn begin<T: Send + 'static>(sides: &Sides, phase: Phase, steps: u64) -> Pool<T> {
    sides.options.emit(Event::Began(phase, steps));
    Pool::new(sides.options.jobs)
}

/// The sort key that orders work by policy, and then by time.
fn order(Table { target, index, .. }: &Table, span: Span) -> (&str, &str, Span, usize) {
    (&target.database, &target.policy, span, *index)
}

/// The portions of a table within a span, and the count of its expired values if it has any.
async fn count_span(
    sides: Arc<Sides>,
    table: Arc<Table>,
    span: Span,
) -> Result<(Vec<Portion>, Option<TableCounts>), Error> {
    let (portions, expired) = portions::find(&sides, &table, span).await?;
    sides.options.emit(Event::Advanced(1));
    Ok((portions, (expired > 0).then(|| (table.index, Counts { expired, ..Counts::default() }))))
}

/// Copies a portion, and records it in the state file if the copy is complete. `shown` values count
/// as progress already.
async fn copy_portion(
    sides: &Arc<Sides>,
    portion: &Portion,
    shown: u64,
    mode: Mode,
    state: &State,
) -> Result<Counts, Error> {
    let key = key(sides, portion);
    let counts = copy(sides, portion, shown, mode).await?;

    // A running InfluxDB may have lost values since it has counted them.
    let has_read_all = match portion.selection {
        Selection::Server(_) => counts.copied + counts.kept + counts.equal >= portion.values,
        Selection::Files(_) => true,
    };
    if counts.refusal.is_none() && has_read_all && sides.options.state.is_some() {
        record(state, key, &find(sides, portion).await?)?;
    }
    Ok(counts)
}

/// Records a portion that was copied completely, with what the cluster has in it now.
fn record(state: &State, key: u64, found: &ClusterCounts) -> Result<(), Error> {
    // The first key shows a later run whether the cluster's values have changed since. The second
    // key lets it skip the portion.
    state.record(key_of_result(key, found))?;
    state.record(key)
}

/// Compares the portions of a bundle, unless an earlier run of a first-start import has done so.
async fn compare_together(
    sides: Arc<Sides>,
    bundle: Bundle,
    state: Option<Arc<State>>,
) -> Result<Vec<(Portion, Counts)>, Error> {
    let is_first_start = sides.options.is_first_start;
    let mut compared = Vec::new();

    let due = bundle.filter(|portion| {
        let earlier = || sides.checkpoints.get::<Recorded>(key(&sides, portion));
        let Some(recorded) = is_first_start.then(earlier).flatten() else { return true };

        sides.options.emit(Event::Advanced(portion.values));
        compared.push((portion.clone(), recorded.into_counts()));
        false
    });
    let Some(due) = due else { return Ok(compared) };

    for (portion, found) in due.portions().iter().zip(find_bundle(&sides, &due).await?) {
        let counts = compare_portion(&sides, portion, &found, state.as_deref()).await?;
        if is_first_start {
            sides.checkpoints.record(key(&sides, portion), &Recorded::of(&counts))?;
        }
        sides.options.emit(Event::Advanced(portion.values));
        compared.push((portion.clone(), counts));
    }
    Ok(compared)
}

async fn compare_portion(
    sides: &Arc<Sides>,
    portion: &Portion,
    found: &ClusterCounts,
    state: Option<&State>,
) -> Result<Counts, Error> {
    let counts = compare(sides, portion, found).await?;
    let Some(state) = state else { return Ok(counts) };

    // Counts alone would miss a value that was deleted in the cluster, if its series has received
    // another value there.
    let has_changed =
        is_skipped(sides, portion, state) && !state.has(key_of_result(key(sides, portion), found));
    if !has_changed && counts.missing == 0 {
        return Ok(counts);
    }

    // Nothing deletes values during a first start, so repeating a finished step would give the same
    // result.
    let mode = if sides.options.is_first_start { Mode::Resume } else { Mode::Write };
    let copy = copy_portion(sides, portion, portion.values, mode, state);
    compare_after(sides, portion, copy).await
}

/// Whether an earlier run has copied the portion with the content that it has in InfluxDB now.
fn is_skipped(sides: &Sides, portion: &Portion, state: &State) -> bool {
    !sides.options.again && state.has(key(sides, portion))
}

/// Returns the key that identifies a portion together with the cluster's values in it.
fn key_of_result(key: u64, found: &ClusterCounts) -> u64 {
    xxh3_64_with_seed(&found.fingerprint.to_le_bytes(), key)
}

/// Identifies a portion in the state file.
fn key(sides: &Sides, Portion { table, span, fingerprint, .. }: &Portion) -> u64 {
    xxh3_64(format!("{} {span} {fingerprint}", portions::identify(sides, table)).as_bytes())
}
