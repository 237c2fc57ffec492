//! Properties of the parser on generated lines, whole or with some bytes changed.

use proptest::prelude::*;

use super::*;

fn name(first: &'static str) -> impl Strategy<Value = String> {
    // Backslashes occur only before letters, because the point builder refuses others.
    (first, r#"([a-zA-Z0-9_.,= "'#µ]|\\[a-z]){0,6}"#).prop_map(|(first, rest)| first + &rest)
}

fn any_value() -> impl Strategy<Value = Value> {
    prop_oneof![
        prop_oneof![
            prop::num::f64::NORMAL
                | prop::num::f64::ZERO
                | prop::num::f64::SUBNORMAL
                | prop::num::f64::POSITIVE
                | prop::num::f64::NEGATIVE,
            (-1_000_000_i64..1_000_000).prop_map(|i| i as f64 / 100.0)
        ]
        .prop_map(Value::Float),
        any::<i64>().prop_map(Value::Integer),
        any::<u64>().prop_map(Value::Unsigned),
        any::<bool>().prop_map(Value::Boolean),
        prop::collection::vec(
            prop_oneof![any::<u8>(), Just(b'\\'), Just(b'"'), Just(b'\n')],
            0..12
        )
        .prop_map(|bytes| Value::String(bytes.into())),
    ]
}

fn point() -> impl Strategy<Value = Point> {
    let measurement = name("[a-z]");
    let tags = prop::collection::btree_map(name("[a-zA-Z, =]"), name("[a-z=,\" ]"), 0..4);
    let fields = prop::collection::btree_map(name("[a-zA-Z, =\"]"), any_value(), 1..5);
    let time = MIN_TIME..=MAX_TIME;
    (measurement, tags, fields, time).prop_filter_map("refused", |(name, tags, fields, time)| {
        let mut builder = Point::builder(name);
        for (key, value) in tags {
            builder = builder.tag(key, value);
        }
        for (name, value) in fields {
            builder = builder.field(name, value);
        }
        builder.at(time).ok()
    })
}

/// Generates texts from fragments of line protocol, so that they are almost valid.
fn nearly() -> impl Strategy<Value = Vec<u8>> {
    const PIECES: &[&[u8]] = &[
        b"cpu",
        b",host=a",
        b",b=1,a=2",
        b" ",
        b"v=1",
        b",w=2i",
        b"s=\"x y\"",
        b"t=true",
        b"\\",
        b"\"",
        b"\n",
        b"=",
        b",",
        b"\\ ",
        b"\\=",
        b"\\\"",
        b" 12",
        b"-",
        b".",
        b"e",
        b"\t",
        b"\0",
        b"#",
        b"1",
        b"\xff",
        b"cpu,host=a v=1,w=2i 1\n",
        b"cpu,host=a v=1,w=2i,s=\"a\\\"b\"\n",
        b"u=7u",
        b"\r",
    ];

    let piece = prop::sample::select(PIECES);
    prop::collection::vec(piece, 0..24).prop_map(|pieces| pieces.concat())
}

/// Lines as agents write them: a few hosts again and again, in one order of tags or another.
fn usual() -> impl Strategy<Value = Vec<Vec<u8>>> {
    const KEYS: &[&str] = &[
        "cpu,host=a,az=eu",
        "cpu,host=b,az=eu",
        "cpu,host=c,az=us",
        "cpu,host=d,az=us",
        "cpu,host=eee,az=us-east-1",
        "cpu,az=eu,host=a",
        "cpu,az=eu,host=f",
        "cpu,az=eu",
        "cpu",
        "mem,host=a",
        "mem,host=b",
        "m\\ x,host=a\\,b",
        "cpu,host=a\\\\,az=eu",
        // In these keys, the rules for the end of a line and for the end of a key disagree.
        "cpu,host=a\\\\ b,az=eu",
        "cpu,ho\\\\ st=\"a,az=eu",
        "cpu,host=g\\\nh,az=eu",
    ];
    const FIELDS: &[&str] = &[
        "usage=1,idle=2.25",
        "usage=3,idle=-4e3",
        "usage=1i",
        "idle=0.1234567890123456789",
        "idle=5,usage=6",
        "text=\"a b\",usage=1",
        "text=\"a\\\"b,c=\\\\\"",
        "up=t,n=18446744073709551615u,i=-9223372036854775808i",
        "up=false,usage=7,usage=8",
        "text=\"two\nlines\",usage=9",
    ];
    const TIMES: &[&str] = &["", " 1", " -1", " 1451606400000000000", " 1451606410000000000"];

    let select = prop::sample::select;
    let line = (select(KEYS), select(FIELDS), select(TIMES));
    let line = line.prop_map(|(key, fields, time)| format!("{key} {fields}{time}").into_bytes());
    // Repeat the lines several times, so that the parser's caches are used.
    (prop::collection::vec(line, 1..8), 1_usize..4)
        .prop_map(|(lines, rounds)| vec![lines; rounds].concat())
}

/// Generates mutations of a text, each as a position (out of 65,536), a kind and a byte.
fn changes() -> impl Strategy<Value = Vec<(u16, u8, u8)>> {
    let byte = prop_oneof![prop::sample::select(&b"\\\"\n ,=#\t\0\r-.0e1it"[..]), any::<u8>()];
    prop::collection::vec((any::<u16>(), 0_u8..4, byte), 0..5)
}

fn change(text: &mut Vec<u8>, changes: &[(u16, u8, u8)]) {
    for &(place, what, byte) in changes {
        let at = (usize::from(place) * text.len()) >> 16;
        match what {
            0 => text.insert(at, byte),
            _ if text.is_empty() => {}
            1 => text[at] = byte,
            2 => drop(text.remove(at)),
            // Duplicate the bytes just before this position.
            _ => drop(text.splice(at..at, text[at.saturating_sub(9)..at].to_vec())),
        }
    }
}

/// The number of test cases. Setting `QUORATE_SOAK` runs twenty times as many.
fn cases() -> ProptestConfig {
    let soak = std::env::var_os("QUORATE_SOAK").is_some();
    ProptestConfig::with_cases(if soak { 40_000 } else { 2_000 })
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn both_ways_agree_about_changed_lines(lines in usual(), changes in changes()) {
        let mut text = lines.join(&b'\n');
        change(&mut text, &changes);
        same_both_ways(&text);
    }

    #[test]
    fn whatever_a_line_names_may_be_registered(lines in usual(), changes in changes()) {
        let mut text = lines.join(&b'\n');
        change(&mut text, &changes);
        let mut batch = Batch::new();
        LineProtocolParser::new(&mut batch, &text, Options::default()).run(true, Portion::ALL);
        for measurement in batch.measurements() {
            for (_, series, _) in measurement.rows().take(1) {
                let escaped = key::measurement_of(measurement.series_key(series));
                let name = key::unescape_measurement(escaped);
                for column in measurement.columns() {
                    prop_assert_eq!(key::check_new_field(&name, column.name()), Ok(()));
                }
            }
        }
    }

    #[test]
    fn both_ways_agree_in_every_unit(
        lines_in in usual(),
        changes in changes(),
        unit in prop::sample::select(&["ns", "us", "ms", "s", "m", "h"][..]),
        default_time in prop_oneof![any::<i64>(), -9_000_000_000_000_i64..9_000_000_000_000, Just(i64::MIN)],
    ) {
        let mut text = lines_in.join(&b'\n');
        change(&mut text, &changes);
        let options = Options { precision: unit.parse().unwrap(), default_time };
        let mut fast = Batch::new();
        let mut strict = Batch::new();
        let a = LineProtocolParser::new(&mut fast, &text, options).run(true, Portion::ALL).0;
        let b = LineProtocolParser::new(&mut strict, &text, options).run(false, Portion::ALL).0;
        prop_assert_eq!((a.points, a.errors), (b.points, b.errors));
        prop_assert_eq!(lines(&fast), lines(&strict));
        let unit = options.precision.nanoseconds();
        for (_, _, _, time) in fast.rows_iter() {
            prop_assert_eq!(time % unit, 0);
            prop_assert!((MIN_TIME..=MAX_TIME).contains(&time));
        }
    }

    /// The result of parsing a line does not depend on the lines around it.
    #[test]
    fn lines_do_not_depend_on_their_neighbours(lines_in in usual(), changes in changes()) {
        let mut text = lines_in.join(&b'\n');
        change(&mut text, &changes);
        let mut alone = Batch::new();
        let mut errors = Vec::new();
        let mut at = 0;
        let mut parsed = Vec::new();
        while at < text.len() {
            let end = line_end(&text, at);
            let (batch, outcome) = parse(&text[at..end], false);
            prop_assert!(outcome.points + outcome.errors.len() <= 1);
            parsed.extend(lines(&batch));
            errors.extend(outcome.errors.into_iter().map(|error| (at, error.reason)));
            at = end + 1;
        }
        let outcome = parse_into(&mut alone, &text, Options::default());
        let mut found = lines(&alone);
        parsed.sort();
        found.sort();
        prop_assert_eq!(found, parsed, "{}", text.escape_ascii());
        let expected: Vec<(usize, Reason)> =
            outcome.errors.iter().map(|error| (error.range.start, error.reason)).collect();
        prop_assert_eq!(expected, errors);
    }

    /// The result of parsing a line does not depend on what the batch held before.
    #[test]
    fn a_batch_that_was_used_reads_the_same(
        (before, text) in (usual(), usual()),
        (changes_before, changes) in (changes(), changes()),
    ) {
        let mut before = before.join(&b'\n');
        let mut text = text.join(&b'\n');
        change(&mut before, &changes_before);
        change(&mut text, &changes);
        let mut used = Batch::new();
        parse_into(&mut used, &before, Options::default());
        used.push(&Point::builder("cpu").tag("host", "p").field("usage", 1.0).at(1).unwrap());
        used.clear_rows();
        let outcome = parse_into(&mut used, &text, Options::default());
        let (fresh, expected) = parse(&text, false);
        prop_assert_eq!((outcome.points, &outcome.errors), (expected.points, &expected.errors));
        check_series(&used);
        // Sort first, because a batch lists its measurements in order of first appearance.
        let mut used = lines(&used);
        let mut fresh = lines(&fresh);
        used.sort();
        fresh.sort();
        prop_assert_eq!(used, fresh);
    }

    #[test]
    fn canonical_lines_read_back(points in prop::collection::vec(point(), 1..5)) {
        let mut text = Vec::new();
        let mut direct = Batch::new();
        for point in &points {
            text.extend_from_slice(&point.to_line());
            text.push(b'\n');
            direct.push(point);
        }
        let outcome = same_both_ways(&text);
        prop_assert_eq!(outcome.errors, vec![], "{}", text.escape_ascii());
        let (parsed, _) = parse(&text, true);
        prop_assert_eq!(lines(&parsed), lines(&direct));
        prop_assert_eq!(parsed.rows(), points.len());
    }

    #[test]
    fn any_bytes_are_safe(text in prop::collection::vec(any::<u8>(), 0..200)) {
        same_both_ways(&text);
    }

    #[test]
    fn both_ways_agree_about_near_lines(text in nearly()) {
        same_both_ways(&text);
    }

    #[test]
    fn canonical_lines_of_what_was_read_read_back(text in nearly()) {
        let (batch, _) = parse(&text, true);
        let mut again = Vec::new();
        for measurement in batch.measurements() {
            prop_assert!(key::is_escaped_measurement(measurement.escaped_name()));
            for (row, series, time) in measurement.rows() {
                let mut fields: Vec<(&[u8], ValueRef<'_>)> = measurement.columns().iter()
                    .filter_map(|column| Some((&column.name()[..], column.get(row)?))).collect();
                fields.sort_by_key(|(name, _)| *name);
                // The parser skips blanks before the first field, so a line cannot begin its fields
                // with such a name.
                if fields[0].0.starts_with(b"\t") || fields[0].0.starts_with(b"\0") {
                    continue;
                }
                // After a leading blank, a quote in the measurement opens a string, so a newline
                // can get into a field name. The canonical line has no such blank, and cannot
                // express this.
                if fields.iter().any(|(name, _)| name.contains(&b'\n')) {
                    continue;
                }
                let key = measurement.series_key(series);
                for (tag, value) in key::tags_of(key) {
                    prop_assert!(key::is_escaped_tag_key(tag));
                    prop_assert!(key::is_escaped_tag_value(value));
                }
                again.clear();
                crate::point::text::write_line(&mut again, key, fields, time);
                let (back, outcome) = parse(&again, true);
                prop_assert_eq!(&outcome.errors, &vec![], "{}", again.escape_ascii());
                prop_assert_eq!(lines(&back), vec![again.escape_ascii().to_string()]);
            }
        }
    }
}
