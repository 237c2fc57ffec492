//! The rules for the names of databases, policies, users, continuous queries and subscriptions.
//!
//! Invariant: the rules never change, because the Raft state machine applies them, and must reach
//! the same result when it replays an old log. They use no Unicode tables, which could change with
//! the compiler.

use std::borrow::Cow;

use crate::restore::RESTORING;

/// The longest name, in bytes.
pub const MAX_BYTES: usize = 255;

/// A description of the rule of [`is_valid`], for error messages.
pub const RULE: &str = "1 to 255 bytes of printable text, without / and \\";

/// Whether every release allows this name for a database or a policy: 1 to 64 of
/// `A-Z a-z 0-9 . _ -`.
#[must_use]
pub fn is_plain(name: &str) -> bool {
    (1..=64).contains(&name.len()) && name.bytes().all(is_plain_byte)
}

const fn is_plain_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-')
}

/// Whether a character is safe to print. Unsafe ones control a terminal, end a line, or change the
/// direction of text.
#[must_use]
pub const fn is_printable(character: char) -> bool {
    !matches!(character, '\0'..='\x1f' | '\x7f'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether a user, a continuous query or a subscription may have this name.
#[must_use]
pub fn is_label(name: &str) -> bool {
    (1..=MAX_BYTES).contains(&name.len()) && name.chars().all(is_printable)
}

/// Whether a database or a policy may have this name.
#[must_use]
pub fn is_valid(name: &str) -> bool {
    is_label(name) && !name.contains(['/', '\\']) && !name.contains(RESTORING)
}

/// Quotes a name or a path as a single shell word, for the commands that messages suggest.
#[must_use]
pub fn shell_word(name: &str) -> Cow<'_, str> {
    if !name.is_empty() && name.bytes().all(|byte| is_plain_byte(byte) || b"@/+:,".contains(&byte))
    {
        return name.into();
    }
    // Prefer double quotes where they are safe, because messages put whole commands in single
    // quotes.
    if name.contains(['"', '$', '`', '\\', '!']) {
        return format!("'{}'", name.replace('\'', r"'\''")).into();
    }
    format!("\"{name}\"").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_those_of_influxdb() {
        for name in ["varken 30d-1h", "zähler", "a:b", "it's"] {
            assert!(is_valid(name) && !is_plain(name), "{name}");
        }
        for name in
            ["", "a/b", "a\\b", "a\nb", "\x1b[2J", "a\u{202e}b", "a@restoring-1", &"x".repeat(256)]
        {
            assert!(!is_valid(name), "{name:?}");
        }
    }

    #[cfg(unix)]
    #[test]
    fn a_shell_reads_a_word_as_the_name() {
        for name in ["db", "my house", "$(echo x)", "it's; \"x\"", "a`b`!", "*", "ä#"] {
            let script = format!("printf '<%s>' {}", shell_word(name));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("<{name}>"));
        }
    }
}
