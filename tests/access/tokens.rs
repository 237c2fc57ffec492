//! Tokens: who makes them, who learns of them, and what a gateway lets their holders do.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_backup::{BackupOptions, Restore, RestoreOptions};
use quorate_certs::{Credentials, Role, UnixTime};
use quorate_client::{
    Client,
    admin::{Access, Token, TokenRights, token_hash},
    config::ClientConfig,
    transport::connection::Connection,
};
use quorate_gateway::{Gateway, GatewayConfig};
use quorate_protocol::{
    change::Change,
    code::Code,
    grant::GrantScope,
    id::{MetaIndex, NodeId},
    message::{TokenList, Tokens},
    token::LOCK,
};
use quorate_tests::harness::{
    cluster::Cluster,
    limit::{real, simulated},
    observe::{create_database, wait_for},
    process::Processes,
    raw::Raw,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::Instant,
};

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TIME_LIMIT: Duration = Duration::from_secs(10);

/// A token's rights in one database.
fn only(database: &str, access: Access) -> TokenRights {
    TokenRights { databases: vec![(database.to_owned(), access)], ..TokenRights::default() }
}

fn credentials(cluster: &Cluster, name: &str, role: Role) -> Credentials {
    let made = cluster.authority().issue_client_in_memory(name, role.into(), UnixTime::now());
    made.unwrap()
}

/// What a node tells of tokens at or beyond an index, to somebody who has this edition.
async fn told(
    connection: &Arc<Connection>,
    meta_index: MetaIndex,
    edition: u64,
) -> (TokenList, Option<Vec<Token>>) {
    let deadline = Instant::now() + TIME_LIMIT;
    let request = Tokens { meta_index, edition };
    let answer = connection.exchange(&request, Bytes::new(), deadline, 1 << 20).await;
    let (told, list) = answer.unwrap();
    (told, (!list.is_empty()).then(|| postcard::from_bytes(&list).unwrap()))
}

fn names(tokens: &[Token]) -> Vec<&str> {
    tokens.iter().map(|token| &token.name[..]).collect()
}

/// A simulated cluster with the databases `mine` and `theirs`, and its admin.
async fn two_databases(seed: u64) -> (Cluster, Client) {
    let mut cluster = Cluster::simulated(3, seed).await;
    let admin = cluster.client().await;
    for name in ["mine", "theirs"] {
        create_database(&admin, name, 3).await;
    }
    (cluster, admin)
}

#[test]
fn every_node_tells_of_a_token_what_the_asking_client_may_do_itself() {
    simulated(async {
        let (mut cluster, admin) = two_databases(311).await;
        assert!(admin.admin().tokens(TIME_LIMIT).await.unwrap().is_empty());
        let secret = admin.admin().create_token("tel", &only("mine", Access::WRITE)).await.unwrap();
        admin.admin().create_token("dash", &only("theirs", Access::ALL)).await.unwrap();

        let limit = Change::Grant {
            client: "gate".to_owned(),
            database: Some("mine".to_owned()),
            access: Access::ALL,
        };
        admin.admin().change_metadata(limit).await.unwrap();

        let all = admin.admin().tokens(TIME_LIMIT).await.unwrap();
        assert_eq!(names(&all), ["dash", "tel"]);
        assert_eq!(all[1].hash, token_hash(secret.reveal()));
        let index = admin.map().index;

        // A client that may not read and write everything learns no names.
        let unnamed = [&all[0], &all[1]].map(|token| format!("created@{}", token.at_ns));
        let [dash, tel] = unnamed.each_ref().map(String::as_str);
        for (name, role, expected) in [
            ("boss", Role::Admin, &["dash", "tel"][..]),
            ("free", Role::Write, &[tel, dash]),
            ("free", Role::Read, &[dash]),
            ("gate", Role::Write, &[tel]),
            ("gate", Role::Read, &[]),
        ] {
            let raw = Raw::new(cluster.client_env(), credentials(&cluster, name, role));
            for node in ALL {
                let connection = raw.connect(&admin.map(), node).await;
                let (told, list) = told(&connection, index, 0).await;
                assert_eq!(names(&list.unwrap()), expected, "{name} {role} at {node}");
                assert!(told.any && told.index >= index && told.edition != 0);
            }
        }

        // A map that a client gets has nothing of them.
        assert!(admin.map().tokens.is_empty());
        cluster.finish().await;
    });
}

#[test]
fn a_list_is_told_again_only_if_it_has_changed() {
    simulated(async {
        let (mut cluster, admin) = two_databases(312).await;
        admin.admin().create_token("tel", &only("mine", Access::WRITE)).await.unwrap();
        let gate = credentials(&cluster, "gate", Role::Write);
        let raw = Raw::new(cluster.client_env(), gate);
        let connection = raw.connect(&admin.map(), NodeId(2)).await;

        let (first, list) = told(&connection, admin.map().index, 0).await;
        let mine = admin.map().database_named("mine").unwrap().id;
        assert_eq!(list.unwrap()[0].access(mine), Access::WRITE);

        // Something else has changed, also a token that does not concern it.
        create_database(&admin, "new", 1).await;
        admin.admin().create_token("dash", &only("new", Access::READ)).await.unwrap();
        let (same, list) = told(&connection, admin.map().index, first.edition).await;
        assert_eq!((same.edition, list), (first.edition, None));

        // A database that is dropped is in no token, and does not come back with its name.
        admin
            .admin()
            .change_metadata(Change::DropDatabase { name: "mine".to_owned() })
            .await
            .unwrap();
        create_database(&admin, "mine", 1).await;
        let (dropped, list) = told(&connection, admin.map().index, first.edition).await;
        assert_eq!((dropped.any, list), (true, Some(vec![])));
        let all = admin.admin().tokens(TIME_LIMIT).await.unwrap();
        assert_eq!(names(&all), ["dash", "tel"]);
        assert!(all[1].databases.is_empty() && all[1].all.is_none(), "{:?}", all[1]);

        for name in ["dash", "tel"] {
            admin.admin().revoke_token(name).await.unwrap();
        }
        assert!(told(&connection, admin.map().index, 0).await.0.any);
        cluster.finish().await;
    });
}

/// Whether each node tells gateways to require a token, and how many tokens it lists.
async fn closed(cluster: &mut Cluster, admin: &Client) -> Vec<(bool, usize)> {
    let raw = Raw::new(cluster.client_env(), credentials(cluster, "boss", Role::Admin));
    let mut answers = Vec::new();
    for node in admin.map().active_nodes() {
        let connection = raw.connect(&admin.map(), node.id).await;
        let (told, list) = told(&connection, admin.map().index, 0).await;
        answers.push((told.any, list.unwrap().len()));
    }
    answers
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_has_had_a_token_stays_closed_until_it_is_opened() {
    simulated(async {
        let (mut cluster, admin) = two_databases(315).await;
        // Released clients send the revocation and nothing else.
        let revoke = async |name: &str| {
            admin.admin().change_metadata(Change::RevokeToken { name: name.into() }).await
        };

        assert_eq!(revoke("mistyped").await.unwrap_err().code(), Code::Invalid);
        admin.admin().open_gateways().await.unwrap();
        assert_eq!(closed(&mut cluster, &admin).await, [(false, 0); 3]);

        for _ in 0..2 {
            for name in ["a", "b"] {
                admin.admin().create_token(name, &only("mine", Access::WRITE)).await.unwrap();
            }
            assert_eq!(admin.admin().open_gateways().await.unwrap_err().code(), Code::Invalid);
            let (a, b) = tokio::join!(revoke("a"), revoke("b"));
            assert!(a.is_ok() && b.is_ok(), "{a:?} {b:?}");
            for node in ALL {
                cluster.stop(node).await;
                cluster.restart(node).await;
                cluster.wait_up(&admin, &ALL).await;
            }
            assert_eq!(closed(&mut cluster, &admin).await, [(true, 0); 3]);
            admin.admin().open_gateways().await.unwrap();
            assert_eq!(closed(&mut cluster, &admin).await, [(false, 0); 3]);
        }

        let reserved = admin.admin().create_token(LOCK, &only("mine", Access::WRITE)).await;
        assert_eq!(reserved.map(drop).unwrap_err().code(), Code::Invalid);
        cluster.finish().await;
    });
}

#[test]
fn a_restored_cluster_is_closed_if_its_snapshot_was() {
    simulated(async {
        let (old, admin) = two_databases(316).await;
        let dir = tempfile::TempDir::new().unwrap();
        admin.admin().create_token("tel", &only("mine", Access::WRITE)).await.unwrap();
        admin.admin().revoke_token("tel").await.unwrap();
        // After the second backup, the newest snapshot has no trace of a token, like one of an
        // earlier release.
        for (seed, snapshot, is_closed) in [(317, 1, true), (318, 1, true), (319, 3, false)] {
            quorate_backup::backup(&admin, dir.path(), &BackupOptions::default()).await.unwrap();
            let mut new = Cluster::simulated(1, seed).await;
            let client = new.client().await;
            let options = RestoreOptions { snapshot: Some(snapshot), ..RestoreOptions::default() };
            Restore::prepare(&client, dir.path(), options).await.unwrap().run().await.unwrap();
            assert_eq!(closed(&mut new, &client).await, [(is_closed, 0)], "{seed}");
            new.finish().await;
            admin.admin().open_gateways().await.unwrap();
        }
        old.finish().await;
    });
}

#[test]
fn only_admins_make_and_revoke_tokens() {
    simulated(async {
        let (mut cluster, admin) = two_databases(313).await;
        let app = credentials(&cluster, "app", Role::Write);
        let app = cluster.client_as(app, ClientConfig::default()).await.unwrap();
        let refused = |result: Result<(), quorate_client::Error>| result.unwrap_err().code();
        let made = app.admin().create_token("tel", &only("mine", Access::WRITE)).await.map(drop);
        assert_eq!(refused(made), Code::Unauthorised);
        admin.admin().create_token("tel", &only("mine", Access::WRITE)).await.unwrap();
        assert_eq!(refused(app.admin().revoke_token("tel").await), Code::Unauthorised);
        // What makes no sense changes nothing.
        let again = admin.admin().create_token("tel", &only("mine", Access::WRITE)).await.map(drop);
        assert_eq!(refused(again), Code::AlreadyExists);
        let nowhere =
            admin.admin().create_token("new", &only("none", Access::WRITE)).await.map(drop);
        assert_eq!(refused(nowhere), Code::DatabaseNotFound);
        assert_eq!(refused(admin.admin().revoke_token("tell").await), Code::Invalid);
        assert_eq!(names(&admin.admin().tokens(TIME_LIMIT).await.unwrap()), ["tel"]);
        app.close().await;
        cluster.finish().await;
    });
}

#[test]
fn all_nodes_keep_the_tokens_and_one_that_joins_gets_them() {
    simulated(async {
        let (mut cluster, admin) = two_databases(314).await;
        let last = NodeId(3);
        admin.admin().create_token("tel", &only("mine", Access::WRITE)).await.unwrap();

        for node in ALL {
            cluster.stop(node).await;
            cluster.restart(node).await;
            cluster.wait_up(&admin, &ALL).await;
        }

        // A node that joins gets them from another one.
        let new = cluster.join().await;
        cluster.wait_up(&admin, &cluster.ids()).await;
        let raw = Raw::new(cluster.client_env(), cluster.client_credentials("looker"));
        raw.same_map(&admin.map(), &[NodeId(1), new], admin.map().index).await;

        for node in [NodeId(1), NodeId(2), last, new] {
            let connection = raw.connect(&admin.map(), node).await;
            let (_, list) = told(&connection, admin.map().index, 0).await;
            assert_eq!(names(&list.unwrap()), ["tel"], "at {node}");
        }
        cluster.finish().await;
    });
}

/// The status of a write of one point over HTTP, with this secret.
async fn write(gateway: SocketAddr, database: &str, secret: Option<&str>) -> u16 {
    let line = "cpu usage=1";
    let shown = secret.map(|secret| format!("Authorization: Token {secret}\r\n"));
    let request = format!(
        "POST /write?db={database} HTTP/1.1\r\nHost: gateway\r\n{}Connection: close\r\n\
         Content-Length: {}\r\n\r\n{line}",
        shown.unwrap_or_default(),
        line.len()
    );
    let mut stream = TcpStream::connect(gateway).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap()
}

#[test]
fn a_gateway_with_an_ordinary_certificate_goes_by_the_tokens_that_there_are() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        let admin = cluster.client().await;
        for name in ["mine", "theirs"] {
            create_database(&admin, name, 1).await;
        }

        let gate = credentials(&cluster, "gate", Role::Write);
        let gate = cluster.client_as(gate, ClientConfig::default()).await.unwrap();
        let here = SocketAddr::from(([127, 0, 0, 1], 0)).into();
        let gateway = Gateway::start(gate.clone(), here, GatewayConfig::default()).await.unwrap();
        let addr = gateway.addr();

        let soon = async |database: &str, secret: Option<&str>, status: u16| {
            wait_for("another answer", TIME_LIMIT, async || {
                let found = write(addr, database, secret).await;
                (found == status).then_some(()).ok_or_else(|| format!("{found}, not {status}"))
            })
            .await;
        };

        assert_eq!(write(addr, "mine", None).await, 204, "nobody has a token");
        let tel = admin.admin().create_token("tel", &only("mine", Access::WRITE)).await.unwrap();
        soon("mine", None, 401).await;
        assert_eq!(write(addr, "mine", Some("quorate_0")).await, 401);
        assert_eq!(write(addr, "mine", Some(tel.reveal())).await, 204);
        assert_eq!(write(addr, "theirs", Some(tel.reveal())).await, 403);

        let other =
            admin.admin().create_token("other", &only("theirs", Access::WRITE)).await.unwrap();
        soon("theirs", Some(other.reveal()), 204).await;
        admin.admin().revoke_token("tel").await.unwrap();
        soon("mine", Some(tel.reveal()), 401).await;
        assert_eq!(write(addr, "theirs", Some(other.reveal())).await, 204);

        // The gateway learns no more of tokens than it may do itself.
        let client = "gate".to_owned();
        let scope = GrantScope::Everything;
        admin
            .admin()
            .change_metadata(Change::Revoke { client, scope, access: Access::ALL })
            .await
            .unwrap();
        soon("theirs", Some(other.reveal()), 401).await;

        let client = "gate".to_owned();
        admin
            .admin()
            .change_metadata(Change::Grant { client, database: None, access: Access::ALL })
            .await
            .unwrap();
        soon("theirs", Some(other.reveal()), 204).await;

        // The secret of the last token is refused like any other, and so is a sender without one.
        admin.admin().revoke_token("other").await.unwrap();
        soon("theirs", Some(other.reveal()), 401).await;
        assert_eq!(write(addr, "mine", None).await, 401);
        admin.admin().open_gateways().await.unwrap();
        soon("mine", None, 204).await;

        gateway.stop().await;
        gate.close().await;
        cluster.finish().await;
    });
}

#[test]
fn the_command_prints_a_secret_once_and_alone() {
    real(async {
        let mut cluster = Processes::start(BINARY, 1).await;
        let ran = async |args: &[&str], code: i32| {
            let ended = cluster.quorate(args).await;
            assert_eq!(ended.code, Some(code), "{args:?}: {}", ended.stderr);
            (ended.stdout, ended.stderr)
        };

        ran(&["db", "create", "metrics"], 0).await;
        let create = ["token", "create", "tel", "--database", "metrics"];
        let (secret, told) = ran(&create, 0).await;
        let digits = secret.trim_end().strip_prefix("quorate_").unwrap();
        assert!(digits.len() == 64 && secret.lines().count() == 1, "{secret}");
        assert!(told.contains("may write 'metrics'") && !told.contains(digits), "{told}");
        assert!(told.contains("refuse senders that have no token"), "{told}");

        let (_, error) = ran(&["token", "create", "lost", "--database", "typo"], 1).await;
        assert!(error.contains("database \"typo\" not found"), "{error}");
        let (_, error) = ran(&create, 1).await;
        assert!(error.contains("revoke it first"), "{error}");

        let (table, _) = ran(&["token", "ls"], 0).await;
        let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row[..3], ["tel", "metrics", "write"]);
        let (list, _) = ran(&["token", "ls", "--json"], 0).await;
        let list: serde_json::Value = serde_json::from_str(&list).unwrap();
        assert_eq!(list["databases"][0]["roles"], serde_json::json!(["write"]));

        // A database that is made again needs a grant, and the token keeps its secret.
        ran(&["db", "drop", "metrics"], 0).await;
        ran(&["db", "create", "metrics"], 0).await;
        assert!(ran(&["token", "ls"], 0).await.0.contains("nothing"));
        let (said, _) = ran(&["token", "grant", "tel", "--database", "metrics"], 0).await;
        assert_eq!(said, "token 'tel' may now write 'metrics'\n");
        assert_eq!(ran(&["token", "ls"], 0).await.0, table);
        let (_, error) = ran(&["token", "grant", "tell", "--all-databases"], 1).await;
        assert!(error.contains("'quorate token ls'"), "{error}");

        let (made, _) = ran(&["token", "create", "boss", "--role", "admin", "--json"], 0).await;
        let made: serde_json::Value = serde_json::from_str(&made).unwrap();
        assert!(made["secret"].as_str().unwrap().starts_with("quorate_"));

        // What makes no sense is said in one line, with what to type.
        let (_, error) = ran(&["token", "create", "new"], 2).await;
        assert!(error.contains("--all-databases"), "{error}");
        let (_, error) = ran(&["token", "revoke", "tell"], 1).await;
        assert!(error.contains("'quorate token ls'"), "{error}");

        let (_, error) = ran(&["token", "revoke", "tel"], 0).await;
        assert_eq!(error, "");
        let (said, error) = ran(&["token", "revoke", "boss"], 0).await;
        assert_eq!(said, "token 'boss' is revoked\n");
        assert!(error.contains("'quorate token open'"), "{error}");
        let (table, note) = ran(&["token", "ls"], 0).await;
        assert!(
            table.lines().count() == 1 && note.contains("'quorate token open'"),
            "{table}{note}"
        );

        ran(&["token", "open"], 0).await;
        assert_eq!(ran(&["token", "ls"], 0).await.1, "");
        cluster.terminate(NodeId(1)).await;
    });
}
