//! Shortens error messages that quote a query.
//!
//! Invariant: a message takes at most about a kilobyte, even while it is being formatted.

use std::fmt::{self, Write};

/// The bytes that stay at each end of a long message. Its cause is at the start, and its advice at
/// the end.
const KEPT_END_BYTES: usize = 400;

/// Formats a message, and leaves out the middle of a long one.
pub(crate) fn shorten(message: fmt::Arguments<'_>) -> String {
    let mut ends = HeadAndTail::default();
    // Writing to `HeadAndTail` cannot fail.
    let _ = ends.write_fmt(message);
    let HeadAndTail { head, tail, is_cut } = ends;
    format!("{head}{}{tail}", if is_cut { " [...] " } else { "" })
}

#[derive(Default)]
struct HeadAndTail {
    head: String,
    tail: String,
    is_cut: bool,
}

impl Write for HeadAndTail {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            if self.head.len() < KEPT_END_BYTES { &mut self.head } else { &mut self.tail }
                .push(character);
            if self.tail.len() > 2 * KEPT_END_BYTES {
                self.tail.drain(..self.tail.ceil_char_boundary(KEPT_END_BYTES));
                self.is_cut = true;
            }
        }
        Ok(())
    }
}
