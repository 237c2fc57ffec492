//! Finds the databases and measurements that would exceed the limits of the cluster's metadata.
//!
//! Invariant: the limits are those of the nodes' state machine, which can never change them for existing commands. What the
//! cluster has already counts too.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::map;

use super::Schema;
use crate::error::Problem;

const MAX_FIELDS: usize = 1_024;
const MAX_MEASUREMENTS: usize = 10_000;
const MAX_POLICIES: usize = 100;
/// A problem names at most this many of the items that do not fit.
const NAMED: usize = 10;

pub(super) const EXCLUDE: &str = "--exclude MEASUREMENT leaves a measurement out; SELECT INTO can divide it, or move it \
                                  to another database, in InfluxDB first";
pub(super) const POLICIES: &str =
    "drop the policies that are not needed, in InfluxDB or with 'quorate rp drop'";

/// The problems of a database that has this name in InfluxDB. `sources` has InfluxDB's name for each measurement.
pub(super) fn check(
    name: &str,
    schema: &Schema,
    sources: &BTreeMap<&[u8], &str>,
    known: Option<&map::Database>,
) -> Vec<Problem> {
    let mut wanted = BTreeMap::<&[u8], BTreeSet<&[u8]>>::new();
    for new in &schema.fields {
        wanted.entry(&new.measurement).or_default().insert(&new.field);
    }
    let (mut problems, mut new) = (Vec::new(), Vec::new());
    for (measurement, mut fields) in wanted {
        let source = sources.get(measurement).copied().unwrap_or_default();
        match known.and_then(|known| known.measurement(measurement)) {
            Some(known) => fields.extend(known.fields.iter().map(|field| &field.name[..])),
            None => new.push(source),
        }
        if fields.len() > MAX_FIELDS {
            let text = format!(
                "in database {name:?}, measurement {source:?} would have {} fields, and Quorate allows {MAX_FIELDS}",
                fields.len()
            );
            problems.push(Problem { text, remedy: EXCLUDE });
        }
    }
    let present = known.map_or(0, |known| known.measurements.len());
    let text = excess(name, "measurements", present, &new, MAX_MEASUREMENTS);
    problems.extend(text.map(|text| Problem { text, remedy: EXCLUDE }));

    let mut new = Vec::from_iter(schema.policies.iter().map(|policy| policy.name.as_str()));
    new.retain(|name| known.is_none_or(|known| known.policy_named(Some(name)).is_none()));
    let present = known.map_or(0, |known| known.policies.len());
    let text = excess(name, "policies", present, &new, MAX_POLICIES);
    problems.extend(text.map(|text| Problem { text, remedy: POLICIES }));
    problems
}

/// Describes the new items for which a database has no room, if there are any.
fn excess(
    database: &str,
    what: &str,
    present: usize,
    new: &[&str],
    limit: usize,
) -> Option<String> {
    let over = new.get(limit.saturating_sub(present)..).filter(|over| !over.is_empty())?;
    let mut names = Vec::from_iter(over.iter().take(NAMED).map(|name| format!("{name:?}")));
    names.extend((over.len() > NAMED).then(|| format!("and {} more", over.len() - NAMED)));
    Some(format!(
        "database {database:?} would have {} {what}, and Quorate allows {limit}; there is no room for {}",
        present + new.len(),
        names.join(", ")
    ))
}
