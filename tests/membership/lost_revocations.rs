//! Nodes that return after a recovery bring the revocations that the survivor had missed.

use std::time::Duration;

use quorate_certs::Credentials;
use quorate_client::{
    Client,
    admin::{Access, Change, GrantScope, TokenRights},
};
use quorate_protocol::id::NodeId;
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::simulated,
    observe::{TIME_LIMIT, create_database, wait_for, wait_until},
    ql::{notices, ql},
};
use tokio::time::{sleep, timeout};

use crate::access::revoked_certificates::revocation;

const LOST: [NodeId; 2] = [NodeId(1), NodeId(2)];
const SURVIVOR: NodeId = NodeId(3);
const NOTICE: &str = "lost_revocations";

/// A cluster that was recovered by a node which has missed a revocation of each kind, and the
/// revoked certificate.
async fn recovered(cluster: Cluster) -> (Cluster, Client, Credentials) {
    let (mut cluster, former) = lost(cluster).await;
    let client = recover(&mut cluster, SURVIVOR).await;
    (cluster, client, former)
}

/// Starts one node of a stopped cluster, and lets it go on alone.
async fn recover(cluster: &mut Cluster, node: NodeId) -> Client {
    cluster.restart(node).await;
    let client = cluster.client().await;
    wait_for("a recovery", TIME_LIMIT, async || cluster.recover(&client).await).await;
    client
}

/// A stopped cluster whose survivor has missed a revocation of each kind, and the revoked
/// certificate.
async fn lost(mut cluster: Cluster) -> (Cluster, Credentials) {
    let client = cluster.client().await;
    let former = cluster.client_credentials("former");
    let admin = client.admin();
    create_database(&client, "metrics", 3).await;
    ql(&client, "CREATE USER root WITH PASSWORD 'old' WITH ALL PRIVILEGES").await;
    for user in ["dropped", "demoted", "revoked", "regranted", "recreated", "doubted"] {
        let text = format!("CREATE USER {user} WITH PASSWORD ''; GRANT ALL ON metrics TO {user}");
        ql(&client, &text).await;
    }
    ql(&client, "GRANT ALL PRIVILEGES TO demoted").await;
    for token in ["kept", "revoked"] {
        admin.create_token(token, &TokenRights::default().all(Access::READ)).await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;

    cluster.stop(SURVIVOR).await;
    admin.define(revocation(&former)).await.unwrap();
    admin.revoke_token("revoked").await.unwrap();
    let revoke = Change::Revoke {
        client: "app".to_owned(),
        scope: GrantScope::Everything,
        access: Access::WRITE,
    };
    admin.change_metadata(revoke).await.unwrap();
    let text = "SET PASSWORD FOR root = 'new'; DROP USER recreated; DROP USER doubted; REVOKE ALL PRIVILEGES FROM demoted; \
                REVOKE WRITE ON metrics FROM revoked; REVOKE ALL ON metrics FROM regranted; DROP USER dropped";
    ql(&client, text).await;
    for id in LOST {
        cluster.crash(id, Keep::Synced);
    }
    (cluster, former)
}

/// Every client, token and user, with its rights in the database.
async fn access(client: &Client) -> String {
    let admin = client.admin();
    let id = client.map().database_named("metrics").unwrap().id;
    let word = |access: Access| {
        ["-", "w", "r", "rw"][2 * usize::from(access.read) + usize::from(access.write)]
    };
    let definitions = admin.definitions().await.unwrap();
    let clients = admin.grants(TIME_LIMIT).await.unwrap();
    let tokens = admin.tokens(TIME_LIMIT).await.unwrap();
    let clients = clients
        .iter()
        .map(|grants| format!("client {} {}", grants.client, word(grants.access(id))));
    let tokens =
        tokens.iter().map(|token| format!("token {} {}", token.name, word(token.access(id))));
    let users = definitions.users().map(|user| {
        let rights = if user.rights.admin { "admin" } else { word(user.rights.access(id)) };
        format!("{} {rights}", user.rights.name)
    });
    clients.chain(tokens).chain(users).collect::<Vec<_>>().join(", ")
}

async fn wait_access(cluster: &mut Cluster, client: &Client, wanted: &str) {
    wait_for("the revocations", TIME_LIMIT, async || {
        cluster.renew().await;
        let now = access(client).await;
        if now == wanted { Ok(()) } else { Err(now) }
    })
    .await;
}

async fn is_refused(cluster: &mut Cluster, credentials: &Credentials) -> bool {
    match cluster.client_as(credentials.clone(), Default::default()).await {
        Ok(client) => {
            client.close().await;
            false
        }
        Err(_) => true,
    }
}

async fn is_root(client: &Client, password: &str) -> bool {
    client.admin().check_password("root", password, TIME_LIMIT).await.unwrap().is_some()
}

/// Deletes the lists of doubts, as an operator does, and waits until the notice ends.
async fn dismiss(cluster: &Cluster, client: &Client, nodes: &[NodeId]) {
    for &id in nodes {
        for directory in std::fs::read_dir(cluster.data(id).join("former")).unwrap() {
            std::fs::remove_file(directory.unwrap().path().join("undecided.txt")).unwrap();
        }
    }
    wait_until("no notice", async || notices(client, NOTICE).await.is_empty()).await;
}

#[test]
#[ignore = "slow"]
fn returning_nodes_bring_their_revocations_and_undo_nothing_that_was_set_since() {
    simulated(async {
        let (mut cluster, client, former) = recovered(Cluster::simulated(3, 6420).await).await;
        assert!(!is_refused(&mut cluster, &former).await && is_root(&client, "old").await);
        // The first grant changes nothing that the survivor knows.
        let text = "GRANT ALL ON metrics TO regranted; DROP USER recreated; CREATE USER recreated WITH PASSWORD ''; \
                    GRANT READ ON metrics TO doubted; CREATE USER later WITH PASSWORD '' WITH ALL PRIVILEGES";
        ql(&client, text).await;
        client
            .admin()
            .create_token("later", &TokenRights::default().all(Access::WRITE))
            .await
            .unwrap();

        let wanted = "client app r, token kept r, token later w, demoted rw, doubted r, later admin, recreated -, \
                      regranted rw, revoked r, root admin";
        cluster.restart(LOST[0]).await;
        wait_access(&mut cluster, &client, wanted).await;
        assert!(is_root(&client, "new").await && !is_root(&client, "old").await);

        ql(&client, "SET PASSWORD FOR root = 'newest'").await;
        cluster.restart(LOST[1]).await;
        cluster.wait_healthy(&client, &cluster.ids()).await;
        sleep(Duration::from_secs(5)).await;
        assert_eq!(access(&client).await, wanted);
        assert!(is_refused(&mut cluster, &former).await && is_root(&client, "newest").await);

        cluster.stop(LOST[0]).await;
        cluster.restart(LOST[0]).await;
        cluster.wait_healthy(&client, &cluster.ids()).await;
        let told = notices(&client, NOTICE).await;
        assert_eq!(told.matches("user \"doubted\" was dropped").count(), 2, "{told}");
        assert_eq!(told.matches("user \"").count(), 2, "{told}");
        dismiss(&cluster, &client, &LOST).await;
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_node_that_was_removed_meanwhile_still_brings_its_revocations() {
    // A node learns of its removal only if it has the address of a member.
    for knows_members in [false, true] {
        simulated(async {
            let (mut cluster, client, former) = recovered(Cluster::simulated(3, 6421).await).await;
            client.admin().change_metadata(Change::Leave { node: LOST[0] }).await.unwrap();
            cluster.restart(LOST[0]).await;
            if knows_members {
                timeout(TIME_LIMIT, cluster.node(LOST[0]).outlived()).await.unwrap();
                cluster.stop(LOST[0]).await;
                cluster.try_restart_among_all(LOST[0]).await.unwrap();
                // The command stops a node as soon as it has left.
                timeout(TIME_LIMIT, cluster.node(LOST[0]).left()).await.unwrap();
                cluster.stop(LOST[0]).await;
            }
            let wanted =
                "client app r, token kept r, demoted rw, regranted -, revoked r, root admin";
            wait_access(&mut cluster, &client, wanted).await;
            assert!(is_refused(&mut cluster, &former).await);
            cluster.bury(LOST[1]).await;
            cluster.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn after_two_separate_recoveries_certificates_are_revoked_and_the_rest_is_a_notice() {
    simulated(async {
        let (mut cluster, former) = lost(Cluster::simulated(3, 6422).await).await;
        // The later recovery prevails, and has no record of this one.
        recover(&mut cluster, LOST[0]).await.close().await;
        cluster.stop(LOST[0]).await;
        sleep(Duration::from_secs(2)).await;
        let client = recover(&mut cluster, SURVIVOR).await;
        sleep(Duration::from_secs(2)).await;
        ql(&client, "CREATE USER later WITH PASSWORD ''").await;
        let before = access(&client).await;

        cluster.restart(LOST[0]).await;
        wait_until("the doubts", async || {
            cluster.renew().await;
            notices(&client, NOTICE).await.contains("token \"revoked\"")
        })
        .await;
        assert!(is_refused(&mut cluster, &former).await);
        assert_eq!(access(&client).await, before);
        let told = notices(&client, NOTICE).await;
        // Nothing says that the user `later` is newer than the other recovery, so it is named too.
        assert!(told.contains("and 7 more"), "{told}");
        dismiss(&cluster, &client, &LOST[..1]).await;
        cluster.bury(LOST[1]).await;
        cluster.finish().await;
    });
}
