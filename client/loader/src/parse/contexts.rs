//! Follows the headers of `influx_inspect export`, which name the context (database and policy) of
//! its points.
//!
//! Invariant: one load never puts the points of two contexts into one policy. Unless each policy
//! has a destination of its own, the points of the first wanted context are loaded, and the load
//! ends at the first point of another one.

use memchr::memmem;
use quorate_protocol::shell;
use serde::{Deserialize, Serialize};

use super::{
    chunk::{ChunkFormat, LineChunk},
    content::{LoadStop, SelectedLines},
};

const DATABASE_HEADER: &[u8] = b"# CONTEXT-DATABASE:";
const POLICY_HEADER: &[u8] = b"# CONTEXT-RETENTION-POLICY:";
/// The common prefix of both headers.
const HEADER_PREFIX: &[u8] = b"# CONTEXT-";
/// The database of InfluxDB's own statistics, which is part of every complete export.
pub(crate) const INTERNAL_DATABASE: &str = "_internal";
/// Maximum number of skipped contexts that messages name.
const MAX_NAMED: usize = 20;

/// A database, and a policy if there is a header for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ExportContext {
    database: String,
    policy: Option<String>,
    /// The line of its header.
    line: usize,
}

impl ExportContext {
    fn name(&self) -> String {
        match &self.policy {
            Some(policy) => format!("{}:{policy}", self.database),
            None => self.database.clone(),
        }
    }

    /// Whether the context with the name `other` is a policy of the same database.
    fn has_database_of(&self, other: &str) -> bool {
        other.strip_prefix(&self.database).is_some_and(|rest| rest.starts_with(':'))
    }

    /// Whether `chosen`, written as DB or DB:POLICY, names this context.
    fn is_named_by(&self, chosen: &str) -> bool {
        self.database == chosen || self.name() == chosen
    }
}

/// The state that the headers up to some line have set. Checkpoints store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExportPosition {
    /// The context of the next points.
    now: Option<ExportContext>,
    /// The name of the context whose points are being loaded.
    loaded: Option<String>,
    /// Whether points of a wanted context have been found.
    found: bool,
    /// The names of the contexts that were skipped.
    others: Vec<String>,
}

/// The policy that receives the points of a context.
#[derive(Clone, Debug, Default)]
pub(crate) enum DestinationPolicy {
    /// The policy that the user named. A dry run, which has no target policy, uses this variant
    /// too.
    #[default]
    Named,
    /// The database's default policy, which has this name.
    Default(String),
    /// The policy that has the name of the context's policy.
    Own,
}

/// Keeps the contexts of one input apart.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExportContexts {
    /// The context that the user chose, as DB or DB:POLICY.
    chosen: Option<String>,
    position: ExportPosition,
    /// How the lines of the input are parsed.
    pub(crate) format: ChunkFormat,
    pub(crate) destination: DestinationPolicy,
}

enum ContextVerdict {
    Load,
    Skip,
    Stop(String),
}

/// A line that names a database or a policy.
enum ContextHeader {
    Database(String),
    Policy(String),
}

impl ExportContexts {
    pub(crate) fn new(chosen: Option<String>) -> Self {
        Self { chosen, format: ChunkFormat::Text, ..Self::default() }
    }

    pub(crate) fn resume(&mut self, position: &ExportPosition) {
        self.position = position.clone();
    }

    /// The position for a checkpoint; none before the first header.
    pub(crate) fn position(&self) -> Option<&ExportPosition> {
        self.position.now.is_some().then_some(&self.position)
    }

    /// The policy for the points that were selected last, if it depends on their context.
    pub(crate) fn policy(&self) -> Option<String> {
        let now = self.position.now.as_ref()?;
        now.policy.clone().filter(|_| matches!(self.destination, DestinationPolicy::Own))
    }

    /// If each policy has its own destination, cuts a chunk before the first header that is not its
    /// first line, and returns the rest. A batch then has the points of only one policy.
    pub(crate) fn split_off(&self, chunk: &mut LineChunk) -> Option<LineChunk> {
        if !matches!(self.destination, DestinationPolicy::Own) {
            return None;
        }
        memmem::find(&chunk.text, HEADER_PREFIX)?;
        let is_header = |text: &[u8]| text.starts_with(HEADER_PREFIX);
        let (range, line) = chunk
            .lines()
            .skip(1)
            .find(|(range, _)| chunk.text.get(range.clone()).is_some_and(is_header))?;
        let rest = chunk.slice(range.start..chunk.text.len(), line);
        chunk.text.truncate(range.start);
        Some(rest)
    }

    /// The lines of a chunk that are to be loaded.
    pub(crate) fn select(&mut self, chunk: LineChunk) -> SelectedLines {
        if memmem::find(&chunk.text, HEADER_PREFIX).is_some() {
            self.divide(&chunk)
        } else {
            self.select_in_context(chunk)
        }
    }

    /// Loads, skips or refuses a chunk that belongs to one context.
    fn select_in_context(&mut self, chunk: LineChunk) -> SelectedLines {
        let is_point = |line: &[u8]| !matches!(line.trim_ascii_start().first(), None | Some(b'#'));
        if !chunk.text.split(|byte| matches!(byte, b'\n' | b'\r')).any(is_point) {
            return SelectedLines::default();
        }
        let mut selection = SelectedLines::default();
        match self.verdict(&mut selection.notes) {
            ContextVerdict::Load => selection.chunks.push(chunk),
            ContextVerdict::Skip => {}
            ContextVerdict::Stop(reason) => {
                selection.stop =
                    Some(LoadStop { before: Vec::new(), line: chunk.first_line, reason });
            }
        }
        selection
    }

    /// Splits a chunk at its headers, and selects the lines of each section.
    fn divide(&mut self, chunk: &LineChunk) -> SelectedLines {
        let mut selection = SelectedLines::default();
        let lines: Vec<_> = chunk.lines().collect();
        let header = |(range, _): &(std::ops::Range<usize>, usize)| {
            header(chunk.text.get(range.clone()).unwrap_or_default())
        };

        for group in lines.chunk_by(|a, b| header(a).is_none() && header(b).is_none()) {
            let [(first, line), ..] = group else { continue };
            match group.first().and_then(header) {
                Some(ContextHeader::Database(database)) => {
                    self.position.now = Some(ExportContext { database, policy: None, line: *line });
                }
                Some(ContextHeader::Policy(policy)) => {
                    if let Some(now) = &mut self.position.now {
                        now.policy = Some(policy);
                    }
                }
                None => {
                    let end = group.last().map_or(first.end, |(last, _)| last.end);
                    let section = self.select_in_context(chunk.slice(first.start..end, *line));
                    selection.chunks.extend(section.chunks);
                    selection.notes.extend(section.notes);
                    if let Some(stop) = section.stop {
                        let before = chunk.text.get(..first.start).unwrap_or_default().to_vec();
                        selection.stop = Some(LoadStop { before, ..stop });
                        break;
                    }
                }
            }
        }
        selection
    }

    /// Decides what happens to the points of the current context.
    fn verdict(&mut self, notes: &mut Vec<String>) -> ContextVerdict {
        let ExportPosition { now, loaded, found, others } = &mut self.position;
        let Some(now) = now else {
            return if self.chosen.is_some() { ContextVerdict::Skip } else { ContextVerdict::Load };
        };

        let wanted = match &self.chosen {
            Some(chosen) => now.is_named_by(chosen),
            None => now.database != INTERNAL_DATABASE,
        };
        if !wanted {
            let name = now.name();
            let line = now.line;
            if !others.contains(&name) && others.len() < MAX_NAMED {
                let how = format!("{} loads them", shell::option("--context", &name));
                notes.push(format!("the points of {name} (line {line}) are skipped; {how}"));
                others.push(name);
            }
            return ContextVerdict::Skip;
        }

        *found = true;
        let name = now.name();
        match (loaded.as_ref(), &self.destination, &now.policy) {
            (Some(other), DestinationPolicy::Own, _) if now.has_database_of(other) => {}
            (Some(other), ..) if *other != name => {
                return ContextVerdict::Stop(mixed_contexts_message(now, other));
            }
            (None, DestinationPolicy::Default(default), Some(policy)) if default != policy => {
                notes.push(format!(
                    "the points of {name} go into the default policy {default}; --rp or --create \
                     keeps them in a policy of their own"
                ));
            }
            _ => {}
        }
        *loaded = Some(name);
        ContextVerdict::Load
    }

    /// At the end of the input: the error message if the chosen context was not found.
    pub(crate) fn missing(&self) -> Option<String> {
        let chosen = self.chosen.as_ref().filter(|_| !self.position.found)?;
        let others = self.position.others.join(", ");
        Some(match others.as_str() {
            "" => format!(
                "there are no points after a '# CONTEXT-DATABASE:' line for --context {chosen}"
            ),
            others => format!("there are no points of --context {chosen}, only of {others}"),
        })
    }
}

/// Returns the error message for a load that has written the points of context `other`, and then
/// reaches context `now`.
fn mixed_contexts_message(now: &ExportContext, other: &str) -> String {
    let name = now.name();
    let line = now.line;
    let or_create = if now.has_database_of(other) { ", or use --create without --rp" } else { "" };
    format!(
        "the points from line {line} on belong to {name}, and those before it to {other}; \
         load {} and {} one by one, each into its own database or --rp{or_create}",
        shell::option("--context", other),
        shell::option("--context", &name)
    )
}

fn header(line: &[u8]) -> Option<ContextHeader> {
    let text = |name: &[u8]| String::from_utf8_lossy(name.trim_ascii()).into_owned();
    if let Some(name) = line.strip_prefix(DATABASE_HEADER) {
        return Some(ContextHeader::Database(text(name)));
    }
    line.strip_prefix(POLICY_HEADER).map(|name| ContextHeader::Policy(text(name)))
}

/// The lines that begin the points of a policy.
pub(crate) fn headers(database: &str, policy: &str) -> Vec<u8> {
    [DATABASE_HEADER, database.as_bytes(), b"\n", POLICY_HEADER, policy.as_bytes(), b"\n"].concat()
}

/// Whether a line that could not be parsed is a statement, such as an export has below `# DDL`.
pub(crate) fn is_statement(line: &[u8]) -> bool {
    const BEGINNINGS: [&[u8]; 5] = [
        b"CREATE DATABASE ",
        b"CREATE RETENTION ",
        b"CREATE USER ",
        b"ALTER RETENTION ",
        b"GRANT ",
    ];
    BEGINNINGS.iter().any(|beginning| line.starts_with(beginning))
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPORT: &str = "\
# INFLUXDB EXPORT: 1677-09-21T00:12:43Z - 2262-04-11T23:47:16Z
# DDL
CREATE DATABASE shop WITH NAME autogen
# DML
# CONTEXT-DATABASE:_internal
# CONTEXT-RETENTION-POLICY:monitor
runtime Alloc=1i 1
# CONTEXT-DATABASE:shop
# CONTEXT-RETENTION-POLICY:autogen
# writing tsm data
till,no=1 sum=20.5 1
till,no=2 sum=21 1
# CONTEXT-DATABASE:shop
# CONTEXT-RETENTION-POLICY:autogen
# writing wal data
till,no=1 sum=22 2
# CONTEXT-DATABASE:empty
# CONTEXT-RETENTION-POLICY:autogen
# CONTEXT-DATABASE:shop
# CONTEXT-RETENTION-POLICY:year
till,no=1 sum=99 1
";

    /// Loads the export in chunks of `lines` lines. Returns the loaded sums, all notes, and the
    /// error, if any.
    fn load(chosen: Option<&str>, lines: usize) -> (Vec<String>, Vec<String>, Option<String>) {
        let mut contexts = ExportContexts::new(chosen.map(str::to_owned));
        let all: Vec<&str> = EXPORT.split_inclusive('\n').collect();
        let mut sums = Vec::new();
        let mut notes = Vec::new();

        for (number, piece) in all.chunks(lines).enumerate() {
            let text = piece.concat();
            let first_line = number * lines + 1;
            let chunk = LineChunk {
                text: text.clone().into(),
                first_line,
                format: ChunkFormat::Text,
                source: None,
            };
            let selection = contexts.select(chunk);

            for chunk in selection.chunks {
                let text = String::from_utf8(chunk.text).unwrap();
                let values =
                    text.lines().filter_map(|line| line.split_once("sum=")?.1.split_once(' '));
                sums.extend(values.map(|(sum, _)| sum.to_owned()));
            }
            notes.extend(selection.notes);
            if let Some(stop) = selection.stop {
                assert!(text.as_bytes().starts_with(&stop.before));
                assert_eq!(all[stop.line - 1], "till,no=1 sum=99 1\n");
                return (sums, notes, Some(stop.reason));
            }

            // Simulates a load that is resumed after every chunk.
            let position = contexts.position().cloned();
            contexts = ExportContexts::new(chosen.map(str::to_owned));
            if let Some(position) = &position {
                contexts.resume(position);
            }
        }
        (sums, notes, contexts.missing())
    }

    #[test]
    fn contexts_are_never_mixed() {
        for lines in [1, 2, 5, 100] {
            let (sums, notes, stopped) = load(None, lines);
            assert_eq!(sums, ["20.5", "21", "22"]);
            let stopped = stopped.unwrap();
            for phrase in ["--context shop:autogen", "--context shop:year", "line 19"] {
                assert!(stopped.contains(phrase), "{stopped}");
            }
            assert_eq!(notes.len(), 1, "{notes:?}");
            assert!(notes[0].contains("_internal:monitor"), "{notes:?}");
        }
    }

    #[test]
    fn two_policies_of_a_chosen_database_are_not_mixed() {
        for lines in [1, 3, 100] {
            let (sums, _, stopped) = load(Some("shop"), lines);
            assert_eq!(sums, ["20.5", "21", "22"]);
            let stopped = stopped.unwrap();
            assert!(stopped.contains("shop:year") && stopped.contains("--create"), "{stopped}");
        }
    }

    #[test]
    fn a_default_policy_of_another_name_is_reported() {
        for (chosen, warnings) in [("shop:year", 1), ("shop:autogen", 0)] {
            let mut contexts = ExportContexts::new(Some(chosen.to_owned()));
            contexts.destination = DestinationPolicy::Default("autogen".to_owned());
            let notes =
                contexts.select(LineChunk { text: EXPORT.into(), ..LineChunk::default() }).notes;
            let found = notes.iter().filter(|note| note.contains("default policy autogen"));
            assert_eq!(found.count(), warnings, "{notes:?}");
        }
    }

    #[test]
    fn one_of_them_can_be_chosen() {
        for lines in [1, 3, 100] {
            for (chosen, expected) in [
                ("shop:year", &["99"][..]),
                ("shop:autogen", &["20.5", "21", "22"][..]),
                ("_internal", &[][..]),
            ] {
                let (sums, _, missing) = load(Some(chosen), lines);
                assert_eq!(
                    (sums, missing),
                    (expected.iter().map(|s| (*s).to_owned()).collect(), None)
                );
            }
            let missing = load(Some("other"), lines).2.unwrap();
            assert!(
                missing.contains("only of _internal:monitor, shop:autogen, shop:year"),
                "{missing}"
            );
        }
    }
}
