//! Tests of the hints: the times of a selector, and lists of series.
//!
//! Invariant: a list is compared with the series of a read of samples.

use super::*;

fn listing(query: ReadQuery) -> ReadQuery {
    ReadQuery {
        hints: Some(ReadHints { function: "series".into(), ..ReadHints::default() }),
        ..query
    }
}

#[test]
fn the_times_of_the_hints_narrow_the_range_and_never_widen_it() {
    let memory =
        lines((1..=9).map(|ms| format!("m value=1 {ms}000000")).collect::<Vec<_>>().join("\n"));
    for ((start, end), expected) in [
        ((4, 5), &[4, 5][..]),
        ((0, 0), &[3, 4, 5, 6, 7]),
        ((6, 0), &[6, 7]),
        ((0, 3), &[3]),
        ((1, 9), &[3, 4, 5, 6, 7]),
        ((8, 9), &[]),
    ] {
        let hints = Some(ReadHints { start, end, ..ReadHints::default() });
        let found = read_all(
            &memory,
            vec![ReadQuery { start: 3, end: 7, hints, ..query(&[]) }],
            ReaderGeneration::Current,
        );
        let times = found[0].iter().flat_map(|series| &series.1).map(|sample| sample.0);
        assert_eq!(times.collect::<Vec<_>>(), expected, "{start} to {end}");
    }
}

#[test]
fn a_list_of_series_counts_no_rows() {
    let text: Vec<_> = (0..90).map(|n| format!("m,s={} a=1,b=2 {n}000000", n % 3)).collect();
    let memory = lines(text.join("\n"));
    for accepted in [SAMPLES, STREAMED_XOR_CHUNKS] {
        let queries = vec![listing(query(&[("s", "!=", "1")]))];
        let request = ReadRequest { queries, accepted: vec![accepted] };
        for (max_series, is_answered) in [(3, false), (4, true)] {
            let limits = Limits { max_rows: 1, max_series, ..Limits::default() };
            assert_eq!(
                ask(&memory, &request, ReaderGeneration::Current, limits).is_ok(),
                is_answered
            );
        }
    }
}

#[tokio::test]
async fn a_list_has_exactly_the_series_that_have_a_sample_in_the_range() {
    // The names of these fields do not fit into a request.
    let wide = (0..13).map(|n| format!("f{n:01000}=1")).collect::<Vec<_>>().join(",");
    let memory = lines(format!(
        "prometheus,url=db pg_up=1 1000000\n\
         prometheus,url=db pg_size=1 5000000\n\
         prometheus,url=web node_up=1,note=\"text\" 1000000\n\
         up,__name__=up,pod=old value=1 1000000\n\
         up,__name__=up,pod=old value_bits={STALE}i 2000000\n\
         up,__name__=up,pod=new value=1 4000000\n\
         up,pod=copy value_bits=1i 3000000\n\
         up,pod=copy value=1 4000000\n\
         took,pod=a count=1,+Inf=1 1000000\n\
         took,pod=a count=1,5=1,+Inf=1 3000000\n\
         took,pod=a otel_flags=\"no_recorded_value\" 5000000\n\
         wide,pod=a note=\"text\" 1000000\n\
         wide,pod=a {wide} 2000000\n\
         wide,pod=b f{:01000}=1 3000000",
        7
    ));

    let names = ["pg_up", "pg_.*|node_up", "up.*", "took_bucket", "wide.*7", ".*"];
    for (name, (start, end)) in names
        .into_iter()
        .flat_map(|name| [(1, 5), (2, 2), (3, 4), (5, 9)].map(|times| (name, times)))
    {
        let asked = || ReadQuery { start, end, ..query(&[("__name__", "=~", name)]) };
        let request =
            ReadRequest { queries: vec![asked(), listing(asked())], accepted: Vec::new() };
        for source in [memory.clone(), memory.without_pushdown()] {
            let pieces = open(
                &Governor::new(Limits::default()),
                Arc::new(source),
                &request,
                ReaderGeneration::Current,
            );
            let bytes = pieces.unwrap().map_ok(|piece| piece.to_vec()).try_concat().await.unwrap();

            let results = decode::samples(&bytes);
            let labels: Vec<_> =
                results[0].iter().map(|(labels, _)| (labels.clone(), Vec::new())).collect();
            assert_eq!(results[1], labels, "{name} from {start} to {end}");
            assert!(start > 1 || !labels.is_empty(), "{name}");
        }
    }
}
