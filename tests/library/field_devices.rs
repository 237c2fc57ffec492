//! A spooled writer on a device: the cluster refuses its points, its certificate is out of date, or
//! its disk is small.

use std::{fs, path::Path, sync::Arc, time::Duration};

use quorate_certs::{Authority, Bearer, Config, Existing, Invitation, Role, Roles, UnixTime};
use quorate_client::{
    Client, Env, Level, Point, Writer,
    admin::PolicyOptions,
    config::ClientConfig,
    error::{Blocked, Certainty, SpoolError},
    spool::Spool,
    writer::{Pushed, WriterConfig},
};
use quorate_protocol::{change::Change, code::Code, grant::Access, id::NodeId};
use quorate_segment::{
    disk::{Disk, FaultDisk, Keep, MemoryDisk},
    executor::Executor,
};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated},
    load::{EPOCH, large, sample},
    observe::{TIME_LIMIT, create_database, export, wait_until},
    seams::Skewed,
};

fn spool(disk: impl Disk + 'static) -> Spool {
    Spool::at("/spool").files(Arc::new(disk), Executor::Inline)
}

async fn push_spooled(writer: &Writer, point: &Point) {
    let pushed = writer.write(point).await;
    assert!(matches!(pushed, Ok(Pushed::Spooled(_))), "{pushed:?}");
}

async fn wait_sent(writer: &Writer) {
    wait_until("an empty spool", async || writer.spool().points == 0).await;
}

#[test]
fn points_wait_for_their_database_their_policy_and_the_right_to_write() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6611).await;
        let admin = cluster.client().await;
        create_database(&admin, "other", 1).await;
        let grant = async |database: &str, access| {
            let client = "device".to_owned();
            let database = Some(database.to_owned());
            admin
                .admin()
                .change_metadata(Change::Grant { client, database, access })
                .await
                .unwrap();
        };
        grant("other", Access::ALL).await;

        let roles: Roles = [Role::Write, Role::Read].into_iter().collect();
        let credentials =
            cluster.authority().issue_client_in_memory("device", roles, UnixTime::now());
        let client =
            cluster.client_as(credentials.unwrap(), ClientConfig::default()).await.unwrap();

        let config = WriterConfig::default().retention_policy("raw");
        let writer = client.spooled_writer("db", spool(MemoryDisk::new()).writer(config)).unwrap();
        push_spooled(&writer, &sample(0, 0)).await;

        create_database(&admin, "db", 1).await;
        grant("db", Access::READ).await;
        push_spooled(&writer, &sample(0, 1)).await;

        admin.admin().create_policy("db", "raw", &PolicyOptions::default()).await.unwrap();
        admin.admin().set_default_policy("db", "raw").await.unwrap();
        push_spooled(&writer, &sample(0, 2)).await;

        grant("db", Access::ALL).await;
        wait_sent(&writer).await;
        assert_eq!(export(&admin, "db", None).await.unwrap().lines().count(), 3);
        assert!(client.close().await);
        cluster.finish().await;
    });
}

#[test]
fn a_point_that_is_refused_at_once_is_saved_too() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6612).await;
        let client = cluster.client().await;
        let disk = MemoryDisk::new();
        create_database(&client, "db", 1).await;
        let writer = client.spooled_writer("db", spool(disk.clone())).unwrap();
        writer.write(&Point::builder("m").field("v", 0.5).at(EPOCH).unwrap()).await.unwrap();
        for n in 0..20 {
            let point = Point::builder("m").field("v", n).at(EPOCH + n).unwrap();
            assert_eq!(writer.write(&point).await.unwrap_err().code, Code::TypeConflict);
        }
        writer.close().await;
        assert_eq!((writer.spool().points, writer.spool().refused), (0, 20));
        let mut files = disk.paths();
        files.retain(|path| path.starts_with(Path::new("/spool/refused")));
        assert_eq!(files.len(), 1, "the points share a file");
        let text = String::from_utf8(disk.content(&files[0]).unwrap()).unwrap();
        assert!(text.starts_with("# field type conflict: "), "{text}");
        assert_eq!(text.lines().filter(|line| line.starts_with("m v=")).count(), 20, "{text}");
        cluster.finish().await;
    });
}

#[test]
fn a_point_that_was_definitely_refused_is_not_sent_after_a_power_cut() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 12_003).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let memory = MemoryDisk::new();
        let disk = FaultDisk::new(Arc::new(memory.clone()));
        let writer = client.spooled_writer("db", spool(disk.clone())).unwrap();
        writer.write(&Point::builder("m").field("v", 0.5).at(EPOCH).unwrap()).await.unwrap();

        let conflicting = |n: i64| Point::builder("m").field("v", n).at(EPOCH + n).unwrap();
        let refused = writer.write(&conflicting(1)).await.unwrap_err();
        assert_eq!((refused.code, refused.certainty), (Code::TypeConflict, Certainty::Definite));
        let after_cut = memory.crash(Keep::Synced);

        disk.fail_sync(1);
        let unsaved = writer.write(&conflicting(2)).await.unwrap_err();
        assert_eq!((unsaved.code, unsaved.certainty), (Code::TypeConflict, Certainty::Indefinite));
        assert!(unsaved.detail.contains("the point is not saved"), "{unsaved}");
        cluster.finish().await;

        // This cluster would take the point.
        let mut cluster = Cluster::simulated(1, 12_003).await;
        let client = cluster.client().await;
        create_database(&client, "db", 1).await;
        let writer = client.spooled_writer("db", spool(after_cut.clone())).unwrap();
        wait_sent(&writer).await;
        assert_eq!(export(&client, "db", None).await.unwrap(), "");

        let file = after_cut.content(Path::new("/spool/refused/00000000000000000001.lp"));
        let text = String::from_utf8(file.unwrap()).unwrap();
        assert!(text.starts_with("# field type conflict: "), "{text}");
        assert!(text.ends_with(&format!("\nm v=1i {}\n", EPOCH + 1)), "{text}");
        cluster.finish().await;
    });
}

#[test]
fn a_small_disk_holds_a_small_spool_and_a_full_one_is_reported_at_the_start() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6613).await;
        let client = cluster.client().await;
        let disk = FaultDisk::new(Arc::new(MemoryDisk::new()));
        disk.set_room(Some(100 << 10));
        let error = client.spooled_writer("db", spool(disk.clone())).unwrap_err();
        assert!(matches!(error, SpoolError::NoRoom { .. }), "{error}");
        disk.set_room(Some(25 << 20));
        let writer = client.spooled_writer("db", spool(disk.clone())).unwrap();
        let text = large(0, 60_000);
        let error = loop {
            if let Err(error) = writer.write(&text).await {
                break error;
            }
        };
        assert_eq!(error.code, Code::DiskFull, "{error}");
        let kept = writer.spool();
        assert!((11 << 20..13 << 20).contains(&kept.bytes), "{kept:?}");
        writer.close().await;
        // A spool that has points must open, or they could never be sent.
        disk.set_room(Some(100 << 10));
        assert_eq!(client.spooled_writer("db", spool(disk)).unwrap().spool().points, kept.points);
        cluster.finish().await;
    });
}

#[test]
fn a_device_that_starts_before_its_certificate_spools_and_connects_when_its_clock_is_right() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 1).await;

        let root = tempfile::tempdir().unwrap();
        let now = UnixTime::now();
        let authority = cluster.authority();
        let roles = Roles::from(Role::Write);
        let directory = authority.issue_client(root.path(), "one", roles, now, Existing::Replace);
        let invitation = authority.invite(root.path(), "two", (Bearer::Client(roles), &[]), now);
        let builders = [
            Client::builder().certificates(directory.unwrap()),
            Client::builder().invitation(invitation.unwrap()),
        ];

        for (series, builder) in (0..).zip(builders) {
            let clock = Skewed::new(Env::system().clock, -2 * 86_400_000);
            let env = Env { clock: Arc::new(clock.clone()), ..Env::system() };
            let builder = builder.seeds(cluster.seeds()).env(env);
            let error = format!("{:#}", builder.clone().connect().await.unwrap_err());
            assert!(error.contains("this machine's clock"), "{error}");

            let client = builder.connect_lazy().unwrap();
            let writer = client.spooled_writer("db", spool(MemoryDisk::new())).unwrap();
            writer.write(&sample(series, 0)).await.unwrap();
            clock.set(0);
            wait_sent(&writer).await;
            client.close().await;
        }

        assert_eq!(export(&admin, "db", None).await.unwrap().lines().count(), 2);
        cluster.finish().await;
    });
}

#[test]
fn a_device_that_starts_with_an_expired_certificate_spools_and_delivers_after_the_renewal() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 1).await;
        admin.close().await;

        // The cluster's own CA is too young to have issued a certificate that has expired.
        let now = UnixTime::now();
        let long_ago =
            UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs() - 400 * 86_400));
        let authority =
            Authority::ephemeral(cluster.authority().cluster(), Config::default(), long_ago)
                .unwrap();
        let node = authority.issue_node_in_memory("n1", &["127.0.0.1".to_owned()], now).unwrap();
        cluster.node(NodeId(1)).set_credentials(node).unwrap();

        let root = tempfile::tempdir().unwrap();
        let invitation_file = root.path().join("two.invite");
        let roles = Roles::default();
        let issue = |now| {
            authority.issue_client(root.path(), "one", roles, now, Existing::Replace).unwrap();

            let directory = tempfile::tempdir().unwrap();
            let invitation =
                authority.invite(directory.path(), "two", (Bearer::Client(roles), &[]), now);
            fs::write(&invitation_file, invitation.unwrap().reveal()).unwrap();
        };

        issue(long_ago);
        let builders = [
            Client::builder().certificates(root.path().join("one")),
            Client::builder().invitation(Invitation::read(&invitation_file).unwrap()),
        ];
        let mut devices = Vec::new();
        for (series, builder) in (0..).zip(builders) {
            let mut config = ClientConfig::default();
            config.certificates.poll = Duration::from_millis(100);
            config.transport.backoff_max = Duration::from_millis(200);
            let builder = builder.seeds(cluster.seeds()).config(config);
            let error = builder.clone().connect().await.unwrap_err().to_string();
            assert!(error.contains("expired"), "{error}");

            let client = builder.connect_lazy().unwrap();
            let writer = client.spooled_writer("db", spool(MemoryDisk::new())).unwrap();
            push_spooled(&writer, &sample(series, 0)).await;

            let error = client.connected(TIME_LIMIT).await.unwrap_err();
            assert_eq!(error.blocked(), Some(Blocked::LockedOut), "{error}");
            for text in [error.to_string(), client.cannot_write(Level::Quorum).unwrap()] {
                assert!(text.contains("certificate expired on"), "{text}");
            }
            devices.push((client, writer));
        }

        issue(now);
        for (_, writer) in &devices {
            wait_sent(writer).await;
        }
        for (client, _) in devices {
            assert_eq!(export(&client, "db", None).await.unwrap().lines().count(), 2);
            client.close().await;
        }
        cluster.finish().await;
    });
}
