//! A cluster whose disks are all full: it says so, and goes on by itself when there is room.

use std::{os::unix::fs::symlink, process::Command, time::Duration};

use quorate_client::WriteOptions;
use quorate_protocol::{change::Change, consistency::Level};
use quorate_tests::harness::{
    history::Ledger,
    limit::real,
    load::{EPOCH, sample, write},
    observe::{TIME_LIMIT, create_database, exports, wait_drained, wait_for, wait_healthy},
    process::Processes,
    small_disk::SmallDisk,
};
use tokio::time::timeout;

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

const CONFIG: &str = "\
[meta]
reserve_bytes = 131072
[journal]
segment_bytes = 1048576
spare_segments = 1
[handoff]
segment_bytes = 1048576
";

#[test]
fn a_cluster_with_full_disks_goes_on_when_there_is_room() {
    let disks: Option<Vec<SmallDisk>> = (0..3).map(|_| SmallDisk::mount(32 << 20)).collect();
    let Some(disks) = disks else { return };
    real(async {
        let mut cluster = Processes::start_with(BINARY, 3, CONFIG).await;
        let ids = cluster.ids();
        for (id, disk) in ids.iter().zip(&disks) {
            cluster.terminate(*id).await;
            let (data, home) = (cluster.data(*id), disk.path().join("data"));
            let copied = Command::new("cp").arg("-a").args([&data, &home]).status().unwrap();
            assert!(copied.success());
            std::fs::remove_dir_all(&data).unwrap();
            symlink(&home, &data).unwrap();
            cluster.respawn(*id);
        }
        for id in &ids {
            cluster.wait_ready(*id).await;
        }
        let pids: Vec<i32> = ids.iter().map(|id| cluster.pid(*id)).collect();
        let client = cluster.client().await;
        wait_healthy(&client, &ids).await;
        let (ledger, options) = (Ledger::new(), WriteOptions::at(Level::Quorum));
        create_database(&client, "db", 3).await;
        write(&client, "db", &[sample(0, 0)], &options, &ledger).await.unwrap();

        disks.iter().for_each(|disk| disk.leave(0));
        // A change that comes to nothing, and takes five pages of the log.
        let policy = client.map().policies().next().unwrap().id;
        let large = || Change::CreateGroups { policy, times: vec![EPOCH; 2_000] };
        let mut made = 0;
        while let Ok(Ok(_)) = timeout(Duration::from_secs(5), client.change(large())).await {
            made += 1;
            assert!(made < 500, "the disks are never full");
        }
        assert!(made > 2, "nothing was in reserve");
        for id in &ids {
            wait_for("it is said", TIME_LIMIT, async || {
                let log = cluster.log(*id);
                if log.contains("disk_full") { Ok(()) } else { Err(format!("node {id}")) }
            })
            .await;
        }

        disks.iter().for_each(SmallDisk::clear);
        wait_for("a change", TIME_LIMIT, async || {
            client.change(large()).await.map(drop).map_err(|error| error.to_string())
        })
        .await;
        wait_healthy(&client, &ids).await;
        write(&client, "db", &[sample(0, 1)], &options, &ledger).await.unwrap();
        assert!(client.settle(TIME_LIMIT).await);
        wait_drained(&client, &ids).await;
        ledger.check(&exports(&client, "db", &ids).await).assert_whole();
        let now: Vec<i32> = ids.iter().map(|id| cluster.pid(*id)).collect();
        assert_eq!(now, pids, "a process ended");
        client.close().await;
    });
}
