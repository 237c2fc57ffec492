//! Cuts a stream of bytes into chunks of whole lines.
//!
//! Invariants: the chunks together are the stream. A chunk ends after a newline that is not in a
//! string. The exceptions are the end of the stream, a quote that is never closed, and a line that
//! exceeds the length limit. Such a line comes in pieces, of which only the last counts as a line,
//! so the limit also bounds memory.
//!
//! Unless the format is [`ChunkFormat::Bytes`], a line may begin with a byte-order mark and end in
//! CR LF, and a row of CSV may end in a lone CR. Chunks have no such marks, and only LF as an end.

use std::{ops::Range, sync::Arc};

use memchr::memchr3;
use quorate_protocol::text::{BYTE_ORDER_MARK, has_plain_lines, move_line};

use super::{
    chunk::{ChunkFormat, LineChunk, newlines},
    scan::LineEndScanner,
};

/// The maximum length of a line, in bytes. If a longer line has a newline in a string, it is cut
/// there, because a closing quote is probably missing.
pub(crate) const MAX_LINE: usize = 8 << 20;
/// The maximum size in bytes of a chunk with more than one line.
const MAX_CHUNK: usize = 4 << 20;
/// Number of bytes of an overlong line that are kept for the error message.
const OVERLONG_PREFIX_BYTES: usize = 60;

/// Buffers the bytes of a stream, and returns them as chunks of whole lines.
#[derive(Debug)]
pub(crate) struct ChunkCutter {
    buffer: Vec<u8>,
    /// The number of bytes of `buffer` that the scanner has seen.
    scanned_bytes: usize,
    scanner: LineEndScanner,
    /// The offset after each newline that ends a line.
    line_ends: Vec<usize>,
    /// The ends of lines that need a chunk of their own, with the form of that chunk. The form is
    /// none for a line with an unclosed string, which would swallow the following lines if the
    /// parser saw them together.
    standalone_lines: Vec<(usize, Option<ChunkFormat>)>,
    /// The first bytes of the current line, if that line exceeds the length limit.
    overlong_line_start: Option<Vec<u8>>,
    /// The number of the first line in `buffer`.
    line: usize,
    source: Option<Arc<str>>,
    format: ChunkFormat,
}

impl Default for ChunkCutter {
    fn default() -> Self {
        Self::new(LineEndScanner::default())
    }
}

impl ChunkCutter {
    pub(crate) const fn new(scanner: LineEndScanner) -> Self {
        Self {
            buffer: Vec::new(),
            scanned_bytes: 0,
            scanner,
            line_ends: Vec::new(),
            standalone_lines: Vec::new(),
            overlong_line_start: None,
            line: 1,
            source: None,
            format: ChunkFormat::Bytes,
        }
    }

    /// A cutter whose chunks carry the name of their stream.
    pub(crate) fn of(source: Arc<str>) -> Self {
        Self { source: Some(source), ..Self::default() }
    }

    /// Sets the number of the next line, and the form of the chunks.
    pub(crate) fn at(self, line: usize, format: ChunkFormat) -> Self {
        Self { line, format, ..self }
    }

    /// Takes the next bytes of the stream.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
        self.scan();
    }

    /// The line ends in the text of a chunk that was cut before.
    pub(crate) fn ends_of(mut self, text: &[u8]) -> Vec<usize> {
        self.push(text);
        self.line_ends
    }

    fn scan(&mut self) {
        self.skip_overlong();
        if self.scanned_bytes == self.line_ends.last().copied().unwrap_or(0) {
            self.skip_plain_lines();
        }

        while let Some(byte) = self.byte_at(self.scanned_bytes) {
            self.scanned_bytes += 1;
            if self.scanner.ends(byte) {
                self.line_ends.push(self.scanned_bytes);
                self.skip_plain_lines();
            }

            let begin = self.line_ends.last().copied().unwrap_or(0);
            // A quote after a byte-order mark still begins a cell.
            if byte == BYTE_ORDER_MARK[2]
                && self.buffer.get(begin..self.scanned_bytes) == Some(BYTE_ORDER_MARK)
            {
                self.scanner.restart();
            }
            if self.scanned_bytes - begin > MAX_LINE || self.scanner.is_stray() {
                self.end_unclosed_line(begin);
            }
        }
    }

    /// Ends the next lines without the scanner, as long as they have no byte that could hide or
    /// replace a newline. The scanner must be at the beginning of a line.
    fn skip_plain_lines(&mut self) {
        let special = match self.scanner {
            LineEndScanner::Lines(_) => b'\\',
            LineEndScanner::Rows(_) => b'\r',
        };
        loop {
            let rest = self.buffer.get(self.scanned_bytes..).unwrap_or_default();
            let Some(at) = memchr3(b'\n', b'"', special, rest) else { return };
            let length = match rest.get(at..) {
                Some([b'\n', ..]) => at + 1,
                Some([b'\r', b'\n', ..]) => at + 2,
                _ => return,
            };
            if length > MAX_LINE {
                return;
            }
            self.scanned_bytes += length;
            self.line_ends.push(self.scanned_bytes);
        }
    }

    const fn is_csv(&self) -> bool {
        matches!(self.format, ChunkFormat::Rows(_))
    }

    /// A byte of the buffer for the scanner, to which a lone CR in CSV is a newline. Returns `None`
    /// if more of the stream is needed.
    #[inline]
    fn byte_at(&self, at: usize) -> Option<u8> {
        let byte = *self.buffer.get(at)?;
        if byte == b'\r' && self.is_csv() && !matches!(self.buffer.get(at + 1)?, b'\r' | b'\n') {
            return Some(b'\n');
        }
        Some(byte)
    }

    /// The offset of the first newline in a range of the buffer.
    fn find_newline(&self, mut range: Range<usize>) -> Option<usize> {
        range.find(|at| self.byte_at(*at) == Some(b'\n'))
    }

    /// Ends the line that began at `begin` at its first newline. A line without a newline is
    /// overlong.
    fn end_unclosed_line(&mut self, begin: usize) {
        let line = self.buffer.get(begin..self.scanned_bytes).unwrap_or_default();
        self.scanner.restart();
        if let Some(newline) = self.find_newline(begin..self.scanned_bytes) {
            self.scanned_bytes = newline + 1;
            self.line_ends.push(self.scanned_bytes);
            self.standalone_lines.push((self.scanned_bytes, None));
        } else {
            self.overlong_line_start =
                Some(line.get(..OVERLONG_PREFIX_BYTES).unwrap_or(line).to_vec());
            self.scanned_bytes = begin;
            self.skip_overlong();
        }
    }

    /// Skips to the end of an overlong line, or to the end of the buffer if the line continues.
    fn skip_overlong(&mut self) {
        let Some(beginning) = self.overlong_line_start.take() else { return };
        let newline = self.find_newline(self.scanned_bytes..self.buffer.len());
        let length = newline.map_or(self.buffer.len(), |newline| newline + 1) - self.scanned_bytes;
        self.scanned_bytes += length;
        let format = if newline.is_some() {
            ChunkFormat::OverlongEnd(beginning)
        } else {
            self.overlong_line_start = Some(beginning);
            ChunkFormat::OverlongPiece
        };
        if length > 0 {
            self.line_ends.push(self.scanned_bytes);
            self.standalone_lines.push((self.scanned_bytes, Some(format)));
        }
    }

    /// Ends a line whose string is never closed at its first newline. Call this at the end of the
    /// stream, after all whole lines were taken. Returns true if there was such a line; then there
    /// are lines to take again.
    pub(crate) fn end_unclosed(&mut self) -> bool {
        let open = self.line_ends.is_empty()
            && self.scanner.is_quoted()
            && self.find_newline(0..self.buffer.len()).is_some();
        if open {
            self.end_unclosed_line(0);
            self.scan();
        }
        open
    }

    /// The number of the line that comes next.
    pub(crate) const fn line(&self) -> usize {
        self.line
    }

    /// Whether `lines` whole lines are ready, or enough bytes for a full chunk.
    pub(crate) fn is_full(&self, lines: usize) -> bool {
        self.line_ends.len() >= lines || self.line_ends.last().is_some_and(|end| *end > MAX_CHUNK)
    }

    /// Takes a chunk of at most `lines` lines; none if there is no whole line.
    pub(crate) fn take(&mut self, lines: usize) -> Option<LineChunk> {
        let mut count = self.line_ends.partition_point(|end| *end <= MAX_CHUNK).min(lines);
        if let Some((alone, _)) = self.standalone_lines.first() {
            count = count.min(self.line_ends.partition_point(|end| end < alone));
        }
        // The first line is always taken, however long or broken it is.
        let end = *self.line_ends.get(count.max(1) - 1)?;
        let ends: Vec<usize> = self.line_ends.drain(..count.max(1)).collect();
        let alone = self.standalone_lines.first().is_some_and(|(position, _)| *position == end);
        let format = if alone { self.standalone_lines.remove(0).1 } else { None };

        // The chunk leaves the buffer, so all offsets move back by its length.
        for position in
            self.line_ends.iter_mut().chain(self.standalone_lines.iter_mut().map(|(at, _)| at))
        {
            *position -= end;
        }
        self.scanned_bytes -= end;
        Some(self.cut(&ends, format))
    }

    /// Takes the last line of the stream if it has no newline.
    pub(crate) fn take_unterminated_line(&mut self) -> Option<LineChunk> {
        if self.is_csv() && self.buffer.pop_if(|byte| *byte == b'\r').is_some() {
            returns_to_newlines(&mut self.buffer);
        }

        self.line_ends.clear();
        self.standalone_lines.clear();
        self.scanned_bytes = 0;
        self.scanner.restart();
        let format = self.overlong_line_start.take().map(ChunkFormat::OverlongEnd);
        let is_overlong = format.is_some();
        let chunk = self.cut(&[self.buffer.len()], format);
        (is_overlong || !chunk.text.is_empty()).then_some(chunk)
    }

    /// Takes the next chunk after the stream has ended.
    pub(crate) fn take_at_end(&mut self) -> Option<LineChunk> {
        self.end_unclosed();
        self.take(usize::MAX).or_else(|| self.take_unterminated_line())
    }

    /// The bytes that no chunk has taken.
    pub(crate) fn into_unread(self) -> Vec<u8> {
        self.buffer
    }

    /// Removes the lines with these ends from the buffer.
    fn cut(&mut self, ends: &[usize], format: Option<ChunkFormat>) -> LineChunk {
        // The buffer is reused. A new buffer would grow by doubling for each chunk, and the
        // allocator would retain the freed memory.
        let end = ends.last().copied().unwrap_or(0);
        let mut text = self.buffer.drain(..end).as_slice().to_vec();
        if format.is_none() && self.format != ChunkFormat::Bytes && !has_plain_lines(&text) {
            self.normalise(&mut text, ends);
        }

        let first_line = self.line;
        self.line += newlines(&text);
        let format = format.unwrap_or_else(|| self.format.clone());
        LineChunk { text, first_line, source: self.source.clone(), format }
    }

    /// Removes the byte-order marks of the lines with these ends, and makes them end in LF.
    fn normalise(&self, text: &mut Vec<u8>, ends: &[usize]) {
        let mut begin = 0;
        let mut length = 0;
        for &end in ends {
            let line = text.get_mut(begin..end).unwrap_or_default();
            if self.is_csv() && line.ends_with(b"\r") {
                returns_to_newlines(line);
            }
            length = move_line(text, begin..end, length);
            begin = end;
        }
        text.truncate(length);
    }
}

/// Converts the lone CRs of a row that ends in one, because its cells break lines in the same way.
fn returns_to_newlines(row: &mut [u8]) {
    for at in 0..row.len() {
        if row[at] == b'\r' && row.get(at + 1) != Some(&b'\n') {
            row[at] = b'\n';
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use quorate_protocol::{
        batch::Batch,
        line::{Options, parse_into},
    };

    use super::*;

    fn chunk(text: &[u8], first_line: usize) -> LineChunk {
        LineChunk { text: text.to_vec(), first_line, ..LineChunk::default() }
    }

    #[test]
    fn a_missing_quote_does_not_swallow_the_stream() {
        let mut cutter = ChunkCutter::default();
        cutter.push(b"a s=\"x\nb v=1\n");
        assert!(!cutter.is_full(1));
        let filler = "c v=1\n".repeat(MAX_LINE / 6 + 1);
        cutter.push(filler.as_bytes());
        assert_eq!(cutter.take(1).unwrap(), chunk(b"a s=\"x\n", 1));
        assert_eq!(cutter.take(1).unwrap().text, b"b v=1\n");
        assert!(cutter.is_full(MAX_LINE / 6));
    }

    /// A line with an unclosed string gets its own chunk, however many lines are taken at once.
    #[test]
    fn a_missing_quote_costs_its_own_line_only() {
        let parse = |chunk: &LineChunk| {
            let mut batch = Batch::new();
            let outcome = parse_into(&mut batch, &chunk.text, Options::default());
            (outcome.points, outcome.errors.len())
        };
        let mut cutter = ChunkCutter::default();
        cutter.push(b"a v=1\nb s=\"x\nc v=1\nd s=\"y\"\n");
        let mut points = 0;
        let mut errors = 0;
        loop {
            while let Some(chunk) = cutter.take(100) {
                let (good, bad) = parse(&chunk);
                points += good;
                errors += bad;
            }
            if !cutter.end_unclosed() {
                break;
            }
        }
        assert_eq!((points, errors, cutter.take_unterminated_line()), (3, 1, None));

        let mut cutter = ChunkCutter::default();
        cutter.push(b"a v=1\nb s=\"x\n");
        cutter.push("c v=1\n".repeat(MAX_LINE / 6 + 1).as_bytes());
        let taken: Vec<LineChunk> = (0..3).filter_map(|_| cutter.take(100)).collect();
        let lengths: Vec<usize> = taken.iter().map(|chunk| chunk.text.len()).collect();
        assert_eq!(lengths, [6, 7, 600]);
        assert_eq!(taken.iter().map(|chunk| chunk.first_line).collect::<Vec<_>>(), [1, 2, 3]);
    }

    /// Only the last piece of an overlong line counts as a line, however the bytes arrive.
    #[test]
    #[ignore = "slow"]
    fn a_line_beyond_the_limit_is_one_line() {
        let overlong = "x".repeat(2 * MAX_LINE + 5);
        for (end, piece) in [("\nb v=1\n", 1 << 20), ("\nb v=1\n", 3 * MAX_LINE), ("", 1 << 20)] {
            let text = format!("a v=1\n{overlong}{end}");
            let mut cutter = ChunkCutter::default();
            let mut taken = Vec::new();
            for piece in text.as_bytes().chunks(piece) {
                cutter.push(piece);
                while cutter.is_full(2) {
                    taken.extend(cutter.take(2));
                }
            }
            taken.extend(std::iter::from_fn(|| cutter.take(2)));
            taken.extend(cutter.take_unterminated_line());
            let whole: Vec<u8> = taken.iter().flat_map(|chunk| chunk.text.clone()).collect();
            assert!(whole == text.as_bytes());
            taken.retain(|chunk| chunk.format != ChunkFormat::OverlongPiece);
            let lines: Vec<usize> = taken.iter().map(|chunk| chunk.first_line).collect();
            assert_eq!(lines, if end.is_empty() { vec![1, 2] } else { vec![1, 2, 3] });
            let beginning = "x".repeat(OVERLONG_PREFIX_BYTES).into_bytes();
            assert_eq!(
                taken.get(1).map(|chunk| &chunk.format),
                Some(&ChunkFormat::OverlongEnd(beginning))
            );
        }
    }

    #[test]
    fn a_quoted_line_break_stays_one_in_rows_that_end_in_cr() {
        let options = crate::input::ReadOptions::by(&["--format", "csv"]);
        let mut cutter = options.content().unwrap().cutter(1);
        cutter.push(b"1,\"a\r\nb\rc\"\r2");
        assert_eq!(newlines(&cutter.take(1).unwrap().text), 3);
    }

    #[test]
    fn long_lines_make_pieces_of_fewer_lines() {
        let mut cutter = ChunkCutter::default();
        let line = format!("a s=\"{}\"\n", "x".repeat(MAX_CHUNK / 4));
        cutter.push(line.repeat(9).as_bytes());
        let counts: Vec<usize> = std::iter::from_fn(|| cutter.take(100))
            .map(|chunk| chunk.text.len() / line.len())
            .collect();
        assert_eq!(counts, [3, 3, 3]);
    }

    proptest! {
        #[test]
        fn line_ends_do_not_depend_on_the_reads(
            text in "[a,\"\r\n\u{feff}]{0,24}",
            piece in 1usize..5,
        ) {
            let rows = |piece: usize| {
                let options = crate::input::ReadOptions::by(&["--format", "csv"]);
                let mut cutter = options.content().unwrap().cutter(1);
                let mut out = Vec::new();
                for piece in text.as_bytes().chunks(piece) {
                    cutter.push(piece);
                    out.extend(cutter.take(2));
                }
                out.extend(std::iter::from_fn(|| cutter.take_at_end()));
                out.into_iter().flat_map(|chunk| chunk.text).collect::<Vec<u8>>()
            };
            prop_assert_eq!(rows(piece), rows(100));
        }

        #[test]
        fn nothing_is_lost_however_it_comes(
            text in "([a#][ ,=\\\\\"a1\n]{0,8}\n?){0,8}",
            cuts in prop::collection::vec(1usize..9, 1..9),
            take in 1usize..4,
        ) {
            let expected: Vec<LineChunk> = chunk(text.as_bytes(), 1).into_lines().collect();
            let mut cutter = ChunkCutter::default();
            let mut rest = text.as_bytes();
            let mut out = Vec::new();
            for cut in cuts.iter().cycle() {
                if rest.is_empty() {
                    break;
                }
                let (now, later) = rest.split_at((*cut).min(rest.len()));
                cutter.push(now);
                rest = later;
                if cutter.is_full(take) {
                    out.extend(cutter.take(take).into_iter().flat_map(LineChunk::into_lines));
                }
            }
            while let Some(chunk) = cutter.take(take) {
                out.extend(chunk.into_lines());
            }
            out.extend(cutter.take_unterminated_line());
            prop_assert_eq!(out.iter().flat_map(|c| c.text.clone()).collect::<Vec<_>>(), text.into_bytes());
            prop_assert_eq!(out, expected);
        }
    }
}
