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
