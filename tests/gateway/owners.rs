//! A user with all rights in a database manages that database, and its continuous queries have only
//! its rights.
//!
//! Invariant: the user's statements go through a gateway that asks for credentials.

use std::time::Duration;

use quorate_client::{
    admin::{Access, TokenRights},
    certs::{Role, UnixTime},
    config::ClientConfig,
};
use quorate_influxql::{Bound, parse_commands};
use quorate_tests::harness::{
    cluster::host,
    limit::simulated,
    observe::wait_until,
    ql::{notices, try_ql},
};
use tokio::time::sleep;

use super::{
    downsampling::{Host, RESULTS, SUMS, Scene, pass, plan},
    http::ask,
    logins::{add_gateway, closed},
    queries::query,
};

const APP: &str = "&u=app&p=pw";
const CREATE_APP: &str = "CREATE USER app WITH PASSWORD 'pw'; GRANT ALL ON metrics TO app";

/// The status and the body of the answer of the newest gateway.
async fn send(scene: &Scene, text: &str, login: &str) -> (u16, String) {
    let gateway = scene.gateways.last().unwrap().0.addr();
    let answer = ask(gateway, &query("POST", text, login)).await.unwrap();
    (answer.status, answer.text())
}

async fn run(scene: &Scene, text: &str, login: &str) -> String {
    let (status, body) = send(scene, text, login).await;
    assert!(status == 200 && !body.contains("error"), "{text}: {status} {body}");
    body
}

fn create(database: &str, select: &str) -> String {
    format!("CREATE CONTINUOUS QUERY own ON {database} BEGIN {select} END")
}

/// Writes a point into the next window.
async fn put(scene: &Scene, value: u32) {
    let start = scene.next_window(10).await;
    scene.put("default", &format!("m v={value}i {start}")).await;
}

async fn fails_with(scene: &Scene, words: &str) {
    wait_until(words, async || {
        scene.state("own").await["error"].as_str().is_some_and(|error| error.contains(words))
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn only_a_user_with_all_rights_manages_a_database_and_nothing_beyond_it() {
    simulated(async {
        let others = "CREATE USER r WITH PASSWORD 'pw'; GRANT READ ON metrics TO r; \
                      CREATE USER w WITH PASSWORD 'pw'; GRANT WRITE ON metrics TO w";
        let other = "CREATE DATABASE other; CREATE DATABASE seen; GRANT READ ON seen TO app";
        let mut scene = closed(6511, &format!("{CREATE_APP}; {others}; {other}")).await;
        let rights = TokenRights::default().database("metrics", Access::ALL);
        let token = scene.client.admin().create_token("all", &rights).await.unwrap();
        // The gateway learns of the token.
        pass(2).await;

        scene.put("default", "m,h=a v=1i 1\nm,h=b v=2i 1\nm,h=c v=3i 1").await;
        let own = create("metrics", "SELECT sum(v) INTO n FROM seen..m GROUP BY time(1h)");
        let allowed = [
            "DELETE FROM m WHERE h = 'a'",
            "DROP SERIES FROM m WHERE h = 'b'",
            &own,
            "DROP CONTINUOUS QUERY own ON metrics",
            "DROP RETENTION POLICY long ON metrics",
        ];

        for text in allowed {
            for login in ["&u=r&p=pw", "&u=w&p=pw", &format!("&u=app&p={}", token.reveal())] {
                assert_eq!(send(&scene, text, login).await.0, 403, "{text}");
            }
            run(&scene, text, APP).await;
        }

        assert_eq!(scene.values("SELECT v FROM m").await.unwrap(), "3");
        assert!(!scene.ql("SHOW RETENTION POLICIES").await.contains("long"));
        assert!(scene.states().await.unwrap().is_empty());
        assert!(
            send(&scene, allowed[0], "&u=w&p=pw").await.1.contains("GRANT ALL ON metrics TO w")
        );

        for text in [
            "DROP DATABASE metrics",
            "DROP MEASUREMENT m",
            "DROP SHARD 1",
            "CREATE RETENTION POLICY p ON metrics DURATION 1d REPLICATION 1",
            "ALTER RETENTION POLICY autogen ON metrics DURATION 1d",
            "DROP RETENTION POLICY p ON seen",
            "DROP CONTINUOUS QUERY own ON other",
            &create("seen", "SELECT sum(v) INTO metrics..n FROM metrics..m GROUP BY time(1h)"),
            &create("metrics", "SELECT sum(v) INTO seen..n FROM m GROUP BY time(1h)"),
            &create("metrics", "SELECT sum(v) INTO n FROM m, other..m GROUP BY time(1h)"),
            &create(
                "metrics",
                "SELECT sum(v) INTO n FROM (SELECT v FROM other..m) GROUP BY time(1h)",
            ),
        ] {
            assert_eq!(send(&scene, text, APP).await.0, 403, "{text}");
        }

        // A gateway that has missed a revocation asks the cluster first.
        scene.cluster.net().partition(scene.gateways[0].1.addr, host(scene.cluster.ids()[0]));
        scene.ql("REVOKE WRITE ON metrics FROM app").await;
        let heal = async {
            sleep(Duration::from_secs(1)).await;
            scene.cluster.net().heal_all();
        };
        let ((status, _), ()) = tokio::join!(send(&scene, "DELETE FROM m", APP), heal);
        assert_eq!(status, 403);

        // A gateway allows no more than its certificate does.
        scene.ql("GRANT ALL ON metrics TO app").await;
        let roles = [Role::Read, Role::Write].into_iter().collect();
        let made = scene.cluster.authority().issue_client_in_memory("edge", roles, UnixTime::now());
        let client = scene.cluster.client_as(made.unwrap(), ClientConfig::default()).await.unwrap();
        let addr = scene.cluster.last_client_host();
        add_gateway(&mut scene, Host { client, addr }).await;
        let (status, body) = send(&scene, "DELETE FROM m", APP).await;
        assert!(status == 403 && body.contains("certificate"), "{status} {body}");
        assert_eq!(scene.values("SELECT v FROM m").await.unwrap(), "3");
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_query_pauses_without_its_owners_rights_and_ends_with_its_owner() {
    simulated(async {
        let scene = closed(6512, CREATE_APP).await;
        let own = create("metrics", SUMS);
        for login in [APP, APP, "&u=boss&p=pw"] {
            run(&scene, &own, login).await;
        }
        assert_eq!(scene.state("own").await["owner"], "app");
        assert!(run(&scene, "SHOW CONTINUOUS QUERIES", APP).await.contains(r#""own","CREATE "#));
        // A gateway of an earlier version parses the stored text, and would run it with all rights.
        let known = scene.client.admin().definitions().await.unwrap();
        assert!(parse_commands(&known.queries().next().unwrap().text, &Bound::default()).is_err());

        scene.ql("SET PASSWORD FOR app = 'new'").await;
        put(&scene, 1).await;
        scene.becomes(RESULTS, "1").await;
        scene.ql("REVOKE READ ON metrics FROM app").await;
        put(&scene, 2).await;
        scene.stays(RESULTS, "1").await;
        assert!(notices(&scene.client, "continuous_query").await.contains("may no longer read"));
        scene.ql("GRANT ALL ON metrics TO app").await;
        scene.becomes(RESULTS, "1 2").await;

        scene.ql(&format!("DROP USER app; {CREATE_APP}")).await;
        put(&scene, 3).await;
        scene.stays(RESULTS, "1 2").await;
        fails_with(&scene, "no longer exists").await;
        assert!(send(&scene, &own, APP).await.1.contains("already exists, but its owner"));
        assert!(try_ql(&scene.client, &own).await.is_err());

        // The query of an admin has no owner, and stays so when a user repeats it.
        scene.ql(&format!("DROP CONTINUOUS QUERY own ON metrics; {own}")).await;
        run(&scene, &own, APP).await;
        assert!(scene.state("own").await["owner"].is_null());
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_query_gets_no_right_in_another_database_of_the_same_name() {
    simulated(async {
        let other = "CREATE DATABASE other; GRANT WRITE ON other TO app";
        let scene = closed(6513, &format!("{CREATE_APP}; {other}")).await;
        let select = "SELECT sum(v) AS v INTO other..sums FROM m GROUP BY time(10s)";
        run(&scene, &create("metrics", select), APP).await;
        put(&scene, 1).await;
        scene.becomes("SELECT v FROM other..sums", "1").await;
        scene.ql("DROP DATABASE other; CREATE DATABASE other").await;
        put(&scene, 2).await;
        scene.stays("SELECT v FROM other..sums", "").await;
        fails_with(&scene, r#"may no longer write to database "other""#).await;
        scene.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_restored_query_keeps_its_owner() {
    simulated(async {
        let old = closed(6514, CREATE_APP).await;
        run(&old, &create("metrics", SUMS), APP).await;
        let backup = old.back_up().await;
        old.finish().await;

        // A new cluster gets the users of the backup.
        let mut new = Scene::empty(plan(1), 6515).await;
        new.restore(&backup).await;
        new.add_gateway(0).await;
        pass(60).await;
        put(&new, 1).await;
        new.becomes(RESULTS, "1").await;
        assert_eq!(new.state("own").await["owner"], "app");

        // Here, the user of that name is another one.
        new.ql(&format!("DROP USER app; {CREATE_APP}; DROP DATABASE metrics")).await;
        new.restore(&backup).await;
        new.ql("GRANT ALL ON metrics TO app").await;
        put(&new, 2).await;
        new.stays(RESULTS, "").await;
        fails_with(&new, "no longer exists").await;
        new.finish().await;
    });
}
