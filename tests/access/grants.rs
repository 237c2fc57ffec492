//! Grants: what a client may do in which databases, on every node, whatever else it tries.

mod attempts;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_certs::{Authority, Config, Existing, Role, Roles, UnixTime};
use quorate_client::{
    Client, WriteOptions,
    config::ClientConfig,
    transport::connection::{Connection, ReplyStream},
};
use quorate_protocol::{
    batch::PartHeader,
    change::Change,
    code::Code,
    frame::Message,
    grant::{Access, GrantScope, OTHERS},
    id::{MetaIndex, NodeId, ShardId, Version},
    map::{ClusterMap, apply_updates},
    message::{
        Bodies, Follow, FollowShard, Grants, Hints, Mark, Measure, MetaGet, Propose, Request, Write,
    },
};
use quorate_tests::harness::{
    cluster::Cluster,
    history::Ledger,
    limit::{real, simulated},
    load::{sample, write},
    observe::{create_database, exports, wait_for, wait_until},
    process::Processes,
    ql::ql,
    raw::{self, Raw},
};
use tokio::time::{Instant, timeout};

use self::attempts::Attempt;

const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const TIME_LIMIT: Duration = Duration::from_secs(10);

fn grant(client: &str, database: &str, access: Access) -> Change {
    Change::Grant { client: client.to_owned(), database: Some(database.to_owned()), access }
}

fn revoke(client: &str, scope: GrantScope) -> Change {
    Change::Revoke { client: client.to_owned(), scope, access: Access::ALL }
}

/// Waits until every node has the map that this client has.
async fn everywhere(cluster: &mut Cluster, admin: &Client) {
    let raw = Raw::new(cluster.client_env(), cluster.client_credentials("looker"));
    raw.same_map(&admin.map(), &ALL, admin.map().index).await;
}

/// Connections past the client library, by which somebody tries everything.
struct Somebody {
    raw: Raw,
    map: Arc<ClusterMap>,
}

impl Somebody {
    fn new(cluster: &mut Cluster, admin: &Client, name: &str, roles: &[Role]) -> Self {
        let roles = roles.iter().copied().collect();
        let made = cluster.authority().issue_client_in_memory(name, roles, UnixTime::now());
        Self { raw: Raw::new(cluster.client_env(), made.unwrap()), map: admin.map() }
    }

    /// Tries everything that touches a database at one node, and returns the result of each.
    async fn tries(&self, node: NodeId, database: &str) -> Vec<(Attempt, Option<Code>)> {
        self.tries_among(node, database, &[database]).await
    }

    /// As [`Self::tries`], but a request for several shards names those of `listed`, in this order.
    async fn tries_among(
        &self,
        node: NodeId,
        database: &str,
        listed: &[&str],
    ) -> Vec<(Attempt, Option<Code>)> {
        let connection = self.raw.connect(&self.map, node).await;
        let mut results = Vec::new();
        for attempt in Attempt::all() {
            results.push((attempt, attempt.make(&connection, &self.map, database, listed).await));
        }
        results
    }
}

fn other(node: NodeId) -> NodeId {
    NodeId(node.0 % 3 + 1)
}

/// The code of the failure; none if it was answered.
async fn ask<R: Request>(
    connection: &Arc<Connection>,
    request: &R,
    payload: Bytes,
) -> Option<Code> {
    let deadline = Instant::now() + TIME_LIMIT;
    // By a lane or by a stream of its own, as the specification says.
    let answer = if [Write::OP, Mark::OP].contains(&R::OP) {
        connection.request(request, payload, deadline).await
    } else {
        connection.exchange(request, payload, deadline, 1 << 20).await
    };
    answer.err().map(|error| error.code())
}

/// As [`ask`], for the beginning of an answer that has no end.
async fn follow(
    connection: &Arc<Connection>,
    meta_index: MetaIndex,
    shards: &[ShardId],
) -> Option<Code> {
    let mut told = followed(connection, meta_index, shards).await;
    told.next().await.err().map(|error| error.code())
}

async fn followed(
    connection: &Arc<Connection>,
    meta_index: MetaIndex,
    shards: &[ShardId],
) -> ReplyStream<Follow> {
    let follow = |shard: &ShardId| FollowShard { shard: *shard, after: None, bodies: Bodies::All };
    let request = Follow { meta_index, shards: shards.iter().map(follow).collect() };
    let deadline = Instant::now() + TIME_LIMIT;
    connection.open_stream(&request, Bytes::new(), deadline).await.unwrap()
}

/// The only shard of a database.
fn shard(map: &ClusterMap, database: &str) -> ShardId {
    let policy = map.database_named(database).unwrap().policy_named(None).unwrap();
    policy.groups[0].shards[0].id
}

/// The map as a node tells it to whoever has none.
async fn asked_for(connection: &Arc<Connection>) -> ClusterMap {
    let request = MetaGet { after: MetaIndex(0) };
    let deadline = Instant::now() + TIME_LIMIT;
    let answer = connection.exchange(&request, Bytes::new(), deadline, 1 << 20).await;
    Arc::unwrap_or_clone(apply_updates(&Arc::default(), &answer.unwrap().1).unwrap().unwrap())
}

/// The map in the answer to a change of `mine`.
async fn proposed(connection: &Arc<Connection>, map: &ClusterMap) -> ClusterMap {
    let policy = map.database_named("mine").unwrap().default_policy;
    let change = Change::CreateGroups { policy, times: vec![0] };
    let request = Propose { deadline_ms: 5_000, forwarded: false, after: MetaIndex(0) };
    let deadline = Instant::now() + TIME_LIMIT;
    let answer = connection.exchange(&request, change.encode().unwrap(), deadline, 1 << 20).await;
    Arc::unwrap_or_clone(apply_updates(&Arc::default(), &answer.unwrap().1).unwrap().unwrap())
}

/// A simulated cluster with the databases `mine` and `theirs`, each with a point, and its admin.
async fn two_databases(seed: u64) -> (Cluster, Client, Ledger) {
    let mut cluster = Cluster::simulated(3, seed).await;
    let admin = cluster.client().await;
    let ledger = Ledger::new();
    for name in ["mine", "theirs"] {
        create_database(&admin, name, 3).await;
        let options = WriteOptions::default();
        let receipt = write(&admin, name, &[sample(0, 0)], &options, &ledger).await.unwrap();
        admin.converged(&receipt, TIME_LIMIT).await.unwrap();
    }
    (cluster, admin, ledger)
}

#[test]
fn nothing_that_is_not_granted_is_done_on_any_node_whatever_the_certificate_says() {
    simulated(async {
        let (mut cluster, admin, _ledger) = two_databases(301).await;
        let before = exports(&admin, "theirs", &ALL).await;
        admin.admin().change_metadata(grant("app", "mine", Access::ALL)).await.unwrap();
        admin.admin().change_metadata(grant("half", "mine", Access::READ)).await.unwrap();
        everywhere(&mut cluster, &admin).await;

        let both = [Role::Write, Role::Read];
        let app = Somebody::new(&mut cluster, &admin, "app", &both);
        let half = Somebody::new(&mut cluster, &admin, "half", &both);
        let free = Somebody::new(&mut cluster, &admin, "free", &both);

        // Grants for its name do not limit an admin, and give nothing that the certificate lacks.
        let boss = Somebody::new(&mut cluster, &admin, "app", &[Role::Admin]);
        let reader = Somebody::new(&mut cluster, &admin, "app", &[Role::Read]);

        for node in ALL {
            for (what, refused) in app.tries(node, "theirs").await {
                assert_eq!(refused, Some(Code::Unauthorised), "{what:?} at {node}");
            }
            for who in [&app, &boss, &free] {
                for (what, refused) in who.tries(node, "mine").await {
                    assert_eq!(refused, None, "{what:?} at {node}");
                }
            }
            for who in [&half, &reader] {
                for (what, refused) in who.tries(node, "mine").await {
                    let expected = what.writes().then_some(Code::Unauthorised);
                    assert_eq!(refused, expected, "{what:?} at {node}");
                }
            }

            // No answer tells of the other database, whoever leads and whatever is asked for.
            let connection = app.raw.connect(&app.map, node).await;
            for told in [asked_for(&connection).await, proposed(&connection, &app.map).await] {
                let names: Vec<_> =
                    told.databases.iter().map(|database| &database.name[..]).collect();
                assert_eq!(names, ["mine"], "at {node}");
                assert!(told.index >= app.map.index && told.grants.is_empty(), "at {node}");
            }

            // Hints are of any database.
            let hints = Hints { target: other(node), quarantined: false, content: true, limit: 1 };
            let connection = app.raw.connect(&app.map, node).await;
            assert_eq!(
                ask(&connection, &hints, Bytes::new()).await,
                Some(Code::Unauthorised),
                "hints at {node}"
            );

            // One shard that is not granted is enough, wherever it stands in a request.
            for listed in [["mine", "theirs"], ["theirs", "mine"]] {
                for (what, refused) in app.tries_among(node, "theirs", &listed).await {
                    assert_eq!(refused, Some(Code::Unauthorised), "{what:?} {listed:?} at {node}");
                }
            }

            // A batch says itself where it belongs: in its head and in the request.
            let (mine, _) = raw::encode(&app.map, "mine", &[sample(0, 1)], Version(1 << 60));
            let (_, theirs) = raw::encode(&app.map, "theirs", &[sample(0, 1)], Version(1 << 60));
            assert_eq!(ask(&connection, &mine, theirs).await, Some(Code::Corrupt));
            let claims = |head: &mut PartHeader| head.shard = mine.shard;
            let disguised =
                raw::encode_as(&app.map, "theirs", &[sample(0, 1)], Version(1 << 60), claims).1;
            let hint = Write { hint_for: vec![other(node)], ..mine };
            assert_eq!(ask(&connection, &hint, disguised).await, Some(Code::Corrupt));
        }

        let after = exports(&admin, "theirs", &ALL).await;
        assert_eq!(after, before, "something was written");
        cluster.finish().await;
    });
}

#[test]
fn neither_a_map_nor_a_refusal_describes_a_database_that_is_not_granted() {
    simulated(async {
        let (mut cluster, admin, _ledger) = two_databases(305).await;
        // The policies of a database get their own lists of fields once there are several.
        for name in ["mine", "theirs"] {
            let create = format!("CREATE RETENTION POLICY p ON {name} DURATION INF REPLICATION 3");
            ql(&admin, &create).await;
        }
        wait_until("the lists of fields", async || admin.map().schemas.len() == 4).await;
        admin.admin().change_metadata(grant("app", "mine", Access::ALL)).await.unwrap();
        everywhere(&mut cluster, &admin).await;
        let app = Somebody::new(&mut cluster, &admin, "app", &[Role::Read]);
        let connection = app.raw.connect(&app.map, ALL[0]).await;

        let mine = app.map.database_named("mine").unwrap().id;
        let schemas = asked_for(&connection).await.schemas;
        assert_eq!(schemas.iter().map(|schema| schema.database).collect::<Vec<_>>(), [mine; 2]);

        let refusal_of = async |shard| {
            let request = Measure { meta_index: app.map.index, shards: vec![shard] };
            let deadline = Instant::now() + TIME_LIMIT;
            connection.exchange(&request, Bytes::new(), deadline, 1 << 20).await.unwrap_err()
        };
        let refusal = refusal_of(shard(&app.map, "theirs")).await;
        assert_eq!(refusal.code(), Code::Unauthorised);
        assert!(!refusal.to_string().contains("theirs"), "{refusal}");

        // The next shard may belong to any database by the time that it is read.
        assert_eq!(refusal_of(ShardId(app.map.next.shard)).await.code(), Code::StaleMeta);
        cluster.finish().await;
    });
}

#[test]
fn a_client_sees_the_databases_it_may_use_and_hears_of_grants_at_once() {
    simulated(async {
        let (mut cluster, admin, _ledger) = two_databases(302).await;
        let roles = Roles::default();
        let made = cluster.authority().issue_client_in_memory("app", roles, UnixTime::now());
        let app = cluster.client_as(made.unwrap(), ClientConfig::default()).await.unwrap();
        let names = |client: &Client| -> Vec<String> {
            client.map().databases.iter().map(|database| database.name.clone()).collect()
        };
        let sees = async |wanted: &[&str]| {
            wait_for("the databases", TIME_LIMIT, async || {
                let names = names(&app);
                (names == wanted).then_some(()).ok_or_else(|| format!("{names:?}"))
            })
            .await;
        };
        sees(&["mine", "theirs"]).await;
        let mut theirs = app.subscribe("theirs", None).await.unwrap();
        let past = Somebody::new(&mut cluster, &admin, "app", &[Role::Read]);
        let connection = past.raw.connect(&past.map, NodeId(2)).await;
        let shards = [shard(&past.map, "theirs")];
        let mut told = followed(&connection, past.map.index, &shards).await;
        assert_eq!(told.next().await.unwrap().unwrap().0.ended, None);

        admin.admin().change_metadata(grant("app", "mine", Access::ALL)).await.unwrap();
        sees(&["mine"]).await;
        assert_eq!(names(&admin), ["mine", "theirs"]);
        // What was followed is not told any more.
        let end = async { while theirs.next().await.is_some_and(|event| event.is_ok()) {} };
        timeout(TIME_LIMIT, end).await.unwrap();
        let (end, _) = timeout(TIME_LIMIT, told.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(end.ended, Some(Code::Unauthorised));
        // Neither are databases that are made, changed and dropped.
        create_database(&admin, "new", 1).await;
        admin
            .admin()
            .change_metadata(Change::DropDatabase { name: "theirs".to_owned() })
            .await
            .unwrap();
        create_database(&admin, "theirs", 1).await;
        let ledger = Ledger::new();
        let options = WriteOptions::default();
        write(&admin, "new", &[sample(0, 1)], &options, &ledger).await.unwrap();
        // Its own goes on meanwhile: fields and groups that it needs are made.
        write(&app, "mine", &[sample(0, 1)], &options, &ledger).await.unwrap();
        let far = sample(0, 1_000_000_000);
        write(&app, "mine", &[far], &options, &ledger).await.unwrap();
        let error = write(&app, "theirs", &[sample(0, 1)], &options, &ledger).await.unwrap_err();
        assert_eq!(error.code(), Code::DatabaseNotFound, "{error}");
        sees(&["mine"]).await;
        // Only what holds for it is told.
        admin.admin().change_metadata(grant("eve", "theirs", Access::ALL)).await.unwrap();
        let told = app.admin().grants(TIME_LIMIT).await.unwrap();
        assert_eq!(told.iter().map(|grants| &grants.client[..]).collect::<Vec<_>>(), ["app"]);
        assert_eq!(admin.admin().grants(TIME_LIMIT).await.unwrap().len(), 2);
        assert!(app.map().grants.is_empty() && admin.map().grants.is_empty());

        admin.admin().change_metadata(grant("app", "theirs", Access::READ)).await.unwrap();
        sees(&["mine", "theirs"]).await;
        let error = write(&app, "theirs", &[sample(0, 1)], &options, &ledger).await.unwrap_err();
        assert_eq!(error.code(), Code::Unauthorised, "{error}");
        assert_eq!(error.failed[0].certainty, quorate_client::error::Certainty::Definite);
        let remedy = "`quorate grant app DATABASE --role write`";
        assert!(format!("{error:#}").contains(remedy), "{error:#}");
        assert!(!error.failed[0].detail.contains(remedy), "{error}");
        admin.admin().change_metadata(revoke("app", GrantScope::Everything)).await.unwrap();
        sees(&[]).await;
        admin
            .admin()
            .change_metadata(Change::ForgetGrants { client: "app".to_owned() })
            .await
            .unwrap();
        sees(&["mine", "new", "theirs"]).await;
        // Whoever is in no entry is held against the common one.
        admin.admin().change_metadata(revoke(OTHERS, GrantScope::Everything)).await.unwrap();
        sees(&[]).await;
        app.close().await;
        cluster.finish().await;
    });
}

#[test]
fn a_client_that_goes_on_as_somebody_else_sees_what_that_one_may() {
    simulated(async {
        let (mut cluster, admin, ledger) = two_databases(304).await;
        admin.admin().change_metadata(grant("app", "mine", Access::ALL)).await.unwrap();
        admin.admin().change_metadata(grant("guest", "theirs", Access::ALL)).await.unwrap();
        let made = |cluster: &Cluster, name: &str| {
            let ca = cluster.authority();
            ca.issue_client_in_memory(name, Roles::default(), UnixTime::now()).unwrap()
        };

        let app = made(&cluster, "app");
        let client = cluster.client_as(app, ClientConfig::default()).await.unwrap();
        let options = WriteOptions::default();

        // Nothing of the map changes meanwhile.
        for (name, wanted) in
            [("app", &["mine"][..]), ("guest", &["theirs"]), ("free", &["mine", "theirs"])]
        {
            client.set_credentials(made(&cluster, name)).unwrap();
            wait_for("its databases", TIME_LIMIT, async || {
                let map = client.map();
                let names: Vec<_> =
                    map.databases.iter().map(|database| &database.name[..]).collect();
                (names == wanted).then_some(()).ok_or_else(|| format!("{name}: {names:?}"))
            })
            .await;
            for database in wanted {
                write(&client, database, &[sample(0, 1)], &options, &ledger).await.unwrap();
            }
        }

        client.close().await;
        cluster.finish().await;
    });
}

#[test]
fn grants_outlive_restarts_and_come_to_new_nodes() {
    simulated(async {
        let (mut cluster, admin, _ledger) = two_databases(303).await;
        admin.admin().change_metadata(grant("app", "mine", Access::ALL)).await.unwrap();
        everywhere(&mut cluster, &admin).await;
        let app = Somebody::new(&mut cluster, &admin, "app", &[Role::Write, Role::Read]);

        for node in ALL {
            cluster.stop(node).await;
            cluster.restart(node).await;
            cluster.wait_up(&admin, &ALL).await;
        }

        // A node that joins gets the state from another one.
        let new = cluster.join().await;
        let looker = Raw::new(cluster.client_env(), cluster.client_credentials("looker"));
        looker.same_map(&admin.map(), &[NodeId(1), new], admin.map().index).await;

        for node in ALL {
            for (what, refused) in app.tries(node, "theirs").await {
                assert_eq!(refused, Some(Code::Unauthorised), "{what:?} at {node}");
            }
        }

        let connection = app.raw.connect(&admin.map(), new).await;
        let map = asked_for(&connection).await;
        assert_eq!(map.databases.len(), 1, "{:?}", map.databases);

        let deadline = Instant::now() + TIME_LIMIT;
        let grants = Grants { meta_index: MetaIndex(0) };
        let (_, list) =
            connection.exchange(&grants, Bytes::new(), deadline, 1 << 20).await.unwrap();
        let list: Vec<quorate_protocol::grant::ClientGrants> = postcard::from_bytes(&list).unwrap();
        assert_eq!(list.len(), 1);
        cluster.finish().await;
    });
}

#[test]
fn the_commands_say_what_holds_afterwards() {
    real(async {
        let mut cluster = Processes::start(BINARY, 1).await;
        let certs = cluster.pki();
        let node = NodeId(1);
        let addr = cluster.addr(node).to_owned();
        let authority = Authority::open(&certs, Config::default()).unwrap();
        let roles = Roles::default();
        let now = UnixTime::now();
        let app = authority.issue_client(&certs, "app", roles, now, Existing::Refuse).unwrap();

        // As the admin, which the harness is, and with the client's certificate.
        let admin = async |args: &[&str], code: i32| {
            let ended = cluster.quorate(args).await;
            assert_eq!(ended.code, Some(code), "{args:?}: {}", ended.stderr);
            (ended.stdout, ended.stderr)
        };
        let app = async |args: &[&str], code: i32| {
            let certs = app.to_str().unwrap();
            let args = [args, &["--connect", &addr, "--certs", certs][..]].concat();
            let args: Vec<std::ffi::OsString> = args.iter().map(Into::into).collect();
            let ended = cluster.run(&args).await;
            assert_eq!(ended.code, Some(code), "{args:?}: {}", ended.stderr);
            (ended.stdout, ended.stderr)
        };

        for name in ["mine", "theirs"] {
            admin(&["db", "create", name], 0).await;
        }

        let (said, _) = admin(&["grant", "app", "mine", "--role", "read"], 0).await;
        assert_eq!(said, "client 'app' may read 'mine', and nothing else\n");
        let (said, _) = admin(&["grant", "*", "--all-databases", "--json"], 0).await;
        let said: serde_json::Value = serde_json::from_str(&said).unwrap();
        assert_eq!(said["all_databases"], serde_json::json!(["read", "write"]));

        let (table, _) = admin(&["grants"], 0).await;
        let rows: Vec<Vec<&str>> =
            table.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[1], ["*", "(all)", "read,", "write"]);
        assert_eq!(rows[2], ["app", "mine", "read"]);

        // The client learns what holds for it, and nothing of others.
        let (list, _) = app(&["grants", "--json"], 0).await;
        assert_eq!(list.lines().count(), 1, "{list}");
        let list: serde_json::Value = serde_json::from_str(&list).unwrap();
        assert_eq!(list["databases"][0]["database"], "mine");
        assert_eq!(list["databases"][0]["roles"], serde_json::json!(["read"]));
        let (list, _) = app(&["db", "ls"], 0).await;
        assert!(list.contains("mine") && !list.contains("theirs"), "{list}");
        app(&["export", "mine"], 0).await;
        let (_, error) = app(&["export", "theirs"], 1).await;
        assert!(error.contains("\"theirs\" not found"), "{error}");

        // Only admins change them.
        let (_, error) = app(&["grant", "app", "theirs"], 1).await;
        assert!(error.contains("role admin"), "{error}");

        // What makes no sense is said in one line.
        let (_, error) = admin(&["grant", "app", "none"], 1).await;
        assert!(error.contains("no database has this name"), "{error}");
        let (_, error) = admin(&["revoke", "eve", "mine"], 1).await;
        assert!(error.contains("has only the rights of its certificate"), "{error}");
        admin(&["grant", "a b", "mine"], 2).await;
        admin(&["grant", "app"], 2).await;
        admin(&["revoke", "app", "mine", "--everything"], 2).await;

        let (said, _) = admin(&["revoke", "app", "--everything"], 0).await;
        assert_eq!(said, "client 'app' may neither read nor write any database\n");
        let (said, _) = admin(&["grant", "app", "--by-certificate"], 0).await;
        assert!(said.contains("granted to '*'"), "{said}");
        cluster.terminate(node).await;
    });
}

#[test]
fn an_admin_grants_and_revokes_with_the_client_library() {
    simulated(async {
        let (mut cluster, admin, _ledger) = two_databases(311).await;
        let made =
            cluster.authority().issue_client_in_memory("app", Roles::default(), UnixTime::now());
        let app = cluster.client_as(made.unwrap(), ClientConfig::default()).await.unwrap();
        let rights = async || {
            let grants = admin.admin().grants(TIME_LIMIT).await.unwrap();
            let entry = grants.iter().find(|grants| grants.client == "app")?;
            let map = admin.map();
            Some(["mine", "theirs"].map(|name| entry.access(map.database_named(name).unwrap().id)))
        };
        let mine = || GrantScope::Database("mine".to_owned());

        admin.admin().grant("app", Some("mine"), Access::ALL).await.unwrap();
        assert_eq!(rights().await, Some([Access::ALL, Access::NONE]));
        admin.admin().revoke("app", mine(), Access::WRITE).await.unwrap();
        assert_eq!(rights().await, Some([Access::READ, Access::NONE]));
        admin.admin().grant("app", None, Access::WRITE).await.unwrap();
        assert_eq!(rights().await, Some([Access::ALL, Access::WRITE]));

        let kept = admin.admin().revoke("app", mine(), Access::WRITE).await.unwrap_err();
        assert_eq!(kept.code(), Code::Invalid, "{kept}");
        let missing = admin.admin().grant("app", Some("none"), Access::READ).await.unwrap_err();
        assert_eq!(missing.code(), Code::DatabaseNotFound, "{missing}");
        let own = app.admin().grant("app", None, Access::ALL).await.unwrap_err();
        assert_eq!(own.code(), Code::Unauthorised, "{own}");

        admin.admin().revoke("app", GrantScope::Everything, Access::ALL).await.unwrap();
        assert_eq!(rights().await, Some([Access::NONE; 2]));
        admin.admin().forget_grants("app").await.unwrap();
        assert_eq!(rights().await, None);

        app.close().await;
        cluster.finish().await;
    });
}
