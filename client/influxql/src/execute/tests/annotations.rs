//! The annotations of OTLP and the markers of Prometheus change no call on a wildcard or a pattern,
//! but raw rows and named calls have them.

use quorate_protocol::line::{self, Options};

use super::*;

pub(super) async fn stored(text: &str) -> Arc<Watched> {
    let memory = Memory::new("db", &["autogen"]);
    let mut batch = Batch::new();
    line::parse_into(&mut batch, text.as_bytes(), Options::default());
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    Watched::new(memory, u32::MAX)
}

#[tokio::test]
async fn marks_change_no_call_on_a_wildcard_or_a_pattern() {
    let plain = stored("m,pod=a gauge=1 10\nm,pod=a gauge=3 20\nm,pod=b gauge=5 20").await;
    let annotated = stored(
        "m,pod=a gauge=1 10\nm,pod=a gauge=3,otel_temporality=\"delta\" 20\nm,pod=b gauge=5 20\n\
         m,pod=b otel_flags=\"no_recorded_value\" 30\nm,pod=c otel_flags=\"no_recorded_value\" 30",
    )
    .await;
    let rows = async |source: &Arc<Watched>, text: &str| {
        ask(source, Limits::default(), text).await.unwrap().0
    };
    for text in [
        "SELECT last(*) FROM m",
        "SELECT first(/./), count(*::field), mode(*) FROM m GROUP BY *",
        "SELECT sample(*, 9) FROM m GROUP BY pod",
        "SELECT elapsed(*) FROM m GROUP BY pod",
        "SELECT last(*) FROM (SELECT * FROM m)",
        "SELECT non_negative_difference(last(*)) FROM m WHERE time >= 0 AND time < 40 GROUP BY time(10ns)",
    ] {
        let expected = rows(&plain, text).await;
        assert!(!expected.is_empty(), "{text}");
        assert_eq!(rows(&annotated, text).await, expected, "{text}");
    }
    let raw = rows(&annotated, "SELECT * FROM m GROUP BY *").await;
    assert_eq!((raw.len(), raw[0].2.len()), (5, 3));
    assert_eq!(
        rows(&annotated, "SELECT count(otel_flags) FROM m").await[0].2,
        [Some(Value::Integer(2))]
    );
}

#[tokio::test]
async fn staleness_markers_are_no_numbers_unless_they_are_named_or_copied() {
    let source = stored(
        "up value=20 1\nup value_bits=9218868437227405314i 2\n\
         own value_bits=1.5,sum_value_bits=9218868437227405312i 1",
    )
    .await;
    for (text, expected) in [
        ("SELECT max(*), sum(/value/) FROM up", "20.0 20.0"),
        ("SELECT count(*) FROM (SELECT * FROM up)", "1"),
        ("SELECT max(*) FROM own", "1.5"),
        ("SHOW FIELD KEYS", "value_bits float; value float"),
        ("SELECT count(value_bits) FROM up", "1"),
        ("SELECT * INTO copy FROM up", "2"),
        ("SELECT * FROM copy", "20.0 -; - 9218868437227405314"),
    ] {
        let (rows, _) = additions::run(&source, Limits::default(), text).await.expect(text);
        assert_eq!(rows, expected, "{text}");
    }
}

#[tokio::test]
async fn an_own_field_with_the_name_of_the_bits_is_a_number() {
    let source =
        stored("adc volts=2,value_bits=12i 1\nnan value_bits=9221120237041090560i 1").await;
    for (text, expected) in [
        ("SELECT mean(*) FROM adc", "12.0 2.0"),
        ("SELECT mean(*) FROM (SELECT * FROM adc)", "12.0 2.0"),
        ("SHOW FIELD KEYS", "value_bits integer; volts float"),
    ] {
        let (rows, _) = additions::run(&source, Limits::default(), text).await.expect(text);
        assert_eq!(rows, expected, "{text}");
    }
}
