//! Checks the rest of the specification against the code: the ops, the fields of all types on the
//! wire, the codes of the tutorial, and the document's own links.
//!
//! Invariant: every type on the wire appears once in a table of parts I and II, and matches its
//! definition in the code. The tutorial repeats the rows that it needs. A failing test prints the
//! correct rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use quorate_protocol::{
    change::Change,
    code::{Class, Code},
    frame::Message,
    grant::ClientGrants,
    hello::{Hello, Introduction, Welcome},
    map::MapUpdate,
    message::*,
    restore::Metadata,
};
use quorate_test_support::spec::document;

use crate::describe::Types;

/// Every message, by op.
macro_rules! messages {
    ($($message:ident)*) => {
        fn messages(types: &mut Types) -> BTreeMap<u16, &'static str> {
            $(types.add::<$message>();)*
            [$(($message::OP, stringify!($message))),*].into()
        }
    };
}

messages! {
    Hello Welcome Ping Pong Cancel ReadClock ClockRead Write Written Deliver Delivered Mark Marked
    HintFate HintFated HandOn HandedOn MetaGet MetaState Propose Proposed Join Joined MetaWatch
    MetaSync MetaSynced MetaLog MetaLogEnd
    Delete Deleted ListDeletions DeletionList ReadVersion VersionRead ListDrops DropList
    ListNewDeletions NewDeletions
    MetaChanged Grants GrantList Tokens TokenList Scan Rows Digest Digested Verify Verified
    Shards ShardList Follow Followed Compare Compared Pull Pulled Repair Repaired Fence Fenced
    Span Spanned Arrivals ArrivalList Select Selected List Names Gather Gathered ListUnion UnionNames
    Locate Located Recheck Rechecked ReadVitals Vitals ReadTimes TimesRead ConfirmTime TimeConfirmed AcceptVersions VersionsAccepted
    ReportLoss LossReported
    DescribeImage ImageDescribed ReadImage ImageRead BeginUpload UploadBegun WriteImage ImageWritten
    InstallImage ImageInstalled Ingest Ingested MetaExport MetaExported
    MakeWish WishMade ListMoves MoveList ReadLoad LoadRead
    Measure Measured ListDefinitions DefinitionList CheckPassword PasswordChecked
    KeepTurn TurnKept ReadCheckpoint CheckpointRead ListArrivedTimes ArrivedTimesList
    ReadHandover HandoverRead
    Relay Relayed Probe Probed DialBack DialledBack SearchFields FieldsSearched
    CheckFormat FormatChecked
    RaftAppend RaftAppended RaftVote RaftVoted RaftSnapshot RaftInstalled RaftStand RaftStanding
    RaftVoters RaftVoting Status NodeStatus Hints HintList HintsDo HintsDone Marks MarkList
    HintsVerify HintsVerified Survey Surveyed Recover Recovery Contact Contacted Failure
}

/// All types on the wire: messages, their extensions, and the contents of payloads.
fn types() -> Types {
    let mut types = Types::default();
    messages(&mut types);
    types.add::<Introduction>();
    types.add::<OrderedWrite>();
    types.add::<OrderedWritten>();
    types.add::<FollowMatching>();
    types.add::<Notice>();
    types.add::<MemoryUse>();
    types.add::<OpenGateway>();
    types.add::<ShardState>();
    types.add::<HintInfo>();
    types.add::<MarkInfo>();
    types.add::<QueueVerified>();
    types.add::<Member>();
    types.add::<Lacking>();
    types.add::<Arrival>();
    types.add::<ArrivedTimes>();
    types.add::<Handover>();
    types.add::<Comparisons>();
    types.add::<Standing>();
    types.add::<Measures>();
    types.add::<MovePlan>();
    types.add::<Load>();
    types.add::<ClientGrants>();
    types.add::<MapUpdate>();
    types.add::<Metadata>();
    types.add::<Change>();
    types
}

/// The tutorial, and the rest of the document.
fn parts(document: &str) -> (&str, &str) {
    let (reference, tutorial) = document.split_once("\n# Tutorial: writing a client\n").unwrap();
    (tutorial, reference)
}

fn cells(row: &str) -> Vec<String> {
    let cells = row.trim_matches('|').split('|');
    cells.map(|cell| cell.trim().replace('`', "")).collect()
}

/// The rows of all tables whose first columns have these names.
fn rows(text: &str, columns: &[&str]) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some(head) = line.strip_prefix('|').map(cells) else { continue };
        let table = lines.by_ref().take_while(|line| line.starts_with('|'));
        let table: Vec<&str> = table.collect();
        let mut names = columns.iter().enumerate();
        if names.all(|(at, name)| head.get(at).is_some_and(|found| found == name)) {
            rows.extend(table.into_iter().skip(1).map(cells));
        }
    }
    rows
}

/// Compares table rows of names and fields with the `known` types, and lists the mismatches. With
/// `all`, every known type must have a row.
fn faults(rows: &[Vec<String>], known: &BTreeMap<String, String>, all: bool) -> Vec<String> {
    let mut faults = Vec::new();
    let mut seen = BTreeSet::new();
    for row in rows {
        let name = &row[0];
        let fields = &row[1];
        match known.get(name) {
            None => faults.push(format!("{name}: there is no such type")),
            Some(_) if !seen.insert(name) => faults.push(format!("{name}: stands here twice")),
            Some(right) if right != fields => faults.push(format!("| {name} | {right} |")),
            Some(_) => {}
        }
    }
    let missing = known.iter().filter(|(name, _)| all && !seen.contains(name));
    faults.extend(missing.map(|(name, fields)| format!("missing: | {name} | {fields} |")));
    faults
}

#[test]
fn the_tables_of_fields_are_what_the_types_say() {
    let types = types();
    let document = document();
    let (tutorial, reference) = parts(&document);
    let mut wrong = Vec::new();
    for (columns, known) in [
        (["structure", "fields"], types.structures()),
        (["variant", "fields"], types.variants("Change")),
        (["definition", "fields"], types.variants("Definition")),
        (["term", "fields"], types.variants("Term")),
        (["edit", "fields"], types.variants("Edit")),
        (["change", "fields"], types.variants("MapChange")),
    ] {
        wrong.extend(faults(&rows(reference, &columns), &known, true));
        wrong.extend(faults(&rows(tutorial, &columns), &known, false));
    }
    assert!(wrong.is_empty(), "the specification must say:\n{}", wrong.join("\n"));
}

#[test]
fn the_messages_of_the_tutorial_have_the_ops_and_fields_of_the_code() {
    let mut types = Types::default();
    let ops = messages(&mut types);
    let known = types.structures();
    let document = document();
    let found = rows(parts(&document).0, &["op", "message", "fields"]);
    assert!(found.len() > 10, "{found:?}");
    for row in found {
        let op = ops.iter().find(|(_, name)| **name == row[1]).map(|(op, _)| format!("{op:#06x}"));
        assert_eq!((op.as_ref(), known.get(&row[1])), (Some(&row[0]), Some(&row[2])), "{row:?}");
    }
}

#[test]
fn the_table_of_ops_has_every_request_with_its_answer() {
    let ops = messages(&mut Types::default());
    for (op, name) in OPS {
        assert_eq!(ops.get(op), Some(name), "{op:#06x} is missing in `messages!`");
    }
    let answer = |op: u16| match ops.get(&(op | 0x8000)) {
        Some(name) => format!("{name} {:#06x}", op | 0x8000),
        None => "none".to_owned(),
    };
    let requests = ops.iter().filter(|(op, _)| **op < 0x8000);
    let expected: Vec<_> = requests
        .map(|(op, name)| [format!("{op:#06x}"), (*name).to_owned(), answer(*op)])
        .collect();
    let document = document();
    let mut found = rows(parts(&document).1, &["op", "request", "reply"]);
    let failure = found.pop().unwrap();
    assert_eq!((failure[0].as_str(), &failure[2][..7]), ("0xffff", "Failure"));
    let found: Vec<_> = found.iter().map(|row| [0, 1, 2].map(|cell| row[cell].clone())).collect();
    assert_eq!(found, expected);
}

/// A new type in a payload must not be forgotten in the tables.
#[test]
fn every_type_of_the_protocol_is_described() {
    let types = types();
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let files = ["message.rs", "hello.rs", "map.rs", "change.rs", "grant.rs", "token.rs"];
    let mut files = Vec::from(files.map(|file| sources.join(file)));
    for directory in ["message", "map"] {
        let entries = std::fs::read_dir(sources.join(directory)).unwrap();
        files.extend(entries.map(|entry| entry.unwrap().path()));
    }
    let mut found = 0;
    let mut travels = false;
    for file in files {
        for line in std::fs::read_to_string(&file).unwrap().lines() {
            if line.starts_with("#[derive(") {
                travels = line.contains("Deserialize");
            }
            let name = line.strip_prefix("pub struct ").or_else(|| line.strip_prefix("pub enum "));
            let Some(name) = name.filter(|_| travels) else { continue };
            let name = name.split(|c: char| !c.is_alphanumeric()).next().unwrap();
            assert!(types.knows(name), "{name} of {} is missing in `types`", file.display());
            found += 1;
            travels = false;
        }
    }
    assert!(found > 100, "{found}");
}

#[test]
fn the_tutorial_does_with_each_code_what_its_class_says() {
    let document = document();
    let rows = rows(parts(&document).0, &["codes", "what to do"]);
    let row_of = |code: Code| {
        let number = code.number().to_string();
        let named = |row: &Vec<String>| row[0].split(", ").any(|named| named == number);
        rows.iter().position(named)
    };
    for code in Code::ALL {
        let expected = match (code, code.class()) {
            // The node's map is behind the client's, and may have caught up by the next attempt.
            (Code::StaleMeta, _) | (_, Class::Retry) => Some(0),
            // This part will never be accepted, but its points can be routed again with a newer
            // map.
            (Code::ShardGone | Code::OutOfGroup, _) | (_, Class::RefreshMeta) => Some(1),
            (_, Class::RetryElsewhere) => Some(2),
            (_, Class::Never) => None,
        };
        assert_eq!(row_of(*code), expected, "{code:?}");
    }
}

#[test]
fn the_tutorial_fits_into_five_thousand_words() {
    let document = document();
    let words = parts(&document).0.split_whitespace().count();
    assert!(words <= 5_000, "{words}");
}

/// The anchor that a link uses for a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[test]
fn the_contents_link_to_every_numbered_section() {
    let document = document();
    let (contents, _) = document.split_once("\n# Part I:").unwrap();
    let mut linked = 0;
    for line in document.lines().filter(|line| line.starts_with("##")) {
        let heading = line.trim_start_matches('#').trim();
        if heading.starts_with(|c: char| c.is_ascii_digit()) {
            assert!(contents.contains(&format!("#{})", anchor(heading))), "{heading}");
            linked += 1;
        }
    }
    assert!(linked > 50, "{linked}");
}

#[test]
fn every_link_and_every_section_that_is_named_exists() {
    let document = document();
    let headings = document.lines().filter(|line| line.starts_with('#'));
    let headings: Vec<&str> = headings.map(|line| line.trim_start_matches('#').trim()).collect();
    let anchors: BTreeSet<String> = headings.iter().map(|heading| anchor(heading)).collect();
    for link in document.split("](#").skip(1) {
        let link = link.split(')').next().unwrap();
        assert!(anchors.contains(link), "#{link}");
    }
    let numbers: BTreeSet<&str> =
        headings.iter().filter_map(|heading| heading.split(' ').next()).collect();
    let mut named = 0;
    for (at, word) in document.match_indices("section ") {
        let number = document[at + word.len()..].split(|c: char| !c.is_ascii_digit() && c != '.');
        let number = number.map(|number| number.trim_end_matches('.')).next().unwrap();
        if number.is_empty() || document[..at].ends_with("RFC 9000, ") {
            continue;
        }
        let exists = numbers.contains(number) || numbers.contains(format!("{number}.").as_str());
        assert!(exists, "section {number}");
        named += 1;
    }
    assert!(named > 50, "{named}");
}
