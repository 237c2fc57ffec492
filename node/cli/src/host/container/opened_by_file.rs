//! Records that only `auth-enabled = false` in InfluxDB's file opens a container's gateway, so that
//! its node can tell a restore. That key is a default which many files have without their owner's
//! choice.
//!
//! Invariant: the record never stops a start, even on a full disk.

use std::{fs, path::Path};

use quorate_protocol::message::OpenGateway;

use crate::host::{HostDirectory, write};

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

/// Tells why the gateway of the node with this configuration file is open, given that it is.
pub(crate) fn cause(config: Option<&Path>) -> OpenGateway {
    match HostDirectory::of_config(config) {
        Some(host) if host.dir.join(OPENED_BY_FILE).exists() => OpenGateway::ByInfluxFile,
        _ => OpenGateway::Chosen,
    }
}
