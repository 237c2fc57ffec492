//! Lets a directory that was copied or moved use its own files.
//!
//! `node.toml` and `run` have absolute paths, which after `cp -a` or `mv` lead into the *origin*.
//! `host.json` records that directory. Releases up to 0.1.7 have not recorded it, so `run` and
//! `cluster_file` name it too. The path of the data never does.
//!
//! Invariants: a directory never starts or deletes the data of another host's directory. Relative
//! paths, variables and paths outside the origin stay as they are. Only the set-up and the start of
//! a node rewrite files, because other commands may see the directory of a running container under
//! another path.

use std::{
    env,
    ffi::OsString,
    fs,
    ops::Range,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

pub(super) use quorate_node::tools::is_same_file as is_same;
use quorate_node::tools::{CLUSTER_FILE, copies, shared_store};
use quorate_protocol::shell;
use quorate_segment::disk;
use serde_json::json;
use toml::de::DeTable;

use super::{HostDirectory, HostRecord, RECORD_FILE, script, unusable};
use crate::{fail::Fail, node::directories::IDENTITY, tell};

const DATA_SETTING: &str = "data";
const MEMBERS_SETTING: &str = "cluster_file";
const CERTIFICATE_SETTING: &str = "gateway_settings.tls_cert";
/// The settings that are paths.
const PATH_SETTINGS: [&str; 5] = [
    DATA_SETTING,
    MEMBERS_SETTING,
    CERTIFICATE_SETTING,
    "gateway_settings.tls_key",
    "gateway_settings.collectd_typesdb",
];

/// An absolute path in `node.toml`.
struct ConfiguredPath {
    setting: &'static str,
    /// The place of its value in the file.
    place: Range<usize>,
    path: PathBuf,
}

fn absolute_paths(text: &str) -> Vec<ConfiguredPath> {
    let Ok(file) = DeTable::parse(text) else { return Vec::new() };
    let configured = |setting: &'static str| {
        let value = match setting.split_once('.') {
            Some((table, name)) => file.get_ref().get(table)?.get_ref().as_table()?.get(name)?,
            None => file.get_ref().get(setting)?,
        };
        let path = PathBuf::from(value.get_ref().as_str()?);
        path.is_absolute().then(|| ConfiguredPath { setting, place: value.span(), path })
    };
    PATH_SETTINGS.into_iter().filter_map(configured).collect()
}

pub(super) fn is_host(dir: &Path) -> bool {
    dir.join(RECORD_FILE).exists()
}

/// Whether the path of a setting leads to anything. A data directory counts only with an identity.
fn is_there(setting: &str, path: &Path) -> bool {
    if setting == DATA_SETTING { path.join(IDENTITY).exists() } else { path.exists() }
}

/// What the files of a directory say about where it comes from.
struct DirectoryMove<'h> {
    dir: &'h Path,
    /// The text of `node.toml`.
    text: String,
    paths: Vec<ConfiguredPath>,
    /// There are several if the files were corrected at different times.
    origins: Vec<PathBuf>,
    /// Whether `host.json` has a place.
    is_recorded: bool,
}

impl<'h> DirectoryMove<'h> {
    fn of(host: &'h HostDirectory) -> Self {
        let text = fs::read_to_string(host.config()).unwrap_or_default();
        let record = host.record().ok().flatten();
        let recorded = record.and_then(|record| record.place).map(PathBuf::from);
        let mut found = Self {
            dir: &host.dir,
            paths: absolute_paths(&text),
            text,
            origins: Vec::new(),
            is_recorded: recorded.is_some(),
        };
        if host.is_system() || !is_host(&host.dir) {
            return found;
        }
        let of_script = script::directory(&host.script());
        let mut named = vec![recorded.clone(), of_script.clone()];
        // An earlier release may have moved the directory again, without changing the record.
        if recorded.is_none_or(|place| !is_same(&place, &host.dir)) {
            named.push(found.origin_of_cluster_file(of_script.is_some()));
            named.push(found.origin_of_certificate());
        }
        let others = named.into_iter().flatten().filter(|origin| !is_same(origin, &host.dir));
        found.origins = others.collect();
        found
    }

    fn path(&self, setting: &str) -> Option<&Path> {
        self.paths
            .iter()
            .find(|configured| configured.setting == setting)
            .map(|configured| &*configured.path)
    }

    /// The directory for which `cluster_file` has its default, unless the user has chosen that
    /// path.
    fn origin_of_cluster_file(&self, has_script: bool) -> Option<PathBuf> {
        let path = self.path(MEMBERS_SETTING).filter(|path| path.ends_with(CLUSTER_FILE))?;
        let origin = path.parent()?;
        let is_in = |setting: &str, dir: &Path| {
            self.path(setting).is_some_and(|path| path.starts_with(dir))
        };
        // A chosen disk that is not mounted looks like a directory that has moved, but leaves the
        // other paths here.
        let is_gone = !path.exists() && self.dir.join(CLUSTER_FILE).exists();
        let is_foreign = !is_in(DATA_SETTING, self.dir) && !is_in(MEMBERS_SETTING, self.dir);
        let has_moved =
            is_gone && is_foreign && (!has_script || is_in(CERTIFICATE_SETTING, origin));
        (is_host(origin) || has_moved).then(|| origin.to_owned())
    }

    /// The directory of the certificate for HTTPS, if it has the same data. Two nodes on one
    /// machine may share that certificate.
    fn origin_of_certificate(&self) -> Option<PathBuf> {
        let origin =
            self.path(CERTIFICATE_SETTING).filter(|path| path.ends_with("certs"))?.parent()?;
        shared_with(origin, self.path(DATA_SETTING)?).map(|_| origin.to_owned())
    }

    /// The path in this directory that takes the place of one in an origin.
    fn relocated_path(
        &self,
        ConfiguredPath { setting, path, .. }: &ConfiguredPath,
    ) -> Option<PathBuf> {
        let holds = |origin: &&PathBuf| {
            // A copy may lie inside its origin.
            path.starts_with(origin)
                && !(self.dir.starts_with(origin) && path.starts_with(self.dir))
        };
        let origin = self.origins.iter().find(holds)?;
        let own = self.dir.join(path.strip_prefix(origin).ok()?);
        // What the user has left behind stays in use. Data that is still the origin's is refused
        // later, with the reason.
        let is_left = is_there(setting, path) && !is_there(setting, &own);
        (!is_left || (*setting != DATA_SETTING && is_host(origin))).then_some(own)
    }
}

/// The data directory of the host in `dir`.
fn data_of(dir: &Path) -> Option<PathBuf> {
    let file: toml::Table = fs::read_to_string(dir.join("node.toml")).ok()?.parse().ok()?;
    let data = file.get(DATA_SETTING)?.as_str()?;
    is_host(dir).then(|| dir.join(data))
}

/// A store in `data` that the host in `dir` uses too.
fn shared_with(dir: &Path, data: &Path) -> Option<PathBuf> {
    shared_store(data, &data_of(dir)?)
}

/// Whether the operator has chosen between the data of a copy and the newer data of its origin.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyDataChoice {
    Unmade,
    OwnData,
}

impl HostDirectory {
    /// The path that a setting means in this directory, whether or not the file has been rewritten.
    pub(super) fn own_path(&self, setting: &str, path: PathBuf) -> PathBuf {
        let variable = env::var_os(format!("QUORATE__{}", setting.to_uppercase()));
        if variable.is_some_and(|value| !value.is_empty()) {
            return path;
        }
        let found = DirectoryMove::of(self);
        let configured = found.paths.iter().find(|configured| configured.setting == setting);
        configured.and_then(|configured| found.relocated_path(configured)).unwrap_or(path)
    }

    /// The original of a copy whose node has never started. A directory with only settings and
    /// certificates is no such copy.
    pub(super) fn original(&self) -> Option<String> {
        let is_whole = ["run", CLUSTER_FILE].iter().any(|name| self.dir.join(name).exists());
        let is_original = |dir: &PathBuf| {
            is_host(dir) && self.has_authority_of(&Self { dir: dir.clone(), is_named: true })
        };
        let original = DirectoryMove::of(self).origins.into_iter().find(is_original)?;
        // An earlier release may run here without having rewritten the files.
        (is_whole && !self.has_process()).then(|| original.display().to_string())
    }

    /// Refuses a copy that still shares a store with the original.
    pub(super) fn check_own(&self, data: &Path) -> Result<(), Fail> {
        let origins = DirectoryMove::of(self).origins;
        let shared = origins.iter().find_map(|origin| Some((origin, shared_with(origin, data)?)));
        let Some((origin, store)) = shared else { return Ok(()) };
        let dir = self.dir.display();
        let origin = origin.display();
        let (store, remedy) = if store.ends_with(IDENTITY) {
            (data, format!("copy that data too, and name the copy as 'data' in {dir}/node.toml"))
        } else {
            (store.as_path(), format!("give {dir} its own copy of {}", store.display()))
        };
        Err(Fail::failed(format!(
            "{dir} is a copy of {origin}, and both would use the data in {}, so nothing was \
             changed",
            store.display()
        ))
        .help(remedy)
        .help(format!("if {dir} takes the place of {origin}, rename {origin}")))
    }

    /// Refuses a copy whose origin has later writes. Under 0.1.6 or earlier, the copy's own node
    /// may have put them there.
    fn check_newest(&self, found: &DirectoryMove<'_>, data: &Path) -> Result<(), Fail> {
        let of_origins = found
            .origins
            .iter()
            .flat_map(|origin| [data_of(origin), Some(origin.join(DATA_SETTING))]);
        let Some(newer) = of_origins.flatten().find(|other| copies::has_later_writes(other, data))
        else {
            return Ok(());
        };
        let dir = shell::option("--dir", &self.dir.to_string_lossy());
        let newer = script::quoted(&newer);
        let data = script::quoted(data);
        Err(Fail::failed(format!(
            "{data} is a copy of {newer}, which has later writes, so nothing was changed"
        ))
        .help(format!(
            "to continue with the newer data, stop its node, and run 'mv -T {data} {data}.old && \
             cp -aT {newer} {data}'"
        ))
        .help(format!("to continue without those writes, run 'quorate take-over {dir}'")))
    }

    /// Rewrites `node.toml`, `run` and the recorded place for this directory. `data` is the
    /// directory that the node is going to open.
    pub(super) fn adopt(&self, data: &Path, choice: CopyDataChoice) -> Result<(), Fail> {
        if !is_host(&self.dir) {
            return Ok(());
        }

        self.check_own(data)?;
        let found = DirectoryMove::of(self);
        if !found.is_recorded && choice == CopyDataChoice::Unmade {
            self.check_newest(&found, data)?;
        }
        if let Some(original) = found.origins.iter().find_map(|origin| data_of(origin)) {
            copies::note_original(data, &original).map_err(unusable(data))?;
        }

        let mut edits: Vec<_> = found
            .paths
            .iter()
            .filter_map(|configured| {
                Some((configured.place.clone(), found.relocated_path(configured)?))
            })
            .collect();
        edits.sort_by_key(|(place, _)| place.start);
        let mut text = found.text.clone();
        for (place, own) in edits.into_iter().rev() {
            // A string of JSON is one of TOML too.
            text.replace_range(place, &json!(own.to_string_lossy()).to_string());
        }
        let has_changed = rewrite(&self.config(), &found.text, &text)?;

        // The script and the record come last, because they may be the only signs of the origin.
        let script = self.script();
        let follow =
            |dir: &Path| rewrite(&self.dir.join("run"), &script, &script::moved(&script, dir));
        let Some(origin) = found.origins.first() else {
            // The record and the present form of the script serve only later copies, so the node
            // also starts without them.
            let _ = script::directory(&script).map(|dir| follow(&dir));
            if !found.is_recorded {
                let _ = self.record_place();
            }
            return Ok(());
        };

        if follow(&self.dir)? || has_changed {
            if is_host(origin) {
                // It names the process of the original.
                let _ = fs::remove_file(self.dir.join("node.pid"));
            }
            let dir = self.dir.display();
            let origin = origin.display();
            tell(&format!("note: {dir} was copied or moved from {origin}, and uses its own files"));
        }
        self.record_place()
    }

    fn record_place(&self) -> Result<(), Fail> {
        // The node itself needs no record, so a damaged one does not stop it.
        let Ok(Some(record)) = self.record() else { return Ok(()) };
        self.save(&HostRecord { place: None, ..record })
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

/// Refuses the arguments that the script `run` of 0.1.6 or earlier gives to the program. They name
/// the origin's files also in a copy, which would then start its original.
pub(crate) fn check_arguments(command_line: &[OsString]) -> Result<(), Fail> {
    let [program, arguments @ ..] = command_line else { return Ok(()) };
    let Some((dir, flags)) = script::released_line(arguments) else { return Ok(()) };
    let host = HostDirectory::at(Some(dir.to_owned()))?;

    // The package's unit has the same arguments. A directory that is gone may have been moved.
    let has_script = is_host(dir) && !host.script().is_empty();
    if host.is_system() || (dir.exists() && !has_script) {
        return Ok(());
    }

    // Such a script names the program by its path, which need not be in `PATH`.
    let program = script::quoted(Path::new(program));
    let certs = script::quoted(&host.certs());
    let config = script::quoted(&host.config());
    let flags: String =
        flags.iter().map(|flag| format!(" {}", script::quoted(Path::new(flag)))).collect();
    let dir = dir.display();
    Err(Fail::failed(format!(
        "a script 'run' of 0.1.6 or earlier names {dir} with these arguments even after it was \
         copied or moved, so it is unclear which node is meant"
    ))
    .help(format!(
        "start the node of {dir} with '{program} node --certs {certs} --config {config}{flags}', \
         which also corrects its script"
    ))
    .help("for a directory that was copied or moved, give its new path in both flags"))
}

/// Prepares the start of a node whose settings are those of a host. `data` is the value of
/// `--data`.
pub(crate) fn before_start(config: &Path, data: Option<&Path>) -> Result<(), Fail> {
    let file = std::path::absolute(config).ok().filter(|file| file.ends_with("node.toml"));
    let Some(dir) = file.as_deref().and_then(Path::parent).filter(|dir| is_host(dir)) else {
        return Ok(());
    };
    let host = HostDirectory::at(Some(dir.to_owned()))?;
    host.adopt(&data.map_or_else(|| host.data(), Path::to_owned), CopyDataChoice::Unmade)
}

#[cfg(test)]
mod tests;
