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
    bare_return: BareReturnMeaning,
    /// Whether carriage returns before newlines are removed. It is `None` until the first line has
    /// ended.
    strips_returns: Option<bool>,
    /// Buffered bytes from the end of the input so far, whose meaning depends on what follows.
    pending_bytes: Vec<u8>,
    /// Whether the next byte begins a line.
    at_line_start: bool,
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
        Self {
            bare_return: BareReturnMeaning::Text,
            strips_returns: None,
            pending_bytes: Vec::new(),
            at_line_start: true,
        }
    }
}

impl LineEndings {
    /// Creates a filter for a text whose lines may end in carriage returns only.
    pub(super) fn perhaps_bare() -> Self {
        Self {
            bare_return: BareReturnMeaning::Unknown,
            strips_returns: Some(true),
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, text: &[u8], out: &mut Vec<u8>) {
        if self.pending_bytes.is_empty() && self.strips_returns.is_some() {
            return self.take(text, out);
        }
        let mut joined = std::mem::take(&mut self.pending_bytes);
        joined.extend_from_slice(text);
        self.strips_returns = self.strips_returns.or_else(|| is_from_windows(&joined));
        match self.strips_returns {
            Some(_) => self.take(&joined, out),
            None => self.pending_bytes = joined,
        }
    }

    /// Flushes the buffered bytes at the end of the text. A final carriage return counts as the end
    /// of the last line.
    pub(super) fn finish(&mut self, out: &mut Vec<u8>) {
        self.strips_returns.get_or_insert(false);
        if self.bare_return == BareReturnMeaning::Unknown {
            self.bare_return = BareReturnMeaning::End;
        }
        self.push(&[], out);
        let pending_bytes = std::mem::take(&mut self.pending_bytes);
        if !pending_bytes.starts_with(b"\r") {
            out.extend_from_slice(&pending_bytes);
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
                let at_line_start =
                    if at == 0 { self.at_line_start } else { text[at - 1] == b'\n' };
                byte_order_mark_action(&text[at..], at_line_start)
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
                    self.pending_bytes = text[at..].to_vec();
                    return self.pass(&text[..at]);
                }
            }
        }

        out.extend_from_slice(&text[done..]);
        self.pass(text);
    }

    /// Updates the state that the next piece depends on, after `text` has been processed.
    fn pass(&mut self, text: &[u8]) {
        self.at_line_start = text.last().map_or(self.at_line_start, |last| *last == b'\n');
        if self.bare_return == BareReturnMeaning::Unknown && text.contains(&b'\n') {
            self.bare_return = BareReturnMeaning::Text;
        }
    }

    /// Decides what to do with the carriage return at the start of `rest`. `before` is the
    /// preceding text of the same piece.
    fn carriage_return(&mut self, before: &[u8], rest: &[u8]) -> LineEndingAction {
        let count = rest.iter().take_while(|byte| **byte == b'\r').count();
        match rest.get(count) {
            None => return LineEndingAction::Wait,
            Some(b'\n') if self.strips_returns == Some(true) => {
                return LineEndingAction::Replace(count, b"");
            }
            Some(b'\n') => return LineEndingAction::Keep(count),
            Some(_) => {}
        }
        if self.bare_return == BareReturnMeaning::Unknown {
            let near = &rest[..rest.len().min(LOOKAHEAD_BYTES)];
            if before.contains(&b'\n') || near.contains(&b'\n') {
                self.bare_return = BareReturnMeaning::Text;
            } else if near.len() == LOOKAHEAD_BYTES {
                self.bare_return = BareReturnMeaning::End;
            } else {
                return LineEndingAction::Wait;
            }
        }
        if self.bare_return == BareReturnMeaning::End {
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

/// Decides what to do with a possible byte-order mark at the start of `rest`. `at_line_start` says
/// whether a line begins there.
fn byte_order_mark_action(rest: &[u8], at_line_start: bool) -> LineEndingAction {
    if at_line_start && rest.starts_with(BYTE_ORDER_MARK) {
        LineEndingAction::Replace(BYTE_ORDER_MARK.len(), b"")
    } else if at_line_start && BYTE_ORDER_MARK.starts_with(rest) {
        LineEndingAction::Wait
    } else {
        LineEndingAction::Keep(1)
    }
}
