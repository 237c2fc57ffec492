//! Lets a directory that was copied or moved use its own files.
//!
//! `node.toml` and `run` have absolute paths, which after `cp -a` or `mv` lead into the *origin*. Releases have not recorded where
//! they set a directory up, so the origin is read from those paths.
//!
//! Invariants: a directory never starts or deletes the data of another host's directory. Relative paths, variables and paths outside
//! the origin stay as they are. Only the set-up and the start of a node rewrite files, because other commands may see the directory
//! of a running container under another path.

use std::{
    env, fs,
    ops::Range,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use quorate_node::{disk, tools::CLUSTER_FILE};
use serde_json::json;
use toml::de::DeTable;

use super::{Host, RECORD, script, unusable};
use crate::{fail::Fail, node::directories::IDENTITY, tell};

const DATA: &str = "data";
const MEMBERS: &str = "cluster_file";
const CERTIFICATE: &str = "gateway_settings.tls_cert";
/// The settings that are paths.
const PATHS: [&str; 5] =
    [DATA, MEMBERS, CERTIFICATE, "gateway_settings.tls_key", "gateway_settings.collectd_typesdb"];

/// An absolute path in `node.toml`.
struct Written {
    setting: &'static str,
    /// The place of its value in the file.
    place: Range<usize>,
    path: PathBuf,
}

fn absolute_paths(text: &str) -> Vec<Written> {
    let Ok(file) = DeTable::parse(text) else { return Vec::new() };
    let written = |setting: &'static str| {
        let value = match setting.split_once('.') {
            Some((table, name)) => file.get_ref().get(table)?.get_ref().as_table()?.get(name)?,
            None => file.get_ref().get(setting)?,
        };
        let path = PathBuf::from(value.get_ref().as_str()?);
        path.is_absolute().then(|| Written { setting, place: value.span(), path })
    };
    PATHS.into_iter().filter_map(written).collect()
}

/// Whether both paths lead to one file, also through links and mounts.
pub(super) fn is_same(one: &Path, other: &Path) -> bool {
    let identity = |path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
    identity(one).is_some_and(|it| Some(it) == identity(other))
}

pub(super) fn is_host(dir: &Path) -> bool {
    dir.join(RECORD).exists()
}

/// Whether the path of a setting leads to anything. A data directory counts only with an identity.
fn is_there(setting: &str, path: &Path) -> bool {
    if setting == DATA { path.join(IDENTITY).exists() } else { path.exists() }
}

/// What the files of a directory say about where it comes from.
struct Move<'h> {
    dir: &'h Path,
    /// The text of `node.toml`.
    text: String,
    paths: Vec<Written>,
    /// There are several if `node.toml` and `run` were corrected at different times.
    origins: Vec<PathBuf>,
}

impl<'h> Move<'h> {
    fn of(host: &'h Host) -> Self {
        let text = fs::read_to_string(host.config()).unwrap_or_default();
        let mut found =
            Self { dir: &host.dir, paths: absolute_paths(&text), text, origins: Vec::new() };
        if !host.is_system() && is_host(&host.dir) {
            let of_script = script::directory(&host.script());
            let defaults = [(DATA, "data"), (MEMBERS, CLUSTER_FILE), (CERTIFICATE, "certs")];
            let named = defaults.map(|it| found.origin_in(it, of_script.is_some()));
            let all = [of_script].into_iter().chain(named).flatten();
            found.origins = all.filter(|origin| !is_same(origin, &host.dir)).collect();
        }
        found
    }

    fn path(&self, setting: &str) -> Option<&Path> {
        self.paths.iter().find(|it| it.setting == setting).map(|it| &*it.path)
    }

    /// The directory for which a setting has its default, unless the user has chosen that path.
    fn origin_in(&self, (setting, default): (&str, &str), has_script: bool) -> Option<PathBuf> {
        let path = self.path(setting).filter(|path| path.ends_with(default))?;
        let origin = path.parent()?;
        let is_in =
            |setting: &str, dir: &Path| self.path(setting).is_some_and(|it| it.starts_with(dir));
        let is_origin = if setting == CERTIFICATE {
            // Two nodes on one machine may share a certificate for HTTPS.
            self.path(DATA).is_some_and(|data| shares(origin, data))
        } else {
            // A chosen disk that is not mounted looks like a directory that has moved, but leaves the other paths here.
            let is_gone = !is_there(setting, path) && is_there(setting, &self.dir.join(default));
            let is_foreign = !is_in(DATA, self.dir) && !is_in(MEMBERS, self.dir);
            is_host(origin) || is_gone && is_foreign && (!has_script || is_in(CERTIFICATE, origin))
        };
        is_origin.then(|| origin.to_owned())
    }

    /// The path in this directory that takes the place of one in an origin.
    fn own(&self, Written { setting, path, .. }: &Written) -> Option<PathBuf> {
        let holds = |origin: &&PathBuf| {
            // A copy may lie inside its origin.
            path.starts_with(origin)
                && !(self.dir.starts_with(origin) && path.starts_with(self.dir))
        };
        let origin = self.origins.iter().find(holds)?;
        let own = self.dir.join(path.strip_prefix(origin).ok()?);
        // What the user has left behind stays in use. Data that is still the origin's is refused later, with the reason.
        let is_left = is_there(setting, path) && !is_there(setting, &own);
        (!is_left || *setting != DATA && is_host(origin)).then_some(own)
    }
}

/// Whether the directory is a host's, whose node has this data.
fn shares(dir: &Path, data: &Path) -> bool {
    let theirs = || {
        let file: toml::Table = fs::read_to_string(dir.join("node.toml")).ok()?.parse().ok()?;
        Some(dir.join(file.get(DATA)?.as_str()?))
    };
    is_host(dir) && theirs().is_some_and(|it| is_same(&it.join(IDENTITY), &data.join(IDENTITY)))
}

impl Host {
    /// The path that a setting means in this directory, whether or not the file has been rewritten.
    pub(super) fn own_path(&self, setting: &str, path: PathBuf) -> PathBuf {
        let variable = env::var_os(format!("QUORATE__{}", setting.to_uppercase()));
        if variable.is_some_and(|it| !it.is_empty()) {
            return path;
        }
        let found = Move::of(self);
        let written = found.paths.iter().find(|it| it.setting == setting);
        written.and_then(|it| found.own(it)).unwrap_or(path)
    }

    /// Refuses a copy whose data is still that of the original.
    pub(super) fn check_own(&self, data: &Path) -> Result<(), Fail> {
        let origins = Move::of(self).origins;
        let Some(origin) = origins.iter().find(|origin| shares(origin, data)) else {
            return Ok(());
        };
        let (dir, origin, data) = (self.dir.display(), origin.display(), data.display());
        Err(Fail::failed(format!(
            "{dir} is a copy of {origin}, and both would use the data in {data}, so nothing was changed; copy that data too, and \
             name the copy as 'data' in {dir}/node.toml; if {dir} takes the place of {origin}, rename {origin}"
        )))
    }

    /// Rewrites `node.toml` and `run` for this directory. `data` is the directory that the node is going to open.
    pub(super) fn adopt(&self, data: &Path) -> Result<(), Fail> {
        if !is_host(&self.dir) {
            return Ok(());
        }
        self.check_own(data)?;
        let found = Move::of(self);
        let mut edits = Vec::from_iter(
            found.paths.iter().filter_map(|it| Some((it.place.clone(), found.own(it)?))),
        );
        edits.sort_by_key(|(place, _)| place.start);
        let mut text = found.text.clone();
        for (place, own) in edits.into_iter().rev() {
            // A string of JSON is one of TOML too.
            text.replace_range(place, &json!(own.to_string_lossy()).to_string());
        }
        let has_changed = rewrite(&self.config(), &found.text, &text)?;
        // The script comes last, because it may be the only sign of the origin.
        let script = self.script();
        let follow =
            |dir: &Path| rewrite(&self.dir.join("run"), &script, &script::moved(&script, dir));
        let Some(origin) = found.origins.first() else {
            // The present form of the script serves only later copies, so the node also starts without it.
            let _ = script::directory(&script).map(|dir| follow(&dir));
            return Ok(());
        };
        if follow(&self.dir)? || has_changed {
            if is_host(origin) {
                // It names the process of the original.
                let _ = fs::remove_file(self.dir.join("node.pid"));
            }
            let (dir, origin) = (self.dir.display(), origin.display());
            tell(&format!("note: {dir} was copied or moved from {origin}, and uses its own files"));
        }
        Ok(())
    }

    pub(super) fn script(&self) -> String {
        fs::read_to_string(self.dir.join("run")).unwrap_or_default()
    }
}

/// Replaces a file if its text changes, and returns whether it does. The mode stays.
fn rewrite(file: &Path, old: &str, new: &str) -> Result<bool, Fail> {
    if old != new {
        let mode = fs::metadata(file).map_err(unusable(file))?.mode() & 0o777;
        disk::replace_with_mode(file, new.as_bytes(), mode).map_err(unusable(file))?;
    }
    Ok(old != new)
}

/// Prepares the start of a node whose settings are those of a host. `data` is the value of `--data`.
pub(crate) fn before_start(config: &Path, data: Option<&Path>) -> Result<(), Fail> {
    let file = std::path::absolute(config).ok().filter(|file| file.ends_with("node.toml"));
    let Some(dir) = file.as_deref().and_then(Path::parent).filter(|dir| is_host(dir)) else {
        return Ok(());
    };
    let host = Host::at(Some(dir.to_owned()))?;
    host.adopt(&data.map_or_else(|| host.data(), Path::to_owned))
}

#[cfg(test)]
mod tests;
