//! Finds the `--tag` options that select some series of a measurement and no others, by building a
//! decision tree.
//!
//! Invariant: each wanted series matches exactly one of the returned lists. An unwanted series
//! matches a list only if no tag that a command line can name distinguishes it from a wanted
//! series. The module is pure.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use quorate_client::Bytes;
use quorate_protocol::{message::TagMatch, point::key::SeriesName};

use super::side::split_into_requests;

/// Up to this many values of a tag are listed even if no other series exists, because another
/// series may appear before the command is run.
const FEW_VALUES: usize = 10;

/// Returns lists of conditions that together select the `wanted` series and not the `others`. Each
/// list becomes one command.
pub(super) fn select(wanted: &[&SeriesName], others: &[&SeriesName]) -> Vec<Vec<TagMatch>> {
    let Some(key) = best_key(wanted, others) else { return vec![Vec::new()] };
    let condition =
        |values: Vec<Bytes>| TagMatch { key: Bytes::copy_from_slice(key), values, pattern: None };

    // The values that only wanted series have can share one condition. A value that unwanted series
    // (the rivals) have too needs a further tag, which the recursion finds.
    let rivals = by_value(others, key);
    let mut lists = Vec::new();
    let mut listed = Vec::new();
    for (value, series) in by_value(wanted, key) {
        let own = Bytes::copy_from_slice(value);
        match rivals.get(value) {
            None if is_plain(value) => listed.push(own),
            None => lists.push(vec![condition(vec![own])]),
            Some(rivals) => {
                for mut list in select(&series, rivals) {
                    list.insert(0, condition(vec![own.clone()]));
                    lists.push(list);
                }
            }
        }
    }
    lists.extend(
        split_into_requests(&listed).into_iter().map(|values| vec![condition(values.to_vec())]),
    );
    lists
}

/// Whether a tag value can appear in a list of values. Any other value needs a pattern, whose
/// length is limited.
fn is_plain(value: &[u8]) -> bool {
    str::from_utf8(value).is_ok_and(|text| {
        !text.is_empty() && !text.starts_with('~') && !text.contains(char::is_control)
    })
}

/// Returns the tag key whose condition matches the fewest unwanted series, if any tag helps.
fn best_key<'a>(wanted: &[&'a SeriesName], others: &[&'a SeriesName]) -> Option<&'a [u8]> {
    let tags = wanted.iter().chain(others).flat_map(|series| &series.tags);
    let keys: BTreeSet<&[u8]> = tags.map(|(key, _)| &key[..]).collect();
    let can_be_typed = |key: &&[u8]| is_plain(key) && !key.contains(&b'=') && !key.ends_with(b"!");
    let ranked = keys.into_iter().filter(can_be_typed).filter_map(|key| {
        let values: BTreeSet<&[u8]> = wanted.iter().map(|series| value_of(series, key)).collect();

        // The number of unwanted series that a condition on this key would still match.
        let left = others.iter().filter(|series| values.contains(value_of(series, key))).count();
        let helps = if others.is_empty() {
            values.len() <= FEW_VALUES && values.iter().all(|value| is_plain(value))
        } else {
            left < others.len() || values.len() > 1
        };
        helps.then_some((left, Reverse(values.len()), key))
    });
    ranked.min().map(|(.., key)| key)
}

fn value_of<'a>(series: &'a SeriesName, key: &[u8]) -> &'a [u8] {
    series.tag(key).unwrap_or_default()
}

fn by_value<'a>(all: &[&'a SeriesName], key: &[u8]) -> BTreeMap<&'a [u8], Vec<&'a SeriesName>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for series in all {
        groups.entry(value_of(series, key)).or_default().push(*series);
    }
    groups
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_map, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn exactly_the_wanted_series_are_selected(
            all in btree_map([0..4_usize, 0..4, 0..4], any::<bool>(), 1..20),
        ) {
            let name = |values: &[usize; 3]| {
                let values = values.map(|value| ["", "a", "b", "~c"][value]);
                let tags = ["x", "y", "z"].into_iter().zip(values);
                let tags = tags.filter(|(_, value)| !value.is_empty());
                let tags = tags.map(|(key, value)| (key.into(), value.into())).collect();
                SeriesName { measurement: "m".into(), tags }
            };
            let all: Vec<_> = all.iter().map(|(values, is_wanted)| (name(values), *is_wanted)).collect();
            let those = |wanted: bool| -> Vec<&SeriesName> {
                all.iter().filter(|(_, is_wanted)| *is_wanted == wanted).map(|(name, _)| name).collect()
            };
            prop_assume!(!those(true).is_empty());
            let lists = select(&those(true), &those(false));
            for (series, is_wanted) in &all {
                let meets = |tag: &TagMatch| tag.values.iter().any(|value| value == value_of(series, &tag.key));
                let count = lists.iter().filter(|list| list.iter().all(meets)).count();
                prop_assert_eq!(count, usize::from(*is_wanted));
            }
        }
    }
}
