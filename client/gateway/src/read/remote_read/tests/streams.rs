//! Tests of streamed answers that are read late or slowly.
//!
//! Invariant: the clock is paused, so only a timer makes time pass.

use futures_util::future::join_all;

use super::*;

/// 100 series whose labels take 200 kB, and whose order as labels is not that of their keys.
fn long_labels() -> Arc<dyn Source> {
    let line = |at: usize| {
        let name = ["m", "m.n"][at % 2];
        let tag = ["A", "b"][at % 3 / 2];
        format!("{name},{tag}={at}{} value={at},other=1 0", "x".repeat(1_000))
    };
    Arc::new(lines((0..50).map(line).collect::<Vec<_>>().join("\n")).without_pushdown())
}

fn stream(governor: &Governor, source: &Arc<dyn Source>, queries: usize) -> Items<Bytes> {
    let queries = (0..queries).map(|_| query(&[])).collect();
    let request = ReadRequest { queries, accepted: vec![STREAMED_XOR_CHUNKS] };
    open(governor, Arc::clone(source), &request, ReaderGeneration::Current).unwrap()
}

async fn rest(pieces: Items<Bytes>) -> Result<Vec<u8>, Error> {
    pieces.map_ok(|piece| piece.to_vec()).try_concat().await
}

#[tokio::test(start_paused = true)]
async fn queries_that_open_all_streams_before_they_read_any_are_answered() {
    // The series of five streams fit at a time.
    let governor = Governor::new(Limits { total_memory_bytes: 2 << 20, ..Limits::default() });
    let source = long_labels();
    let whole = rest(stream(&governor, &source, 1)).await.unwrap();
    assert_eq!(decode::frames(&whole).len(), 100);
    let evaluate = async |_| {
        let mut opened = Vec::new();
        for _ in 0..3 {
            let mut pieces = stream(&governor, &source, 1);
            opened.push((pieces.try_next().await.unwrap().unwrap().to_vec(), pieces));
        }
        for (first, pieces) in opened {
            assert!([first, rest(pieces).await.unwrap()].concat() == whole);
        }
    };
    let begun = Instant::now();
    join_all((0..20).map(evaluate)).await;
    assert!(begun.elapsed() < Duration::from_secs(30), "unread streams would have been cut");
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_gets_each_series_once_within_the_limits_of_one_query() {
    let source = long_labels();
    let slowly = async |limits| {
        let pause = async |piece: Result<Bytes, Error>| {
            let series = piece.as_ref().map_or(0, |piece| decode::frames(piece).len());
            sleep(Duration::from_millis(500 * series as u64)).await;
            piece
        };
        rest(stream(&Governor::new(limits), &source, 2).then(pause).boxed()).await
    };
    let whole = rest(stream(&Governor::new(Limits::default()), &source, 2)).await.unwrap();
    let exact = Limits { max_series: 200, max_rows: 200, ..Limits::default() };
    assert!(slowly(exact.clone()).await.unwrap() == whole);
    for (limits, reached) in [
        (Limits { max_series: 199, ..exact.clone() }, Limit::Series),
        (Limits { max_rows: 199, ..exact.clone() }, Limit::Rows),
        (Limits { timeout_ms: 95_000, ..exact }, Limit::Time),
    ] {
        let error = slowly(limits).await.unwrap_err();
        assert!(matches!(error, Error::Limit { limit, .. } if limit == reached), "{error}");
    }
}

#[test]
fn samples_of_many_blocks_and_queries_make_one_block_of_snappy() {
    let line = |at: u64| format!("m,s={} value={} {at}000000", at % 2, at.pow(3));
    let memory = lines((0..10_000).map(line).collect::<Vec<_>>().join("\n"));
    let queries = vec![query(&[]), query(&[("s", "=", "none")]), query(&[("s", "=", "1")])];
    let samples =
        |result: &Vec<Decoded>| result.iter().map(|(_, samples)| samples.len()).sum::<usize>();
    let results = read_all(&memory, queries, ReaderGeneration::Current);
    assert_eq!(results.iter().map(samples).collect::<Vec<_>>(), [10_000, 0, 5_000]);
}
