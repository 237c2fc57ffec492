//! Tables that fit into 80 columns.
//!
//! Invariant: columns are aligned and two spaces apart. If a table is too wide, the widest text
//! column is shortened, and this is visible. Control characters are shown as text, so that stored
//! text cannot drive a terminal.

use std::borrow::Cow;

use bytesize::ByteSize;
use console::{Alignment, measure_text_width, pad_str, truncate_str};
pub use quorate_status::words::{count, counted, first_few, grouped};

/// The width that every terminal is assumed to have.
pub const WIDTH: usize = 80;
/// A column is never cut to less than this.
const MIN_WIDTH: usize = 8;

/// A table being filled.
#[derive(Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
    /// Whether each column is aligned to the right.
    right: Vec<bool>,
    max_width: usize,
}

impl Table {
    /// A table with this header. A leading `>` aligns a column to the right, as suits numbers.
    pub fn new<S: AsRef<str>>(header: &[S]) -> Self {
        let split = |name: &S| match name.as_ref().strip_prefix('>') {
            Some(name) => (name.to_owned(), true),
            None => (name.as_ref().to_owned(), false),
        };
        Self::aligned(header.iter().map(split))
    }

    /// A table whose header may come from users: each column's name, and whether it is aligned to
    /// the right.
    pub(crate) fn aligned<S: AsRef<str>>(columns: impl Iterator<Item = (S, bool)>) -> Self {
        let columns = columns.map(|(name, right)| (printable(name.as_ref()).into_owned(), right));
        let (header, right) = columns.unzip();
        Self { rows: vec![header], right, max_width: WIDTH }
    }

    /// Allows wider lines, for a table whose columns cannot fit into [`WIDTH`].
    pub const fn with_max_width(mut self, max_width: usize) -> Self {
        self.max_width = max_width;
        self
    }

    /// Adds a row with as many cells as the header has.
    pub fn row<S: Into<String>>(&mut self, cells: impl IntoIterator<Item = S>) {
        self.rows
            .push(cells.into_iter().map(|cell| printable(&cell.into()).into_owned()).collect());
    }

    fn widths(&self) -> Vec<usize> {
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| measure_text_width(cell)).max()
        };
        (0..self.right.len()).map(|column| width(column).unwrap_or(0)).collect()
    }

    /// The table as text. The header comes first, and every line ends with a newline.
    pub fn render(&self) -> String {
        let mut widths = self.widths();
        let gaps = 2 * widths.len().saturating_sub(1);
        while widths.iter().sum::<usize>() + gaps > self.max_width {
            let text = (0..widths.len()).filter(|column| !self.right[*column]);
            match text.max_by_key(|column| widths[*column]) {
                Some(widest) if widths[widest] > MIN_WIDTH => widths[widest] -= 1,
                _ => break,
            }
        }
        let mut out = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for ((cell, width), right) in row.iter().zip(&widths).zip(&self.right) {
                if !line.is_empty() {
                    line.push_str("  ");
                }
                let alignment = if *right { Alignment::Right } else { Alignment::Left };
                line.push_str(&pad_str(&cut(cell, *width), *width, alignment, None));
            }
            out.push_str(line.trim_end());
            out.push('\n');
        }
        out
    }
}

/// The text on one line, with control characters written as `\n` or `\u{1b}`.
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, &[])
}

/// As [`printable`], for a message that may have several lines.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escaped(text, &['\n', '\t'])
}

/// As [`printable_lines`] for JSON, which stays valid and keeps its meaning.
pub(crate) fn printable_json(text: &str) -> Cow<'_, str> {
    replace_controls(text, &['\n'], |c| format!("\\u{:04x}", u32::from(c)))
}

fn escaped<'t>(text: &'t str, kept: &[char]) -> Cow<'t, str> {
    replace_controls(text, kept, |c| c.escape_default().to_string())
}

fn replace_controls<'t>(text: &'t str, kept: &[char], escape: fn(char) -> String) -> Cow<'t, str> {
    // These characters change the direction of the text around them.
    let turns = |c| matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let controls = |c: char| (c.is_control() || turns(c)) && !kept.contains(&c);
    if !text.contains(controls) {
        return text.into();
    }
    let show = |c: char| if controls(c) { escape(c) } else { c.to_string() };
    text.chars().map(show).collect::<String>().into()
}

/// Shortens the text to `width` columns, and marks a cut with an ellipsis.
pub fn cut(text: &str, width: usize) -> String {
    truncate_str(text, width, "…").into_owned()
}

/// Words packed into lines of at most [`WIDTH`] columns, each behind `indent`.
pub fn pack(words: impl IntoIterator<Item = String>, indent: &str) -> String {
    let mut out = String::new();
    let mut line = String::new();
    for word in words {
        let word = printable(&word);
        let longer = measure_text_width(&line) + 2 + measure_text_width(&word) > WIDTH;
        if line.is_empty() || longer {
            if !line.is_empty() {
                out.push_str(&line);
                out.push('\n');
            }
            line = format!("{indent}{word}");
        } else {
            line.push_str("  ");
            line.push_str(&word);
        }
    }
    if !line.is_empty() {
        out.push_str(&line);
        out.push('\n');
    }
    out
}

/// A number of bytes, in the largest unit in which it is at least 1.
pub fn bytes(count: u64) -> String {
    ByteSize(count).display().iec().to_string()
}

/// Rounds a number to `digits` decimal places.
pub fn round(value: f64, digits: i32) -> f64 {
    let factor = 10f64.powi(digits);
    (value * factor).round() / factor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_and_keeps_to_the_width() {
        let mut table = Table::new(&["name", ">count", "what"]);
        table.row(["n1", "12", &"x".repeat(200)]);
        table.row(["a longer name", "1", ""]);
        let text = table.render();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "name           count  what");
        assert!(lines[1].starts_with("n1                12  xxx"));
        assert!(lines[1].ends_with('…'));
        assert_eq!(lines[1].chars().count(), WIDTH);
        assert_eq!(lines[2], "a longer name      1");
    }

    #[test]
    fn wide_characters_take_two_columns() {
        let mut table = Table::new(&["city", ">n"]).with_max_width(13);
        table.row(["東京", "1"]);
        table.row(["東京都千代田区", "2"]);
        assert_eq!(table.render(), "city        n\n東京        1\n東京都千…   2\n");
    }

    #[test]
    fn a_table_that_cannot_shrink_is_left_wide() {
        let mut table = Table::new(&[">a", ">b"]);
        table.row(["1".repeat(60), "2".repeat(60)]);
        assert_eq!(table.render().lines().last().map(str::len), Some(122));
    }

    #[test]
    fn control_characters_are_shown_as_text() {
        let mut table = Table::new(&["\x1b[2J", ">n"]);
        table.row(["a\r\nb\u{9b}", "\u{202e}ä"]);
        assert_eq!(table.render(), "\\u{1b}[2J             n\na\\r\\nb\\u{9b}  \\u{202e}ä\n");
        assert_eq!(pack(["\x07".to_owned()], ""), "\\u{7}\n");
        assert_eq!(printable_lines("a\x1b\nb"), "a\\u{1b}\nb");
    }

    #[test]
    fn packs_words_into_lines() {
        let words = (0..30).map(|at| format!("field{at:02}=1"));
        let text = pack(words, "  ");
        assert!(text.lines().all(|line| line.len() <= WIDTH && line.starts_with("  field")));
        assert_eq!(text.matches("=1").count(), 30);
    }

    #[test]
    fn numbers_for_people() {
        assert_eq!(bytes(1023), "1023 B");
        assert_eq!(bytes(10 << 20), "10.0 MiB");
    }
}
