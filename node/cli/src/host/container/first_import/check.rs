//! Checks everything that the import needs, before the container founds a cluster.
//!
//! Invariants: one message names all obstacles, with all the lines that the service lacks, so one
//! edit is enough. It suggests turning authentication off only if InfluxDB had no admin, which
//! proves that InfluxDB checked no passwords.

use std::{fs, path::Path};

use bytesize::ByteSize;
use quorate_influx_files::Directories;
use rustix::{fs::statvfs, process::geteuid};

use super::{
    IMPORT_SWITCH,
    files::InfluxDirectories,
    link::{InfluxFilesSurvey, InfluxUserKinds},
    reader::accounts,
};
use crate::{
    fail::Fail,
    host::{
        HostDirectory,
        container::{
            ContainerArgs,
            configuration::keys::AUTHENTICATION,
            findings::StartupObstacles,
            paused::PausedWork,
            service::ACCEPT_VARIABLE,
            variables::{ContainerVariables, InitialSetup},
            volume,
        },
    },
    node::directories,
    secret,
    table::bytes,
};

/// The variable that replaces the estimate of the space that the import needs.
const SPACE_VARIABLE: &str = "QUORATE_FIRST_START_IMPORT_SPACE";
/// The space for the node's journal and metadata. Its shards take less than InfluxDB's files.
const NODE_BYTES: u64 = 256 << 20;
/// The capabilities with which root hands the directory over, reads the node's certificate and
/// gives up root, with their bits.
const CAPABILITIES: [(&str, u32); 4] =
    [("CHOWN", 0), ("DAC_OVERRIDE", 1), ("SETGID", 6), ("SETUID", 7)];

/// Fails unless the import can run, and somebody can log in afterwards.
pub(super) fn everything(
    args: &ContainerArgs,
    host: &HostDirectory,
    directories: &InfluxDirectories,
    variables: &ContainerVariables,
    survey: &InfluxFilesSurvey,
) -> Result<(), Fail> {
    let mut findings = variables.service.findings.clone();
    findings.check_files(survey);
    findings.check_directory(host);
    if !host.has_run() {
        findings.check_mounts(host, directories);
        findings.check_space(host, survey)?;
    }
    findings.check_root(args);
    if let Err(Fail::Failed(why) | Fail::Usage(why)) = InitialSetup::read() {
        findings.obstacles.push(why.to_string());
    }

    // Every user may read `meta.db`, even one that can read no value.
    let definitions = match survey {
        InfluxFilesSurvey::Stopped(files) => Some((files.accounts, files.paused.clone())),
        _ => {
            directories.paths.read_meta().ok().map(|meta| (accounts(&meta), PausedWork::of(&meta)))
        }
    };
    if let Some((accounts, paused)) = definitions {
        let pauses = variables.service.paused.obstacles(&paused);
        if !pauses.is_empty() && !variables.service.accepts_differences {
            findings.obstacles.extend(pauses);
            // Another key may have asked for this variable, which would cut the history too.
            findings.variables.retain(|line| !line.starts_with(ACCEPT_VARIABLE));
        }
        findings.check_logins(accounts, variables);
    }

    if findings.obstacles.is_empty() {
        return Ok(());
    }

    let head = format!(
        "{directories} has the files of an InfluxDB, and this container cannot import them yet"
    );
    let tail = format!(
        "InfluxDB's files are unchanged. To start without importing them, set {IMPORT_SWITCH}=false."
    );
    Err(Fail::failed(findings.message(&head, &tail)))
}

impl StartupObstacles {
    fn check_files(&mut self, survey: &InfluxFilesSurvey) {
        let user = geteuid().as_raw();
        let obstacle = match survey {
            InfluxFilesSurvey::Stopped(_) => return,
            InfluxFilesSurvey::Running => "InfluxDB is running on them; stop it".to_owned(),
            InfluxFilesSurvey::Denied(path) if volume::has_had_root() => {
                format!("root may not read {path}; give it that right from outside the container")
            }
            InfluxFilesSurvey::Denied(path) => {
                self.needs_root = true;
                format!("the user {user} may not read {path}")
            }
            InfluxFilesSurvey::Unusable(why) => why.clone(),
        };
        self.obstacles.push(obstacle);
    }

    fn check_directory(&mut self, host: &HostDirectory) {
        if let Some(obstacle) = volume::obstacle(host) {
            self.needs_root |= obstacle.advice.is_none();
            self.obstacles.push(match obstacle.advice {
                Some(advice) => format!("{}; {advice}", obstacle.what),
                None => obstacle.what,
            });
        }

        if let Err(Fail::Failed(why)) = volume::check_disk(host) {
            self.obstacles.push(why.to_string());
        }
    }

    /// Refuses a directory that does not outlive the container, if one of InfluxDB's does.
    pub(in crate::host::container) fn check_mounts(
        &mut self,
        host: &HostDirectory,
        directories: &InfluxDirectories,
    ) {
        let Directories { meta, data, wal } = &directories.paths;
        if volume::is_kept(&host.dir) || ![meta, data, wal].iter().any(|dir| volume::is_kept(dir)) {
            return;
        }

        let dir = host.dir.display();
        self.obstacles.push(format!(
            "Quorate keeps its data in {dir}, which would be lost with this container. Mount a \
             volume there, and declare it at the end of a Compose file"
        ));
        self.mount = Some(format!("quorate:{dir}"));
        // Docker gives a new volume to root if the image lacks its directory.
        self.needs_root |= !volume::has_had_root();
    }

    fn check_space(
        &mut self,
        host: &HostDirectory,
        survey: &InfluxFilesSurvey,
    ) -> Result<(), Fail> {
        let needed = match (secret::from_env(SPACE_VARIABLE)?, survey) {
            (Some(size), _) => {
                let wrong =
                    |_| Fail::usage(format!("{SPACE_VARIABLE} is {size:?}; write it as in 500MiB"));
                size.parse::<ByteSize>().map_err(wrong)?.as_u64()
            }
            (None, InfluxFilesSurvey::Stopped(files)) => {
                NODE_BYTES.saturating_add(files.value_bytes)
            }
            (None, _) => NODE_BYTES,
        };

        let data = host.data();
        if let Some(free) = free_bytes(&data).filter(|free| *free < needed) {
            self.obstacles.push(format!(
                "the import may need {} of free space, and the disk of {} has {}. Enlarge it, \
                 remove files (but not InfluxDB's), or set {SPACE_VARIABLE} to a lower estimate",
                bytes(needed),
                data.display(),
                bytes(free)
            ));
        }
        Ok(())
    }

    /// Adds what a start as root needs besides its user.
    pub(super) fn check_root(&mut self, args: &ContainerArgs) {
        let user = geteuid();
        if self.needs_root && args.uid != Some(user.as_raw()) {
            self.variables.push(format!("QUORATE_UID={}", user.as_raw()));
        }

        if self.needs_root || (user.is_root() && args.uid.is_some()) {
            self.capabilities = capabilities_to_add();
        }
        if !self.capabilities.is_empty() {
            self.obstacles
                .push("root lacks the capabilities to give the node to another user".to_owned());
        }
    }

    /// This comes last, because one of its remarks only accompanies other obstacles.
    fn check_logins(&mut self, accounts: InfluxUserKinds, variables: &ContainerVariables) {
        // A file that cannot be read may have the answer.
        let service = &variables.service;
        if service.is_open || service.lacks_file() || accounts.has_admin {
            return;
        }

        if service.has_chosen_logins() {
            if !accounts.has_user && !variables.has_users {
                self.obstacles.push("InfluxDB had no user, so nobody could log in".to_owned());
                self.variables.push("INFLUXDB_ADMIN_USER=admin".to_owned());
            }
            return;
        }

        let remark = if !variables.has_users {
            "InfluxDB had no admin, so it checked no passwords, but Quorate does unless it is \
             told otherwise. The line below lets everybody who reaches the port do everything, as \
             before. To require logins instead, set INFLUXDB_ADMIN_USER and \
             INFLUXDB_ADMIN_PASSWORD"
        } else if !self.obstacles.is_empty() {
            "InfluxDB had no admin, so it checked no passwords. The line below keeps \
             authentication off. Leave \
             that line out if all senders and dashboards have the passwords of your variables"
        } else {
            return;
        };
        self.obstacles.push(remark.to_owned());
        self.variables.push(format!("{AUTHENTICATION}=false"));
    }
}

/// The capabilities that root needs for the import, and would not have in this container.
pub(super) fn capabilities_to_add() -> Vec<&'static str> {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(u64::MAX);

    let lacking = CAPABILITIES.into_iter().filter(|(_, bit)| mask & (1 << bit) == 0);
    lacking.map(|(name, _)| name).collect()
}

/// The space that a user other than root can still fill on the disk of a path, which need not
/// exist.
pub(super) fn free_bytes(path: &Path) -> Option<u64> {
    let disk = statvfs(directories::existing(path)).ok()?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}
