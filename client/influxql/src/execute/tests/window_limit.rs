//! The limit on windows counts only those that an answer can have.

use super::{annotations::stored, *};

#[tokio::test]
async fn windows_count_from_the_first_selected_point_and_up_to_the_limit() {
    // The tests run at 400 s, and the old series is from 1938.
    let source = stored("m,h=old v=1 -1000000000000000000\nm,h=new v=2 399000000000").await;
    let run = async |rest: &str| {
        let text = format!("SELECT max(v) FROM m {rest}");
        additions::run(&source, Limits::default(), &text).await.map(|(rows, _)| rows)
    };

    for (rest, expected) in [
        ("WHERE h = 'new' GROUP BY time(1s)", "2.0; -"),
        ("GROUP BY time(1s) ORDER BY time DESC LIMIT 2", "-; 2.0"),
        ("GROUP BY time(1ms), h LIMIT 1", "new 2.0; old 1.0"),
        ("GROUP BY time(1ms) fill(none)", "1.0; 2.0"),
        ("WHERE time > -1000d GROUP BY time(1s) ORDER BY time DESC LIMIT 1 OFFSET 1", "2.0"),
    ] {
        assert_eq!(run(rest).await.expect(rest), expected, "{rest}");
    }

    for rest in [
        "GROUP BY time(1s)",
        "GROUP BY time(1s) ORDER BY time DESC",
        "WHERE time > -1000d GROUP BY time(1s) LIMIT 1 OFFSET 1000000",
    ] {
        let error = run(rest).await.unwrap_err();
        assert!(matches!(error, Error::Limit { limit: Limit::Windows, .. }), "{rest}: {error}");
    }
}
