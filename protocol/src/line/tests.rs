//! Examples for the parser, and helpers that compare its fast path with its strict path.

mod properties;

use super::*;
use crate::point::{Point, ValueRef, key};

/// Everything a batch holds, row by row, as canonical lines.
fn lines(batch: &Batch) -> Vec<String> {
    let mut out = Vec::new();
    for measurement in batch.measurements() {
        for (row, series, time) in measurement.rows() {
            let mut fields: Vec<(&[u8], ValueRef<'_>)> = measurement
                .columns()
                .iter()
                .filter_map(|column| Some((&column.name()[..], column.get(row)?)))
                .collect();
            fields.sort_by_key(|(name, _)| *name);
            let mut line = Vec::new();
            crate::point::text::write_line(&mut line, measurement.series_key(series), fields, time);
            out.push(line.escape_ascii().to_string());
        }
    }
    out
}

fn parse(text: &[u8], fast: bool) -> (Batch, Outcome) {
    let mut batch = Batch::new();
    let outcome =
        LineProtocolParser::new(&mut batch, text, Options::default()).run(fast, Portion::ALL).0;
    (batch, outcome)
}

fn same_both_ways(text: &[u8]) -> Outcome {
    let (fast, a) = parse(text, true);
    let (strict, b) = parse(text, false);
    assert_eq!(lines(&fast), lines(&strict), "{}", text.escape_ascii());
    assert_eq!((a.lines, a.points, &a.errors), (b.lines, b.points, &b.errors));
    assert_eq!(a.points, fast.rows());
    check_series(&fast);
    a
}

/// Checks that every series has the hash of its key, and that its tag columns match the key.
fn check_series(batch: &Batch) {
    for measurement in batch.measurements() {
        for (_, series, _) in measurement.rows() {
            let key = measurement.series_key(series);
            assert_eq!(measurement.series_hash(series), crate::hash::series_hash(key));
        }
    }

    let ids = |_: &[u8], _: &[u8], _| Some(crate::id::FieldId(1));
    let header = crate::batch::PartHeader::default();
    let all = crate::batch::Selection::All;
    let Ok(part) = crate::batch::encode_part(batch, &header, all, &ids) else {
        assert!(batch.is_empty());
        return;
    };
    // Decoding rebuilds the keys from the tag columns, which checks those columns.
    let part = crate::batch::EncodedBatch::parse(part).unwrap().decode().unwrap();
    let mut decoded: Vec<Vec<u8>> = part.into_rows().map(|(key, _, _)| key.to_vec()).collect();
    decoded.sort();

    let mut keys = Vec::new();
    for measurement in batch.measurements() {
        // The part has only one column per measurement, so find that one.
        let Some(column) = measurement.columns().iter().find(|column| !column.is_empty()) else {
            continue;
        };
        let rows = measurement.rows().filter(|(row, _, _)| column.get(*row).is_some());
        keys.extend(rows.map(|(_, series, _)| measurement.series_key(series).to_vec()));
    }
    keys.sort();
    keys.dedup();
    assert_eq!(decoded, keys);
}

#[test]
fn errors_say_where() {
    let text = "a v=1\nb v=\"two\nlines\"\n\n# comment\nc,x v=1\nd v=1 12x\ne v=3";
    let outcome = same_both_ways(text.as_bytes());
    assert_eq!((outcome.lines, outcome.points), (5, 3));
    let [first, second] = &outcome.errors[..] else { panic!("{:?}", outcome.errors) };
    assert_eq!((first.line, first.column, first.reason), (6, 4, Reason::MissingTagValue));
    assert_eq!(&text[first.range.clone()], "c,x v=1");
    assert_eq!((second.line, second.column, second.reason), (7, 9, Reason::BadTimestamp));
    assert_eq!(second.to_string(), "line 7 column 9: bad timestamp");
}

#[test]
fn reasons_are_specific() {
    let reason = |line: &str| match &same_both_ways(line.as_bytes()).errors[..] {
        [error] => error.reason,
        other => panic!("{line}: {other:?}"),
    };
    let long = format!("m,t={} v=1", "x".repeat(65_530));
    for (line, expected) in [
        (",t=1 v=1", Reason::MissingMeasurement),
        ("m", Reason::MissingFields),
        ("m,=1 v=1", Reason::MissingTagKey),
        ("m,t= v=1", Reason::MissingTagValue),
        ("m,t=a=b v=1", Reason::InvalidTagFormat),
        ("m,t=1,t=2 v=1", Reason::DuplicateTags),
        ("m,t=1,s=1,t=2 v=1", Reason::DuplicateTags),
        ("m =1", Reason::MissingFieldKey),
        ("m v=", Reason::MissingFieldValue),
        ("m v", Reason::InvalidFieldFormat),
        ("m v=1,w", Reason::InvalidFieldFormat),
        ("m v=1x", Reason::InvalidNumber),
        ("m v=99999999999999999999i", Reason::IntegerOutOfRange),
        ("m v=1e999", Reason::InvalidFloat),
        ("m v=yes", Reason::InvalidBoolean),
        ("m v=\"x", Reason::UnbalancedQuotes),
        ("m v=1 x", Reason::BadTimestamp),
        ("m v=1 9223372036854775807", Reason::TimeOutOfRange),
        ("m v=1 1 1", Reason::TrailingCharacters),
        ("m \t=1", Reason::MissingFieldKey),
        (&long, Reason::KeyTooLong),
    ] {
        assert_eq!(reason(line), expected, "{line}");
    }

    let text = format!("m v=\"{}\"", "x".repeat(crate::point::MAX_STRING_LEN + 1));
    assert_eq!(reason(&text), Reason::StringTooLong);
}

/// Programs on Windows write such lines when they put paths in tags.
#[test]
fn a_backslash_at_the_end_of_a_tag_value_is_named() {
    for (line, column) in [
        (r"disk,path=C:\,host=a free=1i 5", 13),
        (r"disk,path=D:\\,host=a free=2i 5", 14),
        (r"disk,host=a,path=E:\ free=3i 5", 20),
        (r"disk,host=a,path=F:\\ free=4i 5", 21),
    ] {
        let outcome = same_both_ways(line.as_bytes());
        let [error] = &outcome.errors[..] else { panic!("{line}: {outcome:?}") };
        assert_eq!((error.reason, error.column), (Reason::BackslashInTag, column), "{line}");
    }
    assert_eq!(same_both_ways(br"disk,host=a,path=C:\data\new free=5i 5").points, 1);
}

/// Clients of InfluxDB look for these words.
#[test]
fn reasons_begin_with_the_words_of_the_reference() {
    for (reason, words) in [
        (Reason::MissingFields, "missing fields"),
        (Reason::InvalidFieldFormat, "invalid field format"),
        (Reason::BadTimestamp, "bad timestamp"),
        (Reason::InvalidNumber, "invalid number"),
        (Reason::MissingTagValue, "missing tag value"),
        (Reason::MissingTagKey, "missing tag key"),
    ] {
        assert_eq!(reason.to_string(), words);
    }
    for (reason, words) in [
        (Reason::InvalidBoolean, "invalid boolean"),
        (Reason::InvalidTagFormat, "invalid tag format"),
        (Reason::BackslashInTag, "invalid tag format"),
    ] {
        assert_eq!(reason.to_string().split(';').next(), Some(words));
    }
}

#[test]
fn precision_scales_times_and_truncates_the_default() {
    for (name, unit) in [
        ("n", 1_i64),
        ("ns", 1),
        ("u", 1_000),
        ("us", 1_000),
        ("ms", 1_000_000),
        ("s", 1_000_000_000),
        ("m", 60_000_000_000),
        ("h", 3_600_000_000_000),
    ] {
        let precision: Precision = name.parse().unwrap();
        let default_time = -1_700_000_000_123_456_789;
        let mut batch = Batch::new();
        let outcome =
            parse_into(&mut batch, b"m v=1 -3\nm v=2", Options { precision, default_time });
        assert_eq!(outcome.points, 2);
        let times: Vec<i64> = batch.rows_iter().map(|(_, _, _, time)| time).collect();
        assert_eq!(times, [-3 * unit, default_time.div_euclid(unit) * unit], "{name}");
        if unit > 1 {
            let too_far = format!("m v=1 {}", i64::MAX / unit + 1);
            let outcome =
                parse_into(&mut batch, too_far.as_bytes(), Options { precision, default_time });
            assert_eq!(outcome.errors[0].reason, Reason::TimeOutOfRange);
        }
    }
    assert!("fortnight".parse::<Precision>().is_err());
}

#[test]
fn spellings_of_a_key_are_one_series() {
    let text = b"m,b=2,a=1 v=1 1\nm,a=1,b=2 v=2 2\nm,b=2,a=1 v=3 3\nm\\ x,a=1 v=1 1\nm,a=1 v=1 1";
    let (batch, outcome) = parse(text, true);
    assert_eq!(outcome.points, 5);
    let hashes: Vec<u64> = batch.rows_iter().map(|(_, _, hash, _)| hash).collect();
    assert!(hashes[..3].iter().all(|hash| *hash == crate::hash::series_hash(b"m,a=1,b=2")));
    assert_eq!(batch.measurements().len(), 2);
    same_both_ways(text);
}

#[test]
fn the_next_series_is_taken_for_granted_only_where_lines_end_where_they_seem_to() {
    // The quote opens a string for the rule that ends lines, because a space precedes it, although
    // that space does not end the key.
    let odd = r#"m,t\\ s="c v=1"#;
    let text = format!("m,t=a v=1 1\nm,t=b v=1 1\n{odd}");
    let mut batch = Batch::new();
    assert_eq!(parse_into(&mut batch, text.as_bytes(), Options::default()).points, 3);
    let more = format!("{text} 1\nm,t=a v=2 2\nm,t=b v=2 2");
    let outcome = parse_into(&mut batch, more.as_bytes(), Options::default());
    assert_eq!((outcome.points, outcome.errors.len()), (2, 1));
    assert_eq!(parse(more.as_bytes(), false).1.errors, outcome.errors);
}

#[test]
fn the_last_field_of_a_name_counts_whatever_its_type() {
    let (batch, _) = parse(b"m v=1,w=1,v=2i 1\nm v=3 2\nm v=1i,v=2i,v=3 3", true);
    assert_eq!(lines(&batch), ["m v=2i,w=1 1", "m v=3 2", "m v=3 3"]);
}

#[test]
fn windows_line_ends_are_read_as_the_reference_reads_them() {
    let outcome = same_both_ways(b"m v=1 1\r\nm v=1\r\n");
    assert_eq!(outcome.points, 0);
}

/// No line could express such a field name again, so the metadata would refuse it.
#[test]
fn a_quote_in_a_tag_hides_no_newline_in_a_field_key() {
    let text = b"cpu,ho\\\\ st=\"a,az=eu \nidle=5,usage=6";
    let mut batch = Batch::new();
    let outcome = parse_into(&mut batch, text, Options::default());
    assert_eq!(
        outcome.errors.iter().map(|error| error.reason).collect::<Vec<_>>(),
        [Reason::NewlineInFieldKey]
    );
    assert!(batch.is_empty());
}

/// The limit is needed because a parsed field takes far more memory than its text.
#[test]
fn a_line_has_a_bounded_number_of_fields() {
    let line = |fields: usize| format!("m {}a=1 5\n", "a=1,".repeat(fields - 1)).into_bytes();
    let mut batch = Batch::new();
    assert_eq!(parse_into(&mut batch, &line(MOST_FIELDS), Options::default()).points, 1);
    let outcome = parse_into(&mut batch, &line(MOST_FIELDS + 1), Options::default());
    assert_eq!(outcome.errors[0].reason, Reason::TooManyFields);
    assert_eq!(batch.rows(), 1);
}

/// A text gives the same points however it is split into portions, and each row converts back to a
/// point.
#[test]
fn a_text_may_be_read_some_lines_at_a_time() {
    let text = b"cpu,host=a v=1,n=2i 5\n\n# note\nbad\ncpu,host=b s=\"two\nlines\" 6\nmem free=t 7";
    let whole = {
        let mut batch = Batch::new();
        assert_eq!(parse_into(&mut batch, text, Options::default()).points, 3);
        lines_of(&batch)
    };
    assert_eq!(whole.len(), 3);
    for lines in 1..5 {
        let mut at = 0;
        let mut all = Vec::new();
        let mut errors = 0;
        while at < text.len() {
            let mut batch = Batch::new();
            let portion = Portion { lines, ..Portion::ALL };
            let (outcome, length) =
                parse_some(&mut batch, &text[at..], Options::default(), portion);
            assert!(outcome.lines <= lines && length > 0);
            errors += outcome.errors.len();
            all.extend(lines_of(&batch));
            at += length;
        }
        assert_eq!((all, errors), (whole.clone(), 1));
    }
}

/// A line that has begun is read to its end.
#[test]
fn a_portion_ends_with_its_bytes_and_its_fields() {
    let read = |text: &str, portion| {
        let (outcome, length) =
            parse_some(&mut Batch::new(), text.as_bytes(), Options::default(), portion);
        (outcome.points, length)
    };
    // Each line has ten bytes.
    let lines = "m vv=1 10\n".repeat(9);
    let text = "\n".repeat(100) + &lines;
    assert_eq!(read(&text, Portion { bytes: 121, ..Portion::ALL }), (3, 130));
    assert_eq!(read(&text, Portion { bytes: 100, ..Portion::ALL }), (0, 100));
    // Each line adds three new fields in a new measurement.
    let wide = |n: usize| {
        // Every other line has a quote in a field name, so that it needs the strict parser.
        let quote = if n.is_multiple_of(2) { "" } else { "\"" };
        format!("m{n} a{n}=1,b{n}=1i,{quote}c{n}=t 5\n")
    };
    let text: String = (0..9).map(wide).collect();
    let length = |lines| (0..lines).map(|n| wide(n).len()).sum::<usize>();
    assert_eq!(read(&text, Portion { fields: 8, ..Portion::ALL }), (3, length(3)));
    let known = lines.repeat(9);
    assert_eq!(read(&known, Portion { fields: 1, ..Portion::ALL }).0, 81, "one field");
}

#[test]
fn where_only_utf8_is_taken_other_lines_are_invalid_and_cost_no_neighbour() {
    let text =
        b"a,t=x v=1 1\n# f\xfcr alle\nenc,ort=M\xfcnchen v=1 5\nb s=\"two\nl\xffnes\" 1\nc v=1 1";
    let portion = Portion { only_utf8: true, ..Portion::ALL };
    let mut batch = Batch::new();
    let (outcome, length) = parse_some(&mut batch, text, Options::default(), portion);
    assert_eq!((outcome.lines, outcome.points, length), (4, 2, text.len()));
    let errors: Vec<_> = outcome
        .errors
        .iter()
        .map(|error| (error.line, error.column, error.reason.to_string()))
        .collect();
    let reason = "not UTF-8".to_owned();
    assert_eq!(errors, [(3, 10, reason.clone()), (4, 11, reason)]);
    assert_eq!(parse_into(&mut batch, text, Options::default()).points, 4, "in any other text");
}

/// Without the limit, the parsed tags of a very long line would take six times its size in memory.
#[test]
fn a_series_key_is_read_up_to_its_longest_length() {
    let line = format!("m{},bad v=1 5", ",a=b".repeat(20_000));
    let outcome = same_both_ways(line.as_bytes());
    assert_eq!(outcome.errors[0].reason, Reason::KeyTooLong);
}

/// The batch is sparse: most rows lack most of the fields.
#[test]
fn all_points_of_a_batch_are_those_of_its_rows() {
    let (mut batch, _) =
        parse(b"m,t=a v=1,w=2 1\nn s=\"x\" 2\nm w=3i 3\nm,t=a v=4 4\nm x=t,v=5 5", true);
    let measurement = batch.measurement("m").unwrap();
    let series = measurement.series::<&str, &str>(&[]).unwrap();
    measurement.row(series, 6).unwrap();
    let rows = batch.rows_iter().filter_map(|(measurement, row, ..)| batch.point(measurement, row));
    let rows: Vec<Point> = rows.collect();
    assert_eq!((rows.len(), batch.rows()), (5, 6), "one has no field");
    assert_eq!(batch.points().collect::<Vec<_>>(), rows);
}

fn lines_of(batch: &Batch) -> Vec<Vec<u8>> {
    let rows = batch.rows_iter().map(|(measurement, row, ..)| (measurement, row));
    rows.map(|(measurement, row)| batch.point(measurement, row).unwrap().to_line()).collect()
}
