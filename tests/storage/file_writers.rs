//! Keeps the product from writing a file for later use in any other way than with
//! `quorate_segment::disk::replace` and its neighbours. A file that is written in place, or renamed
//! before its sync, can be empty after a power cut.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The calls that create, copy or rename a file, and the commands that do so.
const CALLS: [&str; 11] = [
    "fs::write(",
    "fs::copy(",
    "fs::rename(",
    "disk.rename(",
    "File::create",
    ".create(true)",
    ".create_new(true)",
    "Open::Create",
    "\"install\"",
    "\"cp\"",
    "\"mv\"",
];

/// The files that may have such calls, by the start of their paths, and why.
const EXEMPT: &[(&str, &str)] = &[
    ("protocol/segment/src/", "the shared functions, segments and locks"),
    (
        "client/backup/src/directory/draft.rs",
        "streams, with one sync of the directory for all of them",
    ),
    ("client/backup/src/directory/lock.rs", "locks, and the drafts of those streams"),
    ("client/import/src/checkpoints.rs", "appends lines whose loss is harmless"),
    ("client/import/src/state.rs", "appends lines whose loss is harmless"),
    (
        "client/loader/src/rejects.rs",
        "a stream that may be a pipe, synced at checkpoints and at the end",
    ),
    ("client/rewrite/src/journal.rs", "streams, synced before the state that names them"),
    (
        "client/src/spool/directory.rs",
        "an advisory note with a checksum, the name of a damaged file, and a synced draft with a name of its own",
    ),
    ("node/disk/src/disk_watch/files.rs", "passes calls on"),
    ("node/queues/src/handoff/ledger.rs", "two slots that are written in turn, to need no room"),
    ("node/queues/src/handoff/quarantine.rs", "an empty file, of which only the name counts"),
    (
        "node/queues/src/journal/bounds.rs",
        "a note with a checksum, which proves nothing if it is torn",
    ),
    ("node/queues/src/journal/spare.rs", "reused segments"),
    ("node/disk/src/lmdb/lock.rs", "a lock"),
    ("node/meta/src/second_copy.rs", "a file of LMDB, synced before it is installed"),
    ("node/src/data/lock_file.rs", "a lock"),
    ("node/cli/src/bench/", "scratch files"),
    ("node/cli/src/children.rs", "a log"),
    ("node/cli/src/dev/directory.rs", "a lock"),
    ("node/cli/src/host.rs", "an empty file, of which only the owner counts"),
    ("node/cli/src/host/service.rs", "a log"),
    ("node/shard/src/compact/dense/", "scratch files"),
    ("node/shard/src/compact/reserve.rs", "empty files, of which only the space counts"),
    ("node/shard/src/format/markers.rs", "empty files, of which only the names count"),
    (
        "node/shard/src/format/summary.rs",
        "a cache with a checksum, written whenever a shard is closed",
    ),
    ("node/shard/src/image/receive.rs", "a file of LMDB, synced while it arrives"),
    ("node/shard/src/verify/background.rs", "an advisory note with a checksum"),
    (
        "node/src/data/place.rs",
        "a signal to a waiting process, after whose loss the operator repeats a command",
    ),
    ("node/src/tasks/withdrawal/probe.rs", "a probe of the disk"),
];

fn sources(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let is_product = |path: &PathBuf| {
        !["tests", "examples", "benches", "target"]
            .iter()
            .any(|skipped| path.file_stem().unwrap() == *skipped)
    };
    let below = |path: PathBuf| if path.is_dir() { sources(&path) } else { vec![path] };
    let files = entries.filter(is_product).flat_map(below);
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

fn writes_files(source: &Path) -> bool {
    let text = fs::read_to_string(source).unwrap();
    let code = text.lines().take_while(|line| *line != "mod tests {");
    let mut code = code.filter(|line| !line.trim_start().starts_with("//"));
    code.any(|line| CALLS.iter().any(|call| line.contains(call)))
}

#[test]
fn only_the_listed_files_write_without_the_shared_functions() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let all = ["certs", "client", "node", "protocol"]
        .into_iter()
        .flat_map(|directory| sources(&root.join(directory)));
    let mut unlisted = Vec::new();
    let mut unused = BTreeSet::from_iter(EXEMPT);
    for source in all.filter(|source| writes_files(source)) {
        let path = source.strip_prefix(root).unwrap().display().to_string();
        match EXEMPT.iter().find(|(start, _)| path.starts_with(start)) {
            Some(exempt) => _ = unused.remove(exempt),
            None => unlisted.push(path),
        }
    }
    assert_eq!(
        unlisted, [""; 0],
        "use `disk::replace` or `disk::rename` there, or list the file with a reason"
    );
    assert_eq!(unused, BTreeSet::new(), "these need no exemption any more");
}
