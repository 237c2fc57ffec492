//! Validates a part, which is the rows of a batch for one shard, before it is stored. The result is
//! a type that proves the validation.
//!
//! Invariant: a [`CheckedPart`] follows the rules of its format, and agrees with a map that is at
//! least as new as the batch. So this node can fold it, and so can any node that receives it as a
//! hint. Only this type reaches the journal and the hint queues from peers. [`CheckedRows`] agree
//! with the map in the same way. Neither has a value that a deletion of that map covers: such
//! values are taken out here, and the other values are kept.

use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, EncodedBatch, Home, KnownSeries, MAX_ROWS, PartError},
    code::Code,
    deletion::{CoveredRows, Stripped},
    hash::series_hash,
    id::{ShardId, Version},
    map::{Measurement, PolicySchema, Schema},
    point::key,
};
use tokio::sync::Semaphore;

use crate::{executor::Executor, routing::RoutingSnapshot, shard::SeriesRows};

/// Parts with more rows are checked on another thread, so that they delay no other request.
const MAX_INLINE_ROWS: u32 = 50_000;

/// A part that was checked.
#[derive(Clone, Debug)]
pub(crate) struct CheckedPart(EncodedBatch);

impl std::ops::Deref for CheckedPart {
    type Target = EncodedBatch;

    fn deref(&self) -> &EncodedBatch {
        &self.0
    }
}

/// The result of checking a part.
#[derive(Debug)]
pub(crate) struct PartCheckOutcome {
    /// The values to store, or `None` if deletions cover all of them.
    pub(crate) kept: Option<CheckedPart>,
    pub(crate) covered: CoveredRows,
}

/// Checked rows; there is at least one.
#[derive(Debug)]
pub(crate) struct CheckedRows {
    pub(crate) rows: Vec<SeriesRows>,
    /// The earliest and the latest time.
    pub(crate) times: (i64, i64),
    /// The highest version.
    pub(crate) highest: Version,
}

/// The code of a refusal, and the rule that the data breaks.
#[derive(Clone, Debug)]
pub(crate) struct RuleViolation {
    pub(crate) code: Code,
    pub(crate) rule: String,
}

/// Runs the checks, and caches the series that have passed them.
#[derive(Debug)]
pub(crate) struct PartChecker {
    known: ArcSwap<KnownSeries>,
    known_bytes: usize,
    /// Limits the rows of the large parts that are checked at once, because a check decodes their
    /// times and tags.
    rows: Semaphore,
    executor: Executor,
}

impl PartChecker {
    pub(crate) fn new(known_bytes: usize, executor: Executor) -> Self {
        let known = ArcSwap::from_pointee(KnownSeries::new(known_bytes));
        Self { known, known_bytes, rows: Semaphore::new(MAX_ROWS), executor }
    }

    /// Frees the cache of series.
    pub(crate) fn forget(&self) {
        self.known.store(Arc::new(KnownSeries::new(self.known_bytes)));
    }

    /// Checks a part.
    pub(crate) async fn check_part(
        &self,
        snapshot: &Arc<RoutingSnapshot>,
        batch: EncodedBatch,
    ) -> Result<PartCheckOutcome, RuleViolation> {
        if batch.header().rows <= MAX_INLINE_ROWS {
            return check(snapshot, batch, &self.known.load());
        }
        // The semaphore is never closed, and no part has more rows than it has permits.
        let _permit = self.rows.acquire_many(batch.header().rows).await;
        let snapshot = Arc::clone(snapshot);
        let known = self.known.load_full();
        let checked = self.executor.run(move || check(&snapshot, batch, &known)).await;
        checked.unwrap_or_else(|stopped| {
            Err(RuleViolation { code: Code::ShuttingDown, rule: stopped.to_string() })
        })
    }

    /// Checks rows for a shard. Returns `None` if there are no rows.
    pub(crate) async fn check_rows(
        &self,
        snapshot: &Arc<RoutingSnapshot>,
        shard: ShardId,
        rows: Vec<SeriesRows>,
    ) -> Result<Option<CheckedRows>, RuleViolation> {
        let snapshot = Arc::clone(snapshot);
        let checked = self.executor.run(move || check_rows(&snapshot, shard, rows)).await;
        checked.unwrap_or_else(|stopped| {
            Err(RuleViolation { code: Code::ShuttingDown, rule: stopped.to_string() })
        })
    }
}

/// Where a shard belongs (its database and its position in the group), and the fields that its
/// policy lists. Returns `None` if the map lacks the shard.
pub(super) fn home(snapshot: &RoutingSnapshot, shard: ShardId) -> Option<(Home<'_>, Schema<'_>)> {
    let place = snapshot.shard(shard)?;
    let database = snapshot.map.database(place.database)?;
    let schema = snapshot
        .map
        .policy_schema(place.policy)
        .map_or_else(|| database.schema(), PolicySchema::schema);
    Some((Home { database, shards: place.shards, index: place.index }, schema))
}

/// Validates a part against the map, and removes the values that deletions cover.
fn check(
    snapshot: &RoutingSnapshot,
    batch: EncodedBatch,
    known: &KnownSeries,
) -> Result<PartCheckOutcome, RuleViolation> {
    let part = batch.header().part;
    // The caller decides whether a shard that the map lacks is gone or not known yet.
    let home = home(snapshot, part.shard);
    let home = home.as_ref().map(|(home, schema)| (home, *schema));
    let verdict = batch.check_with(home, known);

    // A part that is newer than every deletion can have deleted values only under a retired field
    // id, and such an id fails the check as unregistered.
    let deletions = home.and_then(|(home, _)| snapshot.map.deletions_of(home.database.id));
    let deletions = deletions.filter(|deletions| match &verdict {
        Ok(()) => part.version <= deletions.version(),
        Err(error) => matches!(error, PartError::Unregistered { .. }),
    });
    let Stripped { kept, covered } = match deletions {
        Some(deletions) => deletions
            .strip(batch)
            .map_err(|error| RuleViolation { code: Code::Corrupt, rule: error.to_string() })?,
        None => Stripped { kept: Some(batch), covered: CoveredRows::default() },
    };

    // If values were removed, only the rest of the part has to pass.
    let verdict = match &kept {
        _ if covered.is_empty() => verdict,
        kept => {
            metrics::counter!("quorate_write_covered_parts_total").increment(1);
            kept.as_ref().map_or(Ok(()), |kept| kept.check_with(home, known))
        }
    };
    let Err(error) = verdict else {
        return Ok(PartCheckOutcome { kept: kept.map(CheckedPart), covered });
    };

    let fits_database = |kept: &EncodedBatch| kept.check(home.map(|(home, _)| home), known).is_ok();
    let code = match &error {
        // Only the policy lacks the field; see `unlisted_fields`.
        PartError::Unregistered { .. } if kept.as_ref().is_some_and(fits_database) => {
            Code::StaleMeta
        }
        // The node that held a hint may know of fields that this node has not heard of yet.
        PartError::Unregistered { .. } if snapshot.map.index < part.meta_index => Code::StaleMeta,
        PartError::OtherType { .. } => Code::TypeConflict,
        _ => Code::Corrupt,
    };
    Err(RuleViolation { code, rule: error.to_string() })
}

/// Removes the values that deletions cover from rows for a shard.
pub(super) fn strip_rows(snapshot: &RoutingSnapshot, shard: ShardId, rows: &mut Vec<SeriesRows>) {
    let Some(place) = snapshot.shard(shard) else { return };
    let Some(deletions) = snapshot.map.deletions_of(place.database) else { return };
    rows.retain_mut(|SeriesRows { key, rows }| {
        deletions.apply(place.policy, key, rows);
        !rows.is_empty()
    });
}

fn check_rows(
    snapshot: &RoutingSnapshot,
    shard: ShardId,
    mut rows: Vec<SeriesRows>,
) -> Result<Option<CheckedRows>, RuleViolation> {
    strip_rows(snapshot, shard, &mut rows);
    let Some((home, schema)) = home(snapshot, shard) else {
        return Err(RuleViolation {
            code: Code::ShardGone,
            rule: "the shard is not in the metadata".to_owned(),
        });
    };

    // The last measurement is cached, because consecutive series often share it.
    let mut known: Option<(&[u8], Option<&Measurement>)> = None;
    let mut times = (i64::MAX, i64::MIN);
    let mut highest = Version(0);
    for SeriesRows { key, rows } in &rows {
        if !key::is_series_key(key) {
            let rule = format!("{} is not a valid series key", key.escape_ascii());
            return Err(RuleViolation { code: Code::Corrupt, rule });
        }
        if series_hash(key) % home.shards.max(1) as u64 != home.index as u64 {
            return Err(violation(&PartError::OtherShard(key.clone())));
        }

        let name = key::measurement_of(key);
        let measurement = match known {
            Some((last, measurement)) if last == name => measurement,
            _ => schema.measurement(&key::unescape_measurement(name)),
        };
        known = Some((name, measurement));
        for column in &rows.columns {
            check_column(name, measurement, column).map_err(|error| violation(&error))?;
        }

        let fold = |(first, last): (i64, i64), time: &i64| (first.min(*time), last.max(*time));
        times = rows.times.iter().fold(times, fold);
        highest = rows.versions.iter().fold(highest, |highest, version| highest.max(*version));
    }

    Ok((times.0 <= times.1).then_some(CheckedRows { rows, times, highest }))
}

/// Converts an error in repaired rows. Rows do not name the map that they were written with, so an
/// unknown field may mean that this node's map is outdated.
fn violation(error: &PartError) -> RuleViolation {
    let code = match error {
        PartError::Unregistered { .. } => Code::StaleMeta,
        PartError::OtherType { .. } => Code::TypeConflict,
        _ => Code::Corrupt,
    };
    RuleViolation { code, rule: error.to_string() }
}

/// Checks a column against the registered field of its name.
fn check_column(
    name: &[u8],
    registered: Option<&Measurement>,
    column: &Column,
) -> Result<(), PartError> {
    let known = registered.and_then(|registered| registered.field(&column.name));
    if known.is_some_and(|known| (known.id, known.kind) == (column.field, column.kind())) {
        return Ok(());
    }
    let measurement = Bytes::copy_from_slice(name);
    let field = column.name.clone();
    Err(if known.is_some_and(|known| known.id == column.field) {
        PartError::OtherType { measurement, field }
    } else {
        PartError::Unregistered { measurement, field, id: column.field.0 }
    })
}
