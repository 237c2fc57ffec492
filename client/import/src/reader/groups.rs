//! Divides the series of a measurement into groups that one statement can select.
//!
//! A group names the values of one tag, as in `host = 'a' OR host = 'b'`, because InfluxDB finds
//! those in its index. A regular expression, or `SLIMIT` with `SOFFSET`, makes it examine every
//! series in every statement. So `SLIMIT` is used only for series that no condition can
//! distinguish.
//!
//! Invariants: each listed series is in exactly one group, and there is at least one group.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::key::ParsedTags;
use crate::quoting::{as_queryable, quote};

/// In InfluxDB's conditions, these tag keys have a special meaning, as does `time` in upper or
/// lower case.
const SYSTEM_KEYS: [&str; 5] = ["_name", "_tagKey", "_tagValue", "_seriesKey", "_fieldKey"];
/// The maximum number of tags in the condition of a group.
const MAX_DEPTH: usize = 32;
/// The bytes of tag values at which a group is full. InfluxDB accepts requests of 10 MB.
const MAX_BYTES: usize = 256 << 10;

/// Some series of a measurement.
#[derive(Debug, Default)]
pub(super) struct SeriesGroup {
    /// Conditions on tags, each after ` AND `.
    pub(super) condition: String,
    /// The `SLIMIT` and `SOFFSET` that follow `GROUP BY *`, if any.
    pub(super) page: String,
    pub(super) series: usize,
}

/// How many series a group has.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeriesGroupSizes {
    /// A group is filled up to this size.
    pub(super) target_series: usize,
    /// The series that share a tag value stay together up to this size.
    pub(super) max_series: usize,
}

/// The number of series for each value of each tag key.
type TagValueCounts<'a> = BTreeMap<&'a [u8], BTreeMap<&'a [u8], usize>>;

/// Divides the series with these keys into groups.
pub(super) fn divide(keys: &[Bytes], sizes: SeriesGroupSizes) -> Vec<SeriesGroup> {
    if keys.len() <= sizes.target_series {
        return vec![SeriesGroup { series: keys.len(), ..SeriesGroup::default() }];
    }
    let tags: Vec<_> = keys.iter().map(|key| ParsedTags::of(key)).collect();
    let all: Vec<_> = tags.iter().collect();
    let mut divider = SeriesDivider { sizes, measurement_counts: census(&all), groups: Vec::new() };
    if tags.iter().any(|tags| tags.is_ambiguous) {
        divider.pages(all.len(), "");
    } else {
        divider.divide(&all, "", 0);
    }
    divider.groups
}

struct SeriesDivider<'a> {
    sizes: SeriesGroupSizes,
    /// The counts for all series of the measurement.
    measurement_counts: TagValueCounts<'a>,
    groups: Vec<SeriesGroup>,
}

impl SeriesDivider<'_> {
    /// Divides the series that the condition `within` selects.
    fn divide(&mut self, series: &[&ParsedTags<'_>], within: &str, depth: usize) {
        let Some(key) = best_key(series).filter(|_| depth < MAX_DEPTH) else {
            return self.pages(series.len(), within);
        };
        let mut by_value = BTreeMap::<&[u8], Vec<&ParsedTags<'_>>>::new();
        for tags in series {
            by_value.entry(tags.value(key)).or_default().push(tags);
        }

        // Fill each group with consecutive values of the tag. A value with too many series is
        // divided further, by another tag.
        let mut values = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        for (value, series) in by_value {
            if series.len() > self.sizes.max_series {
                let within = self.condition(within, key, &[value], series.len());
                self.divide(&series, &within, depth + 1);
                continue;
            }
            if count + series.len() > self.sizes.target_series || bytes > MAX_BYTES {
                self.group(within, key, &values, count);
                values = Vec::new();
                count = 0;
                bytes = 0;
            }
            values.push(value);
            count += series.len();
            bytes += value.len();
        }
        self.group(within, key, &values, count);
    }

    fn group(&mut self, within: &str, key: &[u8], values: &[&[u8]], series: usize) {
        if series > 0 {
            let condition = self.condition(within, key, values, series);
            self.groups.push(SeriesGroup { condition, page: String::new(), series });
        }
    }

    /// Builds the condition for the `count` series that meet the condition `within`, and have one
    /// of these values.
    fn condition(&self, within: &str, key: &[u8], values: &[&[u8]], count: usize) -> String {
        // InfluxDB walks through all series of `within`, so it is left out where no other series
        // has these values.
        let in_all =
            values.iter().map(|value| self.measurement_counts.get(key)?.get(*value).copied());
        let within = if in_all.sum::<Option<usize>>() == Some(count) { "" } else { within };
        format!("{within} AND {}", any_of(&quote(&String::from_utf8_lossy(key)), values))
    }

    /// Divides `count` series that no condition can distinguish into pages, with `SLIMIT` and
    /// `SOFFSET`.
    fn pages(&mut self, count: usize, within: &str) {
        let most = self.sizes.max_series;
        self.groups.extend((0..count).step_by(most).map(|offset| {
            // The last page has no end, because a shard may have got more series since they were
            // listed.
            let limit = if offset + most < count { most } else { 1 << 30 };
            let page = format!(" SLIMIT {limit} SOFFSET {offset}");
            SeriesGroup { condition: within.to_owned(), page, series: most.min(count - offset) }
        }));
    }
}

fn census<'a>(series: &[&'a ParsedTags<'_>]) -> TagValueCounts<'a> {
    let mut census = TagValueCounts::new();
    for (key, value) in series.iter().flat_map(|tags| &tags.pairs) {
        *census.entry(key).or_default().entry(value).or_default() += 1;
    }
    census
}

/// Returns the tag key that divides these series most finely. Only keys that a statement can name
/// with all their values are considered.
fn best_key<'a>(series: &[&'a ParsedTags<'_>]) -> Option<&'a [u8]> {
    let is_plain = |key: &str| !key.eq_ignore_ascii_case("time") && !SYSTEM_KEYS.contains(&key);
    let candidates = census(series).into_iter().filter_map(|(key, values)| {
        let without = series.len().saturating_sub(values.values().sum());
        let largest = without.max(*values.values().max()?);
        let can_name = as_queryable(key).is_some_and(is_plain)
            && values.keys().all(|value| as_queryable(value).is_some());
        (can_name && largest < series.len()).then_some((largest, key))
    });
    candidates.min().map(|(_, key)| key)
}

/// The condition that a tag has one of these values. It is a balanced tree, because a chain of `OR`
/// costs InfluxDB the square of its length.
fn any_of(key: &str, values: &[&[u8]]) -> String {
    match values {
        [] => "false".to_owned(),
        [value] => {
            let value = String::from_utf8_lossy(value);
            let value = value.replace('\\', "\\\\").replace('\'', "\\'").replace('\n', "\\n");
            format!("{key}::tag = '{value}'")
        }
        _ => {
            let (left, right) = values.split_at(values.len() / 2);
            format!("({} OR {})", any_of(key, left), any_of(key, right))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The groups for series with these tags, of usually two series and at most three.
    fn groups(series: &str) -> Vec<String> {
        let keys: Vec<_> = series.split(' ').map(|tags| Bytes::from(format!("m,{tags}"))).collect();
        let groups = divide(&keys, SeriesGroupSizes { target_series: 2, max_series: 3 });
        assert_eq!(groups.iter().map(|group| group.series).sum::<usize>(), keys.len());
        let text = |group: &SeriesGroup| format!("{}{}", group.condition, group.page);
        groups.iter().map(|group| text(group).replace("::tag", "").replace('"', "")).collect()
    }

    #[test]
    fn groups_name_the_values_of_the_finest_tag() {
        assert_eq!(groups("h=1 h=2"), [""]);
        let found = groups("a=x,h=1 a=x,h=2\\\n a=x,h=it's a=y");
        assert_eq!(found, [" AND (h = '' OR h = '1')", r" AND (h = '2\\\n' OR h = 'it\'s')"]);
    }

    #[test]
    fn a_value_with_many_series_is_divided_by_another_tag() {
        let found = groups("a=1,b=1 a=2 a=3 a=4 a=5 b=1 b=2 b=3 b=4");
        assert_eq!(
            found[..2],
            [" AND a = '' AND (b = '1' OR b = '2')", " AND (b = '3' OR b = '4')"]
        );
    }

    #[test]
    fn series_that_no_condition_can_name_are_read_in_pages() {
        let pages = [" SLIMIT 3 SOFFSET 0", " SLIMIT 1073741824 SOFFSET 3"];
        assert_eq!(groups("Time=1 Time=2 Time=3 Time=4"), pages);
        assert_eq!(groups("h=1 h=2 h=3 h=\r"), pages);
        assert_eq!(groups(r"h=1 h=2 h=3 h=4\,i=5"), pages);
    }
}
