//! Lays out the help: it describes the common subcommands and names the others by task, because
//! clap has only one list for them, and it wraps the text to the terminal.
//!
//! Invariants: the help of `quorate` fits one screen, and lists every subcommand exactly once. The
//! lines of the common subcommands keep clap's form, because scripts read them.

mod wrap;

use std::env;

use clap::{Command, Error, error::ErrorKind};
use console::Term;

use crate::table::WIDTH;

/// A narrower terminal gets the help at this width, because few words would fit on its lines.
const MIN_WIDTH: usize = 40;
/// A wider terminal gets the help at this width, because longer lines are hard to read.
const MAX_WIDTH: usize = 100;

/// The subcommands that the help describes, in the order in which a new user needs them.
const COMMON_COMMANDS: &[&str] = &[
    "dev", "demo", "write", "ql", "query", "db", "status", "init", "invite", "join", "backup",
    "import",
];

/// The other subcommands, which the help only names.
const OTHER_COMMAND_GROUPS: &[(&str, &[&str])] = &[
    ("Run a cluster", &["node", "gateway", "node-ctl", "container", "pods", "reset", "take-over"]),
    ("Manage databases", &["rp", "cq", "schema", "series", "usage"]),
    ("Fix and delete", &["rewrite", "delete", "drop-field", "drop-measurement", "deletions"]),
    ("Copy data", &["restore", "export"]),
    ("Control access", &["certs", "grant", "revoke", "grants", "token"]),
    ("Inspect and repair", &["shard", "hints", "repair", "bench"]),
    ("Get help", &["help", "version", "completions", "man"]),
];

/// Gives the top-level command its grouped help.
pub(crate) fn grouped(command: Command) -> Command {
    let header = *command.get_styles().get_header();
    let common = common_lines(&command);
    let groups = group_lines(&command);

    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{common}\n\
         {header}More commands:{header:#}\n{groups}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    ))
}

/// One line for each common subcommand, with its description.
fn common_lines(root: &Command) -> String {
    let literal = *root.get_styles().get_literal();
    let width = COMMON_COMMANDS.iter().map(|name| name.len()).max().unwrap_or(0);

    let line = |name: &&str| {
        let about = root.find_subcommand(name).and_then(Command::get_about);
        let about = about.map(ToString::to_string).unwrap_or_default();
        // The padding stands outside the style, so that wrapping finds the description's column.
        let padding = " ".repeat(width - name.len());
        format!("  {literal}{name}{literal:#}{padding}  {about}\n")
    };
    COMMON_COMMANDS.iter().map(line).collect()
}

/// One line for each group, with the names of its subcommands.
fn group_lines(root: &Command) -> String {
    let literal = *root.get_styles().get_literal();
    let width = OTHER_COMMAND_GROUPS.iter().map(|(title, _)| title.len()).max().unwrap_or(0);

    let line = |(title, names): &(&str, &[&str])| {
        let names: Vec<_> =
            names.iter().map(|name| format!("{literal}{name}{literal:#}")).collect();
        format!("  {title:width$}  {}\n", names.join(", "))
    };
    OTHER_COMMAND_GROUPS.iter().map(line).collect()
}

/// Wraps the help, which clap returns as an error. Any other error stays as it is.
pub(crate) fn wrapped(error: Error) -> Error {
    // Each of these command lines makes clap return an error of the same kind again.
    let (stream, line): (_, &[&str]) = match error.kind() {
        ErrorKind::DisplayHelp => (Term::stdout(), &["quorate", "--help"]),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => (Term::stderr(), &["quorate"]),
        _ => return error,
    };

    let terminal = stream.size_checked().map(|(_, columns)| usize::from(columns));
    let width = choose_width(terminal, env::var("COLUMNS").ok().as_deref());
    let text = wrap::wrap(&error.render().ansi().to_string(), width);

    // The text of an error cannot be replaced, and `Error::raw` would begin it with "error:". So a
    // command that has only this help produces the error, and clap still chooses stream and
    // colours.
    let stand_in = Command::new("quorate").override_help(text).arg_required_else_help(true);
    stand_in.try_get_matches_from(line).err().unwrap_or(error)
}

/// The width of the help: that of the terminal, or else the value of `COLUMNS`, or else 80.
fn choose_width(terminal: Option<usize>, variable: Option<&str>) -> usize {
    let variable = variable.and_then(|text| text.parse().ok()).filter(|columns| *columns > 0);
    terminal.or(variable).unwrap_or(WIDTH).clamp(MIN_WIDTH, MAX_WIDTH)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, builder::StyledStr};
    use quorate_protocol::shell::unbreakable_pieces;

    use super::*;

    /// The help of `quorate` at 80 columns, without styles.
    fn top_level_help() -> String {
        let help = grouped(crate::CommandLine::command()).render_help().ansi().to_string();
        StyledStr::from(wrap::wrap(&help, 80)).to_string()
    }

    /// The lines of the list that has this heading.
    fn list<'a>(help: &'a str, heading: &str) -> Vec<&'a str> {
        let below = help.lines().skip_while(|line| *line != heading).skip(1);
        below.take_while(|line| !line.is_empty()).collect()
    }

    #[test]
    fn the_help_lists_every_subcommand_once() {
        let help = top_level_help();
        let mut listed = Vec::new();
        for line in list(&help, "Commands:") {
            listed.push(line.split_whitespace().next().unwrap());
        }
        for line in list(&help, "More commands:") {
            let (_, names) = line.rsplit_once("  ").unwrap();
            listed.extend(names.split(", "));
        }

        // Clap adds the subcommand `help` when it builds the command.
        let mut root = crate::CommandLine::command();
        root.build();
        let mut all: Vec<_> = root.get_subcommands().map(Command::get_name).collect();

        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all, "{help}");
    }

    #[test]
    fn each_entry_takes_one_line_and_each_list_has_one_second_column() {
        let help = top_level_help();
        for (heading, entries) in
            [("Commands:", COMMON_COMMANDS.len()), ("More commands:", OTHER_COMMAND_GROUPS.len())]
        {
            let lines = list(&help, heading);
            assert_eq!(lines.len(), entries, "{help}");

            let columns: Vec<_> = lines.iter().map(|line| line.rfind("  ")).collect();
            assert!(columns.iter().all(|column| *column == columns[0]), "{help}");
        }
    }

    #[test]
    fn the_help_fits_one_screen() {
        let help = top_level_help();
        assert!(help.lines().count() <= 40, "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 80), "{help}");
    }

    #[test]
    fn the_terminal_decides_the_width_and_otherwise_the_variable() {
        assert_eq!(choose_width(Some(90), Some("60")), 90);
        assert_eq!(choose_width(None, Some("60")), 60);
        assert_eq!(choose_width(Some(250), None), MAX_WIDTH);
        assert_eq!(choose_width(None, Some("1")), MIN_WIDTH);
        for unusable in [None, Some(""), Some("0"), Some("-1"), Some("wide")] {
            assert_eq!(choose_width(None, unusable), 80);
        }
    }

    #[test]
    fn every_help_fits_80_columns_and_keeps_its_words() {
        let mut root = grouped(crate::CommandLine::command());
        root.build();

        let mut commands = vec![root];
        let mut checked = 0;
        while let Some(mut command) = commands.pop() {
            for help in [command.render_help(), command.render_long_help()] {
                check_wrapping(&command, &help);
            }
            commands.extend(command.get_subcommands().cloned());
            checked += 1;
        }
        assert!(checked > 80, "only {checked} commands were found");
    }

    fn check_wrapping(command: &Command, help: &StyledStr) {
        let name = command.get_name();
        let plain = help.to_string();
        let wrapped = StyledStr::from(wrap::wrap(&help.ansi().to_string(), 80)).to_string();
        assert!(wrapped.split_whitespace().eq(plain.split_whitespace()), "{name}:\n{wrapped}");

        // Examples and tables are the indented lines of the texts around clap's lists.
        let texts =
            [command.get_long_about(), command.get_after_help(), command.get_after_long_help()];
        let texts: Vec<String> = texts.into_iter().flatten().map(ToString::to_string).collect();
        let is_example_or_row = |line: &str| {
            let mut written = texts.iter().flat_map(|text| text.lines());
            line.starts_with(' ') && written.any(|written| written.starts_with(line))
        };
        for line in wrapped.lines().filter(|line| line.chars().count() > 80) {
            // A variable of the test's environment may have a long value, which is a single word.
            let is_one_word = line.split_whitespace().count() == 1;
            let may_be_wide = line.starts_with("Usage:") || is_example_or_row(line) || is_one_word;
            assert!(may_be_wide, "{name}: {line}");
        }

        let quoted = plain.lines().flat_map(unbreakable_pieces);
        for suggested in quoted.filter(|piece| piece.starts_with("'quorate ")) {
            assert!(wrapped.contains(suggested), "{name}: {suggested} is broken");
        }
    }
}
