//! A *chunk* is consecutive whole lines of a load's input, with their format. The loader parses one
//! chunk at a time, and keeps its text so that it can report rejected lines.
//!
//! Invariant: parsing each line of a chunk by itself gives the same result as parsing the whole
//! chunk.

use std::{ops::Range, sync::Arc};

use super::{csv::CsvRowFormat, cutter::ChunkCutter, scan::LineEndScanner};

/// Whole lines of the stream.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LineChunk {
    /// The lines, each with its newline.
    pub(crate) text: Vec<u8>,
    /// The number of the first line in the stream, from 1.
    pub(crate) first_line: usize,
    /// The name of the stream, if a load has several.
    pub(crate) source: Option<Arc<str>>,
    pub(crate) format: ChunkFormat,
}

/// How the lines of a chunk are parsed.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum ChunkFormat {
    /// Line protocol that need not be UTF-8.
    #[default]
    Bytes,
    /// Line protocol in UTF-8.
    Text,
    /// CSV.
    Rows(CsvRowFormat),
    /// One line that is valid, but is rejected for this reason.
    Rejected(String),
    /// A piece of a line that exceeds the length limit. More pieces follow.
    OverlongPiece,
    /// The last piece of a line that exceeds the length limit, with the first bytes of that line.
    OverlongEnd(Vec<u8>),
}

impl ChunkFormat {
    /// Returns the scanner that finds the line ends of this form.
    pub(crate) fn scan(&self) -> LineEndScanner {
        match self {
            Self::Rows(rows) => rows.scan(),
            _ => LineEndScanner::default(),
        }
    }
}

impl LineChunk {
    /// The byte range of each line, including its newline, and its line number.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (Range<usize>, usize)> {
        let mut ends = ChunkCutter::new(self.format.scan()).ends_of(&self.text);
        if ends.last().copied().unwrap_or(0) < self.text.len() {
            ends.push(self.text.len());
        }
        let mut begin = 0;
        let mut line = self.first_line;
        ends.into_iter().map(move |end| {
            let found = (begin..end, line);
            line += newlines(self.text.get(begin..end).unwrap_or_default());
            begin = end;
            found
        })
    }

    /// The lines that are UTF-8, without their newlines, each with its number.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (&str, usize)> {
        self.lines().filter_map(|(range, line)| {
            Some((std::str::from_utf8(self.text.get(self.without_newline(range))?).ok()?, line))
        })
    }

    /// Copies some of the lines into a new chunk.
    pub(crate) fn slice(&self, range: Range<usize>, first_line: usize) -> Self {
        Self {
            text: self.text.get(range).unwrap_or_default().to_vec(),
            first_line,
            source: self.source.clone(),
            format: self.format.clone(),
        }
    }

    /// The lines one by one, each as a chunk of its own.
    pub(crate) fn into_lines(self) -> impl Iterator<Item = Self> {
        let lines: Vec<_> = self.lines().collect();
        lines.into_iter().map(move |(range, line)| self.slice(range, line))
    }
}

pub(crate) fn newlines(text: &[u8]) -> usize {
    memchr::memchr_iter(b'\n', text).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_protocol::{
        batch::Batch,
        line::{Options, parse_into},
    };

    use super::*;

    fn lines(text: &str) -> Vec<(String, usize)> {
        let chunk = LineChunk { text: text.into(), first_line: 1, ..LineChunk::default() };
        let line = |chunk: LineChunk| (String::from_utf8(chunk.text).unwrap(), chunk.first_line);
        chunk.into_lines().map(line).collect()
    }

    #[test]
    fn a_newline_in_a_string_ends_no_line() {
        let text = "a v=1\nb s=\"x\ny\",t=\"\\\"\n\" 1\nc,q=\" v=2\n# it's \"\nd v=1";
        let expected = [
            ("a v=1\n", 1),
            ("b s=\"x\ny\",t=\"\\\"\n\" 1\n", 2),
            ("c,q=\" v=2\n", 5),
            ("# it's \"\n", 6),
            ("d v=1", 7),
        ];
        let expected: Vec<_> =
            expected.iter().map(|(line, at)| ((*line).to_owned(), *at)).collect();
        assert_eq!(lines(text), expected);
    }

    proptest! {
        /// Parsing line by line finds the same as parsing at once.
        #[test]
        fn lines_end_where_the_parser_ends_them(text in "([ab#][ ,=\\\\\"a1\n]{0,9}( v=1)?\n){0,6}") {
            let parse = |text: &[u8]| {
                let mut batch = Batch::new();
                let outcome = parse_into(&mut batch, text, Options::default());
                (outcome.lines, outcome.points)
            };
            let whole = LineChunk { text: text.clone().into(), first_line: 1, ..LineChunk::default() };
            let mut lines = 0;
            let mut points = 0;
            for line in whole.into_lines() {
                let found = parse(&line.text);
                lines += found.0;
                points += found.1;
            }
            prop_assert_eq!((lines, points), parse(text.as_bytes()));
        }
    }
}
