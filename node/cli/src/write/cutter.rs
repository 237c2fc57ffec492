//! Cuts a stream of lines into pieces at the ends of lines.
//!
//! Invariants: the pieces together are the stream. A piece ends after a newline that is not in a string. Exceptions
//! are the end of the stream, a quote that is never closed, and a line that is longer than allowed: its pieces come one
//! by one, and only the last one counts as a line. This limit also bounds the memory.

use std::sync::Arc;

use super::{
    chunk::{Chunk, Form, newlines},
    scan::Scan,
};

/// The longest line that is waited for, in bytes. If a longer one has a newline in a string, it is cut there, since
/// more likely a closing quote is missing.
pub(super) const MAX_LINE: usize = 8 << 20;
/// A piece of more than one line has so many bytes at most.
const MAX_CHUNK: usize = 4 << 20;
/// Bytes that are kept of a line beyond the limit.
const BEGINNING: usize = 60;

/// Collects bytes and gives whole lines.
#[derive(Debug)]
pub(crate) struct Cutter {
    buffer: Vec<u8>,
    scanned: usize,
    scan: Scan,
    /// Positions behind the newlines that end lines.
    ends: Vec<usize>,
    /// Those among them whose line the parser must not see together with others, and what it is; none for one that
    /// was given up, whose string would swallow the lines behind it.
    alone: Vec<(usize, Option<Form>)>,
    /// The beginning of the present line, if that is beyond the limit.
    long: Option<Vec<u8>>,
    line: usize,
    source: Option<Arc<str>>,
    form: Form,
}

impl Default for Cutter {
    fn default() -> Self {
        Self::new(Scan::default())
    }
}

impl Cutter {
    pub(crate) const fn new(scan: Scan) -> Self {
        Self {
            buffer: Vec::new(),
            scanned: 0,
            scan,
            ends: Vec::new(),
            alone: Vec::new(),
            long: None,
            line: 1,
            source: None,
            form: Form::Bytes,
        }
    }

    /// For one stream of several.
    pub(crate) fn of(source: Arc<str>) -> Self {
        Self { source: Some(source), ..Self::default() }
    }

    /// For the rest of a stream, which begins with this line.
    pub(crate) fn at(self, line: usize, form: Form) -> Self {
        Self { line, form, ..self }
    }

    /// Takes the next bytes of the stream.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
        self.scan();
    }

    /// Where the lines of a text end that has been in pieces before.
    pub(super) fn ends_of(mut self, text: &[u8]) -> Vec<usize> {
        self.push(text);
        self.ends
    }

    fn scan(&mut self) {
        self.pass_long();
        while let Some(byte) = self.buffer.get(self.scanned) {
            self.scanned += 1;
            if self.scan.ends(*byte) {
                self.ends.push(self.scanned);
            }
            let begin = self.ends.last().copied().unwrap_or(0);
            if self.scanned - begin > MAX_LINE || self.scan.is_stray() {
                self.give_up_line(begin);
            }
        }
    }

    /// Ends the line that began at `begin` at its first newline. If it has none, it is beyond the limit.
    fn give_up_line(&mut self, begin: usize) {
        let line = self.buffer.get(begin..self.scanned).unwrap_or_default();
        self.scan.restart();
        if let Some(newline) = line.iter().position(|byte| *byte == b'\n') {
            self.scanned = begin + newline + 1;
            self.ends.push(self.scanned);
            self.alone.push((self.scanned, None));
        } else {
            self.long = Some(line.get(..BEGINNING).unwrap_or(line).to_vec());
            self.scanned = begin;
            self.pass_long();
        }
    }

    /// Goes on to the end of a line beyond the limit, as far as it has come.
    fn pass_long(&mut self) {
        let Some(beginning) = self.long.take() else { return };
        let rest = self.buffer.get(self.scanned..).unwrap_or_default();
        let newline = rest.iter().position(|byte| *byte == b'\n');
        let length = newline.map_or(rest.len(), |newline| newline + 1);
        self.scanned += length;
        let form = if newline.is_some() {
            Form::Long(beginning)
        } else {
            self.long = Some(beginning);
            Form::Begun
        };
        if length > 0 {
            self.ends.push(self.scanned);
            self.alone.push((self.scanned, Some(form)));
        }
    }

    /// At the end of the stream, when all whole lines were taken: ends a line whose string is never
    /// closed at its first newline. True if there was one; then there are lines to take again.
    pub(crate) fn give_up(&mut self) -> bool {
        let open = self.ends.is_empty() && self.scan.is_quoted() && self.buffer.contains(&b'\n');
        if open {
            self.give_up_line(0);
            self.scan();
        }
        open
    }

    /// The number of the line that comes next.
    pub(crate) const fn line(&self) -> usize {
        self.line
    }

    /// Whether so many lines wait to be taken, or as much as a piece may have.
    pub(crate) fn is_full(&self, lines: usize) -> bool {
        self.ends.len() >= lines || self.ends.last().is_some_and(|end| *end > MAX_CHUNK)
    }

    /// The next lines, at most this many; none if there is no whole line.
    pub(crate) fn take(&mut self, lines: usize) -> Option<Chunk> {
        let mut count = self.ends.partition_point(|end| *end <= MAX_CHUNK).min(lines);
        if let Some((alone, _)) = self.alone.first() {
            count = count.min(self.ends.partition_point(|end| end < alone));
        }
        // The first line always goes, however long or broken it is.
        let end = *self.ends.get(count.max(1) - 1)?;
        self.ends.drain(..count.max(1));
        let alone = self.alone.first().is_some_and(|(position, _)| *position == end);
        let form = if alone { self.alone.remove(0).1 } else { None };
        for position in self.ends.iter_mut().chain(self.alone.iter_mut().map(|(at, _)| at)) {
            *position -= end;
        }
        self.scanned -= end;
        Some(self.cut(end, form))
    }

    /// What is left at the end of the stream: a line without its newline.
    pub(crate) fn rest(&mut self) -> Option<Chunk> {
        let end = self.buffer.len();
        self.ends.clear();
        self.alone.clear();
        self.scanned = 0;
        self.scan.restart();
        let form = self.long.take().map(Form::Long);
        (end > 0 || form.is_some()).then(|| self.cut(end, form))
    }

    fn cut(&mut self, end: usize, form: Option<Form>) -> Chunk {
        let rest = self.buffer.split_off(end);
        let text = std::mem::replace(&mut self.buffer, rest);
        let first_line = self.line;
        self.line += newlines(&text);
        let form = form.unwrap_or_else(|| self.form.clone());
        Chunk { text, first_line, source: self.source.clone(), form }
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

    fn chunk(text: &[u8], first_line: usize) -> Chunk {
        Chunk { text: text.to_vec(), first_line, ..Chunk::default() }
    }

    #[test]
    fn a_missing_quote_does_not_swallow_the_stream() {
        let mut cutter = Cutter::default();
        cutter.push(b"a s=\"x\nb v=1\n");
        assert!(!cutter.is_full(1));
        let filler = "c v=1\n".repeat(MAX_LINE / 6 + 1);
        cutter.push(filler.as_bytes());
        assert_eq!(cutter.take(1).unwrap(), chunk(b"a s=\"x\n", 1));
        assert_eq!(cutter.take(1).unwrap().text, b"b v=1\n");
        assert!(cutter.is_full(MAX_LINE / 6));
    }

    /// Whatever is taken at once, a line that was given up comes alone.
    #[test]
    fn a_missing_quote_costs_its_own_line_only() {
        let parse = |chunk: &Chunk| {
            let mut batch = Batch::new();
            let outcome = parse_into(&mut batch, &chunk.text, Options::default());
            (outcome.points, outcome.errors.len())
        };
        let mut cutter = Cutter::default();
        cutter.push(b"a v=1\nb s=\"x\nc v=1\nd s=\"y\"\n");
        let (mut points, mut errors) = (0, 0);
        loop {
            while let Some(chunk) = cutter.take(100) {
                let (good, bad) = parse(&chunk);
                points += good;
                errors += bad;
            }
            if !cutter.give_up() {
                break;
            }
        }
        assert_eq!((points, errors, cutter.rest()), (3, 1, None));

        let mut cutter = Cutter::default();
        cutter.push(b"a v=1\nb s=\"x\n");
        cutter.push("c v=1\n".repeat(MAX_LINE / 6 + 1).as_bytes());
        let taken: Vec<Chunk> = (0..3).filter_map(|_| cutter.take(100)).collect();
        let lengths: Vec<usize> = taken.iter().map(|chunk| chunk.text.len()).collect();
        assert_eq!(lengths, [6, 7, 600]);
        assert_eq!(taken.iter().map(|chunk| chunk.first_line).collect::<Vec<_>>(), [1, 2, 3]);
    }

    /// All pieces but the last of a line that has no end are nothing, however they come.
    #[test]
    fn a_line_beyond_the_limit_is_one_line() {
        let long = "x".repeat(2 * MAX_LINE + 5);
        for (end, piece) in [("\nb v=1\n", 1 << 20), ("\nb v=1\n", 3 * MAX_LINE), ("", 1 << 20)] {
            let text = format!("a v=1\n{long}{end}");
            let (mut cutter, mut taken) = (Cutter::default(), Vec::new());
            for piece in text.as_bytes().chunks(piece) {
                cutter.push(piece);
                while cutter.is_full(2) {
                    taken.extend(cutter.take(2));
                }
            }
            taken.extend(std::iter::from_fn(|| cutter.take(2)));
            taken.extend(cutter.rest());
            let whole: Vec<u8> = taken.iter().flat_map(|chunk| chunk.text.clone()).collect();
            assert!(whole == text.as_bytes());
            taken.retain(|chunk| chunk.form != Form::Begun);
            let lines: Vec<usize> = taken.iter().map(|chunk| chunk.first_line).collect();
            assert_eq!(lines, if end.is_empty() { vec![1, 2] } else { vec![1, 2, 3] });
            let beginning = "x".repeat(BEGINNING).into_bytes();
            assert_eq!(taken.get(1).map(|chunk| &chunk.form), Some(&Form::Long(beginning)));
        }
    }

    #[test]
    fn long_lines_make_pieces_of_fewer_lines() {
        let mut cutter = Cutter::default();
        let line = format!("a s=\"{}\"\n", "x".repeat(MAX_CHUNK / 4));
        cutter.push(line.repeat(9).as_bytes());
        let counts: Vec<usize> = std::iter::from_fn(|| cutter.take(100))
            .map(|chunk| chunk.text.len() / line.len())
            .collect();
        assert_eq!(counts, [3, 3, 3]);
    }

    proptest! {
        #[test]
        fn nothing_is_lost_however_it_comes(
            text in "([a#][ ,=\\\\\"a1\n]{0,8}\n?){0,8}",
            cuts in prop::collection::vec(1usize..9, 1..9),
            take in 1usize..4,
        ) {
            let expected: Vec<Chunk> = chunk(text.as_bytes(), 1).into_lines().collect();
            let (mut cutter, mut rest, mut out) = (Cutter::default(), text.as_bytes(), Vec::new());
            for cut in cuts.iter().cycle() {
                if rest.is_empty() {
                    break;
                }
                let (now, later) = rest.split_at((*cut).min(rest.len()));
                cutter.push(now);
                rest = later;
                if cutter.is_full(take) {
                    out.extend(cutter.take(take).into_iter().flat_map(Chunk::into_lines));
                }
            }
            while let Some(chunk) = cutter.take(take) {
                out.extend(chunk.into_lines());
            }
            out.extend(cutter.rest());
            prop_assert_eq!(out.iter().flat_map(|c| c.text.clone()).collect::<Vec<_>>(), text.into_bytes());
            prop_assert_eq!(out, expected);
        }
    }
}
