//! The command's directories in the user's home, by the XDG Base Directory Specification.
//!
//! Invariant: a relative path in a variable counts as unset, as that specification demands.

use std::{env, path::PathBuf};

/// The directory for histories and the progress of commands.
pub(crate) fn state() -> Option<PathBuf> {
    below("XDG_STATE_HOME", ".local/state")
}

/// The directory for stored data.
pub(crate) fn data() -> Option<PathBuf> {
    below("XDG_DATA_HOME", ".local/share")
}

fn below(variable: &str, default: &str) -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute(variable).or_else(|| Some(absolute("HOME")?.join(default)))?;
    Some(base.join("quorate"))
}
