use proptest::prelude::*;

use super::*;

const LINES: &str =
    "raum,ort=München temp=20.5 1\nraum,ort=København temp=-3 2\nlog s=\"€ 5 𝄞\" 3\n";

/// Decodes a text that comes in pieces of so many bytes.
fn decode(decoder: Decoder, text: &[u8], piece: usize) -> Vec<u8> {
    let mut decoder = decoder;
    let mut out = Vec::new();
    for piece in text.chunks(piece.max(1)) {
        decoder.push(piece, &mut out);
    }
    decoder.finish(&mut out);
    out
}

fn read(encoding: Encoding, text: &[u8]) -> String {
    let whole = decode(Decoder::new(encoding), text, text.len());
    for piece in 1..6 {
        assert_eq!(decode(Decoder::new(encoding), text, piece), whole, "in pieces of {piece}");
    }
    String::from_utf8_lossy(&whole).into_owned()
}

fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(order).collect()
}

#[test]
fn the_same_lines_come_out_of_every_form() {
    let marked = format!("\u{feff}{LINES}");
    let windows = LINES.replace('\n', "\r\n");
    for (name, text) in [
        ("clean", LINES.as_bytes().to_vec()),
        ("with a mark", marked.clone().into_bytes()),
        ("from Windows", windows.clone().into_bytes()),
        ("converted twice", windows.replace('\r', "\r\r").into_bytes()),
        ("UTF-16, lower byte first", utf16(&marked, u16::to_le_bytes)),
        ("UTF-16, higher byte first", utf16(&marked, u16::to_be_bytes)),
        ("UTF-16 without a mark", utf16(&windows, u16::to_le_bytes)),
        ("the same, higher byte first", utf16(&windows, u16::to_be_bytes)),
    ] {
        assert_eq!(read(Encoding::Auto, &text), LINES, "{name}");
    }
    assert_eq!(read(Encoding::Utf16, &utf16("ü v=1\r\n", u16::to_le_bytes)), "ü v=1\n");
}

#[test]
fn files_that_were_joined_each_lose_their_mark() {
    let one = "\u{feff}a v=1 1\r\n";
    assert_eq!(read(Encoding::Auto, one.repeat(3).as_bytes()), "a v=1 1\n".repeat(3));
    assert_eq!(read(Encoding::Auto, "a s=\"x\u{feff}\"\n".as_bytes()), "a s=\"x\u{feff}\"\n");
}

#[test]
fn latin1_is_taken_only_by_name() {
    let text = b"enc,ort=M\xfcnchen v=1,t=\"\x80 5 \x96 10\" 5\n";
    assert_eq!(read(Encoding::Latin1, text), "enc,ort=München v=1,t=\"€ 5 – 10\" 5\n");
    assert_eq!(decode(Decoder::new(Encoding::Auto), text, 7), text);
    // A byte-order mark overrides the named encoding.
    assert_eq!(read(Encoding::Latin1, "\u{feff}ü v=1\n".as_bytes()), "ü v=1\n");
}

#[test]
fn what_is_no_character_spoils_its_own_line_only() {
    let mut text = utf16("a s=\"", u16::to_le_bytes);
    text.extend_from_slice(&0xd834_u16.to_le_bytes());
    text.extend(utf16("\"\nb v=1\n", u16::to_le_bytes));
    text.push(b'c');
    let out = decode(Decoder::new(Encoding::Auto), &text, 3);
    let lines: Vec<_> = out.split(|byte| *byte == b'\n').map(std::str::from_utf8).collect();
    assert!(matches!(lines[..], [Err(_), Ok("b v=1"), Err(_)]), "{lines:?}");
}

#[test]
fn bare_carriage_returns_end_lines_only_where_nothing_else_does() {
    let table = |text: &str, piece| {
        let decoder = Decoder::new(Encoding::Auto).with_bare_returns();
        String::from_utf8(decode(decoder, text.as_bytes(), piece)).unwrap()
    };
    let long = "t,v\r1,2\r".repeat(20_000);
    for piece in [1, 7, 1 << 20] {
        assert_eq!(table("t,v\r1,2\r\r3,4\r", piece), "t,v\n1,2\n\n3,4");
        assert_eq!(table("t,v\n1,\"a\rb\"\n", piece), "t,v\n1,\"a\rb\"\n");
        assert_eq!(table("t,\"v\rw\"\n1,2\n", piece), "t,\"v\rw\"\n1,2\n");
        assert_eq!(table("t,v\r\n1,\"a\rb\"\r\n", piece), "t,v\n1,\"a\rb\"\n");
    }
    for piece in [5_000, 1 << 20] {
        assert_eq!(table(&long, piece), long.replace('\r', "\n").trim_end());
    }
    assert_eq!(read(Encoding::Auto, b"a s=\"x\ry\" 1"), "a s=\"x\ry\" 1");
}

/// The second case was observed with InfluxDB, which stores nothing of the line with the carriage
/// return.
#[test]
fn only_texts_from_windows_lose_carriage_returns_over_http() {
    for (text, expected) in [
        ("a v=1 1\r\n\r\na v=2 2", "a v=1 1\n\na v=2 2"),
        ("# note\n\nline v=1 1700000000\r\n", "# note\n\nline v=1 1700000000\r\n"),
        ("a v=1 1\r", "a v=1 1\r"),
        ("\u{feff}a v=1 1\n", "a v=1 1\n"),
        ("\u{feff}a v=1 1\r\n", "a v=1 1\n"),
        ("", ""),
    ] {
        assert_eq!(clean(text.as_bytes()), text_of(expected), "{text:?}");
    }
    let latin1 = &b"a,t=\xfc v=1\n"[..];
    assert!(matches!(clean(latin1), Cow::Borrowed(same) if same == latin1));
    assert_eq!(clean(&utf16("\u{feff}ä v=1\r\n", u16::to_le_bytes)), text_of("ä v=1\n"));
}

fn text_of(text: &str) -> &[u8] {
    text.as_bytes()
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
    /// The output is the same for any input bytes, however they are split into pieces.
    #[test]
    fn pieces_make_no_difference(
        text in prop::collection::vec(
            prop_oneof![
                prop::sample::select(&b"\r\n\xef\xbb\xbf\xff\xfe\0a"[..]),
                any::<u8>(),
            ],
            0..60,
        ),
        cuts in prop::collection::vec(1_usize..9, 1..9),
        encoding in prop::sample::select(
            &[Encoding::Auto, Encoding::Utf8, Encoding::Utf16, Encoding::Latin1][..]
        ),
        bare: bool,
    ) {
        let new = || {
            let decoder = Decoder::new(encoding);
            if bare { decoder.with_bare_returns() } else { decoder }
        };
        let mut decoder = new();
        let mut out = Vec::new();
        let mut rest = &text[..];
        for cut in cuts.iter().cycle() {
            if rest.is_empty() {
                break;
            }
            let (now, later) = rest.split_at((*cut).min(rest.len()));
            decoder.push(now, &mut out);
            rest = later;
        }
        decoder.finish(&mut out);
        prop_assert_eq!(out, decode(new(), &text, text.len()));
    }

    #[test]
    fn clean_text_stays_as_it_is(lines in prop::collection::vec("[a-zµ,= \"0-9]{0,20}", 0..9)) {
        let text = lines.join("\n");
        prop_assert_eq!(read(Encoding::Auto, text.as_bytes()), text.clone());
        prop_assert!(matches!(clean(text.as_bytes()), Cow::Borrowed(same) if same == text.as_bytes()));
    }
}

/// A carriage return in a string is text, unless all lines end in one.
#[test]
fn strings_keep_their_carriage_returns() {
    let unix = b"log m=\"a\r\nb\" 1\nlog m=\"c\" 2\n";
    assert_eq!(&clean(unix)[..], unix);
    for piece in [1, 7, 100] {
        let mut decoder = Decoder::new(Encoding::Auto);
        let mut out = Vec::new();
        unix.chunks(piece).for_each(|bytes| decoder.push(bytes, &mut out));
        decoder.finish(&mut out);
        assert_eq!(out, unix, "{piece}");
    }
    let windows = b"log m=\"a\r\nb\" 1\r\n";
    assert_eq!(&clean(windows)[..], b"log m=\"a\nb\" 1\n");
}
