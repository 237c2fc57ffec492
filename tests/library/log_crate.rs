//! An application that logs through the crate `log` gets the client's warnings, and no line for a
//! successful call.

use quorate_certs::{Existing, Roles, UnixTime};
use quorate_tests::harness::{cluster::Cluster, limit::real, observe::create_database};
use tokio::process::Command;

#[test]
fn successful_calls_log_nothing_at_info_and_warnings_arrive() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        create_database(&cluster.client().await, "db", 1).await;
        let root = tempfile::tempdir().unwrap();
        let authority = cluster.authority();
        let now = UnixTime::now();
        let certs =
            authority.issue_client(root.path(), "app", Roles::default(), now, Existing::Replace);

        let mut command = Command::new(crate::HELPER);
        command
            .args(["logger", &cluster.seeds()[0]])
            .arg(certs.unwrap())
            .arg(root.path().join("spool"));
        let output = command.kill_on_drop(true).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");

        // A busy machine may cost a connection, whose loss and return are worth a line each.
        let log = String::from_utf8(output.stdout).unwrap();
        let is_noise = |line: &str| {
            line.starts_with("INFO")
                && !line.contains("connection lost")
                && !line.contains("connection restored")
        };
        assert!(!log.lines().any(is_noise), "{log}");
        assert!(log.contains("WARN the cluster refuses points of a spool"), "{log}");
        cluster.finish().await;
    });
}
