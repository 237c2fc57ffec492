//! Decides from the system calls of a process which of its writes a power cut would keep.
//!
//! Invariant: only what POSIX promises counts. Bytes are durable after a sync of their file that
//! began after their write. A name is durable after a sync of its directory that began after the
//! name was given.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use crate::storage::sync_order::{Call, calls};

#[derive(Debug, PartialEq, Eq)]
enum Action {
    /// The text of the call has the first bytes that it wrote.
    Write(String),
    Sync,
    Create,
    RenameFrom(PathBuf),
    Remove,
}

/// A successful call on a path below the test's directory.
#[derive(Debug)]
struct Event {
    action: Action,
    /// The path, relative to the test's directory.
    path: PathBuf,
    begun: f64,
    ended: f64,
}

/// The events of one process, in the order of their ends.
pub(super) struct Trace(Vec<Event>);

/// The command that runs a program, and writes its trace to `file`.
pub(super) fn wrapper(file: &Path) -> Vec<OsString> {
    let calls = "trace=/^(mkdir|openat|rename|unlink|p?write|fsync|fdatasync)";
    let words = ["strace", "-f", "--seccomp-bpf", "-ttt", "-T", "-y", "-s", "16384", "-e", calls];
    let mut wrapper: Vec<OsString> = words.map(Into::into).into();
    wrapper.extend(["-o".into(), file.into()]);
    wrapper
}

/// `root` is the name of the test's directory.
fn event(call: Call, root: &str) -> Option<Event> {
    let Call { begun, ended, text } = call;
    let (request, result) = text.rsplit_once(" = ")?;
    if !result.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }

    let (name, arguments) = request.split_once('(')?;
    let relative = |path: &str| Some(path.split_once(root)?.1.trim_start_matches('/').into());
    let descriptor = || relative(arguments.split(['<', '>']).nth(1)?);
    let quoted = |index: usize| relative(arguments.split('"').nth(2 * index + 1)?);

    let (action, path) = match name {
        "fsync" | "fdatasync" => (Action::Sync, descriptor()?),
        "mkdir" | "mkdirat" => (Action::Create, quoted(0)?),
        "openat" if arguments.contains("O_CREAT") => (Action::Create, quoted(0)?),
        "unlink" | "unlinkat" => (Action::Remove, quoted(0)?),
        _ if name.starts_with("rename") => (Action::RenameFrom(quoted(0)?), quoted(1)?),
        _ if name.contains("write") => (Action::Write(arguments.to_owned()), descriptor()?),
        _ => return None,
    };
    Some(Event { action, path, begun, ended })
}

impl Trace {
    /// Reads the trace of a process that has ended. The file lies in the test's directory.
    pub(super) fn read(file: &Path) -> Self {
        let root = file.parent().unwrap().file_name().unwrap().to_str().unwrap();
        Self(calls(file).into_iter().filter_map(|call| event(call, root)).collect())
    }

    fn is_synced(&self, path: &Path, after: f64, before: f64) -> bool {
        let mut syncs = self.0.iter().filter(|event| event.action == Action::Sync);
        syncs.any(|sync| sync.path == path && after <= sync.begun && sync.ended <= before)
    }

    /// Checks the first write since `asked` that puts `text` into a file whose path begins with
    /// `prefix`. Its bytes and its path must be durable at `answered`.
    pub(super) fn assert_stored(&self, prefix: &str, text: &str, asked: f64, answered: f64) {
        let write = self.0.iter().find(|event| {
            matches!(&event.action, Action::Write(bytes) if bytes.contains(text))
                && event.path.to_str().unwrap().starts_with(prefix)
                && event.begun >= asked
        });
        let write = write.unwrap_or_else(|| panic!("{text:?} was never written to {prefix}"));

        let path = &write.path;
        assert!(self.is_synced(path, write.ended, answered), "{path:?} is answered unsynced");
        self.assert_named(path, answered);
    }

    /// Checks that the names of a file and of all its directories are durable at the time `by`.
    pub(super) fn assert_named(&self, file: &Path, by: f64) {
        for path in file.ancestors().filter(|path| *path != Path::new("")) {
            let naming = self.naming(path, by);
            let is_durable = self.is_synced(path.parent().unwrap(), naming.ended, by);
            assert!(is_durable, "the name of {path:?} is not synced in time");
        }
    }

    /// Checks that a file was written as a draft, and synced before it got its name.
    pub(super) fn assert_drafted(&self, path: &Path, by: f64) {
        let naming = self.naming(path, by);
        let Action::RenameFrom(draft) = &naming.action else { panic!("{path:?} had no draft") };
        let last_write = self.0.iter().rfind(|event| {
            matches!(event.action, Action::Write(_))
                && event.path == *draft
                && event.ended <= naming.begun
        });
        let written = last_write.unwrap_or_else(|| panic!("{draft:?} was not written")).ended;
        assert!(self.is_synced(draft, written, naming.begun), "{draft:?} is renamed unsynced");
    }

    /// The call that has given a path its name: the last rename before `by`, or else its creation.
    fn naming(&self, path: &Path, by: f64) -> &Event {
        let events = || self.0.iter().filter(|event| event.path == path && event.ended <= by);
        let renamed = events().rfind(|event| matches!(event.action, Action::RenameFrom(_)));
        let naming = renamed.or_else(|| events().find(|event| event.action == Action::Create));
        naming.unwrap_or_else(|| panic!("{path:?} was not created in time"))
    }

    /// When the call began that has given a path its name.
    pub(super) fn named_at(&self, path: &Path) -> f64 {
        self.naming(path, f64::INFINITY).begun
    }

    /// As [`Self::named_at`], for the first of several files that a rename has given this path.
    pub(super) fn first_named_at(&self, path: &Path) -> f64 {
        let mut renames =
            self.0.iter().filter(|event| matches!(event.action, Action::RenameFrom(_)));
        let first = renames.find(|event| event.path == path);
        first.unwrap_or_else(|| panic!("no file was renamed to {path:?}")).begun
    }

    /// Checks that the removals in the directory `first` are durable before the first removal in
    /// the directory `then`.
    pub(super) fn assert_removed_in_order(&self, first: &Path, then: &Path) {
        let removals = |directory: &Path| -> Vec<&Event> {
            let all = self.0.iter().filter(|event| event.action == Action::Remove);
            all.filter(|event| event.path.parent() == Some(directory)).collect()
        };
        let after = removals(first).last().expect("nothing was removed first").ended;
        let before = removals(then).first().expect("nothing was removed then").begun;
        assert!(self.is_synced(first, after, before), "{first:?} is not synced in time");
    }
}
