//! Builds the shell commands that error messages and warnings suggest to an operator. It also finds
//! those commands in a message, so that wrapping the message does not break them across lines.
//!
//! Invariant: when a suggested command is pasted into a shell, each name arrives unchanged as one
//! argument, and is never taken for an option.

use crate::name::shell_word;

/// All arguments of a command: its positional `names`, and `options` that are already quoted.
///
/// The caller must not append further options, because the result may end with `--` and the names.
/// That form is used if a name begins with a dash.
#[must_use]
pub fn arguments(names: &[&str], options: &str) -> String {
    let words: Vec<_> = names.iter().map(|name| shell_word(name)).collect();
    let words = words.join(" ");
    let options = options.trim();
    let line = if names.iter().any(|name| name.starts_with('-')) {
        format!("{options} -- {words}")
    } else {
        format!("{words} {options}")
    };
    line.trim().to_owned()
}

/// Formats `name` as the only argument of a suggested shell command. The name is quoted if
/// necessary, and preceded by `--` if it begins with a dash. See [`arguments`].
#[must_use]
pub fn operand(name: &str) -> String {
    arguments(&[name], "")
}

/// An option with its value.
#[must_use]
pub fn option(flag: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{separator}{}", shell_word(value))
}

/// Returns a stored name as text, if a terminal displays it unchanged. Any other name could not be
/// copied and pasted correctly.
#[must_use]
pub fn pasteable(name: &[u8]) -> Option<&str> {
    let is_shown = |c: char| c.escape_debug().len() == 1 || "'\"\\".contains(c);
    str::from_utf8(name).ok().filter(|text| text.chars().all(is_shown))
}

/// Splits a message at the spaces where a line may end.
///
/// Text in single quotes or backticks stays in one piece, because messages quote commands that way.
/// An unquoted `quorate` command after a colon also stays in one piece, which reaches to the end of
/// the message.
pub fn unbreakable_pieces(message: &str) -> impl Iterator<Item = &str> {
    let mut rest = message.trim();
    let mut follows_colon = false;
    std::iter::from_fn(move || {
        let is_command = follows_colon && rest.starts_with("quorate ");
        let kept = if is_command { rest.len() } else { quotation_length(rest) };
        let end = rest[kept..].find(char::is_whitespace).map_or(rest.len(), |at| kept + at);
        let (piece, after) = rest.split_at(end);
        rest = after.trim_start();
        follows_colon = piece.ends_with(':');
        Some(piece).filter(|piece| !piece.is_empty())
    })
}

/// The length of the quoted passage at the start of `text`, or 0 if there is none. If the passage
/// is a command that has quoted arguments, those inner quotes do not end it.
fn quotation_length(text: &str) -> usize {
    let mut characters = text.char_indices().skip_while(|(_, c)| *c == '(');
    let Some((_, outer @ ('\'' | '`'))) = characters.next() else { return 0 };
    let mut inner = None;
    while let Some((at, character)) = characters.next() {
        match (inner, character) {
            // This is how `shell_word` writes an apostrophe within single quotes.
            (Some('\''), '\'') if text[at..].starts_with(r"'\''") => _ = characters.nth(2),
            (Some(quote), _) if quote == character => inner = None,
            (None, '"' | '\'') if text[..at].ends_with([' ', '=']) => inner = Some(character),
            (None, _) if character == outer => return at + 1,
            _ => {}
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_a_dash_is_never_an_option() {
        assert_eq!(arguments(&["a b", "c"], "--yes"), r#""a b" c --yes"#);
        assert_eq!(arguments(&["a", "--yes"], &option("--rp", "-p")), "--rp=-p -- a --yes");
        assert_eq!(["a", "-h"].map(operand), ["a", "-- -h"]);
    }

    #[test]
    fn a_command_is_one_piece_whatever_its_names_are() {
        for name in ["db", "two  spaces", "boys' room", "-$x' y", "\" `a` ", r"a\ b=", r"$\", "$'"]
        {
            let command = format!("quorate delete {}", arguments(&[name], &option("--rp", name)));
            for quoted in
                [format!("'{command}',"), format!("('{command}')"), format!("`{command}`")]
            {
                let message = format!("it's  late; {quoted} or: {command}");
                let pieces: Vec<&str> = unbreakable_pieces(&message).collect();
                assert_eq!(pieces, ["it's", "late;", &quoted, "or:", &command]);
            }
        }
    }
}
