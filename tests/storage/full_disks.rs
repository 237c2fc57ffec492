//! A cluster whose disks are all full: it says so, and goes on by itself when there is room.
//! Deleting old data makes that room.

use std::{
    fs::File,
    io,
    os::unix::fs::symlink,
    process::{Command, Stdio},
    time::Duration,
};

use quorate_client::{Batch, Client, Point, WriteOptions};
use quorate_protocol::{change::Change, code::Code, consistency::Level, growth};
use quorate_tests::harness::{
    dice::Dice,
    history::Ledger,
    limit::real,
    load::{EPOCH, sample, write},
    observe::{
        TIME_LIMIT, create_database, export, exports, statuses, wait_drained, wait_for,
        wait_healthy, wait_until,
    },
    ports::ReservedPort,
    process::{Processes, isolated},
    small_disk::SmallDisk,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

const CONFIG: &str = "\
[meta]
reserve_bytes = 131072
[journal]
segment_bytes = 1048576
spare_segments = 1
idle_trim_ms = 600000
[handoff]
segment_bytes = 1048576
";

/// Starts one node on each disk.
async fn start_on(disks: &[SmallDisk], config: &str) -> Processes {
    let mut cluster = Processes::start_with(BINARY, disks.len() as u64, config).await;
    let ids = cluster.ids();
    for (id, disk) in ids.iter().zip(disks) {
        cluster.terminate(*id).await;
        let data = cluster.data(*id);
        let home = disk.path().join("data");
        let copied = Command::new("cp").arg("-a").args([&data, &home]).status().unwrap();
        assert!(copied.success());
        std::fs::remove_dir_all(&data).unwrap();
        symlink(&home, &data).unwrap();
        cluster.respawn(*id);
    }
    for id in &ids {
        cluster.wait_ready(*id).await;
    }
    cluster
}

#[test]
fn a_cluster_with_full_disks_goes_on_when_there_is_room() {
    let disks: Option<Vec<SmallDisk>> = (0..3).map(|_| SmallDisk::mount(32 << 20)).collect();
    let Some(disks) = disks else { return };
    real(async {
        let cluster = start_on(&disks, CONFIG).await;
        let ids = cluster.ids();
        let pids: Vec<i32> = ids.iter().map(|id| cluster.pid(*id)).collect();
        let client = cluster.client().await;
        wait_healthy(&client, &ids).await;
        let ledger = Ledger::new();
        let options = WriteOptions::at(Level::Quorum);
        create_database(&client, "db", 3).await;
        write(&client, "db", &[sample(0, 0)], &options, &ledger).await.unwrap();

        for disk in &disks {
            disk.leave(0);
        }
        // A change that comes to nothing, and takes five pages of the log.
        let policy = client.map().policies().next().unwrap().id;
        let large = || Change::CreateGroups { policy, times: vec![EPOCH; 2_000] };
        let mut made = 0;
        while let Ok(Ok(_)) =
            timeout(Duration::from_secs(5), client.admin().change_metadata(large())).await
        {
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
            client
                .admin()
                .change_metadata(large())
                .await
                .map(drop)
                .map_err(|error| error.to_string())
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

const WEEK: i64 = growth::WEEK.cast_signed();
const ROWS: i64 = 100;
/// The weeks that are stored before the disks fill. They have more shards than a node has spares in
/// its reserve.
const OLD_WEEKS: i64 = 10;

/// Writes 1 MB into the shard of a week, on all nodes.
async fn write_week(client: &Client, week: i64) -> Result<(), Code> {
    let dice = Dice::new(week.cast_unsigned());
    let mut batch = Batch::new();
    for row in 0..ROWS {
        let point = Point::builder("log").field("text", dice.letters(10_000));
        batch.push(&point.at(EPOCH + week * WEEK + row).unwrap());
    }
    let written = client.write("db", &batch, &WriteOptions::at(Level::All)).await;
    written.map(drop).map_err(|error| error.code())
}

/// Takes all free space. Unlike [`SmallDisk::leave`], this frees none in between, which a busy node
/// would use.
fn fill(disk: &SmallDisk) {
    let mut file =
        File::options().create(true).append(true).open(disk.path().join("filler")).unwrap();
    let error = io::copy(&mut io::repeat(0), &mut file).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
}

/// Runs a command that must succeed, and returns its warnings.
async fn warnings_of(cluster: &Processes, args: &[&str]) -> String {
    let ended = cluster.quorate(args).await;
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    ended.stderr
}

async fn delete_until_writes_are_accepted(disks: &[SmallDisk]) {
    let config = format!("low_space_bytes = 2097152\n{CONFIG}[shard]\nfold_age_ms = 200\n");
    let mut cluster = start_on(disks, &config).await;
    let ids = cluster.ids();
    let client = cluster.client().await;
    wait_healthy(&client, &ids).await;
    create_database(&client, "db", u32::try_from(ids.len()).unwrap()).await;
    for week in 0..=OLD_WEEKS {
        wait_until("a write", async || write_week(&client, week).await.is_ok()).await;
    }
    wait_until("the folds, and the release of their segments", async || {
        let all = statuses(&client, &ids).await;
        all.is_ok_and(|all| {
            all.values().all(|status| status.fresh_bytes == 0 && status.journal_bytes <= 2 << 20)
        })
    })
    .await;

    // A part of a shard cannot be freed, and the commands and the nodes say so.
    disks.iter().for_each(fill);
    let first_kept = EPOCH + OLD_WEEKS * WEEK + 1;
    let from = (first_kept - 1).to_string();
    let to = first_kept.to_string();
    let statement = format!("DELETE FROM log WHERE time = {from}");
    for args in [&["delete", "db", "--from", &from, "--to", &to][..], &["ql", "db", &statement]] {
        wait_until("the warning", async || {
            warnings_of(&cluster, args).await.contains("the disk is full on n1")
        })
        .await;
    }
    wait_until("the notice", async || {
        ids.iter().all(|id| cluster.log(*id).contains("quorate rp delete-group DB GROUP"))
    })
    .await;

    // The journal takes some more writes, which cannot be folded.
    let mut week = OLD_WEEKS + 1;
    wait_until("a rejected write", async || {
        disks.iter().for_each(fill);
        let written = write_week(&client, week).await;
        week += i64::from(written.is_ok());
        written == Err(Code::DiskFull)
    })
    .await;

    warnings_of(&cluster, &["delete", "db", "--measurement", "log", "--to", &to]).await;
    wait_until("free space", async || {
        disks.iter().all(|disk| {
            let space = rustix::fs::statvfs(disk.path()).unwrap();
            space.f_bavail * space.f_frsize >= 2 << 20
        })
    })
    .await;
    for week in [week, 0] {
        wait_until("an accepted write", async || write_week(&client, week).await.is_ok()).await;
    }
    let kept = export(&client, "db", None).await.unwrap();
    let times: Vec<i64> =
        kept.lines().map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
    let rows_of = |week: i64| (0..ROWS).map(move |row| EPOCH + week * WEEK + row);
    let later = (OLD_WEEKS..=week).flat_map(rows_of).skip(1);
    assert_eq!(times, rows_of(0).chain(later).collect::<Vec<_>>());

    cluster.kill_all(&ids).await;
    for id in &ids {
        cluster.respawn(*id);
    }
    for id in &ids {
        cluster.wait_ready(*id).await;
    }
    for (id, found) in exports(&client, "db", &ids).await {
        assert!(found == kept, "node {id} has other points after a crash");
    }
    client.close().await;
}

#[test]
fn deleting_old_weeks_lets_one_full_node_accept_writes_again() {
    let Some(disk) = SmallDisk::mount(48 << 20) else { return };
    real(delete_until_writes_are_accepted(&[disk]));
}

#[test]
fn deleting_old_weeks_lets_three_full_nodes_accept_writes_again() {
    let disks: Option<Vec<SmallDisk>> = (0..3).map(|_| SmallDisk::mount(48 << 20)).collect();
    let Some(disks) = disks else { return };
    real(delete_until_writes_are_accepted(&disks));
}

#[test]
fn a_container_starts_again_on_a_full_disk() {
    let Some(disk) = SmallDisk::mount(256 << 20) else { return };
    let ports = [ReservedPort::any(), ReservedPort::any()];
    let [node, gateway] = ports.each_ref().map(|port| port.addr().to_string());

    let start_and_kill = async || {
        let mut container = isolated(BINARY)
            .args(["container", "--scripts", "none", "--advertise", &node])
            .env("QUORATE_DIR", disk.path().join("quorate"))
            .env("QUORATE__LISTEN", &node)
            .env("QUORATE__GATEWAY", &gateway)
            .env("QUORATE__HTTP", "127.0.0.1:0")
            .env("INFLUXDB_HTTP_AUTH_ENABLED", "false")
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        wait_until("an answer of the gateway", async || {
            assert!(container.try_wait().unwrap().is_none(), "the container has ended");
            let Ok(mut stream) = TcpStream::connect(&gateway).await else { return false };
            stream.write_all(b"GET /ping HTTP/1.0\r\n\r\n").await.is_ok()
                && stream.read_u8().await.is_ok()
        })
        .await;
        container.kill().await.unwrap();
    };

    real(async {
        start_and_kill().await;
        fill(&disk);
        start_and_kill().await;
    });
}
