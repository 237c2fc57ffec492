//! A single node mends the blocks that 0.1.5 has stored too large, without a command.
//! `make_oversized.py` describes the archive.

use std::{fs, path::Path};

use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    archive::extract,
    limit::real_within,
    observe::{TIME_LIMIT, wait_for, wait_healthy},
    process::Processes,
};

use crate::gateway::process::BINARY;

#[test]
#[ignore = "slow"]
fn the_oversized_blocks_of_5bd61798_are_read_again_and_their_marks_end() {
    real_within(std::time::Duration::from_secs(300), async {
        let archive = "released/5bd61798-oversized.tar.zst";
        let root = extract(&Path::new(env!("CARGO_MANIFEST_DIR")).join(archive));
        // A block of the shard `marked` stands for one that 0.1.5 has removed from the shard
        // `text`.
        let shards = root.path().join("data-n1/shards");
        let mut copies =
            shards.join("1/quarantine").read_dir().unwrap().map(|entry| entry.unwrap().path());
        let copy = copies.find(|path| path.extension().unwrap() == "block").unwrap();
        let removed = shards.join("2/quarantine/0000000001-00000000000000000001--5.block");
        fs::create_dir(removed.parent().unwrap()).unwrap();
        fs::copy(copy, &removed).unwrap();

        let cluster = Processes::reopen(BINARY, root, 1, "").await;
        let client = cluster.client().await;
        let nodes = [NodeId(1)];
        wait_healthy(&client, &nodes).await;
        let shows = async |kind: &str, is_expected: bool| {
            let report = client
                .admin()
                .cluster_status(TIME_LIMIT)
                .await
                .map_err(|error| error.to_string())?;
            let said = report.members.into_iter().find_map(|(_, said)| said.ok());
            let notices = said.ok_or("it does not answer")?.notices;
            let is_shown = notices.iter().any(|notice| notice.kind == kind);
            if is_shown == is_expected { Ok(()) } else { Err(format!("{notices:?}")) }
        };
        wait_for("the end of the damage", TIME_LIMIT, async || shows("damaged", false).await).await;
        let quarantined = "oversized_quarantined";
        wait_for("the notice", TIME_LIMIT, async || shows(quarantined, true).await).await;
        fs::remove_file(removed).unwrap();
        wait_for("its end", TIME_LIMIT, async || shows(quarantined, false).await).await;
        client.close().await;

        for database in ["marked", "unread"] {
            let query = format!("SELECT count(c7), count(rpm) FROM {database}..rig");
            let ended = cluster.quorate(&["ql", "--format", "csv", &query]).await;
            assert!(ended.stdout.contains(",4200,700000"), "{ended:?}");
        }
        let export = cluster.quorate(&["export", "text"]).await;
        assert_eq!(export.stdout.lines().count(), 20_024, "{}", export.stderr);
    });
}
