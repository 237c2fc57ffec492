//! A restore opens nothing, and an older snapshot gives no right back that a newer one knows to be
//! revoked.

use std::task::Poll;

use quorate_client::admin::{Change, GrantScope};
use quorate_protocol::{
    definition::{Certificate, Edit},
    grant::OTHERS,
    message::OpenGateway,
};
use quorate_tests::harness::ql::ql;

use super::*;

/// The users, tokens and clients that may read a database.
async fn readers(client: &Client, database: &str) -> String {
    let admin = client.admin();
    let id = client.map().database_named(database).unwrap().id;
    let definitions = admin.definitions().await.unwrap();
    let tokens = admin.tokens(TIME_LIMIT).await.unwrap();
    let holders = definitions.users().map(|user| &user.rights).chain(&tokens);
    let holders = holders.filter(|holder| holder.access(id).read).map(|holder| holder.name.clone());
    let grants = admin.grants(TIME_LIMIT).await.unwrap();
    let is_free =
        |name: &&str| grants.iter().all(|grant| grant.client != *name || grant.access(id).read);
    let clients = ["app", "cut", "free"].into_iter().filter(is_free).map(str::to_owned);
    holders.chain(clients).collect::<Vec<_>>().join(" ")
}

#[test]
fn an_older_snapshot_gives_back_only_the_rights_that_went_with_a_dropped_database() {
    simulated(async {
        let mut old = Cluster::simulated(1, 6430).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        let admin = client.admin();
        let change = async |change| drop(admin.change_metadata(change).await.unwrap());
        let revoke = |client: &str, scope| Change::Revoke {
            client: client.to_owned(),
            scope,
            access: Access::ALL,
        };

        ql(&client, "CREATE USER root WITH PASSWORD 'pw' WITH ALL PRIVILEGES").await;
        for user in ["ann", "bob", "eve", "joe"] {
            ql(&client, &format!("CREATE USER {user} WITH PASSWORD ''")).await;
        }

        let mut rights = TokenRights::default();
        for database in ["kept", "gone"] {
            create_database(&client, database, 1).await;
            for user in ["ann", "bob", "eve", "joe"] {
                ql(&client, &format!("GRANT ALL ON {database} TO {user}")).await;
            }
            for client in ["app", "cut"] {
                let client = client.to_owned();
                let database = Some(database.to_owned());
                change(Change::Grant { client, database, access: Access::ALL }).await;
            }
            rights = rights.database(database, Access::READ);
        }
        admin.create_token("token", &rights).await.unwrap();
        back_up(&client, &dir).await;

        ql(&client, "REVOKE ALL ON kept FROM bob; REVOKE ALL ON gone FROM bob").await;
        change(revoke("cut", GrantScope::Everything)).await;
        back_up(&client, &dir).await;

        // A snapshot of one database has the rights in all of them.
        ql(&client, "REVOKE ALL ON gone FROM joe").await;
        let only = BackupOptions { database: Some("kept".to_owned()), ..BackupOptions::default() };
        backup(&client, dir.path(), &only).await.unwrap();

        let text = "DROP DATABASE gone; DROP USER eve; CREATE USER eve WITH PASSWORD ''; SET PASSWORD FOR ann = 'new'";
        ql(&client, text).await;
        change(revoke("free", GrantScope::Everything)).await;
        back_up(&client, &dir).await;
        old.finish().await;

        let mut new = Cluster::simulated(1, 6431).await;
        let client = new.client().await;
        let options = RestoreOptions { snapshot: Some(1), ..RestoreOptions::default() };
        restore(&client, dir.path(), options).await.unwrap();
        assert_eq!(readers(&client, "kept").await, "ann joe root token app");
        assert_eq!(readers(&client, "gone").await, "ann root token app");
        new.finish().await;
    });
}

/// The serial numbers that a cluster refuses, each of which is one byte.
async fn revoked(client: &Client) -> Vec<u8> {
    let definitions = client.admin().definitions().await.unwrap();
    let revoked = definitions.certificates().filter(|certificate| certificate.is_revoked);
    revoked.map(|certificate| certificate.serial[0]).collect()
}

async fn record(client: &Client, serial: u8, is_revoked: bool) {
    let certificate = Certificate { serial: vec![serial], name: String::new(), is_revoked };
    client.admin().define(Edit::RecordCertificate(certificate)).await.unwrap();
}

#[test]
fn every_restore_applies_the_revocations_of_the_newest_undamaged_snapshot() {
    simulated(async {
        let mut old = Cluster::simulated(1, 7_710).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        create_database(&client, DATABASE, 1).await;
        record(&client, 9, false).await;
        for serial in 1..=3 {
            record(&client, serial, true).await;
            back_up(&client, &dir).await;
        }
        old.finish().await;

        let snapshots = fs::read_dir(dir.path().join("snapshots")).unwrap();
        let newest = snapshots.map(|entry| entry.unwrap().path()).max().unwrap();
        fs::write(newest, "damaged").unwrap();

        for is_used in [false, true] {
            let mut new = Cluster::simulated(1, 7_711).await;
            let client = new.client().await;
            let mut options = RestoreOptions { snapshot: Some(1), ..RestoreOptions::default() };
            if is_used {
                create_database(&client, "test", 1).await;
                options = RestoreOptions { snapshot: Some(1), ..named("copy") };
            }
            record(&client, 7, true).await;
            restore(&client, dir.path(), options).await.unwrap();
            assert_eq!(revoked(&client).await, [1, 2, 7]);
            new.finish().await;
        }
    });
}

/// What a cluster has done before a restore.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Past {
    Nothing,
    Database,
    GrantsToOthers,
    GrantsToApp,
    DefaultGrants,
}

#[test]
fn no_restore_lets_a_client_in_that_neither_cluster_has_let_in_or_takes_a_grant_away() {
    let grant = async |client: &Client, name: &str, database: Option<&str>| {
        let database = database.map(str::to_owned);
        let change = Change::Grant { client: name.to_owned(), database, access: Access::ALL };
        client.admin().change_metadata(change).await.unwrap();
    };
    simulated(async {
        let mut old = Cluster::simulated(1, 7_712).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        for database in ["home", DATABASE] {
            create_database(&client, database, 1).await;
        }
        grant(&client, "app", Some("home")).await;
        back_up(&client, &dir).await;

        // Its own cluster has lifted the limit since.
        let lift = Change::ForgetGrants { client: "app".to_owned() };
        client.admin().change_metadata(lift).await.unwrap();
        restore(&client, dir.path(), named("own")).await.unwrap();
        old.finish().await;

        let pasts = [
            Past::Nothing,
            Past::Database,
            Past::GrantsToOthers,
            Past::GrantsToApp,
            Past::DefaultGrants,
        ];
        for past in pasts {
            let mut new = Cluster::simulated(1, 7_713).await;
            let client = new.client().await;
            if !matches!(past, Past::Nothing | Past::GrantsToOthers) {
                create_database(&client, "test", 1).await;
            }
            match past {
                Past::Nothing | Past::Database => {}
                Past::GrantsToOthers => grant(&client, "cut", None).await,
                Past::GrantsToApp => grant(&client, "app", Some("test")).await,
                Past::DefaultGrants => grant(&client, OTHERS, Some("test")).await,
            }

            let with_grants = RestoreOptions { with_grants: true, ..named("granted") };
            for options in [RestoreOptions::default(), named("copy"), with_grants] {
                let name = options.rename.clone().unwrap_or_else(|| DATABASE.to_owned());
                let before = client.admin().grants(TIME_LIMIT).await.unwrap();
                let databases = client.map().databases.len();
                let restored = restore(&client, dir.path(), options).await;

                if matches!(past, Past::Database | Past::GrantsToOthers) {
                    assert!(matches!(restored, Err(Error::Unlimited(_))), "{past:?}: {restored:?}");
                    assert_eq!(client.map().databases.len(), databases);
                    continue;
                }
                restored.unwrap();
                let id = client.map().database_named(&name).unwrap().id;
                let after = client.admin().grants(TIME_LIMIT).await.unwrap();
                let of = |name: &str| after.iter().find(|grants| grants.client == name);
                let of_app = of("app").or_else(|| of(OTHERS)).unwrap();
                assert_eq!(of_app.access(id), Access::NONE, "{past:?}: {name}");
                assert!(before.iter().all(|grants| after.contains(grants)), "{past:?}: {after:?}");
            }
            new.finish().await;
        }
    });
}

fn without_logins() -> RestoreOptions {
    RestoreOptions { without_logins: true, ..RestoreOptions::default() }
}

#[test]
fn a_client_anywhere_learns_which_node_has_a_gateway_that_only_influxdbs_file_opens() {
    simulated(async {
        let mut old = Cluster::simulated(1, 14_906).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        create_database(&client, DATABASE, 1).await;
        back_up(&client, &dir).await;
        client.admin().create_token("token", &TokenRights::default().admin(true)).await.unwrap();
        let protected = TempDir::new().unwrap();
        back_up(&client, &protected).await;
        old.finish().await;

        let mut new = Cluster::simulated(2, 14_907).await;
        let client = new.client().await;
        let opened = NodeId(2);
        new.node(opened).report_open_gateway(OpenGateway::ByInfluxFile);
        let refusal = restore(&client, protected.path(), without_logins()).await.unwrap_err();
        let name = client.map().name_of(opened);
        assert!(matches!(&refusal, Error::OpenedByFile(node) if *node == name), "{refusal}");
        assert!(client.map().databases.is_empty());

        // Data that needed no login is no concern.
        restore(&client, dir.path(), named("public")).await.unwrap();

        // An operator who has opened a gateway needs no token either.
        new.stop(opened).await;
        new.restart(opened).await;
        new.wait_up(&client, &new.ids()).await;
        let refusal = restore(&client, protected.path(), named("copy")).await.unwrap_err();
        assert!(matches!(refusal, Error::NoLogins), "{refusal}");
        new.node(opened).report_open_gateway(OpenGateway::Chosen);
        restore(&client, protected.path(), named("copy")).await.unwrap();
        new.finish().await;
    });
}

#[test]
fn a_cluster_that_has_gone_back_to_before_its_first_token_has_not_lifted_that_limit() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 14_908).await;
        let only = NodeId(1);
        let dir = TempDir::new().unwrap();
        let client = cluster.client().await;
        create_database(&client, "test", 1).await;
        let image = cluster.image(only);

        create_database(&client, DATABASE, 1).await;
        for number in 0..5 {
            let rights = TokenRights::default().database(DATABASE, Access::READ);
            client.admin().create_token(&format!("token{number}"), &rights).await.unwrap();
        }
        back_up(&client, &dir).await;
        client.close().await;

        cluster.stop(only).await;
        cluster.restore(only, &image);
        cluster.restart(only).await;
        let client = cluster.client().await;
        let refusal = restore(&client, dir.path(), named("copy")).await.unwrap_err();
        assert!(matches!(refusal, Error::NoLogins), "{refusal}");
        cluster.finish().await;
    });
}

#[test]
fn the_tokens_of_a_backup_may_take_more_than_other_commands() {
    simulated(async {
        let mut old = Cluster::simulated(1, 6432).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;
        create_database(&client, "db", 1).await;
        let rights = TokenRights::default().database("db", Access::READ);
        for n in 0..50 {
            client.admin().create_token(&format!("{n:x<64}"), &rights).await.unwrap();
        }
        back_up(&client, &dir).await;
        old.finish().await;

        let plan = Plan::of(1).configured(|_, config| config.meta.command_bytes = 4 << 10);
        let mut new = Cluster::simulated_with(plan, 6433).await;
        let client = new.client().await;
        restore(&client, dir.path(), RestoreOptions::default()).await.unwrap();
        assert_eq!(client.admin().tokens(TIME_LIMIT).await.unwrap().len(), 50);
        new.finish().await;
    });
}

#[test]
fn a_cluster_stays_new_through_abandoned_restores_until_it_has_a_database_or_a_revocation() {
    simulated(async {
        let mut old = Cluster::simulated(1, 7440).await;
        let dir = TempDir::new().unwrap();
        let client = old.client().await;

        create_database(&client, DATABASE, 1).await;
        put(&client, EPOCH, 0..10, 0).await;
        let rights = TokenRights::default().admin(true).all(Access::ALL);
        client.admin().create_token("token", &rights).await.unwrap();
        let create = || Edit::CreateUser { name: "ann".to_owned(), password: None, admin: true };
        client.admin().define(create()).await.unwrap();
        back_up(&client, &dir).await;
        old.finish().await;

        for (nodes, between) in [
            (3, "nothing"),
            (1, "a restart"),
            (1, "token"),
            (1, "user"),
            (1, "database"),
            (1, "restore"),
        ] {
            let mut new = Cluster::simulated(nodes, 7441).await;
            let client = new.client().await;
            let admin = client.admin();
            abandon_restore(&client, &dir).await;

            match between {
                "a restart" => {
                    new.stop(NodeId(1)).await;
                    new.restart(NodeId(1)).await;
                    new.wait_up(&client, &[NodeId(1)]).await;
                }
                "token" => {
                    admin.create_token("token", &rights).await.unwrap();
                    admin.revoke_token("token").await.unwrap();
                }
                "user" => {
                    admin.define(create()).await.unwrap();
                    admin.define(Edit::DropUser { name: "ann".to_owned() }).await.unwrap();
                }
                "database" => {
                    ql(&client, "CREATE DATABASE test; DROP DATABASE test").await;
                }
                "restore" => {
                    restore(&client, dir.path(), RestoreOptions::default()).await.unwrap();
                    admin.drop_database(DATABASE).await.unwrap();
                }
                _ => {}
            }

            abandon_restore(&client, &dir).await;
            let last = Restore::prepare(&client, dir.path(), without_logins()).await.unwrap();
            let is_new = matches!(between, "nothing" | "a restart");
            assert_eq!(last.omits_grants(), !is_new, "{between}");
            last.run().await.unwrap();
            let holders = if is_new || between == "restore" { "ann token " } else { "" };
            assert_eq!(
                readers(&client, DATABASE).await,
                format!("{holders}app cut free"),
                "{between}"
            );
            new.finish().await;
        }
    });
}

/// Interrupts a restore as soon as its database exists, and drops that.
async fn abandon_restore(client: &Client, dir: &TempDir) {
    let mut running = Box::pin(restore(client, dir.path(), without_logins()));
    let name = std::future::poll_fn(|context| {
        assert!(running.as_mut().poll(context).is_pending(), "the restore has ended");
        client
            .map()
            .databases
            .first()
            .map_or(Poll::Pending, |database| Poll::Ready(database.name.clone()))
    })
    .await;
    drop(running);
    client.admin().drop_database(&name).await.unwrap();
}
