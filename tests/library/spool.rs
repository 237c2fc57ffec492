//! A writer with a spool directory. Points that the cluster does not take outlive the application,
//! and arrive once and in order.

use std::{
    collections::BTreeSet,
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_client::{
    Client, Point, WriteOptions, Writer, error::SpoolError, spool::Spool, writer::Pushed,
};
use quorate_protocol::{
    change::{Change, PolicySpec},
    code::Code,
    id::{FieldId, NodeId},
    restore::{RestoreStep, Unfinished},
};
use quorate_segment::{
    disk::{FaultDisk, Keep, MemoryDisk},
    executor::Executor,
};
use quorate_tests::harness::{
    cluster::{Cluster, client_host, host},
    history::Ledger,
    limit::{real, simulated},
    load::{EPOCH, sample, write},
    observe::{
        TIME_LIMIT, create_database, export, exports, wait_drained, wait_healthy, wait_until,
    },
    process::Processes,
};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

const DIRECTORY: &str = "/spool";
/// The number of a test's first client; the cluster has one of its own.
const CLIENT: usize = 2;

/// Files in memory, which a power cut can take.
fn spool(memory: &MemoryDisk) -> Spool {
    Spool::at(DIRECTORY).files(Arc::new(memory.clone()), Executor::Inline)
}

/// Pushes a point that the cluster does not take in time.
async fn push_spooled(writer: &Writer, ledger: &Ledger, point: &Point) {
    match writer.write(point).await {
        Ok(Pushed::Spooled(version)) => ledger.stored(std::slice::from_ref(point), version),
        other => panic!("{point:?}: {other:?}"),
    }
}

async fn wait_sent(writer: &Writer) {
    wait_until("an empty spool", async || writer.spool().points == 0).await;
}

/// Everything that was spooled or written is on all nodes, which are equal.
async fn check(cluster: &Cluster, client: &Client, ledger: &Ledger) {
    assert!(client.settle(TIME_LIMIT).await);
    wait_healthy(client, &cluster.ids()).await;
    wait_drained(client, &cluster.ids()).await;
    ledger.check(&exports(client, "db", &cluster.ids()).await).assert_whole();
}

async fn stop_all(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.stop(id).await;
    }
}

async fn restart_all(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.restart(id).await;
    }
}

#[test]
fn points_outlive_an_outage_of_all_nodes_and_a_power_cut() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 901).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &ledger).await.unwrap();

        let memory = MemoryDisk::new();
        let writer = client.spooled_writer("db", spool(&memory)).unwrap();
        for n in 0..20 {
            let point = sample(1, n);
            match writer.write(&point).await {
                Ok(Pushed::Written(version)) => ledger.stored(&[point], version),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(
            writer.spool().bytes,
            0,
            "the cluster takes everything, and the disk is at rest"
        );

        stop_all(&mut cluster).await;
        let begun = Instant::now();
        for n in 20..400 {
            push_spooled(&writer, &ledger, &sample(1, n)).await;
        }
        let took = begun.elapsed();
        assert!(took < Duration::from_secs(5), "pushes wait for a cluster that is away: {took:?}");
        assert_eq!((writer.spool().points, writer.stats().spooled), (380, 380));

        // The application crashes: it closes nothing and sends nothing more.
        let memory = memory.crash(Keep::Synced);
        for node in cluster.ids() {
            cluster.net().partition(host(node), client_host(CLIENT));
        }
        restart_all(&mut cluster).await;

        let next = cluster.client().await;
        let writer = next.spooled_writer("db", spool(&memory)).unwrap();
        assert_eq!(writer.spool().points, 380);
        wait_sent(&writer).await;
        assert_eq!(writer.spool().bytes, 0);
        check(&cluster, &next, &ledger).await;
        cluster.finish().await;
    });
}

#[test]
fn spooled_points_keep_their_place_among_others() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 902).await;
        // Its clock is ahead, and that of the application is right after the restart.
        let first = cluster.client_ahead(25_000).await;
        create_database(&first, "db", 3).await;
        let ledger = Ledger::new();
        let quorum = WriteOptions::default();
        let value = |place: &'static str, n: i64| {
            Point::builder("m").tag("place", place).field("v", n).at(EPOCH).unwrap()
        };
        write(&first, "db", &[value("before", 0)], &quorum, &ledger).await.unwrap();
        let memory = MemoryDisk::new();
        let writer = first.spooled_writer("db", spool(&memory)).unwrap();
        stop_all(&mut cluster).await;
        push_spooled(&writer, &ledger, &value("before", 1)).await;
        push_spooled(&writer, &ledger, &value("after", 1)).await;
        drop(writer);
        restart_all(&mut cluster).await;
        let next = cluster.client().await;
        wait_healthy(&next, &cluster.ids()).await;
        let memory = memory.crash(Keep::Synced);
        let writer = next.spooled_writer("db", spool(&memory)).unwrap();
        match writer.write(&value("after", 2)).await {
            Ok(Pushed::Written(version)) => ledger.stored(&[value("after", 2)], version),
            other => panic!("{other:?}"),
        }
        wait_sent(&writer).await;

        // Another client writes while the point is in the spool.
        sleep(Duration::from_secs(60)).await;
        stop_all(&mut cluster).await;
        push_spooled(&writer, &ledger, &value("between", 1)).await;
        drop(writer);
        restart_all(&mut cluster).await;
        let other = cluster.client().await;
        wait_healthy(&other, &cluster.ids()).await;
        write(&other, "db", &[value("between", 2)], &quorum, &ledger).await.unwrap();
        let writer = next.spooled_writer("db", spool(&memory)).unwrap();
        assert_eq!(writer.spool().points, 1);
        wait_sent(&writer).await;
        check(&cluster, &next, &ledger).await;
        let text = export(&next, "db", None).await.unwrap();
        let values = [("after", 2), ("before", 1), ("between", 2)];
        let lines = values.map(|(place, n)| format!("m,place={place} v={n}i {EPOCH}\n"));
        assert_eq!(text, lines.concat());
        cluster.finish().await;
    });
}

#[test]
fn what_is_refused_for_good_is_kept_aside_and_holds_up_nothing() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 903).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &ledger).await.unwrap();
        let memory = MemoryDisk::new();
        let writer = client.spooled_writer("db", spool(&memory)).unwrap();

        stop_all(&mut cluster).await;
        // The field is not in the schema yet.
        let fresh = |n: i64| Point::builder("cpu").field("fresh", n).at(EPOCH + n).unwrap();
        for n in 0..30 {
            push_spooled(&writer, &ledger, &sample(1, n)).await;
            let outcome = writer.write(&fresh(n as i64)).await;
            assert!(matches!(outcome, Ok(Pushed::Spooled(_))), "{outcome:?}");
        }

        drop(writer);
        // Waits until the spool has stopped retrying the point.
        sleep(Duration::from_secs(20)).await;
        restart_all(&mut cluster).await;
        wait_healthy(&client, &cluster.ids()).await;
        let text = Point::builder("cpu").field("fresh", "a text").at(EPOCH).unwrap();
        write(&client, "db", &[text], &WriteOptions::default(), &ledger).await.unwrap();

        let memory = memory.crash(Keep::All);
        let writer = client.spooled_writer("db", spool(&memory)).unwrap();
        wait_sent(&writer).await;
        assert_eq!(writer.spool().refused, 30);
        check(&cluster, &client, &ledger).await;

        let mut kept = memory.paths();
        kept.retain(|path| path.to_str().unwrap().ends_with(".lp"));
        let files = kept.len();
        let kept: Vec<u8> = kept.iter().flat_map(|path| memory.content(path).unwrap()).collect();
        let kept = String::from_utf8(kept).unwrap();
        // A file says a reason once, for all lines behind it.
        assert_eq!(kept.matches("# field type conflict: ").count(), files, "{kept}");
        for n in 0..30 {
            assert!(kept.contains(&format!("\ncpu fresh={n}i {}\n", EPOCH + n)), "{n}: {kept}");
        }

        // A push of such a point now fails at once.
        let refused = writer.write(&fresh(99)).await.unwrap_err();
        assert_eq!((refused.code, refused.retryable()), (Code::TypeConflict, false));
        cluster.finish().await;
    });
}

#[test]
fn points_for_a_database_that_is_being_restored_stay_in_the_spool() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 907).await;
        let client = cluster.client().await;
        let policy =
            PolicySpec { name: "default".into(), duration: 0, group_duration: 0, replication: 1 };
        let step = RestoreStep::Begin {
            name: "db".into(),
            origin: 7,
            default_policy: policy.name.clone(),
            policies: vec![policy],
            next_field: FieldId(1),
        };
        client.admin().change_metadata(Change::Restore { step }).await.unwrap();

        let database = Unfinished { name: "db", origin: 7 }.working_name();
        assert!(client.map().database_named(&database).is_some());
        let writer = client.spooled_writer(&database, spool(&MemoryDisk::new())).unwrap();
        push_spooled(&writer, &Ledger::new(), &sample(1, 0)).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!((writer.spool().points, writer.spool().refused), (1, 0));
        cluster.finish().await;
    });
}

#[test]
fn a_refused_point_stays_in_the_spool_until_its_file_is_durable() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 906).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &Ledger::new())
            .await
            .unwrap();
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        disk.only("refused");
        disk.stop_after(0);
        let failing = Spool::at(DIRECTORY).files(Arc::new(disk.clone()), Executor::Inline);
        let writer = client.spooled_writer("db", failing).unwrap();
        let text = Point::builder("cpu").field("count", "a text").at(EPOCH).unwrap();
        assert_eq!(writer.write(&text).await.unwrap_err().code, Code::TypeConflict);
        sleep(Duration::from_secs(5)).await;
        assert!(disk.injected().stopped > 0);
        writer.close().await;

        let memory = memory.crash(Keep::All);
        let writer = client.spooled_writer("db", spool(&memory)).unwrap();
        wait_sent(&writer).await;
        let memory = memory.crash(Keep::Synced);
        let mut files = memory.paths().into_iter();
        let file = files.find(|path| path.extension().is_some_and(|ending| ending == "lp"));
        let kept = String::from_utf8(memory.content(&file.unwrap()).unwrap()).unwrap();
        assert!(kept.contains("count=\"a text\""), "{kept}");
        cluster.finish().await;
    });
}

#[test]
fn a_writer_is_closed_in_time_and_says_what_is_left() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 904).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &ledger).await.unwrap();
        let memory = MemoryDisk::new();
        let writer = client.spooled_writer("db", spool(&memory)).unwrap();

        stop_all(&mut cluster).await;
        for n in 0..50 {
            push_spooled(&writer, &ledger, &sample(1, n)).await;
        }

        let begun = Instant::now();
        writer.close().await;
        assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
        assert_eq!(writer.spool().points, 50);
        assert_eq!(writer.push(&sample(1, 99)).await.unwrap_err().code, Code::ShuttingDown);

        restart_all(&mut cluster).await;
        cluster.wait_up(&client, &cluster.ids()).await;
        // While the cluster is up, closing the writer delivers everything first.
        let writer = client.spooled_writer("db", spool(&memory)).unwrap();
        assert_eq!(writer.spool().points, 50);
        wait_healthy(&client, &cluster.ids()).await;
        writer.close().await;
        assert_eq!(writer.spool().points, 0);
        check(&cluster, &client, &ledger).await;
        cluster.finish().await;
    });
}

#[test]
fn a_silent_cluster_holds_up_no_push_and_a_full_spool_says_so() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 905).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let ledger = Ledger::new();
        write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &ledger).await.unwrap();

        let memory = MemoryDisk::new();
        let patience = Duration::from_millis(300);
        let small = spool(&memory).patience(patience).max_bytes(64 << 10);
        let writer = client.spooled_writer("db", small).unwrap();

        // The nodes are up, but none of their answers arrive.
        for node in [2, 3].map(NodeId) {
            cluster.net().partition(host(node), client_host(CLIENT));
            cluster.net().partition(host(node), host(NodeId(1)));
        }
        let begun = Instant::now();
        push_spooled(&writer, &ledger, &sample(1, 0)).await;
        let took = begun.elapsed();
        assert!(took >= patience && took < 2 * patience, "{took:?}");

        let mut pushed = 1;
        let full = loop {
            let point = sample(1, pushed);
            match writer.write(&point).await {
                Ok(Pushed::Spooled(version)) => ledger.stored(&[point], version),
                Ok(other) => panic!("{other:?}"),
                Err(full) => {
                    let version = full.version.unwrap();
                    ledger.uncertain(&point, version, full.certainty);
                    break full;
                }
            }
            pushed += 1;
        };
        assert!(pushed > 200, "{pushed}");
        assert_eq!((full.code, full.retryable()), (Code::Busy, true));
        assert!(full.detail.contains("the spool /spool is full"), "{full}");

        cluster.net().heal_all();
        wait_sent(&writer).await;
        assert_eq!(writer.stats().spooled, pushed);
        check(&cluster, &client, &ledger).await;
        cluster.finish().await;
    });
}

/// An application in a process of its own.
struct Service {
    child: Child,
    lines: JoinHandle<()>,
    errors: JoinHandle<()>,
}

/// The output of the services.
#[derive(Clone, Default)]
struct Heard {
    safe: Arc<Mutex<BTreeSet<i64>>>,
    failed: Arc<Mutex<Vec<String>>>,
}

impl Heard {
    fn count(&self) -> usize {
        self.safe.lock().unwrap().len()
    }

    /// Waits for so many more.
    async fn more(&self, count: usize) {
        let goal = self.count() + count;
        wait_until("safe points", async || self.count() >= goal).await;
    }
}

impl Service {
    fn start(cluster: &Processes, certs: &Path, kind: &str, life: i64, heard: &Heard) -> Self {
        let seeds: Vec<&str> = cluster.ids().into_iter().map(|id| cluster.addr(id)).collect();
        let mut command = Command::new(crate::HELPER);
        command.args(["service", kind, &seeds.join(",")]).arg(certs).arg("db");
        command.arg(cluster.root().join(format!("spool-{kind}")));
        command.arg((life * 1_000_000).to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        let mut out = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut err = BufReader::new(child.stderr.take().unwrap()).lines();
        let safe = Arc::clone(&heard.safe);
        let failed = Arc::clone(&heard.failed);
        let lines = tokio::spawn(async move {
            while let Ok(Some(line)) = out.next_line().await {
                // The last line may be cut.
                let Ok(n) = line.parse() else { continue };
                safe.lock().unwrap().insert(n);
            }
        });
        let errors = tokio::spawn(async move {
            while let Ok(Some(line)) = err.next_line().await {
                if line.contains("FAILED") || line.contains("panicked") {
                    failed.lock().unwrap().push(line);
                }
            }
        });
        Self { child, lines, errors }
    }

    /// Waits for the end of the process, and for all that it has said.
    async fn ended(mut self) {
        timeout(TIME_LIMIT, self.child.wait()).await.expect("it ends").unwrap();
        self.lines.await.unwrap();
        self.errors.await.unwrap();
    }

    async fn kill(mut self) {
        self.child.start_kill().unwrap();
        self.ended().await;
    }

    async fn stop(mut self) {
        drop(self.child.stdin.take());
        self.ended().await;
    }
}

/// Whether a spool has no points: no file with a number for a name.
fn is_empty(directory: &Path) -> bool {
    let mut entries = std::fs::read_dir(directory).unwrap();
    !entries.any(|entry| entry.unwrap().file_name().to_str().unwrap().parse::<u64>().is_ok())
}

#[test]
fn a_web_service_and_a_gateway_lose_nothing_while_nodes_and_they_themselves_are_killed() {
    real(async {
        let mut cluster = Processes::start(env!("CARGO_BIN_EXE_quorate-under-test"), 3).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let certs = cluster.issue_client("service");

        let kinds = ["web", "gateway"];
        let heard = kinds.map(|_| Heard::default());
        let start = |cluster: &Processes, life: i64| {
            [0, 1].map(|at| Service::start(cluster, &certs, kinds[at], life, &heard[at]))
        };
        let both = async |count: usize| {
            tokio::join!(heard[0].more(count), heard[1].more(count));
        };

        let running = start(&cluster, 0);
        both(50).await;
        let away = [NodeId(2), NodeId(3)];
        cluster.kill_all(&away).await;
        let killed = Instant::now();
        // Without a majority, with two nodes that have fallen silent.
        both(50).await;

        for service in running {
            service.kill().await;
        }
        let running = start(&cluster, 1);
        both(50).await;
        tokio::time::sleep_until(killed + Duration::from_millis(1500)).await;
        for node in away {
            cluster.restart(node).await;
        }

        for service in running {
            service.kill().await;
        }
        let running = start(&cluster, 2);
        both(50).await;

        wait_until("empty spools", async || {
            kinds.iter().all(|kind| is_empty(&cluster.root().join(format!("spool-{kind}"))))
        })
        .await;
        for service in running {
            service.stop().await;
        }
        client.close().await;

        let client = cluster.client().await;
        wait_healthy(&client, &cluster.ids()).await;
        let text = export(&client, "db", None).await.unwrap();
        let stored: BTreeSet<&str> = text.lines().collect();
        for (kind, heard) in kinds.iter().zip(&heard) {
            assert_eq!(*heard.failed.lock().unwrap(), Vec::<String>::new(), "{kind}");
            let safe = heard.safe.lock().unwrap();
            let line = |n: &i64| format!("{kind} n={n}i {}", EPOCH + n);
            let lost: Vec<_> = safe.iter().filter(|n| !stored.contains(&line(n)[..])).collect();
            assert!(lost.is_empty(), "{kind}: {} of {} are lost: {lost:?}", lost.len(), safe.len());
        }
        client.close().await;
    });
}

#[test]
fn one_writer_at_a_time_has_a_directory() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        create_database(&client, "other", 1).await;
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("a/spool");
        let writer = client.spooled_writer("db", Spool::at(&directory)).unwrap();
        let refused = client.spooled_writer("db", Spool::at(&directory)).unwrap_err();
        let own = std::process::id();
        assert!(matches!(refused, SpoolError::InUse { process: Some(id), .. } if id == own));
        assert!(refused.to_string().contains(&format!("a/spool is in use by process {own},")));
        let advice = refused.advice()[0].to_string();
        assert!(advice.contains("await 'close' of the earlier writer"), "{advice}");
        writer.write(&sample(0, 0)).await.unwrap();
        writer.close().await;
        let refused = client.spooled_writer("other", Spool::at(&directory)).unwrap_err();
        assert!(refused.to_string().contains("is for database db of cluster"), "{refused}");
        let writer = client.spooled_writer("db", Spool::at(&directory)).unwrap();
        writer.close().await;
        let file = root.path().join("file");
        std::fs::write(&file, "").unwrap();
        let refused = client.spooled_writer("db", Spool::at(&file)).unwrap_err();
        assert!(matches!(refused, SpoolError::Io { .. }), "{refused}");
        cluster.finish().await;
    });
}

#[test]
fn a_spool_leaves_unknown_entries_alone() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        client
            .write_lines("db", format!("m v=0.5 {EPOCH}"), &client.options().into())
            .await
            .unwrap();
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("spool");
        let elsewhere = root.path().join("elsewhere");

        // An operator keeps `refused/` on another disk, and works in both directories.
        let first = "00000000000000000001";
        let mut strays = Vec::new();
        for parent in [&directory, &elsewhere] {
            for name in ["done", first] {
                std::fs::create_dir_all(parent.join(name)).unwrap();
            }
            for name in ["mended.new", &format!("{first}.lp.new")] {
                std::fs::write(parent.join(name), vec![b'#'; 1 << 20]).unwrap();
            }
            for name in [".#lock", "00000000000000000007.lp"] {
                std::os::unix::fs::symlink("nowhere", parent.join(name)).unwrap();
            }
            strays.extend(std::fs::read_dir(parent).unwrap().map(|entry| entry.unwrap().path()));
        }
        std::os::unix::fs::symlink(&elsewhere, directory.join("refused")).unwrap();

        for number in [8, 9] {
            let spool = Spool::at(&directory).patience(TIME_LIMIT).close_timeout(TIME_LIMIT);
            let writer = client.spooled_writer("db", spool.max_bytes(1 << 20)).unwrap();
            let point = Point::builder("m").field("v", "text").at(EPOCH).unwrap();
            writer.write(&point).await.unwrap_err();
            writer.close().await;
            assert!(elsewhere.join(format!("{number:020}.lp")).exists());
        }

        strays.retain(|path| path.symlink_metadata().is_err());
        assert!(strays.is_empty(), "these are gone: {strays:?}");
        cluster.finish().await;
    });
}
