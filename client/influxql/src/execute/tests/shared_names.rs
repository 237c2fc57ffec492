//! A name that is both a field and a tag, and `GROUP BY` a name that is only a field.

use super::{annotations::stored, *};

/// The last series has no room.
const HISTORY: &str = "air,room=attic t=1,h=5 1\nair,room=attic t=2,h=5 2\nair,room=hall t=4,h=5 3\n\
                       air t=8,h=5 4";

async fn answer(source: &Arc<Watched>, text: &str) -> (String, Option<String>) {
    additions::run(source, Limits::default(), text).await.expect(text)
}

#[tokio::test]
async fn a_stray_field_of_any_type_changes_no_condition_on_the_history() {
    let plain = stored(HISTORY).await;
    for value in ["\"attic\"", "7i", "0.0", "true"] {
        let strayed = stored(&format!("{HISTORY}\nair room={value},t=16 100")).await;
        for condition in [
            "room = 'attic'",
            "'attic' != room",
            "room = ''",
            "room =~ /^(attic|hall)$/ AND t > 1",
            "room !~ /tt/",
            "room = 'hall' OR t = 1",
            // The nodes cannot compare two fields, so the engine tests all of this.
            "room != 'attic' OR t = h",
        ] {
            for form in [
                "SELECT sum(t) FROM air WHERE time < 9 AND (#)",
                "SELECT t FROM air WHERE time < 9 AND (#) GROUP BY room",
                "SELECT sum(t WHERE #) FROM air WHERE time < 9",
                "SELECT sum(t) FROM (SELECT * FROM air GROUP BY *) WHERE time < 9 AND (#)",
                "SELECT t, CASE WHEN # THEN 1 ELSE 0 END FROM air WHERE time < 9",
                "SELECT sum(t) FROM air WHERE time < 9 AND CASE WHEN # THEN 1 END = 1",
            ] {
                let text = form.replace('#', condition);
                let expected = answer(&plain, &text).await;
                assert!(!expected.0.is_empty(), "{text}");
                assert_eq!(answer(&strayed, &text).await, expected, "{value}: {text}");
            }
        }

        for text in [
            "SELECT sum(t) / sum(t IGNORING room) FROM air WHERE time < 9 AND room = 'hall'",
            "SELECT sum(t) * CASE WHEN room = 'hall' THEN 2 END FROM air WHERE time < 9 GROUP BY room",
        ] {
            assert_eq!(answer(&strayed, text).await, answer(&plain, text).await, "{text}");
        }
    }
}

#[tokio::test]
async fn a_stray_field_of_any_type_changes_no_column_of_the_history() {
    let plain = stored(HISTORY).await;
    for value in ["\"attic\"", "7i", "7u", "0.0", "true"] {
        let strayed = stored(&format!("{HISTORY}\nair room={value},t=16 100")).await;
        for text in [
            "SELECT t, room FROM air WHERE time < 9",
            "SELECT room, t FROM air WHERE time < 9 GROUP BY room ORDER BY time DESC",
            "SELECT t, room FROM air WHERE time < 9 AND t < h LIMIT 2 OFFSET 1",
            "SELECT max(t), room FROM air WHERE time < 4 GROUP BY time(2ns)",
            "SELECT min(t), room FROM air WHERE time < 9 GROUP BY *",
            "SELECT top(t, room, 3) FROM air WHERE time < 9",
            "SELECT t, room FROM (SELECT * FROM air) WHERE time < 9",
            "SELECT * FROM (SELECT t, room FROM air) WHERE time < 9",
            "SELECT last(t), r FROM (SELECT t, room AS r FROM air) WHERE time < 4",
            "SELECT sum(t) FROM (SELECT t, room AS r FROM air) WHERE time < 9 AND r != 'hall'",
            "SELECT sum(t) FROM (SELECT * FROM (SELECT t, room FROM air)) WHERE time < 9 AND room = 'hall'",
            "SELECT sum(t) FROM (SELECT t, room FROM air) WHERE time < 9 GROUP BY room",
            "SELECT sum(t) FROM air WHERE time < 9 AND room = room::tag",
        ] {
            let expected = answer(&plain, text).await;
            assert!(!expected.0.is_empty(), "{text}");
            assert_eq!(answer(&strayed, text).await, expected, "{value}: {text}");
        }
    }
}

#[tokio::test]
async fn a_column_has_the_type_of_the_field_in_some_rows_and_the_tag_in_others() {
    let strays = [("7i", "7"), ("7u", "7u"), ("-0.5", "-0.5"), ("false", "false")];
    for (value, shown) in strays {
        let lines = format!("air,room=attic room={value},t=16 5\nair room={value},t=32 6");
        let source = stored(&format!("{HISTORY}\n{lines}\nair,room=hall t=0.5 7")).await;
        let all = "1.0 attic; 2.0 attic; 4.0 hall; 8.0 -; 16.0 #; 32.0 #; 0.5 hall";

        for (text, expected) in [
            ("SELECT t, room FROM air", all),
            ("SELECT t, room FROM (SELECT t, room FROM air)", all),
            ("SELECT t, room::field FROM air WHERE time > 2 LIMIT 3", "4.0 -; 8.0 -; 16.0 #"),
            ("SELECT max(t), room FROM air GROUP BY room", " 32.0 #; attic 16.0 #; hall 4.0 hall"),
            (
                "SELECT max(t), room FROM air GROUP BY room ORDER BY max(t)",
                "hall 4.0 hall; attic 16.0 #;  32.0 #",
            ),
            ("SELECT top(t, room, 9) FROM air", "2.0 attic; 4.0 hall; 8.0 -; 32.0 #"),
            ("SELECT sum(t) FROM (SELECT t, room FROM air) WHERE room = 'attic'", "3.0"),
            // A function takes only the field.
            ("SELECT count(room), last(room) FROM (SELECT t, room FROM air)", "2 #"),
            ("SELECT last(room) FROM (SELECT t, room FROM air LIMIT 9)", "#"),
            ("SELECT t, room INTO old FROM air WHERE time < 5", "4"),
            ("SELECT room FROM old", "attic; attic; hall"),
        ] {
            assert_eq!(answer(&source, text).await.0, expected.replace('#', shown), "{text}");
        }

        let copy = additions::run(&source, Limits::default(), "SELECT t, room INTO n FROM air");
        let error = copy.await.unwrap_err().to_string();
        assert!(error.contains("column room") && error.contains("::field or ::tag"), "{error}");
    }
}

#[tokio::test]
async fn a_continuous_query_stores_the_tag_only_in_a_field_of_strings() {
    for (first, expected) in [("\"old\"", "old; attic; attic; hall"), ("1i", "1")] {
        let others = format!("air room=7i,t=16 100\ncopy room={first} 0");
        let source = stored(&format!("{HISTORY}\n{others}")).await;

        let text = "SELECT t, room INTO copy FROM air WHERE time < 9";
        let mut statement = parse(text, &Bound::default()).unwrap().remove(0);
        let crate::Statement::Select(select) = &mut statement else { unreachable!() };
        select.is_continuous = true;

        let context = Context { database: Some("db".into()), ..Context::default() };
        let engine = Engine::over(Arc::clone(&source) as _, Limits::default());
        engine.run(&statement, &context).try_collect::<Vec<_>>().await.unwrap();
        assert_eq!(answer(&source, "SELECT room FROM copy").await.0, expected);
    }
}

#[tokio::test]
async fn a_panel_looks_tags_up_only_if_a_missing_tag_would_meet_its_condition() {
    let source = stored("m,host=a v=1,state=\"on\" 1\nm,host=a v=2 2").await;
    let panel = "SELECT mean(v) FROM m WHERE time >= 0 AND time < 9 AND # GROUP BY time(9ns), host";

    for (text, requests) in [
        (panel.replace('#', "host = 'a'"), 1),
        (panel.replace('#', "state = 'on'"), 1),
        (panel.replace('#', "state =~ /^(on|idle)$/"), 1),
        (panel.replace('#', "state != ''"), 1),
        (panel.replace('#', "state::field != 'off'"), 1),
        (panel.replace('#', "state != 'off'"), 2),
        (panel.replace('#', "state =~ /.*/"), 2),
        ("SELECT v, state, CASE WHEN state = 'on' THEN 1 END FROM m".to_owned(), 1),
    ] {
        let (rows, calls) = ask(&source, Limits::default(), &text).await.unwrap();
        assert_eq!(calls, requests, "{text}");

        let mean = if text.contains("host = ") { 1.5 } else { 1.0 };
        assert_eq!(rows[0].2[0], Some(Value::Float(mean)), "{text}");
    }
}

#[tokio::test]
async fn a_row_uses_its_field_and_otherwise_the_tag_of_its_series() {
    let source = stored(&format!("{HISTORY}\nair,room=attic room=\"cellar\",t=16 5")).await;
    for (text, expected) in [
        ("SELECT sum(t) FROM air WHERE room = 'attic'", "3.0"),
        ("SELECT sum(t) FROM air WHERE room = 'attic' OR t = h", "3.0"),
        ("SELECT sum(t) FROM air WHERE room = 'cellar'", "16.0"),
        ("SELECT sum(t) FROM air WHERE room::tag = 'attic'", "19.0"),
        ("SELECT sum(t) FROM air WHERE room::field != 'attic'", "16.0"),
        ("SELECT sum(t) FROM air WHERE coalesce(room, 'none') = 'hall'", "4.0"),
        ("SELECT sum(t) FROM (SELECT * FROM air) WHERE room = 'attic'", "3.0"),
        ("SELECT t, room FROM air", "1.0 attic; 2.0 attic; 4.0 hall; 8.0 -; 16.0 cellar"),
        ("SELECT t, room::field FROM air LIMIT 1", "1.0 -"),
        ("SELECT min(t), room FROM air", "1.0 attic"),
        ("SELECT count(distinct(room)) FROM (SELECT t, room FROM air)", "3"),
        // A tag alone makes no row, and is no argument.
        ("SELECT room FROM air WHERE t > h", ""),
        ("SELECT count(room), count(t) FROM air", "1 5"),
        // A copy keeps the field and the tag apart.
        ("SELECT * FROM air LIMIT 1", "5.0 - attic 1.0"),
        ("SELECT * INTO copy FROM (SELECT * FROM air GROUP BY *) GROUP BY *", "5"),
        ("SELECT count(room) FROM copy", "1"),
    ] {
        assert_eq!(answer(&source, text).await.0, expected, "{text}");
    }
}

#[tokio::test]
async fn a_field_without_such_a_tag_compares_as_null_and_makes_one_group_with_a_message() {
    let source = stored("m,host=a v=1,state=\"on\" 1\nm,host=a v=2 2").await;
    let unequal = answer(&source, "SELECT sum(v) FROM m WHERE state != 'off' GROUP BY host").await;
    assert_eq!(unequal, ("a 1.0".to_owned(), None));

    for from in ["m", "(SELECT * FROM m)"] {
        let text = format!("SELECT sum(v) FROM {from} GROUP BY state");
        let (rows, message) = answer(&source, &text).await;
        assert_eq!(rows, " 3.0");
        assert!(message.is_some_and(|message| message.contains("state is a field")), "{text}");
    }
}
