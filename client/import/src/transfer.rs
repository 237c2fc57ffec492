//! The main loop of an import: it counts the values of InfluxDB, copies them, and compares the
//! counts of both sides. The unit of work is a *portion*, which is the values of one *table* (a
//! planned measurement) in a range of time. The small portions of a *bundle* share their requests.
//! A *first-start* import fills a new cluster unattended.
//!
//! Invariants: a portion is skipped only if it was copied completely into the same policy, none of
//! its values has changed in InfluxDB since, and the cluster's counts and sums are the same. Equal
//! counts on both sides are not enough, because the cluster may have other points. Every portion is
//! compared, whether it was copied or skipped. Only a first-start import, which is the cluster's
//! only writer, relies on the comparison of an earlier run.

use std::sync::Arc;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    bundle::{PortionBundle, bundle},
    compare::{ClusterCounts, compare, compare_after, find, find_bundle},
    copy::{CopyMode, copy, copy_bundle},
    error::Error,
    groups,
    options::{Event, Phase},
    plan::PlannedTable,
    portions::{self, PortionSource, TablePortion},
    report::{Counts, RecordedCounts},
    source::InfluxSource,
    span::TimeSpan,
    state::{ImportStateFile, numbered},
    tasks::{BoundedTaskPool, ImportContext},
};

/// The index of a table in the plan, and counts to add to that table's report.
pub(crate) type TableCounts = (usize, Counts);

/// Counts, copies and compares some tables.
pub(crate) async fn transfer(
    context: &Arc<ImportContext>,
    tables: &[Arc<PlannedTable>],
    state: &Arc<ImportStateFile>,
) -> Result<Vec<TableCounts>, Error> {
    let (portions, mut partials) = count_all(context, tables).await?;
    groups::create(context, &portions).await;
    partials.extend(copy_all(context, &portions, state).await?);

    let compared = compare_all(context, portions, Some(state)).await?;
    partials.extend(compared.into_iter().map(|(portion, counts)| (portion.table.index, counts)));
    Ok(partials)
}

/// Counts and compares some tables, and finds what a copy of the missing values would refuse.
pub(crate) async fn forecast(
    context: &Arc<ImportContext>,
    tables: &[Arc<PlannedTable>],
) -> Result<Vec<TableCounts>, Error> {
    let (portions, mut partials) = count_all(context, tables).await?;
    let mut lacking = Vec::new();
    for (portion, counts) in compare_all(context, portions, None).await? {
        if counts.missing > 0 {
            lacking.push(portion.clone());
        }
        partials.push((portion.table.index, counts));
    }

    lacking.sort_by(|a, b| order(&a.table, a.span).cmp(&order(&b.table, b.span)));
    partials.extend(rehearse_all(context, lacking).await?);
    Ok(partials)
}

/// Returns the portions of some tables, and the counts of the expired values.
async fn count_all(
    context: &Arc<ImportContext>,
    tables: &[Arc<PlannedTable>],
) -> Result<(Vec<TablePortion>, Vec<TableCounts>), Error> {
    let mut steps = Vec::new();
    for table in tables {
        steps.extend(table.spans.iter().map(|span| (table, *span)));
    }
    // Files are counted in order of time. Otherwise each measurement would unpack the same archives
    // again.
    if let InfluxSource::Files(_) = context.source {
        steps.sort_by(|a, b| order(a.0, a.1).cmp(&order(b.0, b.1)));
    }

    let mut portions = Vec::new();
    let mut partials = Vec::new();
    let mut keep = |found: Vec<TablePortion>, expired: Option<TableCounts>| {
        portions.extend(found);
        partials.extend(expired);
    };
    let mut pool = begin(context, Phase::Counting, steps.len() as u64);
    for (table, span) in steps {
        pool.spawn(count_span(Arc::clone(context), Arc::clone(table), span)).await?;
        for (found, expired) in pool.drain() {
            keep(found, expired);
        }
    }
    for (found, expired) in pool.finish().await? {
        keep(found, expired);
    }

    // In this order the cluster fills one shard group after another. It keeps few open, and
    // compacts each only once.
    portions.sort_by(|a, b| order(&a.table, a.span).cmp(&order(&b.table, b.span)));
    Ok((portions, partials))
}

async fn copy_all(
    context: &Arc<ImportContext>,
    portions: &[TablePortion],
    state: &Arc<ImportStateFile>,
) -> Result<Vec<TableCounts>, Error> {
    // Bundling comes first, because it weighs the values that the cluster has already too.
    let is_due = |portion: &TablePortion| !is_skipped(context, portion, state);
    let bundles = bundle(portions.to_vec()).into_iter();
    let due: Vec<_> = bundles.filter_map(|bundle| bundle.filter(is_due)).collect();
    let values = due.iter().map(|bundle| portions::values(bundle.portions())).sum();

    let mut pool = begin(context, Phase::Copying, values);
    for bundle in due {
        pool.spawn(copy_together(Arc::clone(context), bundle, Arc::clone(state))).await?;
    }
    Ok(pool.finish().await?.into_iter().flatten().collect())
}

/// Copies the portions of a bundle, together as far as possible, and records those that are
/// complete in the state file.
async fn copy_together(
    context: Arc<ImportContext>,
    bundle: PortionBundle,
    state: Arc<ImportStateFile>,
) -> Result<Vec<TableCounts>, Error> {
    for portion in bundle.portions() {
        state.begin_copy(place(&context, portion))?;
    }
    let shared = copy_bundle(&context, &bundle).await?;

    let mut is_copied = shared.iter().map(Option::is_some);
    if let Some(copied) = bundle.clone().filter(|_| is_copied.next() == Some(true)) {
        context.options.emit(Event::Advanced(portions::values(copied.portions())));
        if context.options.state.is_some() {
            for (portion, found) in
                copied.portions().iter().zip(find_bundle(&context, &copied).await?)
            {
                record(&context, portion, &state, &found, None)?;
            }
        }
    }

    let mode = if context.options.again { CopyMode::Write } else { CopyMode::Resume };
    let mut partials = Vec::new();
    for (portion, counts) in bundle.portions().iter().zip(shared) {
        let counts = match counts {
            Some(counts) => counts,
            None => copy_portion(&context, portion, 0, mode, &state).await?,
        };
        partials.push((portion.table.index, counts));
    }
    Ok(partials)
}

/// Reads portions as a copy would, and returns only the refusals.
async fn rehearse_all(
    context: &Arc<ImportContext>,
    portions: Vec<TablePortion>,
) -> Result<Vec<TableCounts>, Error> {
    let mut pool = begin(context, Phase::Rehearsing, portions::values(&portions));
    for portion in portions {
        let context = Arc::clone(context);
        let rehearsal = async move {
            let refusal = copy(&context, &portion, 0, CopyMode::Rehearse).await?.refusal;
            Ok((portion.table.index, Counts { refusal, ..Counts::default() }))
        };
        pool.spawn(rehearsal).await?;
    }
    pool.finish().await
}

/// Compares all portions. If `state` is given, this is not a dry run, and a portion that lacks
/// values or has changed in the cluster is copied again.
async fn compare_all(
    context: &Arc<ImportContext>,
    portions: Vec<TablePortion>,
    state: Option<&Arc<ImportStateFile>>,
) -> Result<Vec<(TablePortion, Counts)>, Error> {
    let mut pool = begin(context, Phase::Comparing, portions::values(&portions));
    for bundle in bundle(portions) {
        pool.spawn(compare_together(Arc::clone(context), bundle, state.cloned())).await?;
    }
    Ok(pool.finish().await?.into_iter().flatten().collect())
}

/// Reports the beginning of a phase, and returns a pool for its tasks.
fn begin<T: Send + 'static>(
    context: &ImportContext,
    phase: Phase,
    steps: u64,
) -> BoundedTaskPool<T> {
    context.options.emit(Event::Began(phase, steps));
    BoundedTaskPool::new(context.options.jobs)
}

/// The sort key that orders work by policy, and then by time.
fn order(
    PlannedTable { target, index, .. }: &PlannedTable,
    span: TimeSpan,
) -> (&str, &str, TimeSpan, usize) {
    (&target.database, &target.policy, span, *index)
}

/// The portions of a table within a span, and the count of its expired values if it has any.
async fn count_span(
    context: Arc<ImportContext>,
    table: Arc<PlannedTable>,
    span: TimeSpan,
) -> Result<(Vec<TablePortion>, Option<TableCounts>), Error> {
    let (portions, expired) = portions::find(&context, &table, span).await?;
    context.options.emit(Event::Advanced(1));
    Ok((portions, (expired > 0).then(|| (table.index, Counts { expired, ..Counts::default() }))))
}

/// Copies a portion, and records it in the state file if the copy is complete. `shown` values count
/// as progress already.
async fn copy_portion(
    context: &Arc<ImportContext>,
    portion: &TablePortion,
    shown: u64,
    mode: CopyMode,
    state: &ImportStateFile,
) -> Result<Counts, Error> {
    let counts = copy(context, portion, shown, mode).await?;

    // A running InfluxDB may have lost values since it has counted them.
    let has_read_all = match portion.selection {
        PortionSource::Server(_) => counts.copied + counts.kept + counts.equal >= portion.values,
        PortionSource::Files(_) => true,
    };
    if counts.refusal.is_none() && has_read_all && context.options.state.is_some() {
        record(context, portion, state, &find(context, portion).await?, counts.content)?;
    }
    Ok(counts)
}

/// Records a portion that was copied completely, with what the cluster has in it now. `content` is
/// the hash of the values that were read from a running InfluxDB.
fn record(
    context: &ImportContext,
    portion: &TablePortion,
    state: &ImportStateFile,
    found: &ClusterCounts,
    content: Option<u64>,
) -> Result<(), Error> {
    let place = place(context, portion);
    let key = numbered(key(context, portion), state.copies(place) + 1);

    // The last key lets a later run skip the portion. The others show it whether the values of
    // either side have changed since.
    let mut keys = vec![key_of_result(key, found)];
    if let Some(content) = content {
        keys.push(key_of_content(key, content));
    }
    keys.push(key);
    state.record_copy(place, &keys)
}

/// Compares the portions of a bundle, unless an earlier run of a first-start import has done so.
async fn compare_together(
    context: Arc<ImportContext>,
    bundle: PortionBundle,
    state: Option<Arc<ImportStateFile>>,
) -> Result<Vec<(TablePortion, Counts)>, Error> {
    let is_first_start = context.options.is_first_start;
    let mut compared = Vec::new();

    let due = bundle.filter(|portion| {
        let earlier = || context.checkpoints.get::<RecordedCounts>(key(&context, portion));
        let Some(recorded) = is_first_start.then(earlier).flatten() else { return true };

        context.options.emit(Event::Advanced(portion.values));
        compared.push((portion.clone(), recorded.into_counts()));
        false
    });
    let Some(due) = due else { return Ok(compared) };

    for (portion, found) in due.portions().iter().zip(find_bundle(&context, &due).await?) {
        let counts = compare_portion(&context, portion, &found, state.as_deref()).await?;
        if is_first_start {
            context.checkpoints.record(key(&context, portion), &RecordedCounts::of(&counts))?;
        }
        context.options.emit(Event::Advanced(portion.values));
        compared.push((portion.clone(), counts));
    }
    Ok(compared)
}

async fn compare_portion(
    context: &Arc<ImportContext>,
    portion: &TablePortion,
    found: &ClusterCounts,
    state: Option<&ImportStateFile>,
) -> Result<Counts, Error> {
    let counts = compare(context, portion, found).await?;
    let Some(state) = state else { return Ok(counts) };

    let has_changed = is_skipped(context, portion, state)
        && has_changed_since_copy(context, portion, found, state).await?;
    if !has_changed && counts.missing == 0 {
        return Ok(counts);
    }

    // Nothing deletes values during a first start, so repeating a finished step would give the same
    // result.
    let mode = if context.options.is_first_start { CopyMode::Resume } else { CopyMode::Write };
    state.begin_copy(place(context, portion))?;
    let copy = copy_portion(context, portion, portion.values, mode, state);
    compare_after(context, portion, copy).await
}

/// Whether a skipped portion has changed on either side in a way that its key does not show.
async fn has_changed_since_copy(
    context: &Arc<ImportContext>,
    portion: &TablePortion,
    found: &ClusterCounts,
    state: &ImportStateFile,
) -> Result<bool, Error> {
    // Counts alone would miss a value that was deleted in the cluster, if its series has received
    // another value there.
    let key = last_key(context, portion, state);
    if !state.has(key_of_result(key, found)) {
        return Ok(true);
    }
    if let PortionSource::Files(_) = portion.selection {
        return Ok(false);
    }

    // A running InfluxDB's counts and sums show neither an overwritten string nor two swapped
    // numbers. Reading all values takes long, so it follows the copy of the new points.
    let read = copy(context, portion, portion.values, CopyMode::Rehearse).await?;
    Ok(read.content.is_none_or(|content| !state.has(key_of_content(key, content))))
}

/// Whether an earlier run has copied the portion with the fingerprint that it has in InfluxDB now.
fn is_skipped(context: &ImportContext, portion: &TablePortion, state: &ImportStateFile) -> bool {
    !context.options.again && state.has(last_key(context, portion, state))
}

/// The key of a portion in the state file, if it has not changed since its last copy.
fn last_key(context: &ImportContext, portion: &TablePortion, state: &ImportStateFile) -> u64 {
    numbered(key(context, portion), state.copies(place(context, portion)))
}

/// Identifies the table and the times of a portion, whatever values it has.
fn place(context: &ImportContext, TablePortion { table, span, .. }: &TablePortion) -> u64 {
    xxh3_64(format!("place {} {span}", portions::identify(context, table)).as_bytes())
}

/// Returns the key that identifies a portion together with all of InfluxDB's values in it.
fn key_of_content(key: u64, content: u64) -> u64 {
    xxh3_64_with_seed(&content.to_le_bytes(), !key)
}

/// Returns the key that identifies a portion together with the cluster's values in it.
fn key_of_result(key: u64, found: &ClusterCounts) -> u64 {
    xxh3_64_with_seed(&found.fingerprint.to_le_bytes(), key)
}

/// Identifies a portion with its fingerprint.
fn key(
    context: &ImportContext,
    TablePortion { table, span, fingerprint, .. }: &TablePortion,
) -> u64 {
    xxh3_64(format!("{} {span} {fingerprint}", portions::identify(context, table)).as_bytes())
}
