//! A streaming filter for input text that removes what Windows programs add: carriage returns
//! before newlines, and byte-order marks.
//!
//! Invariant: the result depends only on the text, and not on how it is split into pieces. A
//! byte-order mark is removed at the start of any line, because people concatenate files that each
//! begin with one.

use super::encoding::BYTE_ORDER_MARK;
use crate::{find::find, line::line_end};

/// How many bytes are examined to detect the style of line endings. A first line that is longer
/// counts as ending in a plain newline. A lone carriage return counts as a line ending only if no
/// newline follows within this distance.
const LOOKAHEAD_BYTES: usize = 64 << 10;

/// The meaning of a carriage return that is not followed by a newline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BareReturnMeaning {
    /// It is an ordinary character.
    #[default]
    Text,
    /// Its meaning is still unknown, because no line has ended yet.
    Unknown,
    /// It ends a line.
    End,
}

/// A streaming filter that normalises the line endings of UTF-8 text.
#[derive(Clone, Debug)]
pub(super) struct LineEndings {
    bare: BareReturnMeaning,
    /// Whether carriage returns before newlines are removed. It is `None` until the first line has
    /// ended.
    windows: Option<bool>,
    /// Buffered bytes from the end of the input so far, whose meaning depends on what follows.
    held: Vec<u8>,
    /// Whether the next byte begins a line.
    begins: bool,
}

/// What to do with the next bytes.
enum LineEndingAction {
    Keep(usize),
    /// Replace the given number of input bytes with the given text.
    Replace(usize, &'static [u8]),
    Wait,
}

impl Default for LineEndings {
    fn default() -> Self {
        Self { bare: BareReturnMeaning::Text, windows: None, held: Vec::new(), begins: true }
    }
}

impl LineEndings {
    /// Creates a filter for a text whose lines may end in carriage returns only.
    pub(super) fn perhaps_bare() -> Self {
        Self { bare: BareReturnMeaning::Unknown, windows: Some(true), ..Self::default() }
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

    /// Flushes the buffered bytes at the end of the text. A final carriage return counts as the end
    /// of the last line.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) {
        self.windows.get_or_insert(false);
        if self.bare == BareReturnMeaning::Unknown {
            self.bare = BareReturnMeaning::End;
        }
        self.push(&[], out);
        let held = std::mem::take(&mut self.held);
        if !held.starts_with(b"\r") {
            out.extend_from_slice(&held);
        }
    }

    fn take(&mut self, text: &[u8], out: &mut Vec<u8>) {
        // The text before `done` has been written to `out`. The text from `done` to `at` only needs
        // to be copied.
        let mut done = 0;
        let mut at = 0;
        while let Some(next) = find(&text[at..], b'\r', BYTE_ORDER_MARK[0]) {
            at += next;
            let step = if text[at] == b'\r' {
                self.carriage_return(&text[..at], &text[at..])
            } else {
                let begins = if at == 0 { self.begins } else { text[at - 1] == b'\n' };
                mark(&text[at..], begins)
            };

            match step {
                LineEndingAction::Keep(length) => at += length,
                LineEndingAction::Replace(length, by) => {
                    out.extend_from_slice(&text[done..at]);
                    out.extend_from_slice(by);
                    at += length;
                    done = at;
                }
                LineEndingAction::Wait => {
                    out.extend_from_slice(&text[done..at]);
                    self.held = text[at..].to_vec();
                    return self.pass(&text[..at]);
                }
            }
        }

        out.extend_from_slice(&text[done..]);
        self.pass(text);
    }

    /// Updates the state that the next piece depends on, after `text` has been processed.
    fn pass(&mut self, text: &[u8]) {
        self.begins = text.last().map_or(self.begins, |last| *last == b'\n');
        if self.bare == BareReturnMeaning::Unknown && text.contains(&b'\n') {
            self.bare = BareReturnMeaning::Text;
        }
    }

    /// Decides what to do with the carriage return at the start of `rest`. `before` is the
    /// preceding text of the same piece.
    fn carriage_return(&mut self, before: &[u8], rest: &[u8]) -> LineEndingAction {
        let count = rest.iter().take_while(|byte| **byte == b'\r').count();
        match rest.get(count) {
            None => return LineEndingAction::Wait,
            Some(b'\n') if self.windows == Some(true) => {
                return LineEndingAction::Replace(count, b"");
            }
            Some(b'\n') => return LineEndingAction::Keep(count),
            Some(_) => {}
        }
        if self.bare == BareReturnMeaning::Unknown {
            let near = &rest[..rest.len().min(LOOKAHEAD_BYTES)];
            if before.contains(&b'\n') || near.contains(&b'\n') {
                self.bare = BareReturnMeaning::Text;
            } else if near.len() == LOOKAHEAD_BYTES {
                self.bare = BareReturnMeaning::End;
            } else {
                return LineEndingAction::Wait;
            }
        }
        if self.bare == BareReturnMeaning::End {
            LineEndingAction::Replace(1, b"\n")
        } else {
            LineEndingAction::Keep(count)
        }
    }
}

/// Whether the first line ends with a carriage return. Returns `None` if more text is needed. A
/// newline within a quoted field value does not end the line.
pub(super) fn is_from_windows(text: &[u8]) -> Option<bool> {
    let near = &text[..text.len().min(LOOKAHEAD_BYTES)];
    let end = line_end(near, 0);
    // A final backslash and newline are ambiguous: whether the newline is escaped depends on
    // whether more bytes follow.
    let is_end = end < near.len() && (end + 1 < near.len() || !near.ends_with(b"\\\n"));
    if is_end {
        Some(near[..end].ends_with(b"\r"))
    } else {
        (near.len() == LOOKAHEAD_BYTES).then_some(false)
    }
}

/// Decides what to do with a possible byte-order mark at the start of `rest`. `begins` says whether
/// a line begins there.
fn mark(rest: &[u8], begins: bool) -> LineEndingAction {
    if begins && rest.starts_with(BYTE_ORDER_MARK) {
        LineEndingAction::Replace(BYTE_ORDER_MARK.len(), b"")
    } else if begins && BYTE_ORDER_MARK.starts_with(rest) {
        LineEndingAction::Wait
    } else {
        LineEndingAction::Keep(1)
    }
}
