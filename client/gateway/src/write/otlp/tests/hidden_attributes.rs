//! Attributes of a resource or a scope that a lower level hides.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

type Level<'a> = &'a [(&'a str, &'a str)];

/// A request with one delta, whose resource, scope and point have these attributes.
fn delta(levels: [Level<'_>; 3], value: f64) -> Vec<u8> {
    let [resource, scope, attributes] = levels
        .map(|level| level.iter().map(|(key, value)| attribute(key, *value)).collect::<Vec<_>>());
    let data_points = vec![NumberPoint { attributes, ..number(value) }];
    let sum = Some(Numbers { data_points, aggregation_temporality: 1, is_monotonic: false });
    let metric = Metric { name: "m".to_owned(), sum, ..Default::default() };
    request(&resource, Scope { attributes: scope, ..Scope::default() }, vec![metric])
        .encode_to_vec()
}

#[test]
fn an_attribute_that_is_hidden_by_another_value_gets_a_free_key() {
    let cases: [([Level<'_>; 3], &str); 8] = [
        ([&[("a", "1")], &[], &[("a", "2")]], "m,a=2,exported_a=1"),
        ([&[("a", "1")], &[("a", "2")], &[]], "m,a=2,exported_a=1"),
        ([&[], &[("a", "1")], &[("a", "")]], "m,exported_a=1"),
        ([&[("a", "1")], &[("a", "1")], &[("a", "1")]], "m,a=1"),
        ([&[("a", "")], &[], &[("a", "2")]], "m,a=2"),
        ([&[("a", "1")], &[("a", "2")], &[("a", "3")]], "m,a=3,exported_a=1,exported_exported_a=2"),
        (
            [&[("a", "1")], &[], &[("a", "2"), ("exported_a", "3")]],
            "m,a=2,exported_a=3,exported_exported_a=1",
        ),
        (
            [&[("time", "1")], &[], &[("time", "2")]],
            "m,%74ime=2,__escaped__=%74ime,exported_time=1",
        ),
    ];
    for (levels, series) in cases {
        assert_eq!(map(&delta(levels, 1.0)).unwrap().lines, [format!("{series} gauge=1 5")]);
    }
}

#[test]
fn the_prefix_is_repeated_only_so_often() {
    let keys: Vec<_> = (0..=16).map(|prefixes| "exported_".repeat(prefixes) + "a").collect();
    let resource: Vec<_> = keys.iter().map(|key| (key.as_str(), "1")).collect();
    assert!(map(&delta([&resource[..16], &[], &[("a", "2")]], 1.0)).is_ok());
    let error = map(&delta([&resource, &[], &[("a", "2")]], 1.0)).unwrap_err();
    assert!(error.to_string().contains("prefix exported_"), "{error}");
}

fn level() -> impl Strategy<Value = Vec<(&'static str, &'static str)>> {
    let keys = prop::sample::select(&["a", "exported_a"][..]);
    prop::collection::vec((keys, prop::sample::select(&["", "1", "2"][..])), 0..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// The search finds shared series by hashes, which must agree with the tags.
    #[test]
    fn a_joint_request_gives_each_series_the_sum_of_its_separate_ones(
        streams in prop::collection::vec([level(), level(), level()], 2..8),
    ) {
        let mut joint = Vec::new();
        let mut sums = BTreeMap::<String, f64>::new();
        for (power, [resource, scope, point]) in (0..).zip(&streams) {
            let value = 2_f64.powi(power);
            let body = delta([resource, scope, point], value);
            let [line] = map(&body).unwrap().lines.try_into().unwrap();
            *sums.entry(line.split(' ').next().unwrap().to_owned()).or_default() += value;
            joint.extend(body);
        }

        let lines = sums.iter().map(|(series, sum)| format!("{series} gauge={sum} 5"));
        let expected: Vec<_> = lines.collect();
        prop_assert_eq!(map(&joint).unwrap().lines, expected);
    }
}
