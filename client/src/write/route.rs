//! Decides which shard each row of a batch goes to, using one snapshot of the map.
//!
//! This module does no I/O. It takes a map, a batch and the time, and returns the rows of each
//! shard, and the rows that are dropped, refused or waiting for metadata.
//!
//! Invariants: each row is either routed, dropped as expired, refused or waiting. A row with one
//! conflicting field is refused as a whole, before any of it is sent. Only the row's time, the
//! given time and the policy decide whether a row is dropped. New fields are requested only for
//! waiting rows.
//!
//! Rows of one series and time wait together, because the later row wins only if both are in one
//! part. If one of them is refused, the others wait too, because a newer map may accept the refused
//! row.

use std::collections::HashMap;

use quorate_protocol::{
    batch::{Batch, MeasurementBuilder},
    change::NewField,
    code::Code,
    id::{Epoch, GroupId, NodeId, ShardId},
    map::{Database, Group, Policy, Schema, SchemaCursor},
};

use super::{
    TypeConflict, dropped_fields::DroppedNames, new_fields::choose, rows::with_duplicates,
};
use crate::{
    error::{Certainty, Explanation, FailedRows, RowId},
    receipt::Dropped,
};

/// Row positions per measurement, ascending.
pub(crate) type RowSelection = Vec<Vec<u32>>;

/// Rows of one shard.
#[derive(Debug)]
pub(crate) struct ShardRows {
    pub(crate) shard: ShardId,
    pub(crate) epoch: Epoch,
    pub(crate) owners: Vec<NodeId>,
    pub(crate) selection: RowSelection,
}

/// The result of routing: the rows of each shard, and the rows that are waiting, refused or
/// dropped.
#[derive(Debug, Default)]
pub(crate) struct RoutedRows {
    pub(crate) shards: Vec<ShardRows>,
    /// Whether some integers must be converted to the types of their fields.
    pub(crate) has_conversions: bool,
    /// Rows that need fields or groups the map does not have.
    pub(crate) waiting: RowSelection,
    /// Valid rows that must wait because of another row with the same series and time. That other
    /// row either needs a new field or is refused. The list is in ascending order.
    pub(crate) held: Vec<RowId>,
    pub(crate) new_fields: Vec<NewField>,
    /// The earliest time in each missing group, ascending. If that time is too far in the future,
    /// so are all other times in the group.
    pub(crate) new_times: Vec<i64>,
    pub(crate) refused: Vec<FailedRows>,
    pub(crate) dropped: Option<Dropped>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RowDisposition {
    Go,
    Wait,
    Refused,
}

/// How a write treats the values of its fields.
#[derive(Clone, Copy)]
pub(crate) struct FieldRules<'a> {
    /// Rows are routed as if they had no values of these fields.
    pub(crate) drops: &'a DroppedNames,
    /// Whether an integer is accepted for a field of another numeric type, if that type can
    /// represent it exactly.
    pub(crate) convert_integers: bool,
}

/// Routes all rows of `batch`, or only those in `only`.
pub(crate) fn route(
    database: &Database,
    schema: Schema<'_>,
    policy: &Policy,
    batch: &Batch,
    now_ns: u64,
    rules: FieldRules<'_>,
    only: Option<&RowSelection>,
) -> RoutedRows {
    let measurements = batch.measurements().len();
    let mut router = RowRouter {
        policy,
        expiry_cutoff: i128::from(now_ns) - i128::from(policy.duration),
        groups: Vec::new(),
        by_id: HashMap::new(),
        last_group_index: 0,
        missing: HashMap::new(),
        last_missing_range: (0, 0),
        measurements,
        routed: RoutedRows { waiting: vec![Vec::new(); measurements], ..RoutedRows::default() },
    };

    let cursor = SchemaCursor::new(schema);

    // Skip empty measurements, which a reused batch keeps from its earlier rows.
    for (index, measurement) in
        batch.measurements().iter().enumerate().filter(|(_, measurement)| !measurement.is_empty())
    {
        let dispositions =
            classify_rows(database, &cursor, measurement, index, rules, only, &mut router);
        if dispositions.is_none() && only.is_none() && router.all_rows(index, measurement) {
            continue;
        }

        let mut wanted = only.map(|only| only[index].iter().copied().peekable());
        for (row, (_, series, time)) in (0u32..).zip(measurement.rows()) {
            if let Some(wanted) = &mut wanted
                && wanted.next_if_eq(&row).is_none()
            {
                continue;
            }
            let disposition = dispositions
                .as_ref()
                .map_or(RowDisposition::Go, |dispositions| dispositions[row as usize]);
            router.row(index, row, measurement.series_hash(series), time, disposition);
        }
    }

    router.routed.new_times = router.missing.into_values().collect();
    router.routed.new_times.sort_unstable();
    router.routed
}

/// Decides for each row of a measurement whether it is sent, waits for a new field, or is refused.
/// Returns `None` if all rows can be sent.
fn classify_rows(
    database: &Database,
    cursor: &SchemaCursor<'_>,
    measurement: &MeasurementBuilder,
    index: usize,
    rules: FieldRules<'_>,
    only: Option<&RowSelection>,
    router: &mut RowRouter<'_>,
) -> Option<Vec<RowDisposition>> {
    let schema = cursor.schema;
    let known = cursor.measurement(measurement.name());
    let is_wanted =
        |row: usize| only.is_none_or(|only| only[index].binary_search(&(row as u32)).is_ok());
    let id = |row: usize| RowId { measurement: index as u32, row: row as u32 };

    let mut new = Vec::new();
    let mut dispositions: Option<Vec<RowDisposition>> = None;
    let columns = measurement.columns().iter().filter(|column| !column.is_empty());
    for column in columns.filter(|column| !rules.drops.has(measurement.name(), column.name())) {
        let field = known.and_then(|known| known.field(column.name()));
        let disposition = match field {
            Some(field) if field.kind == column.kind() => continue,
            Some(_) => RowDisposition::Refused,
            None => RowDisposition::Wait,
        };

        let target = field.filter(|_| rules.convert_integers).map(|field| field.kind);
        let mut rows = Vec::new();
        for (row, value) in column.values() {
            if target.is_some_and(|kind| value.convert_to(kind).is_some()) {
                router.routed.has_conversions = true;
                continue;
            }
            let dispositions =
                dispositions.get_or_insert_with(|| vec![RowDisposition::Go; measurement.len()]);
            if dispositions[row] == RowDisposition::Refused {
                continue;
            }
            dispositions[row] = disposition;
            if disposition == RowDisposition::Refused && is_wanted(row) {
                rows.push(id(row));
            }
        }

        match field {
            Some(field) if !rows.is_empty() => {
                let conflict = TypeConflict {
                    database,
                    policy: router.policy,
                    schema,
                    measurement: measurement.name(),
                    field,
                    written_type: column.kind(),
                };
                let advice = conflict.advice_for_sender(rules.convert_integers);
                let detail = Explanation::with_remedy(conflict.describe(), advice);
                router.refuse(rows, Code::TypeConflict, detail);
            }
            Some(_) => {}
            None => new.push(column),
        }
    }

    let mut dispositions = dispositions?;
    if !new.is_empty() {
        let waits = measurement.rows().enumerate().map(|(row, (.., time))| {
            dispositions[row] == RowDisposition::Wait && is_wanted(row) && !router.is_dropped(time)
        });
        let known = known.map_or(0, |known| known.fields.len());
        let choice = choose(measurement, &new, known, waits.collect(), rules.convert_integers);
        router.routed.new_fields.extend(choice.fields);
        for (fault, rows) in choice.refused {
            for row in &rows {
                dispositions[*row] = RowDisposition::Refused;
            }
            let (code, detail) = fault.reason();
            router.refuse(rows.into_iter().map(id).collect(), code, detail.into());
        }
    }

    if dispositions.contains(&RowDisposition::Go) {
        let waiting = (0..dispositions.len())
            .filter(|row| dispositions[*row] != RowDisposition::Go && is_wanted(*row));
        for row in with_duplicates(measurement, waiting) {
            if dispositions[row] == RowDisposition::Go {
                dispositions[row] = RowDisposition::Wait;
                router.routed.held.push(id(row));
            }
        }
    }
    Some(dispositions)
}

struct RowRouter<'a> {
    policy: &'a Policy,
    /// Rows before this time are dropped as expired, if the policy has a duration.
    expiry_cutoff: i128,
    /// The groups that rows go to.
    groups: Vec<DestinationGroup<'a>>,
    /// The index of each group in `groups`.
    by_id: HashMap<GroupId, usize>,
    /// The index of the previous row's group, which is usually also the next row's group.
    last_group_index: usize,
    /// The earliest time in each missing group, by the start of the group.
    missing: HashMap<i64, i64>,
    /// A cache for the missing shard group that was seen last. The range runs from the earliest row
    /// time in that group to the group's end. A row in this range cannot change `missing`, so the
    /// update is skipped.
    last_missing_range: (i64, i64),
    measurements: usize,
    routed: RoutedRows,
}

/// A group that rows go to.
struct DestinationGroup<'a> {
    group: &'a Group,
    /// The index in [`RoutedRows::shards`] of each shard of the group that has rows.
    shards: Vec<Option<usize>>,
}

impl RowRouter<'_> {
    /// Routes all rows of a measurement at once, if they fall into one group that has one shard.
    fn all_rows(&mut self, index: usize, measurement: &MeasurementBuilder) -> bool {
        let widen = |(first, last): (i64, i64), time: i64| (first.min(time), last.max(time));
        let (first, last) =
            measurement.rows().map(|(.., time)| time).fold((i64::MAX, i64::MIN), widen);
        if measurement.is_empty() || self.is_dropped(first) || !self.find(first) {
            return false;
        }
        let group = self.groups[self.last_group_index].group;
        if last >= group.end || group.shards.len() > 1 {
            return false;
        }
        let at = self.shard(0);
        // The cast is lossless, because a batch numbers its rows with `u32`.
        self.routed.shards[at].selection[index].extend(0..measurement.len() as u32);
        true
    }

    fn refuse(&mut self, rows: Vec<RowId>, code: Code, why: Explanation) {
        let certainty = Certainty::Definite;
        self.routed.refused.push(FailedRows::new(rows, None, code, certainty, why));
    }

    fn is_dropped(&self, time: i64) -> bool {
        self.policy.duration > 0 && i128::from(time) < self.expiry_cutoff
    }

    fn row(
        &mut self,
        measurement: usize,
        row: u32,
        hash: u64,
        time: i64,
        disposition: RowDisposition,
    ) {
        if disposition == RowDisposition::Refused {
            return;
        }
        if self.is_dropped(time) {
            return Dropped::add(&mut self.routed.dropped, time);
        }
        let known = self.find(time);
        if !known && !(self.last_missing_range.0..self.last_missing_range.1).contains(&time) {
            let (start, end) = self.policy.new_group_at(time);
            let earliest = self.missing.entry(start).or_insert(time);
            *earliest = time.min(*earliest);
            self.last_missing_range = (*earliest, end);
        }
        if known && disposition == RowDisposition::Go {
            let at = self.shard(hash);
            self.routed.shards[at].selection[measurement].push(row);
        } else {
            self.routed.waiting[measurement].push(row);
        }
    }

    /// Points `last_group_index` at the group of this time, and returns whether that group exists.
    fn find(&mut self, time: i64) -> bool {
        let same =
            |target: &DestinationGroup<'_>| (target.group.start..target.group.end).contains(&time);
        if self.groups.get(self.last_group_index).is_some_and(same) {
            return true;
        }
        let Some(group) = self.policy.group_at(time) else { return false };
        self.last_group_index = *self.by_id.entry(group.id).or_insert_with(|| {
            let shards = vec![None; group.shards.len().max(1)];
            self.groups.push(DestinationGroup { group, shards });
            self.groups.len() - 1
        });
        true
    }

    /// Finds the shard for a series hash in the shard group `self.last_group_index`, and returns
    /// its index in [`RoutedRows::shards`].
    fn shard(&mut self, hash: u64) -> usize {
        let DestinationGroup { group, shards } = &mut self.groups[self.last_group_index];
        // The remainder is below the number of shards, so it fits into a usize.
        let index = (hash % shards.len() as u64) as usize;
        *shards[index].get_or_insert_with(|| {
            // A group without shards cannot be written to; its rows fail by having no owners.
            let shard = group.shards.get(index);
            self.routed.shards.push(ShardRows {
                shard: shard.map(|shard| shard.id).unwrap_or_default(),
                epoch: shard.map(|shard| shard.epoch).unwrap_or_default(),
                owners: shard.map(|shard| shard.owners.clone()).unwrap_or_default(),
                selection: vec![Vec::new(); self.measurements],
            });
            self.routed.shards.len() - 1
        })
    }
}

#[cfg(test)]
mod tests;
