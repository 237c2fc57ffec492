//! No change is committed for a certificate after its revocation, and a revocation that would do
//! nothing is refused.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::{Credentials, Identity, Roles, Serial, UnixTime, describe, forge::Forgery};
use quorate_client::{Client, admin::Access, config::ClientConfig};
use quorate_protocol::{
    change::{Change, Outcome},
    code::Code,
    definition::{Certificate, Edit},
    id::{MetaIndex, NodeId, Version},
    message::{Join, Propose},
};
use quorate_tests::harness::{
    cluster::{Cluster, NAME, host},
    limit::{real, simulated},
    load::{batch_of, sample},
    observe::{TIME_LIMIT, create_database, leader, queues, total},
    process::Processes,
    raw::{self, Raw},
};
use quorate_transport::connection::Connection;
use tokio::time::{Instant, sleep};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");

fn revocation_of(serial: &Serial) -> Edit {
    let serial = serial.bytes().to_vec();
    Edit::RecordCertificate(Certificate { serial, name: String::new(), is_revoked: true })
}

pub(crate) fn revocation(credentials: &Credentials) -> Edit {
    revocation_of(&Serial::of(&credentials.chain()[0]).unwrap())
}

fn new_admin(name: &str) -> Change {
    Change::Define { edit: Edit::CreateUser { name: name.to_owned(), password: None, admin: true } }
}

/// The index of the change, if its asker hears that it was made.
async fn propose(node: &Arc<Connection>, change: &Change) -> Option<MetaIndex> {
    let request = Propose { deadline_ms: 10_000, forwarded: false, after: MetaIndex(0) };
    let deadline = Instant::now() + Duration::from_secs(10);
    let (proposed, _) =
        node.exchange(&request, change.encode().unwrap(), deadline, 1 << 20).await.ok()?;
    (proposed.outcome == Outcome::Done).then_some(proposed.index)
}

/// The leader and a follower.
async fn roles(cluster: &Cluster, client: &Client) -> (NodeId, NodeId) {
    let leader = leader(client, &cluster.ids()).await;
    (leader, cluster.ids().into_iter().find(|id| *id != leader).unwrap())
}

async fn users(client: &Client) -> Vec<String> {
    client
        .admin()
        .definitions()
        .await
        .unwrap()
        .users()
        .map(|user| user.rights.name.clone())
        .collect()
}

#[test]
#[ignore = "slow"]
fn a_node_that_was_away_commits_nothing_for_a_revoked_certificate() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6405).await;
        let client = cluster.client().await;
        let ids = cluster.ids();
        let away = roles(&cluster, &client).await.1;
        let others: Vec<_> = ids.iter().copied().filter(|id| *id != away).collect();

        let admin = cluster.client_credentials("former");
        let node = cluster.node_credentials("n9");
        let raws =
            [&admin, &node].map(|credentials| Raw::new(cluster.client_env(), credentials.clone()));
        let asker = raws[0].connect(&client.map(), away).await;
        let joiner = raws[1].connect(&client.map(), away).await;

        for id in &others {
            cluster.net().partition(host(*id), host(away));
        }
        sleep(Duration::from_secs(1)).await;
        leader(&client, &others).await;

        let direct = Raw::new(cluster.client_env(), cluster.client_credentials("boss"));
        let direct = direct.connect(&client.map(), leader(&client, &others).await).await;
        for revoked in [&admin, &node] {
            let change = Change::Define { edit: revocation(revoked) };
            while propose(&direct, &change).await.is_none() {
                sleep(Duration::from_millis(100)).await;
            }
        }

        // Requests keep coming while the node finds its leader.
        let mut requests = tokio::task::JoinSet::new();
        for round in 0..100_u8 {
            if round == 10 {
                cluster.net().heal_all();
            }
            let name = format!("back{round}");
            let hash = [round; 32];
            let user = new_admin(&name);
            let token = Change::CreateToken {
                name,
                hash,
                admin: true,
                all: Access::ALL,
                databases: Vec::new(),
            };

            let asker = Arc::clone(&asker);
            let joiner = Arc::clone(&joiner);
            requests.spawn(async move {
                let addr = "10.9.9.9:7100".to_owned();
                let join =
                    Join { addr, zone: None, instance: 9, forwarded_for: None, deadline_ms: 5_000 };
                let join = joiner.request(&join, Bytes::new(), Instant::now() + TIME_LIMIT);
                let _ = tokio::join!(propose(&asker, &user), propose(&asker, &token), join);
            });
            sleep(Duration::from_millis(20)).await;
        }

        requests.join_all().await;
        cluster.wait_healthy(&client, &ids).await;
        assert_eq!(users(&client).await, [""; 0]);
        assert_eq!(client.admin().tokens(TIME_LIMIT).await.unwrap(), []);
        assert!(client.map().member_named("n9").is_none());
        cluster.finish().await;
    });
}

#[test]
fn a_change_that_reaches_the_leader_just_behind_the_revocation_is_refused() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6410).await;
        let client = cluster.client().await;
        let (leader, follower) = roles(&cluster, &client).await;
        let boss = Raw::new(cluster.client_env(), cluster.client_credentials("boss"));
        let boss = boss.connect(&client.map(), leader).await;
        for through in [leader, follower] {
            let credentials = cluster.client_credentials("former");
            let raw = Raw::new(cluster.client_env(), credentials.clone());
            let asker = raw.connect(&client.map(), through).await;
            assert!(propose(&asker, &new_admin(&format!("early{through}"))).await.is_some());
            let revoke = Change::Define { edit: revocation(&credentials) };
            let late = async {
                sleep(Duration::from_millis(1)).await;
                propose(&asker, &new_admin("late")).await
            };
            let (revoked, _) = tokio::join!(propose(&boss, &revoke), late);
            assert!(revoked.is_some());
            sleep(Duration::from_secs(2)).await;
            assert!(!users(&client).await.contains(&"late".to_owned()), "through {through}");
        }
        cluster.finish().await;
    });
}

#[test]
fn the_serial_of_a_ca_is_refused_and_the_first_one_shown_locks_its_holder_out() {
    real(async {
        let cluster = Processes::start(BINARY, 1).await;
        let app = cluster.issue_client("app");
        let pki = cluster.pki();
        let shown = cluster.run(&["certs".into(), "show".into(), app.clone().into()]).await.stdout;
        let serials = shown.lines().filter_map(|line| Some(line.strip_prefix("serial")?.trim()));
        let [own, ca] = serials.collect::<Vec<_>>()[..] else { panic!("{shown}") };
        let is_accepted = async || {
            let words = [
                "db",
                "ls",
                "--connect",
                cluster.addr(NodeId(1)),
                "--certs",
                app.to_str().unwrap(),
            ];
            cluster.run(&words.map(Into::into)).await.code == Some(0)
        };

        let words = ["certs", "revoke", "--serial", own, "--serial", ca];
        for place in [&[][..], &["--dir", pki.to_str().unwrap()]] {
            let refused = cluster.quorate(&[&words[..], place].concat()).await;
            assert_eq!(refused.code, Some(1), "{}", refused.stdout);
            assert!(
                refused.stderr.contains(&format!("{ca} is the serial number of a CA")),
                "{}",
                refused.stderr
            );
        }
        assert!(!pki.join("ca.crl").exists() && is_accepted().await);
        // The node refuses it too, for commands of earlier versions.
        let client = cluster.client().await;
        let refused = client.admin().define(revocation_of(&Serial::parse(ca).unwrap())).await;
        assert_eq!(refused.unwrap_err().code(), Code::Invalid);
        client.close().await;

        assert_eq!(cluster.quorate(&words[..4]).await.code, Some(0));
        assert!(!is_accepted().await);
    });
}

#[test]
fn a_revocation_outlives_the_renewal_of_a_node_s_certificate_and_its_restart() {
    const ONE: NodeId = NodeId(1);
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6491).await;
        let admin = cluster.client().await;
        let app = cluster.application_credentials("app");
        admin.admin().define(revocation(&app)).await.unwrap();
        sleep(Duration::from_secs(5)).await;

        cluster.node(ONE).set_credentials(cluster.node_credentials("n1")).unwrap();
        let refusal = cluster.client_as(app.clone(), ClientConfig::default()).await.unwrap_err();
        assert!(refusal.to_string().contains("revoked"), "{refusal}");

        cluster.stop(ONE).await;
        cluster.restart(ONE).await;
        let refusal = cluster.client_as(app, ClientConfig::default()).await.unwrap_err();
        assert!(refusal.to_string().contains("revoked"), "{refusal}");
        cluster.finish().await;
    });
}

#[test]
fn a_node_delivers_no_hint_to_a_member_whose_certificate_is_revoked() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 6492).await;
        let admin = cluster.client().await;
        create_database(&admin, "db", 3).await;
        admin.write("db", &batch_of(&[sample(0, 0)]), admin.options()).await.unwrap();
        let (holder, target) = roles(&cluster, &admin).await;

        let credentials = cluster.node_credentials(&format!("n{target}"));
        cluster.node(target).set_credentials(credentials.clone()).unwrap();

        // The connections that the holder has dialled still have the target's former certificate.
        cluster.stop(holder).await;
        cluster.restart(holder).await;
        let nodes = cluster.ids();
        cluster.wait_healthy(&admin, &nodes).await;
        sleep(Duration::from_secs(5)).await;
        admin.admin().define(revocation(&credentials)).await.unwrap();
        sleep(Duration::from_secs(5)).await;

        let map = admin.map();
        let (request, batch) = raw::encode(&map, "db", &[sample(0, 1)], Version(1));
        let writer = Raw::new(cluster.client_env(), cluster.client_credentials("writer"));
        raw::hint_only_copy(&writer.connect(&map, holder).await, target, request, batch).await;
        sleep(Duration::from_secs(20)).await;
        assert_eq!(total(&queues(&admin, &[holder]).await.unwrap()).pending, 1);
        cluster.finish().await;
    });
}

#[test]
fn a_serial_with_a_leading_zero_locks_its_holder_out() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 6490).await;
        let admin = cluster.client().await;
        let now = UnixTime::now();
        let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let holder = Identity::client(NAME, "app", Roles::default()).unwrap();
        let forgery = Forgery {
            signer: Some(cluster.authority()),
            uris: vec![holder.to_string()],
            names: Vec::new(),
            usages: (false, true),
            dates: (at(now.as_secs() - 3600), at(now.as_secs() + 3600)),
            holder,
            trusts: cluster.authority(),
        };
        // These serials are 20 bytes of the key's hash. One in 256 begins with a zero that DER has
        // to keep.
        let (app, serial) = loop {
            let made = forgery.clone().make().unwrap();
            let serial = Serial::of(&made.chain()[0]).unwrap();
            if serial.bytes().len() < 20 && serial.bytes()[0] >= 0x80 {
                break (made, serial);
            }
        };
        let shown = describe(&app.chain()[0], now).unwrap().serial;
        assert_eq!(shown, serial.to_string());
        cluster.client_as(app.clone(), ClientConfig::default()).await.unwrap().close().await;

        // Versions up to 0.1.5 showed the zero.
        let typed = Serial::parse(&format!("00:{shown}")).unwrap();
        admin.admin().define(revocation_of(&typed)).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let refusal = cluster.client_as(app, ClientConfig::default()).await.unwrap_err();
        assert!(refusal.to_string().contains("revoked"), "{refusal}");
        cluster.finish().await;
    });
}
