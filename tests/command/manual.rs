//! Checks the manual against the program.
//!
//! Invariants: every command and flag that a page shows exists, a block of commands stops at its
//! first failure, and every Rust example is compiled. `manual_examples.rs` compiles the examples,
//! and `.ci/links` checks the links.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Command, Stdio},
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
/// The ways in which a page starts the command.
const STARTS: [&str; 3] = ["quorate ", "cargo run -- ", "cargo run --release -- "];
/// These are not part of the manual.
const SKIPPED: [&str; 4] = ["target", "tests", "SPEC.md", "spec"];

/// A Markdown file, split at its code fences.
struct Page {
    /// The path from the root of the repository.
    path: String,
    prose: String,
    /// The language tag and the text of each code block.
    blocks: Vec<(String, String)>,
}

impl Page {
    fn parse(path: String, text: &str) -> Self {
        let mut page = Self { path, prose: String::new(), blocks: Vec::new() };
        for (index, piece) in text.split("```").enumerate() {
            if index % 2 == 0 {
                page.prose.push_str(piece);
            } else {
                let (tag, code) = piece.split_once('\n').unwrap();
                page.blocks.push((tag.to_owned(), code.to_owned()));
            }
        }
        page
    }

    /// The arguments of every `quorate` command in shell blocks and inline code.
    fn commands(&self) -> Vec<String> {
        let inline = self.prose.split('`').skip(1).step_by(2).map(|code| code.replace('\n', " "));
        let scripts = self.blocks.iter().filter(|(tag, _)| tag == "sh");
        let lines = scripts.flat_map(|(_, code)| code.lines()).map(str::to_owned);
        let mut commands = Vec::new();
        for line in inline.chain(lines) {
            let code = line.split(" #").next().unwrap();
            for command in code.split(['|', ';', '&']) {
                let command = command.trim().trim_start_matches("do ");
                let arguments = STARTS.iter().find_map(|start| command.strip_prefix(start));
                commands.extend(arguments.map(str::to_owned));
            }
        }
        commands
    }
}

fn pages() -> Vec<Page> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut pages = Vec::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if name.starts_with('.') || SKIPPED.contains(&name.as_str()) {
                continue;
            }
            if path.is_dir() {
                directories.push(path);
            } else if name.ends_with(".md") {
                let relative = path.strip_prefix(root).unwrap().display().to_string();
                pages.push(Page::parse(relative, &fs::read_to_string(&path).unwrap()));
            }
        }
    }
    assert!(pages.iter().any(|page| page.path == "docs/README.md"), "the manual is missing");
    pages
}

/// The output of `--help`, by the names of the subcommands that lead to it.
#[derive(Default)]
struct Help(BTreeMap<Vec<String>, String>);

impl Help {
    fn of(&mut self, subcommands: &[String]) -> &str {
        self.0.entry(subcommands.to_vec()).or_insert_with(|| {
            let mut command = Command::new(BINARY);
            command.args(subcommands).arg("--help").env_clear().stdin(Stdio::null());
            let ended = command.output().unwrap();
            assert!(ended.status.success(), "quorate {subcommands:?} --help failed");
            String::from_utf8(ended.stdout).unwrap()
        })
    }

    /// The first subcommand or flag in `arguments` that does not exist.
    fn unknown(&mut self, arguments: &str) -> Option<String> {
        // `help` takes the names of the other subcommands.
        let arguments = arguments.strip_prefix("help ").unwrap_or(arguments);

        let mut subcommands = Vec::new();
        for word in arguments.split_whitespace() {
            let help = self.of(&subcommands);
            if word.starts_with("--") {
                let flag = word.split('=').next().unwrap();
                if !help.lines().any(|line| declares(line, flag)) {
                    return Some(flag.to_owned());
                }
            } else if let Some((_, rest)) = help.split_once("\nCommands:\n") {
                if listed_subcommands(rest).contains(&word) {
                    subcommands.push(word.to_owned());
                } else if !rest.contains("\nArguments:\n") {
                    return Some(word.to_owned());
                }
            }
        }
        None
    }
}

/// The subcommands in the part of a help that follows `Commands:`. The help of `quorate` itself has
/// a second list, whose lines have a title and then several names.
fn listed_subcommands(help: &str) -> Vec<&str> {
    let described = help.lines().take_while(|line| line.is_empty() || line.starts_with(' '));
    let entries = described.filter(|line| is_entry(line));
    let mut names: Vec<_> = entries.filter_map(|line| line.split_whitespace().next()).collect();

    let groups = help.lines().skip_while(|line| *line != "More commands:").skip(1);
    for line in groups.take_while(|line| !line.is_empty()) {
        let (_, group) = line.rsplit_once("  ").unwrap();
        names.extend(group.split(", "));
    }
    names
}

/// Whether a line of help declares the flag, as in `  -h, --help` or
/// `      --trace[=<D>]`. Examples do not count.
fn declares(line: &str, flag: &str) -> bool {
    let words = line.split([' ', ',', '[', '=']).filter(|word| !word.is_empty());
    is_entry(line) && words.take_while(|word| word.starts_with('-')).any(|word| word == flag)
}

/// Whether a line of help can begin with a name. Paragraphs are not indented, and further lines of
/// a description are indented by seven spaces or more.
fn is_entry(line: &str) -> bool {
    line.starts_with("  ") && !line.starts_with("       ")
}

#[test]
fn every_command_and_flag_in_the_manual_exists() {
    let mut help = Help::default();
    assert_eq!(help.unknown("db make metrics").as_deref(), Some("make"));
    assert_eq!(help.unknown("db create metrics --replica 3").as_deref(), Some("--replica"));
    assert_eq!(help.unknown("help node-ctl make").as_deref(), Some("make"));
    assert_eq!(help.unknown("access").as_deref(), Some("access"), "a title is no subcommand");

    let mut checked = 0;
    let mut wrong = Vec::new();
    for page in pages() {
        for arguments in page.commands() {
            checked += 1;
            if let Some(word) = help.unknown(&arguments) {
                wrong.push(format!("{}: 'quorate {arguments}' has no {word}", page.path));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(checked > 100, "only {checked} commands were found");
}

/// The pages with blocks that list independent examples, and how many such blocks each has.
const LISTS_OF_EXAMPLES: [(&str, usize); 12] = [
    ("docs/migrating/exports.md", 1),
    ("docs/operating/damaged-files.md", 1),
    ("docs/operating/deleting.md", 2),
    ("docs/operating/fixing-data.md", 1),
    ("docs/operating/hints.md", 1),
    ("docs/operating/monitoring.md", 2),
    ("docs/operating/nodes.md", 2),
    ("docs/operating/repair.md", 1),
    ("docs/operating/shard-groups.md", 1),
    ("docs/start/local-cluster.md", 1),
    ("docs/using/loading-files.md", 1),
    ("docs/using/querying.md", 3),
];

/// Whether a shell that is given this block goes on after a failure. A comment such as `# on n1`
/// gives a command its own shell.
fn goes_on_after_a_failure(block: &str) -> bool {
    if block.contains("\nset -e") {
        return false;
    }
    let block = block.replace("\\\n", "");
    let lines = block.lines().map(str::trim);
    let lines = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#') && !line.starts_with("export "));
    let lines: Vec<_> = lines.map(|line| line.split_once(" # ").unwrap_or((line, ""))).collect();
    let mut quotes = 0_usize;
    lines.windows(2).any(|pair| {
        let (code, comment) = pair[0];
        let (_, next_comment) = pair[1];
        quotes += code.matches('\'').count();
        let changes_host = comment.starts_with("on ") && comment != next_comment;
        quotes.is_multiple_of(2) && !code.trim_end().ends_with("&&") && !changes_host
    })
}

#[test]
fn a_block_of_steps_in_the_manual_stops_at_its_first_failure() {
    assert!(goes_on_after_a_failure("a   # on n1\nb   # on n1\n"));
    assert!(!goes_on_after_a_failure("a &&  # on n1\nb     # on n1\nc     # on n2\n"));
    let is_for_users =
        |page: &Page| page.path.starts_with("docs/") && !page.path.contains("/internals/");
    for Page { path, blocks, .. } in pages().into_iter().filter(is_for_users) {
        let unchained: Vec<_> = blocks
            .iter()
            .filter(|(tag, code)| tag == "sh" && goes_on_after_a_failure(code))
            .collect();
        let lists = LISTS_OF_EXAMPLES.iter().find(|(page, _)| *page == path);
        assert!(
            unchained.len() <= lists.map_or(0, |(_, count)| *count),
            "{path}: join the steps with &&, or count the block in LISTS_OF_EXAMPLES: {unchained:#?}"
        );
    }
}

#[test]
fn every_rust_example_in_the_manual_is_compiled() {
    let listed = include_str!("../manual_examples.rs");
    let mut examples = 0;
    for Page { path, blocks, .. } in pages() {
        for (tag, _) in blocks {
            assert!(!tag.is_empty(), "{path}: a code block has no language tag");
            if tag.starts_with("rust") {
                examples += 1;
                assert!(!tag.contains("ignore"), "{path}: an example is marked `ignore`");
                assert!(
                    listed.contains(&format!("\"../{path}\"")),
                    "add {path} to tests/manual_examples.rs"
                );
            }
        }
    }
    assert!(examples > 10, "only {examples} examples were found");
}
