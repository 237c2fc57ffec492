//! Field types, agreed once.
//!
//! Invariant: the first registered type of a field stays until it is dropped. Asking for another is no error
//! here: the asker compares with the map at the command's index and refuses its own points. Fields
//! over a limit are left out and the rest is registered, so that one runaway measurement does not
//! cost the other points of a batch; the outcome then is `Partly`, and what the map lacks at this
//! index is what was left out.

use bytes::Bytes;
use quorate_protocol::{
    change::{NewField, Outcome},
    code::Code,
    id::{DatabaseId, FieldId},
    map::{ClusterMap, Database, Field, NextIds, add_fields},
    schema::{MAX_FIELDS, MAX_FIELDS_AT_FIRST},
};

use super::{Refusal, refuse, take_id};

/// Measurements that one database may have.
const MAX_MEASUREMENTS: usize = 10_000;

/// Longest name of a measurement or field in bytes, as in the line protocol's keys.
const MAX_NAME: usize = 65_535;

/// The fields that one measurement may have in one list. Commands in old logs were judged by the lower limit.
pub(super) const fn most_fields(map: &ClusterMap) -> usize {
    if map.allows_many_fields { MAX_FIELDS } else { MAX_FIELDS_AT_FIRST }
}

pub(super) fn register(
    map: &mut ClusterMap,
    database: DatabaseId,
    fields: &[NewField],
) -> Result<Outcome, Refusal> {
    let (mut ids, most) = (map.next, most_fields(map));
    let database = map
        .database_mut(database)
        .ok_or_else(|| refuse(Code::DatabaseNotFound, "no such database"))?;
    let outcome = register_each(fields, |field| register_one(database, &mut ids, field, most));
    map.next = ids;
    Ok(outcome)
}

/// Registers each field that `register` does not refuse.
pub(super) fn register_each(
    fields: &[NewField],
    register: impl FnMut(&NewField) -> Result<(), Refusal>,
) -> Outcome {
    let mut refusals = fields.iter().map(register).filter_map(Result::err);
    let Some(Refusal { code, detail }) = refusals.next() else { return Outcome::Done };
    Outcome::Partly {
        code,
        detail: format!("{} of {} fields: {detail}", 1 + refusals.count(), fields.len()),
    }
}

pub(super) fn register_one(
    database: &mut Database,
    next: &mut NextIds,
    new: &NewField,
    most: usize,
) -> Result<(), Refusal> {
    let measurement = database.measurement(&new.measurement);
    if measurement.is_some_and(|it| it.field(&new.field).is_some()) {
        return Ok(());
    }
    check(database, new, measurement.map_or(0, |it| it.fields.len()), most)?;
    let field =
        Field { id: FieldId(take_id!(next.field)?), name: owned(&new.field), kind: new.kind };
    add_fields(&mut database.measurements, &owned(&new.measurement), &[field]);
    Ok(())
}

/// Refuses a new field that is past a limit. Its measurement has `known` fields in its list, and may have `most`.
pub(super) fn check(
    database: &Database,
    new: &NewField,
    known: usize,
    most: usize,
) -> Result<(), Refusal> {
    let valid = 1..=MAX_NAME;
    if !valid.contains(&new.measurement.len()) || !valid.contains(&new.field.len()) {
        return Err(refuse(Code::Invalid, format!("names must have 1 to {MAX_NAME} bytes")));
    }
    if database.measurements.len() >= MAX_MEASUREMENTS
        && database.measurement(&new.measurement).is_none()
    {
        return Err(refuse(
            Code::LimitExceeded,
            format!("a database may have {MAX_MEASUREMENTS} measurements"),
        ));
    }
    if known >= most {
        return Err(refuse(Code::LimitExceeded, format!("a measurement may have {most} fields")));
    }
    Ok(())
}

/// A copy of its own: the command's bytes may be a slice of a much larger message.
pub(super) fn owned(name: &Bytes) -> Bytes {
    Bytes::copy_from_slice(name)
}
