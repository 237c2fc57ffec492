//! Wraps the help that clap has rendered to the width of the terminal.
//!
//! Clap's feature `wrap_help` is not used, because it breaks lines inside commands. The input has
//! clap's escape sequences, which take no columns, and which show where its lists begin.
//!
//! Invariants: only white space changes. Usage lines, table rows, example commands and commands in
//! quotes stay on one line, even if that line is too wide. A further line of a description is
//! indented more than any name, so that scripts can tell the two apart.

use console::measure_text_width;
use quorate_protocol::shell::unbreakable_pieces;

/// Clap's indent for a description that stands below its name.
const BELOW_NAME_INDENT: usize = 10;
/// A description moves below its name if fewer columns than this are left beside the name.
const MIN_DESCRIPTION_WIDTH: usize = 40;
/// The indent of an example's explanation that has moved below its command.
const EXPLANATION_INDENT: usize = 8;

/// The kinds of text in a help.
#[derive(Clone, Copy, PartialEq)]
enum HelpTextKind {
    /// Text that this crate has written: paragraphs, and indented examples and tables.
    Text,
    /// The usage lines.
    Usage,
    /// One of clap's lists of commands, arguments or options.
    List,
}

/// Returns `help` with lines of at most `width` columns, except for those that must stay whole.
pub(super) fn wrap(help: &str, width: usize) -> String {
    let mut out = WrappedText { text: String::new(), width };
    let mut section = HelpTextKind::Text;

    let mut lines = help.lines().peekable();
    while let Some(line) = lines.next() {
        if line.trim().is_empty() {
            out.push_unbroken("");
        } else if is_heading(line) {
            section =
                if line.contains("Usage:") { HelpTextKind::Usage } else { HelpTextKind::List };
            out.push_unbroken(line);
        } else if is_prose(line) {
            section = HelpTextKind::Text;
            let mut paragraph = line.to_owned();
            while let Some(next) = lines.next_if(|next| is_prose(next) && !next.starts_with("- ")) {
                paragraph = format!("{paragraph} {next}");
            }
            out.paragraph(&paragraph);
        } else {
            match section {
                HelpTextKind::Text => out.example_or_row(line),
                HelpTextKind::Usage => out.push_unbroken(line),
                HelpTextKind::List => out.entry(line),
            }
        }
    }

    out.text
}

/// Whether this is a heading of clap. Only these lines begin with a style.
fn is_heading(line: &str) -> bool {
    line.starts_with('\x1b')
}

/// Whether this is a line of a paragraph.
fn is_prose(line: &str) -> bool {
    !line.is_empty() && !line.starts_with(' ') && !is_heading(line)
}

/// Splits a line into its indent and its text.
fn split_indent(line: &str) -> (&str, &str) {
    line.split_at(line.len() - line.trim_start().len())
}

/// Splits a line where its second column begins, which is after two or more spaces.
fn split_columns(line: &str) -> Option<(&str, &str)> {
    let (_, text) = split_indent(line);
    let second = text.split_once("  ")?.1.trim_start();
    Some(line.split_at(line.len() - second.len()))
}

/// The wrapped text so far.
struct WrappedText {
    text: String,
    width: usize,
}

impl WrappedText {
    /// Adds a line without breaking it.
    fn push_unbroken(&mut self, line: &str) {
        self.text.push_str(line.trim_end());
        self.text.push('\n');
    }

    /// Adds `head` and then `text`. Further lines of the text begin below its first word.
    fn push_hanging(&mut self, head: &str, text: &str) {
        let mut line = head.to_owned();
        for (index, piece) in unbreakable_pieces(text).enumerate() {
            if index > 0 && measure_text_width(&line) + 1 + measure_text_width(piece) > self.width {
                self.push_unbroken(&line);
                line = " ".repeat(measure_text_width(head));
            } else if index > 0 {
                line.push(' ');
            }
            line.push_str(piece);
        }
        self.push_unbroken(&line);
    }

    /// Adds a paragraph, or an item of a bulleted list.
    fn paragraph(&mut self, text: &str) {
        match text.strip_prefix("- ") {
            Some(item) => self.push_hanging("- ", item),
            None => self.push_hanging("", text),
        }
    }

    /// Adds an indented line of this crate's text. Only an example's explanation can move.
    fn example_or_row(&mut self, line: &str) {
        match split_columns(line) {
            Some((command, explanation))
                if command.contains(" quorate ") && measure_text_width(line) > self.width =>
            {
                self.push_unbroken(command);
                self.push_hanging(&" ".repeat(EXPLANATION_INDENT), explanation);
            }
            _ => self.push_unbroken(line),
        }
    }

    /// Adds a line of one of clap's lists: a name, its description, or both.
    fn entry(&mut self, line: &str) {
        let (indent, text) = split_indent(line);
        if indent.len() >= BELOW_NAME_INDENT {
            // The long help lists the possible values of an option as `- value: meaning`.
            let value = text.strip_prefix("- ").and_then(|value| value.split_once(": "));
            let text = value.map_or(text, |(_, meaning)| meaning.trim_start());
            return self.push_hanging(&line[..line.len() - text.len()], text);
        }

        let Some((name, description)) = split_columns(line) else {
            return self.push_unbroken(line);
        };
        let column = measure_text_width(name);
        if column > BELOW_NAME_INDENT && column + MIN_DESCRIPTION_WIDTH > self.width {
            self.push_unbroken(name);
            self.push_hanging(&" ".repeat(BELOW_NAME_INDENT), description);
        } else {
            self.push_hanging(name, description);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTIONS: &str = "\x1b[1mOptions:\x1b[0m";

    /// The wrapped lines of a help.
    fn wrapped(lines: &[&str], width: usize) -> Vec<String> {
        wrap(&lines.join("\n"), width).lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_description_hangs_below_its_column_and_styles_take_no_room() {
        let entry = "  \x1b[1m--rate\x1b[0m <N>  Maximum number of points per second, such as 20k";
        assert_eq!(
            wrapped(&[OPTIONS, entry], 54),
            [
                OPTIONS,
                "  \x1b[1m--rate\x1b[0m <N>  Maximum number of points per second,",
                "              such as 20k",
            ]
        );
        assert_eq!(wrapped(&[OPTIONS, entry], 62), [OPTIONS, entry]);
    }

    #[test]
    fn a_description_moves_below_a_wide_name() {
        let entry = "      --certs <DIR>  Directory of a certificate from 'quorate certs client'";
        assert_eq!(
            wrapped(&[OPTIONS, entry], 50),
            [
                OPTIONS,
                "      --certs <DIR>",
                "          Directory of a certificate from",
                "          'quorate certs client'",
            ]
        );
    }

    #[test]
    fn the_long_help_keeps_its_indents() {
        let value = "          - csv:   Comma-separated values with a header";
        assert_eq!(
            wrapped(&[OPTIONS, "      --format <F>", "          ", value], 45),
            [
                OPTIONS,
                "      --format <F>",
                "",
                "          - csv:   Comma-separated values",
                "                   with a header",
            ]
        );
    }

    #[test]
    fn paragraphs_are_filled_and_a_quoted_command_is_joined() {
        let text = [
            "It copies the data; 'quorate status",
            "--wait healthy' waits. It is",
            "refused:",
            "- if the node is the only owner of a shard;",
            "- twice.",
        ];
        assert_eq!(
            wrapped(&text, 40),
            [
                "It copies the data;",
                "'quorate status --wait healthy' waits.",
                "It is refused:",
                "- if the node is the only owner of a",
                "  shard;",
                "- twice.",
            ]
        );
    }

    #[test]
    fn usage_lines_commands_and_table_rows_stay_whole() {
        let text = [
            "\x1b[1mUsage:\x1b[0m quorate import influx [OPTIONS] <URL>",
            "       quorate import influx [OPTIONS] <PATH>",
            "",
            "Examples:",
            "  quorate query metrics cpu --from now-1h --limit 20",
            "  lag        entries by which a node is behind the leader",
        ];
        assert_eq!(wrapped(&text, 40), text);
    }

    #[test]
    fn an_explanation_moves_below_its_command_only_if_it_must() {
        let example = "  quorate demo --stay    keeps the cluster running";
        assert_eq!(wrapped(&[example], 50), [example]);
        assert_eq!(
            wrapped(&[example], 49),
            ["  quorate demo --stay", "        keeps the cluster running"]
        );
    }
}
