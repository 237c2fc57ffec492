//! Finds the directories of the InfluxDB that has used a container's volume, and words the command
//! that imports them.
//!
//! Invariant: the directories are those that InfluxDB's image would use with the same
//! configuration.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
    process::Command,
};

use aws_lc_rs::digest::{SHA256, digest};
use quorate_influx_files::{Directories, Error, Source};
use quorate_protocol::shell;

use crate::{
    fail::Fail,
    host::{
        HostDirectory,
        container::{
            configuration::{InfluxConfiguration, InfluxSetting, SettingsLayer, file},
            last_start::LastStart,
            paused::PausedWork,
            volume,
        },
    },
    tell, tell_with_help,
};

/// InfluxDB's variables for its directories `meta`, `data` and `wal`.
pub(super) const VARIABLES: [&str; 3] =
    ["INFLUXDB_META_DIR", "INFLUXDB_DATA_DIR", "INFLUXDB_DATA_WAL_DIR"];

/// Where the image of InfluxDB 2 has its volume.
const VOLUME_OF_VERSION_2: &str = "/var/lib/influxdb2";

/// Where InfluxDB's files are, if there are any.
#[derive(Clone)]
pub(in crate::host::container) struct InfluxDirectories {
    /// The directory that has Quorate's own, and by default InfluxDB's.
    volume: PathBuf,
    pub(super) paths: Directories,
}

impl InfluxDirectories {
    /// The directories for a process beside the container's first one, which lacks its `-config`.
    pub(super) fn of(host: &HostDirectory) -> Self {
        match LastStart::load(host) {
            Ok(Some(last)) => Self::of_layers(
                host,
                vec![SettingsLayer::of_variables(), last.variables, last.file],
            ),
            _ => Self::of_configuration(host, None),
        }
    }

    /// The directories of the variables, and of the file if it can be read. `flag` is the value of
    /// `-config`. Root uses these, because the node's user cannot change them.
    pub(in crate::host::container) fn of_configuration(
        host: &HostDirectory,
        flag: Option<&Path>,
    ) -> Self {
        let file = file::read(&file::path(flag)).ok().flatten().unwrap_or_default();
        Self::of_layers(host, vec![SettingsLayer::of_variables(), file])
    }

    fn of_layers(host: &HostDirectory, layers: Vec<SettingsLayer>) -> Self {
        let config = InfluxConfiguration::new(layers);
        Self::named(host, VARIABLES.map(|name| config.find(&[name.to_owned()]).ok().flatten()))
    }

    /// The directories of a start. It warns if they suggest that Quorate's data is in them.
    pub(in crate::host::container) fn take(
        host: &HostDirectory,
        config: &mut InfluxConfiguration,
    ) -> Result<Self, Fail> {
        let [meta, data, wal] = VARIABLES.map(|name| config.take(name));
        let settings = [meta?, data?, wal?];

        let directories = Self::named(host, settings.clone());
        let mut named = settings.iter().flatten();
        if let Some(outside) =
            named.find(|setting| !Path::new(&setting.value).starts_with(&directories.volume))
        {
            tell(&format!(
                "warning: whatever {} says, {}",
                outside.label,
                volume::place(&host.dir)
            ));
        }
        Ok(directories)
    }

    fn named(host: &HostDirectory, settings: [Option<InfluxSetting>; 3]) -> Self {
        let volume = host.dir.parent().unwrap_or(&host.dir).to_owned();
        let mut paths = Directories::below(&volume);

        let named = [&mut paths.meta, &mut paths.data, &mut paths.wal];
        for (setting, path) in settings.into_iter().zip(named) {
            if let Some(Ok(set)) = setting.map(|setting| std::path::absolute(setting.value)) {
                *path = set;
            }
        }
        Self { volume, paths }
    }

    /// Gives these directories to a child process.
    pub(super) fn pass_to(&self, child: &mut Command) {
        let Directories { meta, data, wal } = &self.paths;
        for (variable, path) in VARIABLES.into_iter().zip([meta, data, wal]) {
            child.env(variable, path).env_remove(format!("{variable}_FILE"));
        }
    }

    pub(super) fn meta_file(&self) -> PathBuf {
        self.paths.meta.join("meta.db")
    }

    /// A digest of the content of `meta.db`.
    pub(super) fn meta_digest(&self) -> u64 {
        let hash = digest(&SHA256, &fs::read(self.meta_file()).unwrap_or_default());
        hash.as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }

    /// Whether InfluxDB has continuous queries, as far as this user can see.
    pub(in crate::host::container) fn have_queries(&self) -> bool {
        self.paths.read_meta().is_ok_and(|meta| !PausedWork::of(&meta).queries.is_empty())
    }

    /// Whether an InfluxDB has run here. A directory `meta` that this user may not enter counts
    /// too, and so does a configured one that it cannot reach.
    pub(super) fn exist(&self) -> bool {
        self.meta_file().try_exists().unwrap_or_else(|error| {
            let is_configured = self.paths.meta != Directories::below(&self.volume).meta;
            error.kind() == io::ErrorKind::PermissionDenied
                && (is_configured || self.paths.meta.is_dir())
        })
    }

    /// Says that the files of an InfluxDB 2 are not imported.
    pub(super) fn warn_of_version_2(&self) {
        for place in [&self.volume, Path::new(VOLUME_OF_VERSION_2)] {
            // The image of InfluxDB 2 lets only its own user enter its volume.
            let has = |name| {
                place.join(name).try_exists().unwrap_or(place == Path::new(VOLUME_OF_VERSION_2))
            };
            if has("influxd.bolt") || has("engine/data") {
                tell_with_help(
                    &format!(
                        "warning: {} has the files of InfluxDB 2, which are not imported, and \
                         stay unchanged",
                        place.display()
                    ),
                    &["the manual has the steps in docs/migrating/from-influxdb-2.md"],
                );
                return;
            }
        }
    }

    /// Warns of points without the file that says which databases they belong to.
    pub(super) fn warn_of_missing_meta(&self) {
        if self.paths.wal.exists() {
            tell(&format!(
                "warning: {} has files of an InfluxDB, but not its {}. Mount that file, and run '{}'. If the file is lost, add --recover-shards",
                self.paths.wal.display(),
                self.meta_file().display(),
                self.command()
            ));
        }
    }

    /// The command that imports the files as the first start does. Only the node's user can know
    /// whether it needs root.
    pub(super) fn command(&self) -> String {
        let needs_root =
            Source::open_directories(&self.paths).is_err_and(|error| denied_path(&error).is_some());
        let user = if needs_root { "-u 0 " } else { "" };

        let mut options = Vec::new();
        let usual = Directories::below(&self.volume);
        for (flag, path, default) in [
            ("--meta-dir", &self.paths.meta, &usual.meta),
            ("--data-dir", &self.paths.data, &usual.data),
            ("--wal-dir", &self.paths.wal, &usual.wal),
        ] {
            if path != default {
                options.push(shell::option(flag, &path.to_string_lossy()));
            }
        }
        options.push("--mixed-types float --fix-names".to_owned());

        let arguments = shell::arguments(&[&self.volume.to_string_lossy()], &options.join(" "));
        format!("docker exec {user}CONTAINER quorate import influx {arguments}")
    }

    /// The three directories, for a sentence.
    pub(super) fn list(&self) -> String {
        let Directories { meta, data, wal } = &self.paths;
        format!("{}, {} and {}", meta.display(), data.display(), wal.display())
    }

    fn place(&self) -> &Path {
        self.paths.meta.parent().unwrap_or(&self.paths.meta)
    }
}

impl fmt::Display for InfluxDirectories {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.place().display().fmt(f)
    }
}

/// The path that this user may not read, if that is the error.
pub(super) fn denied_path(error: &Error) -> Option<&Path> {
    match error {
        Error::Io { path, source } if source.kind() == io::ErrorKind::PermissionDenied => {
            Some(path)
        }
        _ => None,
    }
}
