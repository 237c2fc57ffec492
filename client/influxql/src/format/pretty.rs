//! Indents a stream of JSON without buffering it.
//!
//! Invariant: the input is JSON without white space inside its objects, and may be split at any
//! byte.

use std::iter::repeat_n;

const INDENT_SPACES: usize = 4;

/// The indentation state at the end of the last piece of JSON.
#[derive(Debug, Default)]
pub(super) struct JsonIndenter {
    depth: usize,
    in_text: bool,
    /// Whether the last byte was a backslash that escapes the next.
    escaped: bool,
}

impl JsonIndenter {
    /// The next piece, indented.
    pub(super) fn indent(&mut self, piece: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(4 * piece.len());
        for &byte in piece {
            if self.in_text {
                self.in_text = self.escaped || byte != b'"';
                self.escaped = !self.escaped && byte == b'\\';
                out.push(byte);
                continue;
            }
            if matches!(byte, b'}' | b']') {
                self.depth = self.depth.saturating_sub(1);
                self.break_line(&mut out);
            }
            out.push(byte);
            match byte {
                b'"' => self.in_text = true,
                b':' => out.push(b' '),
                b',' => self.break_line(&mut out),
                b'{' | b'[' => {
                    self.depth += 1;
                    self.break_line(&mut out);
                }
                _ => {}
            }
        }
        out
    }

    fn break_line(&self, out: &mut Vec<u8>) {
        out.push(b'\n');
        out.extend(repeat_n(b' ', INDENT_SPACES * self.depth));
    }
}
