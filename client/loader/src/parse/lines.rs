//! Parses the lines of a chunk into a batch.
//!
//! Invariant: a chunk gives the same points, in the same order, whenever it is parsed and however
//! its lines are divided. So the line of a failed point can be found by parsing the chunk again.

use std::ops::Range;

use quorate_protocol::{
    batch::Batch,
    line::{LineError, Options, Reason, parse_into},
    text::wrong_byte,
};

use super::{
    advice::{LONE_RETURN, ZERO_BYTES, advice, is_utf16},
    chunk::{ChunkFormat, LineChunk},
    contexts::is_statement,
};

/// The result of parsing a chunk, apart from the points that were added to the batch.
#[derive(Debug, Default)]
pub(crate) struct ParseOutcome {
    pub(crate) points: usize,
    pub(crate) errors: Vec<BadLine>,
    /// Warnings about lines that were skipped without an error.
    pub(crate) notes: Vec<String>,
}

/// A line that could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BadLine {
    /// The line number in the whole input, from 1.
    pub(crate) line: usize,
    /// The column in bytes, from 1.
    pub(crate) column: usize,
    /// The byte range of the line in its chunk, without the newline.
    pub(crate) range: Range<usize>,
    pub(crate) reason: String,
}

impl LineChunk {
    /// Adds the points of the chunk to a batch.
    pub(crate) fn read(&self, batch: &mut Batch, options: Options) -> ParseOutcome {
        let mut found = ParseOutcome::default();
        match &self.format {
            ChunkFormat::Bytes => {
                self.lines_of(0..self.text.len(), self.first_line, batch, options, &mut found)
            }
            ChunkFormat::Text if !self.has_return() && std::str::from_utf8(&self.text).is_ok() => {
                self.lines_of(0..self.text.len(), self.first_line, batch, options, &mut found);
            }
            ChunkFormat::Text => {
                for (range, line) in self.lines() {
                    let text = self.text.get(range.clone()).unwrap_or_default();
                    if let Some(at) = wrong_byte(text) {
                        found.errors.push(self.not_utf8(range, line, at));
                    } else if hides_lines(text) {
                        found.errors.push(self.rejected(range, line, LONE_RETURN));
                    } else {
                        self.lines_of(range, line, batch, options, &mut found);
                    }
                }
            }
            ChunkFormat::Rejected(reason) => {
                found.errors.push(self.rejected(0..self.text.len(), self.first_line, reason));
            }
            ChunkFormat::Rows(rows) => rows.read(self, batch, options, &mut found),
            ChunkFormat::OverlongEnd(beginning) => found.errors.extend(self.too_long(beginning)),
            ChunkFormat::OverlongPiece => {}
        }
        found
    }

    /// Parses a range of the chunk as line protocol.
    fn lines_of(
        &self,
        range: Range<usize>,
        first_line: usize,
        batch: &mut Batch,
        options: Options,
        found: &mut ParseOutcome,
    ) {
        let text = self.text.get(range.clone()).unwrap_or_default();
        let outcome = parse_into(batch, text, options);
        found.points += outcome.points;
        for LineError { line, column, range: at, reason } in outcome.errors {
            let raw = text.get(at.clone()).unwrap_or_default();
            let line = first_line + line - 1;
            if is_statement(raw) {
                let statement = String::from_utf8_lossy(raw);
                found
                    .notes
                    .push(format!("line {line} is not a point, and was not run: {statement}"));
                continue;
            }
            let reason = match advice(reason, raw) {
                Some(advice) => format!("{reason}; {advice}"),
                None => reason.to_string(),
            };
            let range = range.start + at.start..range.start + at.end;
            found.errors.push(BadLine { line, column, range, reason });
        }
    }

    fn has_return(&self) -> bool {
        memchr::memchr(b'\r', &self.text).is_some()
    }

    fn rejected(&self, range: Range<usize>, line: usize, reason: &str) -> BadLine {
        BadLine { line, column: 1, range: self.without_newline(range), reason: reason.to_owned() }
    }

    pub(crate) fn not_utf8(&self, range: Range<usize>, line: usize, at: usize) -> BadLine {
        let advice = if self.text.get(range.clone()).is_some_and(is_utf16) {
            ZERO_BYTES
        } else {
            "--encoding latin1 reads Latin-1, and --encoding bytes takes an export as it is"
        };
        let reason = format!("{}; {advice}", Reason::NotUtf8);
        BadLine { line, column: at + 1, range: self.without_newline(range), reason }
    }

    /// The error for an overlong line. Its text stays out of the rejects file, where its last piece
    /// could be misread.
    fn too_long(&self, beginning: &[u8]) -> Option<BadLine> {
        if beginning.trim_ascii_start().starts_with(b"#")
            && !self.text.trim_ascii_end().contains(&b'\r')
        {
            return None;
        }
        let beginning = String::from_utf8_lossy(beginning);
        let reason = format!("longer than 8 MiB; it begins with {beginning:?}");
        Some(BadLine { line: self.first_line, column: 1, range: 0..0, reason })
    }

    pub(crate) fn without_newline(&self, range: Range<usize>) -> Range<usize> {
        let newline = self.text.get(range.clone()).is_some_and(|line| line.ends_with(b"\n"));
        range.start..range.end - usize::from(newline)
    }
}

/// Whether a line is a comment that goes on after a lone CR. If all lines of a file end that way,
/// the comment would swallow them.
fn hides_lines(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    line.starts_with(b"#") && line.contains(&b'\r')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &[u8], format: ChunkFormat) -> (usize, Vec<(usize, usize, String)>, Vec<String>) {
        let chunk =
            LineChunk { text: text.to_vec(), first_line: 5, format, ..LineChunk::default() };
        let found = chunk.read(&mut Batch::new(), Options::default());
        let errors = found.errors.into_iter().map(|bad| (bad.line, bad.column, bad.reason));
        (found.points, errors.collect(), found.notes)
    }

    #[test]
    fn a_line_that_is_not_utf8_is_refused_alone() {
        let text =
            b"a,t=x v=1 1\n# f\xfcr alle\nenc,ort=M\xfcnchen v=1 5\nb s=\"two\nlines\" 1\nc v=\n";
        let (points, errors, _) = read(text, ChunkFormat::Text);
        assert_eq!((points, errors.len()), (2, 2));
        assert_eq!((errors[0].0, errors[0].1), (7, 10));
        assert!(errors[0].2.contains("--encoding latin1"), "{errors:?}");
        assert_eq!((errors[1].0, errors[1].1), (10, 5));
        // Lines in InfluxDB's hints need not be UTF-8.
        assert_eq!(read(text, ChunkFormat::Bytes).0, 3);
    }

    #[test]
    fn statements_of_an_export_are_notes() {
        let text =
            b"# DDL\nCREATE DATABASE plant WITH NAME autogen\n# DML\nCREATE v=1 1\nnothing here\n";
        let (points, errors, notes) = read(text, ChunkFormat::Text);
        assert_eq!((points, errors.len()), (1, 1));
        assert_eq!(
            notes,
            ["line 6 is not a point, and was not run: CREATE DATABASE plant WITH NAME autogen"]
        );
    }

    #[test]
    fn a_line_beyond_the_limit_is_told_once_unless_it_is_a_comment() {
        let (points, errors, _) = read(b"rest\n", ChunkFormat::OverlongEnd(b"cpu,host=a".to_vec()));
        assert_eq!((points, errors.len(), errors[0].0), (0, 1, 5));
        assert!(errors[0].2.contains("longer than 8 MiB"), "{errors:?}");
        assert!(read(b"rest\n", ChunkFormat::OverlongEnd(b" # note".to_vec())).1.is_empty());
        assert!(read(b"rest\n", ChunkFormat::OverlongPiece).1.is_empty());
    }
}
