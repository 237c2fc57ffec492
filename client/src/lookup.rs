//! Resolves a caller's database and policy names against the map, and normalises its time ranges.
//!
//! Invariant: the error for a missing name quotes that name.

use std::ops::{Bound, RangeBounds};

use quorate_protocol::{
    code::Code,
    map::{ClusterMap, Database, Policy},
    restore::Unfinished,
};

use crate::error::{Error, Explanation};

pub(crate) fn database<'m>(map: &'m ClusterMap, name: &str) -> Result<&'m Database, Error> {
    let missing = || Error::refused(Code::DatabaseNotFound, format!("{name:?}"));
    map.database_named(name).ok_or_else(missing)
}

/// Fails if the database is being restored from a backup, and so must not be written to or deleted
/// from. Nodes refuse such a write too, but a spool must know from the map alone when to retry.
pub(crate) fn check_changeable(database: &Database) -> Result<(), Error> {
    let Some(unfinished) = Unfinished::of(database) else { return Ok(()) };
    let facts = format!("database {} is being restored", unfinished.name);
    Err(Error::refused(Code::Invalid, Explanation::with_remedy(facts, unfinished.remedy())))
}

/// The policy with this name, or the default policy.
pub(crate) fn policy<'m>(database: &'m Database, name: Option<&str>) -> Result<&'m Policy, Error> {
    database.policy_named(name).ok_or_else(|| {
        let name = name.map_or("the default".to_owned(), |name| format!("{name:?}"));
        Error::refused(Code::PolicyNotFound, format!("{name} in database {:?}", database.name))
    })
}

/// Converts a range of times to an inclusive start and an exclusive end. `i64::MIN` and `i64::MAX`
/// stand for unbounded ends.
pub(crate) fn half_open(times: impl RangeBounds<i64>) -> (i64, i64) {
    let from = match times.start_bound() {
        Bound::Unbounded => i64::MIN,
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
    };
    let to = match times.end_bound() {
        Bound::Unbounded => i64::MAX,
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
    };
    (from, to)
}
