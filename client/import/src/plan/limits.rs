//! Finds the databases and measurements that would exceed the limits of the cluster's metadata.
//!
//! Invariant: the limits are those of the nodes' state machine, which can never change them for
//! existing commands. Objects that the cluster has already count towards the limits too.

use std::collections::BTreeSet;

use quorate_protocol::{
    map,
    schema::{MAX_FIELDS, MAX_MEASUREMENTS},
};

use super::{DatabaseSchema, PlannedTable};
use crate::{catalog::CatalogDatabase, error::Problem};

const MAX_POLICIES: usize = 100;
/// A problem names at most this many of the items that do not fit.
const MAX_NAMED_ITEMS: usize = 10;

pub(super) const EXCLUDE_ADVICE: &str = "--exclude MEASUREMENT leaves a measurement out; SELECT \
    INTO can divide it, or move it to another database, in InfluxDB first";
pub(super) const TOO_MANY_POLICIES_ADVICE: &str =
    "drop the policies that are not needed, in InfluxDB or with 'quorate rp drop'";

/// Returns a problem if a measurement would have too many fields in its policy.
pub(super) fn fields(
    what: &str,
    table: &PlannedTable,
    known: Option<&map::Measurement>,
) -> Option<Problem> {
    let present = known.into_iter().flat_map(|known| &known.fields).map(|field| field.name.clone());
    let fields: BTreeSet<_> = table.new_fields().map(|new| new.field).chain(present).collect();
    let count = fields.len();
    let text = || format!("{what} would have {count} fields, and Quorate allows {MAX_FIELDS}");
    (count > MAX_FIELDS).then(|| Problem { text: text(), remedy: EXCLUDE_ADVICE })
}

/// Returns problems if a database would have too many measurements or policies. `measurements` has
/// the name of each in InfluxDB and in Quorate.
pub(super) fn database<'a>(
    schema: &DatabaseSchema,
    measurements: impl Iterator<Item = &'a (String, String)>,
    known: Option<&map::Database>,
) -> Vec<Problem> {
    let name = &schema.source;
    let mut problems = Vec::new();
    let is_new =
        |name: &str| known.is_none_or(|known| known.measurement(name.as_bytes()).is_none());
    let new: Vec<_> = measurements
        .filter(|(_, target)| is_new(target))
        .map(|(source, _)| source.as_str())
        .collect();
    let present = known.map_or(0, |known| known.measurements.len());
    let text = describe_excess(name, "measurements", present, &new, MAX_MEASUREMENTS);
    problems.extend(text.map(|text| Problem { text, remedy: EXCLUDE_ADVICE }));

    let mut new: Vec<_> = schema.policies.iter().map(|policy| policy.spec.name.as_str()).collect();
    new.retain(|name| known.is_none_or(|known| known.policy_named(Some(name)).is_none()));
    let present = known.map_or(0, |known| known.policies.len());
    let text = describe_excess(name, "policies", present, &new, MAX_POLICIES);
    problems.extend(text.map(|text| Problem { text, remedy: TOO_MANY_POLICIES_ADVICE }));
    problems
}

/// Removes the policies, measurements and fields that exceed the limits of an empty cluster, and
/// returns messages about them.
pub(crate) fn cut_to_fit(databases: &mut [CatalogDatabase]) -> Vec<String> {
    let mut left_out = Vec::new();
    for CatalogDatabase { name, policies, .. } in databases {
        let names: Vec<_> = policies.iter().map(|policy| policy.spec.name.as_str()).collect();
        left_out.extend(describe_excess(name, "policies", 0, &names, MAX_POLICIES));
        policies.truncate(MAX_POLICIES);

        let all = policies.iter().flat_map(|policy| policy.measurements.keys().cloned());
        let all: BTreeSet<_> = all.collect();
        if let Some(first) = all.iter().nth(MAX_MEASUREMENTS) {
            let texts: Vec<_> = all.iter().map(|name| String::from_utf8_lossy(name)).collect();
            let names: Vec<_> = texts.iter().map(|name| &**name).collect();
            left_out.extend(describe_excess(name, "measurements", 0, &names, MAX_MEASUREMENTS));
            for policy in policies.iter_mut() {
                policy.measurements.retain(|measurement, _| measurement < first);
            }
        }

        for (measurement, found) in policies.iter_mut().flat_map(|policy| &mut policy.measurements)
        {
            // Each type of a field may need a field of its own.
            let mut count = 0;
            found.fields.retain(|_, kinds| {
                count += kinds.len();
                count <= MAX_FIELDS
            });
            if count > MAX_FIELDS {
                left_out.push(format!(
                    "in database {name:?}, measurement {:?} would have {count} fields, and Quorate \
                     allows {MAX_FIELDS}; the fields that come last in the alphabet are left out",
                    String::from_utf8_lossy(measurement)
                ));
            }
        }
    }
    left_out
}

/// Describes the `new` items that would take a database beyond `limit`, if there are any. The
/// database has `present` items already.
fn describe_excess(
    database: &str,
    what: &str,
    present: usize,
    new: &[&str],
    limit: usize,
) -> Option<String> {
    let over = new.get(limit.saturating_sub(present)..).filter(|over| !over.is_empty())?;
    let mut names: Vec<_> =
        over.iter().take(MAX_NAMED_ITEMS).map(|name| format!("{name:?}")).collect();
    if over.len() > MAX_NAMED_ITEMS {
        names.push(format!("and {} more", over.len() - MAX_NAMED_ITEMS));
    }
    Some(format!(
        "database {database:?} would have {} {what}, and Quorate allows {limit}; there is no room for {}",
        present + new.len(),
        names.join(", ")
    ))
}
