//! The unit of a derivative that names none.

use super::*;

#[tokio::test]
async fn a_derivative_of_raw_rows_takes_the_window_of_an_outer_query() {
    // The counter grows by one each second.
    let mut batch = Batch::new();
    for second in (0..300).step_by(10) {
        batch.push(&Point::builder("m").field("v", second as f64).at(second * SECOND).unwrap());
    }
    let memory = Memory::new("db", &["autogen"]);
    memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
    let source = Watched::new(memory, u32::MAX);

    let rates = "(SELECT derivative(v) AS d FROM m)";
    for (inner, grouping, expected) in [
        (rates, "GROUP BY time(1m)", 60.0),
        ("(SELECT non_negative_derivative(v) AS d FROM m)", "GROUP BY time(2m)", 120.0),
        ("(SELECT derivative(v, 1s) AS d FROM m)", "GROUP BY time(1m)", 1.0),
        (&format!("(SELECT d FROM {rates})"), "GROUP BY time(1m)", 60.0),
        (
            &format!("(SELECT max(d) AS d FROM {rates} GROUP BY time(30s))"),
            "GROUP BY time(1m)",
            30.0,
        ),
        (rates, "", 1.0),
        (rates, "GROUP BY time(1mo)", 1.0),
    ] {
        let text = format!("SELECT mean(d) FROM {inner} WHERE time >= 0 AND time < 4m {grouping}");
        let (rows, _) = ask(&source, Limits::default(), &text).await.unwrap();
        assert_eq!(rows.last().unwrap().2[0], Some(Value::Float(expected)), "{text}");
    }
}
