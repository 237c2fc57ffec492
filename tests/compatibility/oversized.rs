//! A single node mends the blocks that 0.1.5 has stored too large, without a command. `make_oversized.py` describes the archive.

use std::path::Path;

use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    archive::extract,
    limit::real_within,
    observe::{TIME_LIMIT, wait_for, wait_healthy},
    process::Processes,
};

use crate::gateway::process::BINARY;

#[test]
fn the_oversized_blocks_of_5bd61798_are_read_again_and_their_marks_end() {
    real_within(std::time::Duration::from_secs(300), async {
        let archive = "released/5bd61798-oversized.tar.zst";
        let root = extract(&Path::new(env!("CARGO_MANIFEST_DIR")).join(archive));
        let cluster = Processes::reopen(BINARY, root, 1, "").await;
        let (client, nodes) = (cluster.client().await, [NodeId(1)]);
        wait_healthy(&client, &nodes).await;
        wait_for("the end of the damage", TIME_LIMIT, async || {
            let report = client.survey(TIME_LIMIT).await.map_err(|error| error.to_string())?;
            let said = report.members.into_iter().find_map(|(_, said)| said.ok());
            let notices = said.ok_or("it does not answer")?.notices.unwrap_or_default();
            let damage = notices.iter().find(|notice| notice.kind == "damaged");
            damage.map_or(Ok(()), |notice| Err(notice.detail.clone()))
        })
        .await;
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
