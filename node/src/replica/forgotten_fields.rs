//! Admits values of fields that garbage collection has marked for removal, or has removed
//! ("forgotten") since the sender looked up their ids. A part that was encoded before the last
//! removal is called *late*.
//!
//! Invariants: a value of a marked field is accepted only after the mark is gone. A value with a
//! forgotten id is stored under the present id of its name, unless a deletion covers it. Every
//! caller registers with a fence before it reads its map, so a later round of garbage collection
//! waits until the value is stored or refused.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, EncodedBatch},
    change::{Change, NewField},
    code::Code,
    deletion::{CoveredRows, Stripped},
    id::{FieldId, MetaIndex, ShardId},
    map::ForgetStep,
    message::Failure,
    point::key::{check_new_field, measurement_of, unescape_measurement},
};

use super::{
    LocalReplicas,
    check::{PartCheckOutcome, RuleViolation, home, strip_rows},
    unlisted_fields::COMMAND_MS,
};
use crate::{proposals, routing::RoutingSnapshot, shard::SeriesRows};

/// The code that refuses a late part if one of its fields now has another type, or exceeds the
/// limit on fields. After this code a client routes its rows again, and then fails only the
/// rows that have that field.
pub(crate) const ROUTE_AGAIN: Code = Code::OutOfGroup;

/// The result of renumbering a late part: the part with current field ids, or the fields that must
/// be registered first.
enum RenumberOutcome {
    Renumbered(Stripped),
    Unlisted(Vec<NewField>),
}

/// The marked fields of a shard's policy, ascending.
pub(super) fn marked(snapshot: &RoutingSnapshot, shard: ShardId) -> &[FieldId] {
    let state = &snapshot.map.forgetting;
    let is_concerned = !state.marked.is_empty()
        && snapshot.shard(shard).is_some_and(|place| place.policy == state.policy);
    if is_concerned { &state.marked[..] } else { &[] }
}

impl LocalReplicas {
    /// Checks a part, and makes sure that its policy lists its fields and keeps them.
    pub(crate) async fn check_part(
        &self,
        snapshot: &Arc<RoutingSnapshot>,
        batch: EncodedBatch,
    ) -> Result<PartCheckOutcome, RuleViolation> {
        let part = batch.header().part;
        let mut newer = None::<Arc<RoutingSnapshot>>;
        let is_late = || part.meta_index < self.cx.routing.current().map.forgetting.forgot_at;
        loop {
            // If the part uses marked fields, their marks are removed, and the check repeats with
            // the newest map.
            let snapshot = newer.as_ref().unwrap_or(snapshot);
            let checked = match self.check_listed(snapshot, batch.clone()).await {
                Err(_) if is_late() => Box::pin(self.check_late(&batch)).await?,
                checked => checked?,
            };
            let kept = match &checked.kept {
                Some(kept) if !marked(snapshot, part.shard).is_empty() => kept.clone(),
                _ => return Ok(checked),
            };
            let fields = self.executor.run(move || kept.field_ids()).await;
            let fields = fields.map_err(stopped)?.map_err(corrupt)?;
            if !Box::pin(self.keep_fields(snapshot, part.shard, fields)).await.map_err(failed)? {
                return Ok(checked);
            }
            newer = Some(self.cx.routing.current());
        }
    }

    /// Removes the garbage collection's marks from these fields, and returns whether any was
    /// marked. The round of garbage collection may have ended first, so the caller must then check
    /// its values again with the newest map.
    pub(super) async fn keep_fields(
        &self,
        snapshot: &RoutingSnapshot,
        shard: ShardId,
        mut fields: Vec<FieldId>,
    ) -> Result<bool, Failure> {
        let marked = marked(snapshot, shard);
        fields.retain(|field| marked.binary_search(field).is_ok());
        if fields.is_empty() {
            return Ok(false);
        }
        let keep = Change::Forget { step: ForgetStep::Keep { fields } };
        let index = proposals::propose(&self.cx, keep, COMMAND_MS).await?.index;
        self.cx.snapshot_for(index).await.map_err(|code| self.cx.failure(code, ""))?;
        Ok(true)
    }

    /// Replaces the field ids of a late part with the current ones, and checks the part.
    async fn check_late(&self, batch: &EncodedBatch) -> Result<PartCheckOutcome, RuleViolation> {
        loop {
            let snapshot = self.cx.routing.current();
            let map = Arc::clone(&snapshot);
            let part = batch.clone();
            let late = self.executor.run(move || renumber(&map, part)).await.map_err(stopped)??;
            match late {
                RenumberOutcome::Unlisted(fields) => {
                    self.register_again(&snapshot, batch.header().part.shard, fields).await?;
                }
                RenumberOutcome::Renumbered(Stripped { kept: None, covered }) => {
                    return Ok(PartCheckOutcome { kept: None, covered });
                }
                RenumberOutcome::Renumbered(Stripped { kept: Some(kept), covered }) => {
                    let kept = self.checker.check_part(&snapshot, kept).await?.kept;
                    return Ok(PartCheckOutcome { kept, covered });
                }
            }
        }
    }

    /// Registers forgotten fields in the shard's policy again. The limit on fields is reported as
    /// `ROUTE_AGAIN`.
    async fn register_again(
        &self,
        snapshot: &RoutingSnapshot,
        shard: ShardId,
        fields: Vec<NewField>,
    ) -> Result<(), RuleViolation> {
        let Some(place) = snapshot.shard(shard) else { return Ok(()) };
        for new in &fields {
            check_new_field(&new.measurement, &new.field).map_err(corrupt)?;
        }
        match self.register_fields(place.database, place.policy, fields).await {
            Err(Failure { code: Code::LimitExceeded, detail, .. }) => {
                Err(RuleViolation { code: ROUTE_AGAIN, rule: detail })
            }
            other => other.map(drop).map_err(failed),
        }
    }

    /// Unmarks and registers the fields of `rows`, and returns the map with which to check the
    /// rows.
    pub(super) async fn admit_fields_of(
        &self,
        shard: ShardId,
        rows: &[SeriesRows],
    ) -> Result<Arc<RoutingSnapshot>, RuleViolation> {
        let snapshot = self.cx.routing.current();
        if !marked(&snapshot, shard).is_empty() {
            let fields: Vec<_> = columns_of(rows).into_keys().collect();
            self.keep_fields(&snapshot, shard, fields).await.map_err(failed)?;
        }
        self.list_fields_of(shard, rows).await
    }

    /// Replaces the forgotten ids in rows that a removed node hands over. Rows from another owner
    /// must keep their ids, because that owner keeps its copy, and would pull the same values back
    /// as another field.
    pub(crate) async fn replace_forgotten_ids(
        &self,
        shard: ShardId,
        rows: &mut Vec<SeriesRows>,
    ) -> Result<(), Failure> {
        let snapshot = self.cx.routing.current();
        if forgotten_in(&snapshot, shard, rows).is_empty() {
            return Ok(());
        }
        strip_rows(&snapshot, shard, rows);
        // Rows do not name the map that they were written with. After this command, this node's map
        // is at least as new as that one.
        let fields = forgotten_in(&snapshot, shard, rows);
        let registered = self.register_again(&snapshot, shard, fields).await;
        registered.map_err(|RuleViolation { code, rule }| self.cx.failure(code, rule))?;
        renumber_rows(&self.cx.routing.current(), shard, rows);
        Ok(())
    }
}

/// Removes the deleted values of a late part, and encodes it with the current field ids. If some of
/// its fields are not listed, returns those instead.
fn renumber(
    snapshot: &RoutingSnapshot,
    batch: EncodedBatch,
) -> Result<RenumberOutcome, RuleViolation> {
    let map = &snapshot.map;
    let found = home(snapshot, batch.header().part.shard);
    // The values of a retired id must not return under another one.
    let stripped = match found.and_then(|(home, _)| map.deletions_of(home.database.id)) {
        Some(deletions) => deletions.strip(batch).map_err(corrupt)?,
        None => Stripped { kept: Some(batch), covered: CoveredRows::default() },
    };
    let Some((_, schema)) = found else { return Ok(RenumberOutcome::Renumbered(stripped)) };
    let Some(kept) = &stripped.kept else { return Ok(RenumberOutcome::Renumbered(stripped)) };

    let decoded = kept.decode().map_err(corrupt)?;
    let mut unlisted = Vec::new();
    for measurement in &decoded.measurements {
        for column in &measurement.columns {
            if column.field.0 >= map.next.field {
                return Err(corrupt(format!("no field has ever had the id {}", column.field)));
            }
            match schema.field(&measurement.name, &column.name) {
                None => unlisted.push(new_field(measurement.name.clone(), column)),
                Some(listed) if listed.kind == column.kind() => {}
                Some(listed) => {
                    let name = listed.name.escape_ascii();
                    let kind = listed.kind.name();
                    let rule = format!("field '{name}' is now {kind}");
                    return Err(RuleViolation { code: ROUTE_AGAIN, rule });
                }
            }
        }
    }
    if !unlisted.is_empty() {
        return Ok(RenumberOutcome::Unlisted(unlisted));
    }

    let bytes = decoded.renumbered(schema, map.index);
    let bytes =
        bytes.map_err(|error| RuleViolation { code: ROUTE_AGAIN, rule: error.to_string() })?;
    let kept = Some(EncodedBatch::parse(bytes).map_err(corrupt)?);
    Ok(RenumberOutcome::Renumbered(Stripped { kept, covered: stripped.covered }))
}

/// One column of each field of some rows, with the name of its measurement.
pub(super) fn columns_of(rows: &[SeriesRows]) -> BTreeMap<FieldId, (Bytes, &Column)> {
    let mut columns = BTreeMap::new();
    for SeriesRows { key, rows } in rows {
        for column in &rows.columns {
            let name = || Bytes::from(unescape_measurement(measurement_of(key)));
            columns.entry(column.field).or_insert_with(|| (name(), column));
        }
    }
    columns
}

/// The fields of `rows` whose ids were once assigned, but are no longer listed.
fn forgotten_in(snapshot: &RoutingSnapshot, shard: ShardId, rows: &[SeriesRows]) -> Vec<NewField> {
    let has_forgotten = snapshot.map.forgetting.forgot_at > MetaIndex(0);
    let Some((_, schema)) = home(snapshot, shard).filter(|_| has_forgotten) else {
        return Vec::new();
    };
    let forgotten = columns_of(rows).into_values().filter(|(name, column)| {
        column.field.0 < snapshot.map.next.field
            && schema.field(name, &column.name).is_none_or(|field| field.id != column.field)
    });
    forgotten.map(|(name, column)| new_field(name, column)).collect()
}

/// Gives each column the current id of its field name. A column that cannot get that id is refused
/// later, when the rows are checked.
fn renumber_rows(snapshot: &RoutingSnapshot, shard: ShardId, rows: &mut Vec<SeriesRows>) {
    strip_rows(snapshot, shard, rows);
    let Some((_, schema)) = home(snapshot, shard) else { return };
    for SeriesRows { key, rows } in rows {
        let name = unescape_measurement(measurement_of(key));
        // No two columns of a series may end up with the same id.
        let mut taken: BTreeSet<_> = rows.columns.iter().map(|column| column.field).collect();
        for column in &mut rows.columns {
            if let Some(listed) = schema.field(&name, &column.name)
                && column.field.0 < snapshot.map.next.field
                && taken.insert(listed.id)
            {
                column.field = listed.id;
            }
        }
        rows.columns.sort_unstable_by_key(|column| column.field);
    }
}

fn new_field(measurement: Bytes, column: &Column) -> NewField {
    NewField { measurement, field: column.name.clone(), kind: column.kind() }
}

fn failed(Failure { code, detail, .. }: Failure) -> RuleViolation {
    RuleViolation { code, rule: detail }
}

fn corrupt(error: impl ToString) -> RuleViolation {
    RuleViolation { code: Code::Corrupt, rule: error.to_string() }
}

fn stopped(error: impl ToString) -> RuleViolation {
    RuleViolation { code: Code::ShuttingDown, rule: error.to_string() }
}
