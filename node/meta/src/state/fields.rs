//! Registers fields, so that the whole cluster agrees on the type of each.
//!
//! Invariants: a field has one type in its policy. The first registered type stays until the field
//! is dropped or forgotten. Requesting another type is no error here: the proposer compares its
//! types with the map at the command's index, and refuses its own points. Fields over a limit are
//! left out and the rest are registered, so that one runaway measurement does not fail the other
//! points of a batch. The outcome is then `Partly`, and the fields that were left out are those
//! that the map lacks at this index.

use bytes::Bytes;
use quorate_protocol::{
    change::{NewField, Outcome},
    code::Code,
    id::{DatabaseId, FieldId},
    map::{ClusterMap, Database, Field, Measurement, NextIds, add_fields},
    schema::{
        FIELD_BYTES, MAX_FIELDS, MAX_FIELDS_AT_FIRST, MAX_MEASUREMENTS, MAX_MEASUREMENTS_AT_FIRST,
        MAX_NAME_BYTES, MEASUREMENT_BYTES,
    },
};

use super::{ChangeRefusal, refuse, take_id};

/// The bytes of names that a database may have although others have used up those of the cluster.
const RESERVED_NAME_BYTES: usize = 256 << 10;

/// Longest name of a measurement or field in bytes, as in the line protocol's keys.
const MAX_NAME: usize = 65_535;

/// The limits on names that apply to one command. Commands in old logs keep the lower counts, and
/// have no limit in bytes.
pub(super) struct NameAllowance {
    /// The most fields of one measurement.
    fields: usize,
    /// The most measurements of one database.
    measurements: usize,
    /// The bytes that the command may still add to `ClusterMap::name_bytes`.
    bytes: usize,
}

impl NameAllowance {
    /// The limits for names whose points are stored already, in a backup or in a shard. The limit
    /// in bytes does not apply to them.
    pub(super) const fn for_stored(map: &ClusterMap) -> Self {
        Self {
            fields: if map.allows_many_fields { MAX_FIELDS } else { MAX_FIELDS_AT_FIRST },
            measurements: if map.allows_many_measurements {
                MAX_MEASUREMENTS
            } else {
                MAX_MEASUREMENTS_AT_FIRST
            },
            bytes: usize::MAX,
        }
    }

    /// The limits for registering the fields `wanted` in a database.
    pub(super) fn for_new(map: &ClusterMap, database: DatabaseId, wanted: &[NewField]) -> Self {
        let mut allowance = Self::for_stored(map);
        if let Some(database) = map.database(database).filter(|_| map.allows_many_measurements) {
            let own = map.name_bytes_of(database);
            allowance.bytes = RESERVED_NAME_BYTES.saturating_sub(own);

            // Counting the names of all databases is slow, so it is skipped if the reserve covers
            // the worst case. In that case each field is new in two lists, its policy's and its
            // database's.
            if allowance.bytes < wanted.iter().map(|new| 2 * growth(None, new)).sum::<usize>() {
                let others = map.databases.iter().filter(|candidate| candidate.id != database.id);
                let others: usize = others.map(|database| map.name_bytes_of(database)).sum();
                allowance.bytes = allowance.bytes.max(MAX_NAME_BYTES.saturating_sub(own + others));
            }
        }
        allowance
    }

    /// Charges a new field against the limits, or refuses it. `lists` has one item for each list of
    /// fields that gets it: the field's measurement in that list, if it exists. The limit on fields
    /// applies to the first list.
    pub(super) fn take(
        &mut self,
        database: &Database,
        new: &NewField,
        lists: &[Option<&Measurement>],
    ) -> Result<(), ChangeRefusal> {
        let valid = 1..=MAX_NAME;
        if !valid.contains(&new.measurement.len()) || !valid.contains(&new.field.len()) {
            return Err(refuse(
                Code::Invalid,
                format!("measurement and field names must have 1 to {MAX_NAME} bytes"),
            ));
        }
        let exceeded = |detail: String| Err(refuse(Code::LimitExceeded, detail));
        if database.measurements.len() >= self.measurements
            && database.measurement(&new.measurement).is_none()
        {
            return exceeded(format!("a database may have {} measurements", self.measurements));
        }
        if matches!(lists, [Some(own), ..] if own.fields.len() >= self.fields) {
            return exceeded(format!("a measurement may have {} fields", self.fields));
        }
        let bytes: usize = lists.iter().map(|known| growth(*known, new)).sum();
        if bytes > self.bytes {
            let most = MAX_NAME_BYTES >> 20;
            return exceeded(format!(
                "the measurement and field names of a cluster may take {most} MiB; help: drop \
                 measurements that you do not need"
            ));
        }
        self.bytes -= bytes;
        Ok(())
    }
}

/// The bytes that a field adds to a list of fields. `known` is its measurement in that list, if it
/// exists.
fn growth(known: Option<&Measurement>, new: &NewField) -> usize {
    match known {
        Some(known) if known.field(&new.field).is_some() => 0,
        Some(_) => FIELD_BYTES + new.field.len(),
        None => MEASUREMENT_BYTES + new.measurement.len() + FIELD_BYTES + new.field.len(),
    }
}

/// Registers fields in the list of a database.
pub(super) fn register(
    map: &mut ClusterMap,
    database: DatabaseId,
    fields: &[NewField],
) -> Result<Outcome, ChangeRefusal> {
    let mut ids = map.next;
    let mut allowance = NameAllowance::for_new(map, database, fields);
    let database = map
        .database_mut(database)
        .ok_or_else(|| refuse(Code::DatabaseNotFound, "no such database"))?;
    let outcome =
        register_each(fields, |field| register_one(database, &mut ids, field, &mut allowance));
    map.next = ids;
    Ok(outcome)
}

/// Registers each field that `register` does not refuse.
pub(super) fn register_each(
    fields: &[NewField],
    register: impl FnMut(&NewField) -> Result<(), ChangeRefusal>,
) -> Outcome {
    let mut refusals = fields.iter().map(register).filter_map(Result::err);
    let Some(ChangeRefusal { code, detail }) = refusals.next() else { return Outcome::Done };
    Outcome::Partly {
        code,
        detail: format!("{} of {} fields: {detail}", 1 + refusals.count(), fields.len()),
    }
}

pub(super) fn register_one(
    database: &mut Database,
    next: &mut NextIds,
    new: &NewField,
    allowance: &mut NameAllowance,
) -> Result<(), ChangeRefusal> {
    let measurement = database.measurement(&new.measurement);
    if measurement.is_some_and(|measurement| measurement.field(&new.field).is_some()) {
        return Ok(());
    }
    allowance.take(database, new, &[measurement])?;
    let field =
        Field { id: FieldId(take_id!(next.field)?), name: owned(&new.field), kind: new.kind };
    add_fields(&mut database.measurements, &owned(&new.measurement), &[field]);
    Ok(())
}

/// Copies a name, because the command's bytes may be a slice that keeps a much larger message
/// alive.
pub(super) fn owned(name: &Bytes) -> Bytes {
    Bytes::copy_from_slice(name)
}
