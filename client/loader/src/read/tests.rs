//! Tests of realistic files, from their bytes to their points.

mod tables;
mod times;

use std::io::Cursor;

use quorate_protocol::line::Precision;

use super::*;
use crate::input::{InputRemainder, ReadOptions, Source};

/// The result of reading a file.
#[derive(Debug, Default, PartialEq)]
struct Loaded {
    /// The points, in canonical form.
    points: Vec<String>,
    errors: Vec<String>,
    notes: Vec<String>,
    /// Why the load ended before the file did.
    stopped: Option<String>,
}

/// Reads a file in batches of `lines` lines. Calls `at` with every checkpoint and the number of
/// points before it.
fn load(
    mut input: OpenInput,
    lines: u32,
    from: &InputCheckpoint,
    mut at: impl FnMut(&InputCheckpoint, usize),
) -> Loaded {
    let options = Options { precision: Precision::Nanoseconds, default_time: 7 };
    let remainder = input.skip(from, options).unwrap();
    let mut loaded = Loaded::default();
    if remainder == InputRemainder::Nothing && from.offset > 0 {
        return loaded;
    }

    let mut batches = start(input, BatchSize::new(Some(lines)), options).unwrap();
    while let Some(next) = batches.blocking_recv() {
        let parsed = match next {
            Ok(parsed) => parsed,
            Err(error) => {
                loaded.stopped = Some(error.to_string());
                break;
            }
        };

        loaded.notes.extend(parsed.notes);
        let errors = parsed.errors.iter();
        loaded
            .errors
            .extend(errors.map(|(_, bad)| format!("{}:{} {}", bad.line, bad.column, bad.reason)));

        for line in parsed.chunks.into_iter().flat_map(LineChunk::into_lines) {
            let batch = parse(line, options).batch;
            let point = batch.rows_iter().next().and_then(|(at, row, ..)| batch.point(at, row));
            loaded.points.extend(point.map(|point| String::from_utf8(point.to_line()).unwrap()));
        }

        if let Some((checkpoint, _)) = &parsed.end {
            at(checkpoint, loaded.points.len());
        }
    }
    loaded
}

fn open(words: &[&str], file: &[u8]) -> OpenInput {
    OpenInput::open(Source::reader("x", Cursor::new(file.to_vec())), &ReadOptions::by(words))
        .unwrap()
}

/// Reads a file with these flags, in one batch.
fn read_once(words: &[&str], file: &[u8]) -> Loaded {
    load(open(words, file), 5000, &InputCheckpoint::start(), |_, _| {})
}

/// The points of a file that has no fault, in canonical form.
fn points_of(words: &[&str], file: &[u8]) -> Vec<String> {
    let Loaded { points, errors, notes, stopped } = read_once(words, file);
    assert_eq!((errors, notes, stopped), (vec![], vec![], None), "{}", file.escape_ascii());
    points
}

/// Reads a file with these flags, and checks that resuming from every checkpoint gives the same
/// result.
fn read_as(words: &[&str], file: &[u8]) -> Loaded {
    let open = || open(words, file);
    let whole = read_once(words, file);
    let mut checkpoints = Vec::new();
    load(open(), 2, &InputCheckpoint::start(), |checkpoint, points| {
        checkpoints.push((checkpoint.clone(), points))
    });
    for (checkpoint, before) in checkpoints {
        // The checkpoint goes through JSON, as it does in the state file.
        let checkpoint =
            serde_json::from_str(&serde_json::to_string(&checkpoint).unwrap()).unwrap();
        let rest = load(open(), 3, &checkpoint, |_, _| {});
        assert_eq!(rest.points, whole.points[before..], "from {checkpoint:?}");
        assert_eq!(rest.stopped, whole.stopped, "from {checkpoint:?}");
    }
    whole
}

fn points(points: &[&str]) -> Loaded {
    Loaded { points: points.iter().map(|point| (*point).to_owned()).collect(), ..Loaded::default() }
}

#[test]
fn text_is_read_as_people_save_it() {
    let lines = "tank,site=Zürich level=3 1\r\ntank,site=Genève level=4,note=\"full\" 2\r\n";
    let expected =
        points(&["tank,site=Zürich level=3 1", "tank,site=Genève level=4,note=\"full\" 2"]);
    let utf16: Vec<u8> = lines.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin1: Vec<u8> = lines.chars().map(|c| u8::try_from(u32::from(c)).unwrap()).collect();
    assert_eq!(read_as(&[], lines.as_bytes()), expected);
    assert_eq!(read_as(&[], format!("\u{feff}{lines}").as_bytes()), expected);
    assert_eq!(read_as(&[], &[b"\xff\xfe", &utf16[..]].concat()), expected);
    assert_eq!(read_as(&["--encoding", "utf-16"], &utf16), expected);
    assert_eq!(read_as(&["--encoding", "latin1"], &latin1), expected);
    let refused = read_as(&[], &latin1);
    assert_eq!((refused.points.len(), refused.errors.len()), (0, 2));
    assert!(refused.errors[0].starts_with("1:12 not UTF-8"), "{refused:?}");
}

#[test]
fn text_in_another_encoding_is_never_stored_garbled() {
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    let lines = read_once(&[], &utf16("a,t=ü v=1 1\nb v=2 2"));
    assert_eq!((lines.points.len(), lines.errors.len()), (0, 2));
    assert!(lines.errors.iter().all(|error| error.contains("--encoding utf-16")), "{lines:?}");

    let table = read_once(&["--format", "csv", "--measurement", "m"], &utf16("time,v\n1,2\n"));
    assert!(table.stopped.unwrap().contains("--encoding utf-16"));

    // The mark says UTF-8, and a line in Latin-1 was appended.
    for words in [&[][..], &["--encoding", "latin1"]] {
        let joined = read_once(words, b"\xef\xbb\xbfa,t=\xc3\xbc v=1 1\na,t=\xfc v=2 2\n");
        assert_eq!(joined.points, ["a,t=ü v=1 1"]);
        assert!(joined.errors[0].starts_with("2:5 not UTF-8"), "{joined:?}");
    }
}

#[test]
fn joined_files_keep_their_own_marks_and_line_ends() {
    let lines = "a s=\"x\r\ny\" 1\n\u{feff}a s=\"x\r\ny\" 2\r\n\u{feff}a v=3 3\r";
    let expected = points(&["a s=\"x\r\ny\" 1", "a s=\"x\ny\" 2", "a v=3 3"]);
    assert_eq!(read_as(&[], lines.as_bytes()), expected);

    let table = "\u{feff}s,time\r\na,1\r\n\u{feff}s,time\r\u{feff}\"b\nc,d\",2\r";
    let words = ["--format", "csv", "--measurement", "m"];
    assert_eq!(read_as(&words, table.as_bytes()), points(&["m s=\"a\" 1", "m s=\"b\nc,d\" 2"]));

    let exact = points_of(&["--encoding", "bytes"], "\u{feff}a v=1 1\n".as_bytes());
    assert_eq!(exact, ["\u{feff}a v=1 1"]);
}

#[test]
fn only_rows_of_csv_may_end_in_a_single_carriage_return() {
    for file in ["a v=1 1\rb v=2 2\r", "# made on a Mac\ra v=1 1\rb v=2 2\n"] {
        let refused = read_once(&[], file.as_bytes());
        assert_eq!((refused.points.len(), refused.errors.len()), (0, 1), "{file:?}");
        assert!(refused.errors[0].contains("convert the line ends"), "{refused:?}");
    }
    for line in ["a s=\"x\ry\" 1", "a,t=x\ry v=1 1"] {
        assert_eq!(points_of(&[], format!("{line}\n").as_bytes()), [line]);
    }
    let words = ["--format", "csv", "--measurement", "m"];
    for file in
        ["time,s\r1,\"a\nb\"\r2,c\r", "time,s\r1,\"a\rb\"\r2,c\n", "time,s\n1,\"a\nb\"\r\n2,c\r\n"]
    {
        assert_eq!(points_of(&words, file.as_bytes()), ["m s=\"a\nb\" 1", "m s=\"c\" 2"]);
    }
}

const EXPORT: &str = "\
# INFLUXDB EXPORT: 1677-09-21T00:12:43Z - 2262-04-11T23:47:16Z
# DDL
CREATE DATABASE farm WITH NAME autogen
CREATE DATABASE home WITH NAME autogen
# DML
# CONTEXT-DATABASE:farm
# CONTEXT-RETENTION-POLICY:autogen
# writing tsm data
barn,door=1 open=1i 1
barn,door=2 open=0i 1
";
const OTHER: &str = "\
# CONTEXT-DATABASE:home
# CONTEXT-RETENTION-POLICY:autogen
barn,door=1 open=5i 1
";

#[test]
fn an_export_of_one_database_is_loaded_without_an_error() {
    let loaded = read_as(&[], EXPORT.as_bytes());
    assert_eq!(loaded.points, ["barn,door=1 open=1i 1", "barn,door=2 open=0i 1"]);
    assert_eq!((loaded.errors, loaded.stopped), (vec![], None));
    assert!(loaded.notes[0].contains("CREATE DATABASE farm"), "{:?}", loaded.notes);
}

#[test]
fn an_export_of_two_databases_is_not_mixed() {
    let export = format!("{EXPORT}{OTHER}");
    let loaded = read_as(&[], export.as_bytes());
    assert_eq!(loaded.points.len(), 2);
    let stopped = loaded.stopped.unwrap();
    assert!(stopped.contains("--context farm:autogen and --context home:autogen"), "{stopped}");
    let chosen = read_as(&["--context", "home"], export.as_bytes());
    assert_eq!((chosen.points, chosen.stopped), (points(&["barn,door=1 open=5i 1"]).points, None));
}

#[test]
fn a_table_is_read_from_every_checkpoint() {
    let table = "Messwerte;;\nDatum;Raum;Temperatur\n01.01.1970 00:00;Küche;20,5\n\n01.01.1970 01:00;Bad;21\n";
    let words = ["--format", "csv", "--measurement", "raum", "--tags", "raum", "--time", "Datum"];
    let loaded = read_as(&words, table.as_bytes());
    let expected =
        ["raum,Raum=Küche Temperatur=20.5 0", "raum,Raum=Bad Temperatur=21 3600000000000"];
    assert_eq!(loaded, points(&expected));
}

/// The overlong line counts once, and the lines around it are read.
#[test]
fn a_line_beyond_the_limit_is_one_error() {
    let file = format!("a v=1 1\nb s=\"{}\" 1\nc v=1 1\n", "x".repeat(20 << 20));
    let input = open(&[], file.as_bytes());
    let loaded = load(input, 5000, &InputCheckpoint::start(), |_, _| {});
    assert_eq!(loaded.points, ["a v=1 1", "c v=1 1"]);
    assert_eq!(loaded.errors.len(), 1, "{:?}", loaded.errors);
    assert!(loaded.errors[0].starts_with("2:1 longer than 8 MiB"), "{:?}", loaded.errors);
}
