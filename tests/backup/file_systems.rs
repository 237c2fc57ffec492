//! The commands on file systems that lack a system call, which `strace` plays.

use std::{fs, path::Path};

use quorate_tests::harness::{
    limit::real,
    load::EPOCH,
    loaded::DATABASE,
    observe::create_database,
    process::{Processes, isolated},
};

use super::{processes::BINARY, put};
use crate::storage::sync_order::strace;

/// Runs `quorate backup` while a call fails with an error. Returns its success, and its messages
/// followed by the trace.
async fn traced(nodes: &Processes, call: &str, error: &str, args: &[&str]) -> (bool, String) {
    let mut command = isolated("strace");
    command.args(["-f", "--seccomp-bpf", "-y", "-qq", "-e", &format!("trace={call}")]);
    command.args(["-e", &format!("inject={call}:error={error}"), BINARY, "backup"]).args(args);
    command.env("QUORATE_CONNECT", nodes.addr(nodes.ids()[0]));
    let output = command.env("QUORATE_CERTS", nodes.pki().join("operator")).output().await.unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_backup_syncs_its_parents_and_works_without_syncs_of_directories_or_locks() {
    if !strace() {
        return;
    }
    real(async {
        let nodes = Processes::start(BINARY, 1).await;
        let client = nodes.client().await;
        create_database(&client, DATABASE, 1).await;
        put(&client, EPOCH, 0..1, 0).await;
        client.close().await;
        // This issues the operator's certificate.
        assert_eq!(nodes.quorate(&["db", "ls"]).await.code, Some(0));
        let path = nodes.root().canonicalize().unwrap().join("disk/nightly/backup");
        let dir = path.to_str().unwrap();

        let (works, trace) = traced(&nodes, "fsync", "EINVAL", &[dir]).await;
        let is_synced = |path: &Path| trace.contains(&format!("<{}>", path.display()));
        assert!(works && path.ancestors().take(4).all(is_synced), "{trace}");
        assert!(!traced(&nodes, "fsync", "EIO", &[dir]).await.0);
        let (works, said) = traced(&nodes, "fdatasync", "EINVAL", &[dir]).await;
        assert!(!works && said.contains("cannot sync files"), "{said}");

        for args in [&[dir][..], &["prune", dir, "--keep", "1"], &["verify", dir]] {
            let (works, said) = traced(&nodes, "flock", "ENOLCK", args).await;
            assert!(works && said.contains("INJECTED"), "{said}");
        }
        fs::File::create_new(path.join("lock.held")).unwrap();
        let (works, said) = traced(&nodes, "flock", "ENOLCK", &[dir]).await;
        assert!(!works && said.contains("lock.held shows"), "{said}");
        assert_eq!(nodes.quorate(&["backup", dir]).await.code, Some(1));
    });
}
