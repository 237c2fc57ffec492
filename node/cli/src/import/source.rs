//! Decides from the arguments whether an import reads a server or files, and opens that source.
//!
//! Invariant: an argument that may be a URL with a password never appears in an error.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use clap::Args;
use quorate_import::{Error, Influx, InfluxFiles};
use quorate_influx_files::Error as FileError;

use crate::{fail::Fail, secret};

const PASSWORD_VARIABLE: &str = "INFLUX_PASSWORD";

#[derive(Args, Debug)]
pub(super) struct SourceArgs {
    /// The URL of InfluxDB's HTTP API, or instead the PATH of its directory (with meta, data and
    /// wal) or of a backup
    #[arg(value_name = "URL", required_unless_present_all = ["meta_dir", "data_dir", "wal_dir"])]
    source: Option<PathBuf>,
    /// The directory with meta.db, if it is elsewhere [default: PATH/meta]
    #[arg(long, value_name = "DIR")]
    meta_dir: Option<PathBuf>,
    /// The directory with the shards, if it is elsewhere [default: PATH/data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The directory with the WAL, if it is elsewhere [default: PATH/wal]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Also import the shards that no metadata knows, as after the loss of meta.db or from the
    /// directory engine of InfluxDB 2; dropped data can return
    #[arg(long)]
    pub(super) recover_shards: bool,
    /// Read all runs of a backup together, as those with -since, -start or -end need; points that
    /// were deleted between them can return
    #[arg(long)]
    merge_runs: bool,
    /// The user of InfluxDB; INFLUX_PASSWORD has the password, or INFLUX_PASSWORD_FILE names its
    /// file
    #[arg(long, env = "INFLUX_USERNAME", value_name = "NAME")]
    username: Option<String>,
    /// For HTTPS, trust the CA or the self-signed certificate in this PEM file [default: the
    /// system's roots]
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

pub(super) enum InfluxImportSource {
    Server(Box<Influx>),
    Files(Box<InfluxFiles>),
}

impl SourceArgs {
    pub(super) fn open(&self) -> Result<InfluxImportSource, Fail> {
        let root = self.source.as_deref().unwrap_or(Path::new(""));
        let names_directories =
            self.meta_dir.is_some() || self.data_dir.is_some() || self.wal_dir.is_some();

        if let Some(url) = as_url(root) {
            if names_directories {
                return Err(Fail::usage(
                    "--meta-dir, --data-dir and --wal-dir name InfluxDB's files, and cannot be used with a URL",
                ));
            }
            if self.recover_shards {
                return Err(Fail::usage(
                    "--recover-shards reads InfluxDB's files, and cannot be used with a URL",
                ));
            }
            let influx = Influx::new(url, self.ca.as_deref()).map_err(Fail::usage)?;
            let password = secret::from_env(PASSWORD_VARIABLE)?;
            return Ok(InfluxImportSource::Server(Box::new(
                influx.credentials(self.username.clone(), password),
            )));
        }

        if self.ca.is_some() {
            return Err(Fail::usage("--ca needs a URL that begins with https://"));
        }
        let files = if names_directories {
            let directory =
                |named: &Option<PathBuf>, usual| named.clone().unwrap_or(root.join(usual));
            let meta = directory(&self.meta_dir, "meta");
            let data = directory(&self.data_dir, "data");
            let wal = directory(&self.wal_dir, "wal");

            if self.recover_shards {
                InfluxFiles::recover_directories(meta, data, wal)
            } else {
                InfluxFiles::open_directories(meta, data, wal)
            }
        } else if self.recover_shards {
            InfluxFiles::recover(root)
        } else {
            InfluxFiles::open(root)
        };
        Ok(InfluxImportSource::Files(Box::new(
            files.map_err(explain)?.merging_runs(self.merge_runs),
        )))
    }
}

/// Adds what the command knows: its flags, its other kind of source, and the files that other
/// commands read.
fn explain(error: Error) -> Fail {
    let fail = super::report::with_own_advice(&error);
    match &error {
        Error::Files(FileError::MissingDirectory { role, .. }) => {
            let fail = fail.help(format!("--{role}-dir names the {role} directory"));
            if *role == "wal" {
                fail.help("with an empty directory, also add --accept-remains")
            } else {
                fail
            }
        }
        Error::Files(FileError::NoMetadata { path }) if path.ends_with("meta.db") => {
            fail.help("if meta.db is elsewhere, name its directory with --meta-dir")
        }
        Error::Files(FileError::Unrecognised { path, instead: None }) if path.is_file() => {
            Fail::foreign(path).unwrap_or(fail)
        }
        Error::Files(FileError::Io { path, source })
            if source.kind() == ErrorKind::NotFound && path.components().count() == 1 =>
        {
            Fail::usage(format!("{} does not exist", path.display())).help(
                "name InfluxDB's directory or a backup, or the URL of a running InfluxDB, such as \
                 http://localhost:8086",
            )
        }
        _ => fail,
    }
}

/// The argument as a URL, unless it is a path. A mistyped URL such as `admin:secret@localhost:8086`
/// counts as one too.
fn as_url(argument: &Path) -> Option<&str> {
    let text = argument.to_str()?;
    let is_like_url = text.contains([':', '@']) && !text.starts_with(['/', '.']);
    (is_like_url && argument.symlink_metadata().is_err()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_is_taken_for_a_url() {
        for url in ["http://localhost:8086", "localhost:8086", "admin:secret@db"] {
            assert_eq!(as_url(Path::new(url)), Some(url));
        }
        for path in ["/var/lib/influxdb", "saved", "./saved-12:00", "/backups/12:00"] {
            assert_eq!(as_url(Path::new(path)), None);
        }
    }
}
