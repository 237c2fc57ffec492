//! What the first rows suggest is checked against all later rows, also across checkpoints.

use super::*;

const M: [&str; 2] = ["--measurement", "m"];

/// Reads a table whose header and first row are one batch, and whose next two rows are another.
fn late(text: &str) -> (usize, Vec<String>, Option<String>) {
    let (points, errors, stopped) = read_in(&tables(&M), text, 2);
    (points.len(), errors, stopped)
}

#[test]
fn a_row_that_contradicts_an_assumption_stops_the_load() {
    for (text, advice) in [
        ("time;v\n1;980\n2;1.250\n", "--decimal ',' or --decimal '.'"),
        ("time;v\n1;1.250\n2;-980\n", "--decimal ',' or --decimal '.'"),
        ("time\tv\n1\t980\n2\t1.250\n", "--decimal ',' or --decimal '.'"),
        ("time;v\n1;1.250\n2;1.250.000\n", "--decimal ','"),
        ("time;v;w\n1;1.250;1\n2;1.300;20,5\n", "--decimal ','"),
        ("time,v,w\n1,1.250,1\n2,980,\"20,5\"\n", "--decimal ','"),
        ("time,v\n01.12.2024,1\n01.13.2024,2\n", "--time-format \"%m.%d.%Y\""),
        ("time,v\n0,1\n1704067200,2\n", "--precision s"),
        ("time,v\n0,1\n1704067200000,2\n", "--precision ms"),
    ] {
        let at_once = stopped(&M, text);
        assert!(at_once.contains(advice) && !at_once.contains("are loaded"), "{at_once}");

        let (points, errors, stopped) = late(text);
        assert_eq!((points, errors), (1, vec![]), "{text}");
        let stopped = stopped.expect(text);
        assert!(stopped.starts_with("line 3: ") && stopped.contains(advice), "{stopped}");
        assert!(stopped.contains("The rows before line 3 are loaded"), "{stopped}");
    }
}

#[test]
fn tables_that_contradict_nothing_are_loaded() {
    for text in [
        "time\tv\tw\n1\t980\t0.5\n2\t1.250\t1\n3\t1\t1\n",
        "time\tv\n1\t980\n2\t1.250\n3\t0.125\n",
        "time\tv\tn\n1\t1.250\t980\n2\t2.500\t7\n3\t1200\t1\n",
        "time,v\n1,980\n2,1.250\n3,1\n",
        "time;v;note\n1;1.250;a\n2;1.300;20,5\n3;1.400;b\n",
        "time,v\n-99000000000000000,1\n1704067200000000,2\n99000000000000000,3\n",
    ] {
        assert_eq!(late(text), (3, vec![], None), "{text}");
    }

    let (points, ..) = read_in(&tables(&M), "time;v\n1;980\n2;20,5\n", 2);
    assert_eq!(points, ["m v=980 1", "m v=20.5 2"]);

    // A tag is not a number.
    let mut tagged = tables(&M);
    tagged.set_tags(TagLookup::new(|_, key| key == "id"));
    let (points, ..) = read_in(&tagged, "time;id;v\n1;a;1.250\n2;1,5;2.500\n", 2);
    assert_eq!(points, ["m,id=a v=1.25 1", r"m,id=1\,5 v=2.5 2"]);
}

#[test]
fn a_row_that_shows_nothing_about_earlier_rows_is_rejected_alone() {
    for (text, reason) in [
        ("time,v\n1,1\n2,MM\n3,3\n", "--missing MM leaves the cell out; in a new field --columns"),
        ("time,v\n1,1\n2,\"20,5\"\n3,3\n", "--decimal"),
        ("time;v\n1;0.5\n2;20,5\n3;3\n", "--decimal"),
        ("time,v\n13.01.2024,1\n01.14.2024,2\n15.01.2024,3\n", "--time-format"),
        ("time,v\n1704067200000000000,1\n1704067201,2\n1704067202000000000,3\n", "seconds"),
        ("time,v\n2024-01-01,1\n1704067201000,2\n2024-01-02,3\n", "milliseconds"),
        ("time,v,\n1,1,\n2,2,55\n3,3,--\n", "column 3 has the value \"55\", but no name"),
        ("time,s,v\n1,a,1\n2,\"5 inch,2\n3,pipe 5\",3\n4,b,4\n", "a quote makes one cell"),
    ] {
        let (points, errors, stopped) = late(text);
        assert_eq!((points, stopped), (2, None), "{text}");
        let is_named = |error: &str| error.starts_with("3: ") && error.contains(reason);
        assert!(matches!(&errors[..], [only] if is_named(only)), "{errors:?}");
    }
}

#[test]
fn a_given_precision_is_not_doubted() {
    let text = "time,v\n1704067200,1\n";
    assert!(stopped(&M, text).contains("--precision s"));

    let mut tables = tables(&M);
    tables.trust_precision();
    assert_eq!(read_in(&tables, text, 100).0, ["m v=1 1704067200"]);
}

#[test]
fn a_result_with_a_recent_time_may_have_points_in_1970() {
    let early = "name,tags,time,v\nm,,1704067200,1\n";
    assert_eq!(points(&[], &format!("{early}m,,1704067200000000000,2\n")).len(), 2);

    // With `epoch=s`, the HTTP API writes the same header.
    assert!(stopped(&[], early).contains("--precision s"));
}

/// The tables of a load on a machine that is not in UTC.
fn outside_utc() -> CsvTables {
    let mut settings = CsvSettings::of(&M).unwrap();
    settings.times = settings.times.needing_zone();
    CsvTables::new(settings)
}

#[test]
fn times_without_a_zone_are_refused_outside_utc() {
    let text = "time,v\n2024-07-01T13:00:00+02:00,1\n2024-07-01 13:01,2\n";
    let (points, _, stopped) = read_in(&outside_utc(), text, 100);
    assert!(points.is_empty() && stopped.unwrap().contains("--timezone UTC"));

    let (points, errors, stopped) = read_in(&outside_utc(), text, 2);
    assert_eq!((points.len(), stopped), (1, None));
    assert!(matches!(&errors[..], [only] if only.contains("--timezone UTC")), "{errors:?}");
}

#[test]
fn times_without_a_zone_are_refused_if_their_column_names_an_offset() {
    let options = |name| [&M[..], &["--time", name]].concat();
    for (name, offset) in [
        ("Date Time, GMT+02:00", "+02:00"),
        ("Time (UTC-5)", "-05:00"),
        ("Time (+02:00)", "+02:00"),
        ("time_gmt+2", "+02:00"),
    ] {
        let text = format!("\"{name}\",v\n2024-07-01 13:00,1\n");
        assert!(stopped(&options(name), &text).contains(offset), "{name}");
    }

    let text = "Time (UTC+00:00),v\n1970-01-01 00:00,1\n";
    assert_eq!(read_in(&tables(&options("Time (UTC+00:00)")), text, 100).0, ["m v=1 0"]);
}

#[test]
fn a_name_or_a_pattern_that_says_utc_needs_no_zone() {
    for (option, value, text, is_utc) in [
        ("--time", "Time (UTC)", "Time (UTC),v\n1970-01-01 00:00,1\n", true),
        ("--time", "time_gmt", "time_gmt,v\n1970-01-01 00:00,1\n", true),
        ("--time", "Time (BST/GMT)", "Time (BST/GMT),v\n1970-01-01 00:00,1\n", false),
        ("--time-format", "%FT%RZ", "time,v\n1970-01-01T00:00Z,1\n", true),
    ] {
        let mut settings = CsvSettings::of(&["--measurement", "m", option, value]).unwrap();
        settings.times = settings.times.needing_zone();
        let (points, ..) = read_in(&CsvTables::new(settings), text, 100);
        assert_eq!(points == ["m v=1 0"], is_utc, "{value}");
    }
}

/// Options cannot be added to a load that resumes, so it keeps its zone and its columns.
#[test]
fn a_load_that_has_begun_in_utc_continues_so_on_any_machine() {
    let stored = r#"{"table":{"separator":59,"comma":false,"is_own":false,"is_checked":true,
        "columns":[
            {"name":"","role":"ignored","guess":null,"part":0},
            {"name":"time","role":"time","guess":null,"part":0},
            {"name":"v","role":{"field":null},"guess":"Float","part":0,"is_undeclared":true}]},
        "annotations":{"types":[],"groups":[],"defaults":[]},"separator":null,"order":{}}"#;
    let mut tables = outside_utc();
    tables.resume(&serde_json::from_str(stored).unwrap());

    let (points, errors, stopped) = read_in(&tables, "7;1970-01-01;980\n8;1704067200;1.25\n", 100);
    assert_eq!((errors, stopped), (vec![], None));
    assert_eq!(points, ["m v=980 0", "m v=1.25 1704067200"]);
}
