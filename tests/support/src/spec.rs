//! Reads the test vectors out of the specification, for the tests of every crate.
//!
//! Invariant: nothing in the document is silently skipped. The reader panics on a missing or
//! unlisted file, on a malformed fence, head or line, on a kind without vectors, and on a missing
//! entry.

use std::{fmt::Debug, path::Path, str::FromStr};

/// One fenced block: its head, its `key: value` lines other than `hex`, and the bytes of its `hex`
/// lines.
#[derive(Clone, Debug)]
pub struct Vector {
    pub name: String,
    pub kind: String,
    pub entries: Vec<(String, String)>,
    pub bytes: Vec<u8>,
}

impl Vector {
    /// The values of `key`, in order.
    pub fn all(&self, key: &str) -> Vec<&str> {
        let entries = self.entries.iter().filter(|(found, _)| found == key);
        entries.map(|(_, value)| value.as_str()).collect()
    }

    /// The only value of `key`.
    pub fn one(&self, key: &str) -> &str {
        match self.all(key)[..] {
            [value] => value,
            ref other => panic!("{}: {} values of {key}", self.name, other.len()),
        }
    }

    /// The only value of `key`, read as a `T`.
    pub fn number<T: FromStr<Err: Debug>>(&self, key: &str) -> T {
        let value = self.one(key);
        let read = value.parse();
        read.unwrap_or_else(|error| panic!("{}: {key}: {value}: {error:?}", self.name))
    }
}

/// Decodes a text of hexadecimal digits, ignoring white space.
pub fn unhex(text: &str) -> Vec<u8> {
    let digits = text.chars().filter(|c| !c.is_whitespace());
    let digits: Vec<u32> = digits.map(|c| c.to_digit(16).expect("a digit")).collect();
    assert!(digits.len().is_multiple_of(2), "half a byte at the end of {text}");
    let byte = |pair: &[u32]| u8::try_from(pair[0] * 16 + pair[1]).unwrap();
    digits.chunks(2).map(byte).collect()
}

/// `a=1 b=2` as numbers, in that order.
pub fn numbers(text: &str) -> Vec<u64> {
    let values = text.split_whitespace().filter_map(|word| word.split_once('=')?.1.parse().ok());
    values.collect()
}

/// The files of the specification, from the root of the repository. The tutorial comes last.
const FILES: [&str; 11] = [
    "SPEC.md",
    "docs/spec/README.md",
    "docs/spec/admin-ops.md",
    "docs/spec/backups.md",
    "docs/spec/metadata-files.md",
    "docs/spec/metadata.md",
    "docs/spec/node-ops.md",
    "docs/spec/segments.md",
    "docs/spec/shards.md",
    "docs/spec/spools.md",
    "docs/spec/tutorial.md",
];

/// The whole document: all its files, joined. The repository's root is a directory above the crate.
pub fn document() -> String {
    let mut directories = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = directories.find(|directory| directory.join("SPEC.md").is_file()).expect("SPEC.md");
    for entry in std::fs::read_dir(root.join("docs/spec")).expect("docs/spec") {
        let file = format!("docs/spec/{}", entry.unwrap().file_name().to_string_lossy());
        assert!(!file.ends_with(".md") || FILES.contains(&file.as_str()), "add {file} to `FILES`");
    }
    let read = |file: &str| {
        std::fs::read_to_string(root.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
    };
    FILES.map(read).join("\n")
}

/// All vectors of the document, in its order.
pub fn all_vectors() -> Vec<Vector> {
    let document = document();
    let mut lines = document.lines();
    let mut found = Vec::new();
    while let Some(line) = lines.next() {
        let Some(head) = line.strip_prefix("```vector") else {
            continue;
        };
        let head = head.strip_prefix(" name=").and_then(|head| head.split_once(" kind="));
        let (name, kind) = head.unwrap_or_else(|| panic!("the head of a vector: {line}"));

        let mut entries = Vec::new();
        let mut hex = String::new();
        loop {
            let line = lines.next().unwrap_or_else(|| panic!("{name} has no end"));
            if line == "```" {
                break;
            }
            match line.split_once(": ") {
                Some(("hex", digits)) => hex += digits,
                Some((key, value)) => entries.push((key.to_owned(), value.to_owned())),
                None => panic!("{name}: {line}"),
            }
        }

        found.push(Vector {
            name: name.to_owned(),
            kind: kind.to_owned(),
            entries,
            bytes: unhex(&hex),
        });
    }
    found
}

/// The vectors of a kind, at least one.
pub fn vectors(kind: &str) -> Vec<Vector> {
    let mut found = all_vectors();
    found.retain(|vector| vector.kind == kind);
    assert!(!found.is_empty(), "no vectors of kind {kind}");
    found
}

/// The only vector of this kind and name.
pub fn vector(kind: &str, name: &str) -> Vector {
    let mut found = vectors(kind);
    found.retain(|vector| vector.name == name);
    assert_eq!(found.len(), 1, "vectors {name} of kind {kind}");
    found.remove(0)
}
