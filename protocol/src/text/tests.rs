use proptest::prelude::*;

use super::*;

const LINES: &str =
    "raum,ort=München temp=20.5 1\nraum,ort=København temp=-3 2\nlog s=\"€ 5\n𝄞\" 3\n";

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(order).collect()
}

#[test]
fn the_same_lines_come_out_of_every_form() {
    let windows = LINES.replace('\n', "\r\n");
    let marked = format!("\u{feff}{windows}");
    for (form, text) in [
        ("plain", LINES.as_bytes().to_vec()),
        ("marked", format!("\u{feff}{LINES}").into_bytes()),
        ("from Windows", windows.clone().into_bytes()),
        ("converted twice", windows.replace('\r', "\r\r").into_bytes()),
        ("little-endian", utf16(&marked, u16::to_le_bytes)),
        ("big-endian", utf16(&marked, u16::to_be_bytes)),
    ] {
        assert_eq!(clean(&text), LINES.as_bytes(), "{form}");
    }
}

#[test]
fn each_line_has_its_own_mark_and_end() {
    for (text, expected) in [
        ("a v=1\n\u{feff}a v=2\r\n\r\n\u{feff}a v=3\r", "a v=1\na v=2\n\na v=3"),
        ("a s=\"x\r\ny\"\na s=\"x\r\ny\rz\"\r\n", "a s=\"x\r\ny\"\na s=\"x\ny\rz\"\n"),
        ("a s=\"x\n\u{feff}\"\n", "a s=\"x\n\u{feff}\"\n"),
    ] {
        assert_eq!(clean(text.as_bytes()), expected.as_bytes(), "{text:?}");
    }
}

#[test]
fn bytes_that_are_not_utf8_stay_for_the_parser_to_refuse() {
    assert_eq!(clean(b"\xef\xbb\xbfa,t=\xfc v=1\r\n"), &b"a,t=\xfc v=1\n"[..]);
    assert_eq!(wrong_byte(b"a,t=\xfc v=1"), Some(4));
    assert_eq!(wrong_byte(b" # f\xfcr"), None);
}

#[test]
fn encodings_have_names() {
    for (name, encoding) in [
        ("auto", Encoding::Auto),
        ("UTF-8", Encoding::Utf8),
        ("utf16", Encoding::Utf16),
        ("Windows-1252", Encoding::Latin1),
        ("iso-8859-1", Encoding::Latin1),
        ("bytes", Encoding::Bytes),
    ] {
        assert_eq!(name.parse(), Ok(encoding));
    }
    let unknown = "ebcdic".parse::<Encoding>().unwrap_err().to_string();
    assert!(unknown.contains("use auto, utf-8, utf-16, latin1 or bytes"), "{unknown}");
}

proptest! {
    #[test]
    fn clean_text_is_not_copied(text in "[a-zµ,= \"0-9\n]{0,80}") {
        prop_assert!(matches!(clean(text.as_bytes()), Cow::Borrowed(same) if same == text.as_bytes()));
    }

    #[test]
    fn only_marks_and_carriage_returns_are_removed(text in "[a =\"\\\\\r\n\u{feff}]{0,30}") {
        let cleaned = String::from_utf8(clean(text.as_bytes()).into_owned()).unwrap();
        let rest = |text: &str| text.replace(['\r', '\u{feff}'], "");
        prop_assert_eq!(rest(&cleaned), rest(&text));
    }
}
