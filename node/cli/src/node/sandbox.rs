//! Says which drop-in lets a node use the paths that the sandbox of its systemd unit hides or
//! protects.
//!
//! Invariant: the sandbox is blamed only under systemd, and only for mounts of the kinds that it
//! makes. A file system that has become read-only itself, as after an error of its disk, gets no
//! such advice.

use std::{collections::BTreeSet, env, path::Path};

use quorate_node::tools::CLUSTER_FILE;

use super::{
    directories::{MountEntry, existing, mounts},
    settings::NodeFileSettings,
};
use crate::fail::Fail;

/// The advice for a node with these settings and certificates, if the sandbox is in its way.
pub(super) fn advice(settings: &NodeFileSettings, certs: Option<&Path>) -> Option<String> {
    env::var_os("INVOCATION_ID")?;
    let node = &settings.node;
    let gateway = &settings.hosted.gateway_settings;

    // The certificates must stay read-only. A node that needs its record says so itself, if the
    // record lies beside them.
    let beside = certs.map(|certs| certs.join(CLUSTER_FILE));
    let record = node.cluster_file.as_deref().filter(|_| node.cluster_file != beside);
    let paths = [
        (Some(node.data.as_path()), true),
        (record.and_then(Path::parent), true),
        (certs, false),
        (gateway.tls_cert.as_deref(), false),
        (gateway.tls_key.as_deref(), false),
        (Some(gateway.collectd_typesdb.as_path()), false),
    ];

    let mounts = mounts();
    let mut blocked = Vec::new();
    let mut lines = BTreeSet::<String>::new();
    for (path, is_written) in paths {
        let Some(path) = path.and_then(|path| std::path::absolute(path).ok()) else { continue };
        let Some(mount) = MountEntry::of(&existing(&path), &mounts) else { continue };
        let needed = drop_in(&mount, &path, is_written);
        if !needed.is_empty() {
            blocked.push(path.display().to_string());
            lines.extend(needed);
        }
    }

    (!blocked.is_empty()).then(|| {
        format!(
            "The sandbox of the systemd unit keeps the node from using {}. Make sure that each \
             path exists and that the user quorate can access it, add these lines with 'systemctl \
             edit quorate', and restart the node:\n[Service]\n{}",
            blocked.join(", "),
            lines.into_iter().collect::<Vec<_>>().join("\n")
        )
    })
}

/// Adds the advice to the error with which a node ends.
pub(super) fn explain(fail: Fail, advice: Option<String>) -> Fail {
    match (fail, advice) {
        (Fail::Failed(why), Some(advice)) => Fail::failed(format!("{why}\n{advice}")),
        (Fail::Usage(why), Some(advice)) => Fail::usage(format!("{why}\n{advice}")),
        (fail, _) => fail,
    }
}

/// The lines of a drop-in that a path on this mount needs.
fn drop_in(mount: &MountEntry<'_>, path: &Path, is_written: bool) -> Vec<String> {
    let mut lines = Vec::new();
    if mount.root.ends_with("/inaccessible/dir") {
        lines.push("ProtectHome=read-only".to_owned());
    } else if mount.root.contains("/systemd-private-") {
        lines.push("PrivateTmp=no".to_owned());
    }
    if is_written && (mount.is_protected || !lines.is_empty()) {
        // In a unit, a percent sign begins a specifier, and a space separates paths.
        let path = path.display().to_string().replace('%', "%%");
        let quote = if path.contains(' ') { "\"" } else { "" };
        lines.push(format!("ReadWritePaths={quote}{path}{quote}"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mounts_of_the_sandbox_ask_for_a_drop_in() {
        let mounts = "\
22 1 8:1 / / ro,nosuid,relatime shared:1 master:1 - ext4 /dev/sda1 rw,errors=remount-ro
23 22 8:1 /var/lib/quorate /var/lib/quorate rw,nosuid - ext4 /dev/sda1 rw,errors=remount-ro
24 22 0:23 /systemd/inaccessible/dir /home ro,nosuid - tmpfs tmpfs rw,mode=755
25 22 8:1 /tmp/systemd-private-1f-quorate.service-x/tmp /tmp rw - ext4 /dev/sda1 rw
26 22 8:2 / /failed ro,nosuid - ext4 /dev/sdb ro,errors=remount-ro";
        for (path, is_written, lines) in [
            ("/var/lib/quorate", true, ""),
            ("/srv/quorate", true, "ReadWritePaths=/srv/quorate"),
            ("/srv/100% mine", true, "ReadWritePaths=\"/srv/100%% mine\""),
            ("/srv/tls.crt", false, ""),
            ("/home/ops/tls.crt", false, "ProtectHome=read-only"),
            ("/home/ops/data", true, "ProtectHome=read-only\nReadWritePaths=/home/ops/data"),
            ("/tmp/data", true, "PrivateTmp=no\nReadWritePaths=/tmp/data"),
            ("/failed/quorate", true, ""),
        ] {
            let mount = MountEntry::of(Path::new(path), mounts).unwrap();
            assert_eq!(drop_in(&mount, Path::new(path), is_written).join("\n"), lines, "{path}");
        }
    }
}
