//! Finds the measurements that a deleting statement applies to, and deletes from many of them with
//! one *deletion record*. A record is a range tombstone in the cluster's metadata. Each has a
//! *weight* in bytes, and the cluster limits the total.
//!
//! Invariants: a record never applies to a measurement that `FROM` does not match, even if that
//! measurement is created in the meantime. A statement with a condition becomes one record, so it
//! takes effect in all its measurements or in none.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::{Client, admin::DeleteQuery};
use quorate_protocol::{
    deletion::{MEASUREMENT_KEY, weight_of},
    map::{Database, Measurement},
    pattern,
    select::Condition,
};

use super::CheckedDeletion;
use crate::{Pattern, ast::Matcher};

/// The maximum size of the names in one drop, including the overhead of each. It is half of the
/// limit for a deletion record.
const MAX_DROP_BYTES: usize = 512 << 10;
/// The approximate weight of a pattern in `FROM` in its first deletion record.
const PATTERN_BYTES: usize = 4 << 10;
/// The weight of the same pattern in each later record that differs only in its times.
const REPEATED_PATTERN_BYTES: usize = 96;

/// The measurements that `FROM` selects, ascending by name.
pub(super) fn selected<'d>(database: &'d Database, from: &[Matcher]) -> Vec<&'d Measurement> {
    let mut found = BTreeMap::new();
    let mut patterns = Vec::new();
    for matcher in from {
        match matcher {
            Matcher::Name(name) => found.extend(
                database
                    .measurement(name.as_bytes())
                    .map(|measurement| (&measurement.name, measurement)),
            ),
            Matcher::Regex(pattern) => patterns.push(pattern),
        }
    }
    if from.is_empty() || !patterns.is_empty() {
        let all =
            database.measurements.iter().map(|measurement| (&measurement.name, &**measurement));
        found.extend(all.filter(|(name, _)| {
            from.is_empty() || patterns.iter().any(|pattern| pattern.finds(name))
        }));
    }
    found.into_values().collect()
}

/// Whether `FROM` matches every name that a measurement can have.
pub(super) fn is_all(from: &[Matcher]) -> bool {
    let is_any = |matcher: &Matcher| matches!(matcher, Matcher::Regex(regex) if ["", ".", ".*", ".+"].contains(&regex.text()));
    from.is_empty() || from.iter().any(is_any)
}

/// Deletes from the measurements with these names, which `from` has selected. A drop of very long
/// names takes several records. If it fails half-way, the same statement finds only the
/// measurements that are left.
pub(super) async fn delete_together(
    client: &Client,
    deletion: &CheckedDeletion,
    names: &[Bytes],
    from: &[Matcher],
) -> Result<(), quorate_client::Error> {
    if !deletion.drops_measurements {
        let query = deletion.query.clone().condition(condition(names, from, &deletion.query));
        return client.admin().delete(&query).await.map(drop);
    }
    let longest = names.iter().map(Bytes::len).max().unwrap_or(0);
    for names in names.chunks(MAX_DROP_BYTES.div_ceil(longest + 8)) {
        client.admin().drop_measurements(&deletion.query.database, names.to_vec()).await?;
    }
    Ok(())
}

/// Returns the condition that selects these measurements: a list of their names, or the patterns of
/// `from` if those weigh less. The cluster keeps the record for a long time, and has capacity for
/// only a few lists of thousands of names.
fn condition(names: &[Bytes], from: &[Matcher], query: &DeleteQuery) -> Condition {
    let listed = |values| Condition::TagIn { key: Bytes::from_static(MEASUREMENT_KEY), values };

    let by_patterns = || {
        let mut named = Vec::new();
        let mut any = Vec::new();
        for matcher in from {
            match matcher {
                Matcher::Name(name) => named.push(Bytes::from(name.clone())),
                Matcher::Regex(regex) => {
                    let text = Pattern::translate(regex.text()).ok()?;
                    pattern::compile(&text).ok()?;
                    any.push(Condition::tag_matches(MEASUREMENT_KEY, text));
                }
            }
        }
        if !named.is_empty() {
            any.push(listed(named));
        }

        // A program that does not know the measurement key sees an empty value for it. The
        // condition must then select nothing.
        Some(Condition::Any(any).and(!Condition::tag(MEASUREMENT_KEY, "")))
    };

    // Nodes match a pattern against the bytes of a name, while a statement matches its text. The
    // two agree only for valid UTF-8.
    let are_texts = names.iter().all(|name| str::from_utf8(name).is_ok());
    let by_names = listed(names.to_vec());
    let by_patterns = are_texts.then(by_patterns).flatten();

    // A periodic job repeats a statement with other times, so its records share their patterns. If
    // it names tag values, those may change too, and then nothing is shared.
    let may_repeat = (query.from, query.to) != (i64::MIN, i64::MAX)
        && (query.condition == Condition::default() || weight_of(&query.condition) > PATTERN_BYTES);
    let patterns = from.iter().filter(|matcher| matches!(matcher, Matcher::Regex(_))).count();
    let repeated = (may_repeat && patterns > 0).then_some(patterns * REPEATED_PATTERN_BYTES);

    let is_lighter = |condition: &Condition| {
        repeated.unwrap_or_else(|| weight_of(condition)) < weight_of(&by_names)
    };
    by_patterns.filter(is_lighter).unwrap_or(by_names)
}
