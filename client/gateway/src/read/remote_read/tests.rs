//! Tests of whole requests, against points in memory.
//!
//! Invariant: every read is made in both forms, which must agree, and must have its series sorted
//! by labels.

use futures_util::FutureExt;
use proptest::prelude::*;
use quorate_client::{Batch, Level, read::FieldType};
use quorate_influxql::{Limits, Memory};
use quorate_protocol::{
    line::{self, Options},
    select::Condition,
};

use self::decode::Decoded;
use super::{
    labels::Labels,
    message::{LabelMatcher, ReadHints, ReadQuery},
    *,
};
use crate::encoding::escape;

mod annotations;
mod decode;
mod encoding;
mod hints;
mod histograms;
mod streams;

const STALE: u64 = 0x7ff0_0000_0000_0002;
const OPERATORS: [&str; 4] = ["=", "!=", "=~", "!~"];

/// A label's name, an operator and a value.
type DecodedRequest<'a> = (&'a str, &'a str, &'a str);

fn store(batch: &Batch) -> Memory {
    let memory = Memory::new("db", &["default"]);
    memory.write("db", "default", Level::Quorum, batch).now_or_never().unwrap().unwrap();
    memory
}

/// Stores lines whose times are in ns.
fn lines(text: impl AsRef<[u8]>) -> Memory {
    let mut batch = Batch::new();
    line::parse_into(&mut batch, text.as_ref(), Options::default());
    assert_eq!(batch.rows(), text.as_ref().split(|byte| *byte == b'\n').count());
    store(&batch)
}

fn label_matcher(asked: DecodedRequest<'_>) -> LabelMatcher {
    let (name, operator, value) = asked;
    let operator = OPERATORS.iter().position(|known| *known == operator).unwrap_or(9) as i32;
    LabelMatcher { operator, name: name.to_owned(), value: value.to_owned() }
}

fn query(matchers: &[DecodedRequest<'_>]) -> ReadQuery {
    let matchers = matchers.iter().copied().map(label_matcher).collect();
    ReadQuery { start: i64::MIN, end: i64::MAX, matchers, hints: None }
}

fn ask(
    memory: &Memory,
    request: &ReadRequest,
    reader: ReaderGeneration,
    limits: Limits,
) -> Result<Vec<u8>, HttpRefusal> {
    let pieces = async {
        let source = Arc::new(memory.without_pushdown());
        let pieces = open(&Governor::new(limits), source, request, reader)?;
        pieces.map_ok(|piece| piece.to_vec()).map_err(refusal).try_concat().await
    };
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(pieces)
}

fn open(
    governor: &Governor,
    source: Arc<dyn Source>,
    request: &ReadRequest,
    reader: ReaderGeneration,
) -> Result<Items<Bytes>, HttpRefusal> {
    let from = WriteDestination {
        database: "db".to_owned(),
        policy: None,
        level: Level::Quorum,
        awaits_live_replicas: false,
        convert_integers: false,
    };
    let held = governor.budget().hold();
    match decode(&request.encode_to_vec(), &from, reader, held, &CancellationToken::new()) {
        Ok(asked) => {
            Ok(respond(governor, asked.response_type, asked.selectors, source, Arc::new(|| true)))
        }
        Err(ReadRequestError::Refused(refusal)) => Err(refusal),
        Err(ReadRequestError::NoMemory(error)) => Err(refusal(error)),
    }
}

fn compiled(asked: DecodedRequest<'_>, reader: ReaderGeneration) -> CompiledMatcher {
    let mut held = Governor::new(Limits::default()).budget().hold();
    CompiledMatcher::new(label_matcher(asked), reader, &mut held).unwrap()
}

/// The series of each query.
fn read_all(
    memory: &Memory,
    queries: Vec<ReadQuery>,
    reader: ReaderGeneration,
) -> Vec<Vec<Decoded>> {
    let mut request = ReadRequest { queries, accepted: Vec::new() };
    let results = decode::samples(&ask(memory, &request, reader, Limits::default()).unwrap());
    request.accepted = vec![7, STREAMED_XOR_CHUNKS, SAMPLES];
    let mut streamed = vec![Vec::new(); request.queries.len()];
    for (query, series) in
        decode::frames(&ask(memory, &request, reader, Limits::default()).unwrap())
    {
        streamed[query].push(series);
    }
    assert_eq!(results, streamed);
    for result in &results {
        assert!(result.is_sorted_by(|one, next| one.0 < next.0), "{result:?}");
        assert!(result.iter().all(|(labels, _)| labels.is_sorted_by(|one, next| one.0 < next.0)));
    }
    results
}

fn read(
    memory: &Memory,
    matchers: &[DecodedRequest<'_>],
    reader: ReaderGeneration,
) -> Vec<Decoded> {
    read_all(memory, vec![query(matchers)], reader).remove(0)
}

/// Each series as `name=value name=value: values`.
fn shown(
    memory: &Memory,
    matchers: &[DecodedRequest<'_>],
    reader: ReaderGeneration,
) -> Vec<String> {
    let show = |(labels, samples): Decoded| {
        let labels: Vec<_> = labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let values: Vec<_> =
            samples.iter().map(|(_, bits)| f64::from_bits(*bits).to_string()).collect();
        format!("{}: {}", labels.join(" ").replace("__name__=", ""), values.join(" "))
    };
    read(memory, matchers, reader).into_iter().map(show).collect()
}

#[test]
fn every_numeric_field_is_a_metric() {
    let memory = lines(
        "cpu,host=a value=1.5,idle=2i,busy=3u,on=true,note=\"text\",value_bits=8i 0\n\
         http.requests,service.name=shop counter=4 0\n\
         9°C,1st=x,a.b=1,a_b=2 gauge=5 0\n\
         took count=3,sum=6,0.5=1,+Inf=3 0\n\
         pause count=2,sum=7,0.99=4 0\n\
         prometheus go_threads=9 0\n\
         prom_metric_not_specified,job=j value=1 0\n\
         up_1h,__name__=up mean=1 0",
    );

    let expected = [
        "_1st=x _9_C a_b=1;2: 5",
        "cpu host=a: 1.5",
        "cpu_busy host=a: 3",
        "cpu_idle host=a: 2",
        "cpu_on host=a: 1",
        "cpu_value_bits host=a: 8",
        "go_threads: 9",
        "http_requests service_name=shop: 4",
        "pause quantile=0.99: 4",
        "pause_count: 2",
        "pause_sum: 7",
        "took_bucket le=+Inf: 3",
        "took_bucket le=0.5: 1",
        "took_count: 3",
        "took_sum: 6",
        "up_1h_mean exported_name=up: 1",
        "job=j: 1",
    ];
    assert_eq!(shown(&memory, &[], ReaderGeneration::Prometheus2), expected);
    assert_eq!(shown(&memory, &[], ReaderGeneration::Current), expected);

    for series in read(&memory, &[], ReaderGeneration::Current) {
        let matchers: Vec<_> =
            series.0.iter().map(|(name, value)| (&**name, "=", &**value)).collect();
        assert_eq!(
            read(&memory, &matchers, ReaderGeneration::Current),
            std::slice::from_ref(&series)
        );
    }
}

#[test]
fn names_from_remote_write_change_only_for_a_reader_that_would_refuse_them() {
    let memory = lines("a.b,__name__=a.b,c.d=e value=1 0");
    let asked = [("__name__", "=", "a.b"), ("c.d", "=", "e")];
    assert_eq!(shown(&memory, &asked, ReaderGeneration::Current), ["a.b c.d=e: 1"]);
    let asked = [("__name__", "=", "a_b"), ("c_d", "=", "e")];
    assert_eq!(shown(&memory, &asked, ReaderGeneration::Prometheus2), ["a_b c_d=e: 1"]);
}

#[test]
fn matchers_are_anchored_and_take_an_absent_label_for_an_empty_one() {
    let memory =
        lines("m,pod=old value=1 0\nm,pod=new.1 value=2 0\nm value=3 0\nmm,pod=old value=4 0");
    let many = format!("({}new\\.1)", "some-other-pod|".repeat(1_000));
    for (matcher, expected) in [
        (("pod", "=~", "ol"), &[][..]),
        (("pod", "=~", "l.|o."), &[]),
        (("pod", "=~", r"\w+"), &[1.0, 4.0]),
        (("pod", "=~", "(?i)OLD|"), &[3.0, 1.0, 4.0]),
        (("pod", "=~", &many), &[2.0]),
        (("pod", "!~", "o.*"), &[3.0, 2.0]),
        (("pod", "=", ""), &[3.0]),
        (("pod", "!=", ""), &[2.0, 1.0, 4.0]),
        (("no_such", "!=", "x"), &[3.0, 2.0, 1.0, 4.0]),
        (("__name__", "=~", "m."), &[4.0]),
        (("__name__", "!=", "m"), &[4.0]),
        (("__name__", "=", "n"), &[]),
    ] {
        let found = read(&memory, &[matcher], ReaderGeneration::Current);
        let values: Vec<f64> = found.iter().map(|series| f64::from_bits(series.1[0].1)).collect();
        assert_eq!(values, expected, "{matcher:?}");
    }
}

#[test]
fn patterns_may_be_as_long_and_as_odd_as_in_prometheus() {
    let pod = |at: usize| format!("checkout-service-{at:05}-7d9f8b6c5d");
    let stored = (0..40).map(|at| format!("up,pod={}-abcde value={at} 0", pod(at * 100)));
    let memory = lines(stored.collect::<Vec<_>>().join("\n"));
    let list = |count, end: &str| (0..count).map(|at| pod(at) + end).collect::<Vec<_>>().join("|");
    for (operator, pattern, count) in [
        ("=~", format!("({}).*", list(130, "")), 2),
        ("=~", format!("({})-[a-e]{{5}}", list(130, "")), 2),
        ("=~", list(1_001, ".*"), 11),
        ("=~", list(3_001, "-abcde"), 31),
        ("!~", list(3_001, "-abcde"), 9),
        ("=~", format!("{}|{}-abcde", "x".repeat(1 << 20), pod(0)), 1),
        ("=~", r"[\w-]{1,300}".to_owned(), 40),
        ("=~", r"(?P<name>\pL+)-.*0100-[[:alnum:]]+\Q-abcde".to_owned(), 1),
    ] {
        let found = read(&memory, &[("pod", operator, &pattern)], ReaderGeneration::Current);
        assert_eq!(found.len(), count, "{pattern:.60}");
    }
}

#[test]
fn a_dot_matches_a_newline_except_in_prometheus_2() {
    let memory = lines("m,__escaped__=t,t=a%0Ab value=1 0");
    assert_eq!(shown(&memory, &[("t", "=~", "a.b")], ReaderGeneration::Current), ["m t=a\nb: 1"]);
    assert_eq!(read(&memory, &[("t", "=~", "a.b")], ReaderGeneration::Prometheus2), []);
}

#[test]
fn samples_keep_their_bits_within_a_range_that_includes_both_ends() {
    let infinity = f64::NEG_INFINITY.to_bits();
    let memory = lines(format!(
        "m,__name__=m value=1 -1000001\n\
         m,__name__=m value=-0 -1\n\
         m,__name__=m value_bits={STALE}i 1000000\n\
         m,__name__=m value_bits={}i 2000000\n\
         m,__name__=m value=4,value_bits={STALE}i 3000000\n\
         m,__name__=m value=5 4000000\n\
         m,__name__=m value=6 4999999\n\
         m,__name__=m value=7 5000000",
        infinity.cast_signed()
    ));
    let ranges = [(-1, 4), (6, 9), (4, 1), (5, 5)];
    let queries = ranges.map(|(start, end)| ReadQuery { start, end, ..query(&[]) });
    let results = read_all(&memory, queries.into(), ReaderGeneration::Current);
    let [zero, four, six] = [-0.0, 4.0, 6.0].map(f64::to_bits);
    assert_eq!(results[0][0].1, [(-1, zero), (1, STALE), (2, infinity), (3, four), (4, six)]);
    assert_eq!(results.iter().map(Vec::len).collect::<Vec<_>>(), [1, 0, 0, 1]);
}

#[test]
fn infinite_values_of_otlp_return_to_their_metrics() {
    let bits = f64::INFINITY.to_bits();
    let memory = lines(format!(
        "backlog gauge=1 1000000\n\
         backlog value_bits={bits}i 2000000\n\
         endless value_bits={bits}i 1000000\n\
         pause count=1,sum=2,0.99=2 1000000\n\
         pause count=2,sum_value_bits={bits}i,0.99_value_bits={bits}i 2000000"
    ));
    let expected = [
        "backlog: 1 inf",
        "endless: inf",
        "pause quantile=0.99: 2 inf",
        "pause_count: 1 2",
        "pause_sum: 2 inf",
    ];
    assert_eq!(shown(&memory, &[], ReaderGeneration::Current), expected);
}

#[test]
fn stored_series_with_the_same_labels_become_one() {
    let memory = lines("a b_c=3 3000000\na_b c=1 1000000\na_b c=2 2000000\na.b.c value=4 4000000");
    assert_eq!(
        shown(&memory, &[("__name__", "=", "a_b_c")], ReaderGeneration::Current),
        ["a_b_c: 1 2 3 4"]
    );
}

#[test]
fn metrics_of_one_name_stay_apart_in_the_series_where_their_times_overlap() {
    let memory = lines(
        "disk.used,host=a value=10 1000000\ndisk.used,host=a value=11 3000000\n\
         disk,host=a used=9000 2000000\n\
         disk.used,host=b value=1 1000000\ndisk_used,host=b value=2 2000000",
    );
    let reader = ReaderGeneration::Current;
    let all = [
        "disk_used host=a stored_as=disk.used: 10 11",
        "disk_used host=a stored_as=disk:used: 9000",
        "disk_used host=b: 1 2",
    ];
    assert_eq!(shown(&memory, &[("__name__", "=", "disk_used")], reader), all);
    assert_eq!(shown(&memory, &[("host", "=", "a")], reader), all[..2]);
    assert_eq!(shown(&memory, &[("stored_as", "=", "disk:used")], reader), all[1..2]);

    // This range has one sample of each metric.
    let short = ReadQuery { start: 1, end: 2, ..query(&[("host", "=", "a")]) };
    assert_eq!(read_all(&memory, vec![short], reader)[0].len(), 2);
}

#[test]
fn series_whose_tag_keys_get_one_name_stay_apart_if_their_times_overlap() {
    let memory = lines(
        "tk,a.b=1 value=1 1000000\ntk,a_b=1 value=2 1000000\n\
         tk,a.b=2 value=3 1000000\ntk,a-b=2 value=4 2000000",
    );
    let reader = ReaderGeneration::Current;
    let all = ["tk a_b=1 stored_as=tk: 2", "tk a_b=1 stored_as=tk,a.b: 1", "tk a_b=2: 3 4"];
    assert_eq!(shown(&memory, &[("__name__", "=", "tk")], reader), all);
    assert_eq!(shown(&memory, &[("a_b", "=", "1")], reader), all[..2]);
    assert_eq!(shown(&memory, &[("stored_as", "=", "tk,a.b")], reader), all[1..2]);
}

#[test]
fn metrics_that_would_share_a_name_have_their_characters_spelled_out() {
    let text = "air 温度=1,湿度=2 0\n% value=3 0\n€ value=4 0\n$ value=5 0\n°C value=6 0\n\
                m²x value=7 0\nm_x value=8 0\nrain höhe=9 0\n";
    let memory = lines([text.as_bytes(), b"old \xe4=10,\xf6=11 0"].concat());
    let expected = [
        "_20ac_: 4",
        "_24_: 5",
        "_25_: 3",
        "_C: 6",
        "air__6e29__5ea6_: 1",
        "air__6e7f__5ea6_: 2",
        "m_b2_x: 7",
        "m_x: 8",
        "old__xe4_: 10",
        "old__xf6_: 11",
        "rain_h_he: 9",
    ];
    for reader in [ReaderGeneration::Prometheus2, ReaderGeneration::Current] {
        assert_eq!(shown(&memory, &[], reader), expected);
        for series in expected {
            let name = series.split(':').next().unwrap();
            assert_eq!(shown(&memory, &[("__name__", "=", name)], reader), [series]);
        }
        assert_eq!(read(&memory, &[("__name__", "=~", "_|air___|_b0_C")], reader), []);
    }
    let memory = lines("ä,__name__=ä value=1 0\nö,__name__=ö value=2 0");
    assert_eq!(shown(&memory, &[], ReaderGeneration::Prometheus2), ["_e4_: 1", "_f6_: 2"]);
    assert_eq!(shown(&memory, &[], ReaderGeneration::Current), ["ä: 1", "ö: 2"]);
}

#[test]
fn nodes_get_the_matchers_as_conditions_on_the_stored_tags() {
    let condition = |asked: DecodedRequest<'_>, keys: &[&str]| {
        let keys = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
        compiled(asked, ReaderGeneration::Current).condition(&keys)
    };
    assert_eq!(condition(("job", "=", "a"), &[]), Some(Condition::tag("job", "a")));
    assert_eq!(condition(("a_b", "=~", "x"), &["a.b"]), Some(Condition::tag("a.b", "x")));
    assert_eq!(condition(("a_b", "=", "x"), &["a.b", "a_b"]), None);
    let Some(Condition::Any(parts)) = condition(("job", "!~", "a.*"), &[]) else { panic!() };
    assert_eq!(parts[0], !Condition::tag_matches("job", "^(?s:a.*)$"));
}

#[test]
fn a_read_beyond_a_limit_names_it_and_a_stream_needs_memory_for_few_series() {
    let text: Vec<_> = (0..4_000).map(|n| format!("m,s={} value=1 {n}000000", n % 20)).collect();
    let memory = lines(text.join("\n"));
    let outcome = |accepted, limits| {
        let request = ReadRequest { queries: vec![query(&[])], accepted: vec![accepted] };
        ask(&memory, &request, ReaderGeneration::Current, limits)
            .map(drop)
            .map_err(|refusal| refusal.text)
    };
    let little = Limits { memory_bytes: 40_000, ..Limits::default() };
    assert_eq!(outcome(STREAMED_XOR_CHUNKS, little.clone()), Ok(()));
    for (accepted, limits, setting) in [
        (SAMPLES, little, "query.memory_bytes"),
        (SAMPLES, Limits { max_series: 19, ..Limits::default() }, "query.max_series"),
        (STREAMED_XOR_CHUNKS, Limits { max_rows: 3_999, ..Limits::default() }, "query.max_rows"),
    ] {
        let text = outcome(accepted, limits).unwrap_err();
        assert!(text.contains(setting), "{text}");
    }
}

#[test]
fn a_bad_request_is_refused_with_its_cause() {
    let long = "x".repeat(MAX_REQUEST_BYTES);
    for (matchers, accepted, status, cause) in [
        (vec![("a", "=~", "(")], SAMPLES, 400, "label \"a\""),
        (vec![("a", "=~", "x)|(y")], SAMPLES, 400, "label \"a\""),
        (vec![("a", "<", "x")], SAMPLES, 400, "its type is 9"),
        (vec![], 7, 400, "SAMPLES"),
        (vec![("a", "=", "x"); MAX_MATCHERS + 1], SAMPLES, 413, "matchers"),
        (vec![("a", "=", &long)], SAMPLES, 413, "bytes"),
    ] {
        let request = ReadRequest { queries: vec![query(&matchers)], accepted: vec![accepted] };
        let refusal =
            ask(&lines("m value=1 0"), &request, ReaderGeneration::Current, Limits::default())
                .unwrap_err();
        assert_eq!(refusal.status.as_u16(), status, "{refusal}");
        assert!(refusal.text.contains(cause), "{refusal}");
    }
}

/// Names and values that are renamed, escaped, or sorted differently as tags and as labels.
const NAMES: &[&str] =
    &["a", "a1", "A", "a.b", "a_b", "a\nb", "time", "le", "__escaped__", "exported_name"];
const VALUES: &[&[u8]] = &[b"x", b"x+", b"x y", b"x\\", b"x%5C", b"x\ny", b"x\xff"];
const PATTERNS: &[&str] = &["", "x", "x\\\\", "x%5C", "x.", ".+", "x|", "x;x", "x\u{fffd}", "1"];

proptest! {
    /// Reading everything uses no condition, so it shows what the matchers must select.
    #[test]
    fn conditions_lose_no_series_that_matches(
        stored in prop::collection::vec(
            (
                prop::sample::select(&["m", "m.n", "z"][..]),
                prop::option::of(prop::sample::select(&["m", "m.n"][..])),
                prop::collection::btree_map(prop::sample::select(NAMES), prop::sample::select(VALUES), 0..4),
                prop::sample::select(&["value", "n", "count", "1", "+Inf"][..]),
            ),
            1..12,
        ),
        asked in prop::collection::vec(
            (prop::sample::select(NAMES), prop::sample::select(&OPERATORS[..]), prop::sample::select(PATTERNS)),
            1..3,
        ),
        reader in prop::sample::select(&[ReaderGeneration::Prometheus2, ReaderGeneration::Current][..]),
    ) {
        let mut batch = Batch::new();
        for (at, (measurement, name, tags, field)) in stored.into_iter().enumerate() {
            let name = name.map(|name| ("__name__", name.as_bytes()));
            let tags: Vec<_> = tags.into_iter().chain(name).map(|(key, value)| (key.as_bytes(), value)).collect();
            let measurement = batch.measurement(measurement).unwrap();
            let series = escape::series(measurement, &tags).unwrap();
            let column = measurement.column(field.as_bytes(), FieldType::Float).unwrap();
            let row = measurement.row(series, at as i64 * 1_000_000).unwrap();
            measurement.set_float(row, column, 1.0).unwrap();
        }
        let memory = store(&batch);
        let mut expected = read(&memory, &[], reader);
        prop_assert_eq!(expected.iter().map(|series| series.1.len()).sum::<usize>(), batch.rows());
        for matcher in &asked {
            let matcher = compiled(*matcher, reader);
            expected.retain(|(labels, _)| {
                let mut series = Labels::default();
                for (name, value) in labels {
                    series.add(name, value);
                }
                matcher.accepts_series(&series)
            });
        }
        prop_assert_eq!(read(&memory, &asked, reader), expected);
    }
}
