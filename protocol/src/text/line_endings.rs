//! Drops what Windows adds to lines: carriage returns before newlines, and byte-order marks.
//!
//! Invariant: the result depends on the text, not on the pieces in which it comes. A mark goes at the beginning of
//! any line, because people join files that each begin with one.

use super::encoding::MARK;
use crate::{find::find, line::line_end};

/// Bytes in which the first line ends, or else is taken for one that ends in a newline alone; and those behind the
/// first bare carriage return in which a newline shows that lines end in newlines.
const LOOK: usize = 64 << 10;

/// What a carriage return means that no newline follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Bare {
    /// Itself.
    #[default]
    Text,
    /// No line has ended yet.
    Unknown,
    /// The end of a line.
    End,
}

/// Reads UTF-8 text.
#[derive(Clone, Debug)]
pub(super) struct Ends {
    bare: Bare,
    /// Whether carriage returns before newlines go. None before the first line has ended.
    windows: Option<bool>,
    /// The end of what came, whose meaning depends on what follows.
    held: Vec<u8>,
    /// The next byte begins a line.
    begins: bool,
}

/// What to do with the next bytes.
enum Step {
    Keep(usize),
    /// Replace this many bytes with these.
    Replace(usize, &'static [u8]),
    Wait,
}

impl Default for Ends {
    fn default() -> Self {
        Self { bare: Bare::Text, windows: None, held: Vec::new(), begins: true }
    }
}

impl Ends {
    /// For a text whose lines may end in carriage returns only.
    pub(super) fn perhaps_bare() -> Self {
        Self { bare: Bare::Unknown, windows: Some(true), ..Self::default() }
    }

    pub(super) fn push(&mut self, text: &[u8], out: &mut Vec<u8>) {
        if self.held.is_empty() && self.windows.is_some() {
            return self.take(text, out);
        }
        let mut joined = std::mem::take(&mut self.held);
        joined.extend_from_slice(text);
        self.windows = self.windows.or_else(|| is_from_windows(&joined));
        match self.windows {
            Some(_) => self.take(&joined, out),
            None => self.held = joined,
        }
    }

    /// At the end of the text. A carriage return there ends the last line.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) {
        self.windows.get_or_insert(false);
        if self.bare == Bare::Unknown {
            self.bare = Bare::End;
        }
        self.push(&[], out);
        let held = std::mem::take(&mut self.held);
        if !held.starts_with(b"\r") {
            out.extend_from_slice(&held);
        }
    }

    fn take(&mut self, text: &[u8], out: &mut Vec<u8>) {
        // Everything before `done` is in `out` as it should be, and there is nothing special up to `at`.
        let mut done = 0;
        let mut at = 0;
        while let Some(next) = find(&text[at..], b'\r', MARK[0]) {
            at += next;
            let step = if text[at] == b'\r' {
                self.carriage_return(&text[..at], &text[at..])
            } else {
                let begins = if at == 0 { self.begins } else { text[at - 1] == b'\n' };
                mark(&text[at..], begins)
            };
            match step {
                Step::Keep(length) => at += length,
                Step::Replace(length, by) => {
                    out.extend_from_slice(&text[done..at]);
                    out.extend_from_slice(by);
                    at += length;
                    done = at;
                }
                Step::Wait => {
                    out.extend_from_slice(&text[done..at]);
                    self.held = text[at..].to_vec();
                    return self.pass(&text[..at]);
                }
            }
        }
        out.extend_from_slice(&text[done..]);
        self.pass(text);
    }

    /// Remembers of a text what decides about the text behind it.
    fn pass(&mut self, text: &[u8]) {
        self.begins = text.last().map_or(self.begins, |last| *last == b'\n');
        if self.bare == Bare::Unknown && text.contains(&b'\n') {
            self.bare = Bare::Text;
        }
    }

    /// `rest` begins with a carriage return, and `before` is what came with it.
    fn carriage_return(&mut self, before: &[u8], rest: &[u8]) -> Step {
        let count = rest.iter().take_while(|byte| **byte == b'\r').count();
        match rest.get(count) {
            None => return Step::Wait,
            Some(b'\n') if self.windows == Some(true) => return Step::Replace(count, b""),
            Some(b'\n') => return Step::Keep(count),
            Some(_) => {}
        }
        if self.bare == Bare::Unknown {
            let near = &rest[..rest.len().min(LOOK)];
            if before.contains(&b'\n') || near.contains(&b'\n') {
                self.bare = Bare::Text;
            } else if near.len() == LOOK {
                self.bare = Bare::End;
            } else {
                return Step::Wait;
            }
        }
        if self.bare == Bare::End { Step::Replace(1, b"\n") } else { Step::Keep(count) }
    }
}

/// Whether the first line ends with a carriage return. Returns `None` if more text is needed. A newline in a string
/// ends no line.
pub(super) fn is_from_windows(text: &[u8]) -> Option<bool> {
    let near = &text[..text.len().min(LOOK)];
    let end = line_end(near, 0);
    // What a backslash does at the very end shows only with the next byte.
    let is_end = end < near.len() && (end + 1 < near.len() || !near.ends_with(b"\\\n"));
    if is_end { Some(near[..end].ends_with(b"\r")) } else { (near.len() == LOOK).then_some(false) }
}

/// `rest` begins with the first byte of a mark.
fn mark(rest: &[u8], begins: bool) -> Step {
    match begins {
        true if rest.starts_with(MARK) => Step::Replace(MARK.len(), b""),
        true if MARK.starts_with(rest) => Step::Wait,
        _ => Step::Keep(1),
    }
}
