//! Records that only `auth-enabled = false` in InfluxDB's file opens a container's gateway, so that
//! a restore can tell. That key is a default which many files have without their owner's choice.
//!
//! Invariant: the record never stops a start, even on a full disk.

use std::fs;

use quorate_protocol::id::ClusterId;

use crate::{
    fail::Fail,
    host::{HostDirectory, write},
};

/// An empty file in the container's directory.
pub(in crate::host) const OPENED_BY_FILE: &str = "opened-by-file";

/// Creates or removes the record.
pub(super) fn record(host: &HostDirectory, is_opened_by_file: bool) {
    let file = host.dir.join(OPENED_BY_FILE);
    if is_opened_by_file {
        let _ = write(&file, "");
    } else {
        let _ = fs::remove_file(file);
    }
}

/// Refuses to restore data that logins have protected, if this container serves `cluster` and only
/// InfluxDB's file opens its gateway.
pub(crate) fn check_restore(cluster: ClusterId) -> Result<(), Fail> {
    let host = HostDirectory::from_env()?;
    let id = format!("{:032x}", cluster.0);
    let is_target = || fs::read_to_string(host.cluster_file()).is_ok_and(|text| text.contains(&id));
    if !host.dir.join(OPENED_BY_FILE).exists() || !is_target() {
        return Ok(());
    }

    Err(Fail::failed(
        "the snapshot has users or tokens, but this container checks none, because InfluxDB's file \
         has auth-enabled = false, so nothing was restored",
    )
    .help(
        "to check passwords, start the container with INFLUXDB_HTTP_AUTH_ENABLED=true and \
         INFLUXDB_ADMIN_USER, and restore again",
    )
    .help(
        "to let everybody read and drop the data, start it with INFLUXDB_HTTP_AUTH_ENABLED=false \
         instead",
    ))
}
