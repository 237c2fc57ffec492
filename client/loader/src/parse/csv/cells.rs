//! Divides a row of CSV into cells.
//!
//! Invariant: quotes follow RFC 4180. A quote is ordinary text in a cell that does not begin with a
//! quote. Spaces around a cell are ignored, and only spaces may follow a closing quote.
//!
//! The `csv` crate cannot replace this module. It does not report whether a cell was quoted, which
//! marks strings in the output of `quorate query`, or where a cell began in its row, which messages
//! need. It also accepts malformed quotes that must reject a row here.

use std::borrow::Cow;

/// One cell of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CsvCell<'t> {
    pub(super) text: Cow<'t, str>,
    /// The byte offset of the cell in its row.
    pub(super) at: usize,
    pub(super) is_quoted: bool,
}

/// Splits a row, without its newline, into cells. Returns `None` if a quote is never closed, or is
/// closed before the end of its cell.
pub(super) fn cells(row: &str, separator: u8) -> Option<Vec<CsvCell<'_>>> {
    let mut cells = Vec::new();
    let mut at = 0;
    loop {
        let rest = row.get(at..).unwrap_or_default();
        let begin = at + rest.len() - rest.trim_start_matches(' ').len();
        let quoted = row.get(begin..).unwrap_or_default().strip_prefix('"');
        let (text, end) = match quoted {
            Some(quoted) => {
                let (text, length) = unquote(quoted, separator)?;
                (text, begin + 1 + length)
            }
            None => {
                let length = length_of(rest, separator);
                (Cow::Borrowed(rest.get(..length).unwrap_or_default().trim()), at + length)
            }
        };
        cells.push(CsvCell { text, at: begin, is_quoted: quoted.is_some() });
        if end >= row.len() {
            return Some(cells);
        }
        at = end + 1;
    }
}

fn length_of(text: &str, separator: u8) -> usize {
    text.bytes().position(|byte| byte == separator).unwrap_or(text.len())
}

/// Reads a quoted cell from the text after its opening quote. Returns its content and the number of
/// bytes that were consumed.
fn unquote(text: &str, separator: u8) -> Option<(Cow<'_, str>, usize)> {
    let mut out = String::new();
    let mut at = 0;
    loop {
        let rest = text.get(at..)?;
        let quote = rest.find('"')?;
        let segment = rest.get(..quote)?;
        let behind = rest.get(quote + 1..)?;
        at += quote + 1;
        if behind.starts_with('"') {
            out.push_str(segment);
            out.push('"');
            at += 1;
            continue;
        }
        let more = length_of(behind, separator);
        if !behind.get(..more)?.trim().is_empty() {
            return None;
        }
        if out.is_empty() {
            return Some((Cow::Borrowed(segment), at + more));
        }
        out.push_str(segment);
        return Some((Cow::Owned(out), at + more));
    }
}

/// Writes a cell, with quotes if it needs them.
pub(super) fn quote(text: &str, separator: u8) -> String {
    let special = |byte| byte == separator || matches!(byte, b'"' | b'\n' | b'\r');
    if text.bytes().any(special) || text.trim().len() < text.len() {
        quoted(text)
    } else {
        text.to_owned()
    }
}

/// A cell in quotes, whether it needs them or not.
pub(super) fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::parse::scan::LineEndScanner;

    fn texts(row: &str, separator: u8) -> Option<Vec<String>> {
        let cells = cells(row, separator)?;
        Some(cells.into_iter().map(|cell| cell.text.into_owned()).collect())
    }

    #[test]
    fn cells_are_what_was_written() {
        for (row, separator, expected) in [
            ("a,b,,d", b',', vec!["a", "b", "", "d"]),
            ("", b',', vec![""]),
            ("a;b;", b';', vec!["a", "b", ""]),
            ("\"a,b\",\"say \"\"hi\"\"\",\"\"", b',', vec!["a,b", "say \"hi\"", ""]),
            ("\"two\nlines\"\t5", b'\t', vec!["two\nlines", "5"]),
            (" a , \" b \" ,c d", b',', vec!["a", " b ", "c d"]),
            ("5\" pipe,\"x\" ", b',', vec!["5\" pipe", "x"]),
            ("ä,ö", b',', vec!["ä", "ö"]),
        ] {
            let expected = expected.into_iter().map(str::to_owned).collect();
            assert_eq!(texts(row, separator), Some(expected), "{row}");
        }
        assert_eq!(texts("a,\"b", b','), None);
        assert_eq!(texts("a,\"5\" pipe", b','), None);
        let places: Vec<usize> = cells("a, \"b\",c", b',').unwrap().iter().map(|c| c.at).collect();
        assert_eq!(places, [0, 3, 7]);
    }

    proptest! {
        /// The scanner must agree: it finds no end of a row within a cell.
        #[test]
        fn what_is_quoted_reads_back(
            texts_in in prop::collection::vec("[a\", ;\n\tä]{0,6}", 1..5),
            separator in prop::sample::select(&b",;\t"[..]),
        ) {
            let quoted: Vec<String> = texts_in.iter().map(|text| quote(text, separator)).collect();
            let row = quoted.join(&char::from(separator).to_string());
            prop_assert_eq!(texts(&row, separator), Some(texts_in));
            let mut scanner = LineEndScanner::rows(Some(separator));
            let ends: Vec<bool> = row.bytes().chain(*b"\n").map(|byte| scanner.ends(byte)).collect();
            prop_assert_eq!(ends.iter().position(|ends| *ends), Some(row.len()));
        }
    }
}
