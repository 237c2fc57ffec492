//! A running client takes a new invitation from the file of its first one.

use std::{fs, time::Duration};

use quorate_certs::{
    Authority, Bearer, Config, Existing, Folder, Invitation, LoadError, Revocations, Roles, Serial,
    UnixTime,
};
use quorate_client::{Client, config::ClientConfig};
use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    cluster::Cluster,
    limit::real,
    load::{batch_of, sample},
    observe::{create_database, wait_until},
};

#[test]
fn a_revoked_invitation_is_replaced_without_a_restart() {
    real(async {
        let mut cluster = Cluster::real(1).await;
        create_database(&cluster.client().await, "db", 1).await;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("app.invite");
        let invite = |name| {
            let bearer = (Bearer::Client(Roles::default()), &[][..]);
            let made = cluster.authority().invite(directory.path(), name, bearer, UnixTime::now());
            let mut invitation = made.unwrap();
            invitation.seeds = cluster.seeds();
            fs::write(&file, invitation.reveal()).unwrap();
            invitation.credentials(UnixTime::now()).unwrap()
        };
        let first = invite("app");
        let mut config = ClientConfig::default();
        config.certificates.poll = Duration::from_millis(100);
        config.transport.backoff_max = Duration::from_millis(200);
        let client = Client::builder().invitation(Invitation::read(&file).unwrap());
        let client = client.config(config).connect().await.unwrap();
        let batch = batch_of(&[sample(0, 0)]);
        let writes = async || client.write("db", &batch, client.options()).await.is_ok();
        wait_until("the client writes", &writes).await;

        let revoked: Revocations = Serial::of(&first.chain()[0]).into_iter().collect();
        let refusing = cluster.node_credentials("n1").revoking(&revoked);
        cluster.node(NodeId(1)).set_credentials(refusing).unwrap();
        cluster.wait_up(&client, &[]).await;
        // Neither a damaged file nor the invitation of another holder is taken, or ends the watch.
        fs::write(&file, "quorate-invite-1.cut").unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
        invite("other");
        tokio::time::sleep(Duration::from_millis(800)).await;
        assert!(!writes().await);

        invite("app");
        wait_until("the client writes again", &writes).await;
        client.close().await;
        cluster.finish().await;
    });
}

#[test]
fn an_invitation_must_share_a_ca_with_the_one_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let now = UnixTime::now();
    let [ours, theirs, file] = ["ours", "theirs", "invite"].map(|name| directory.path().join(name));
    for dir in [&ours, &theirs] {
        Authority::create(dir, "prod", Config::default(), now, Existing::Refuse).unwrap();
    }
    let invite = |dir: &std::path::Path| {
        let bearer = (Bearer::Client(Roles::default()), &[][..]);
        let authority = Authority::open(dir, Config::default()).unwrap();
        let invitation = authority.invite(dir, "app", bearer, now).unwrap();
        // A new inode shows the change even where times are coarse.
        fs::write(dir.join("next"), invitation.reveal()).unwrap();
        fs::rename(dir.join("next"), &file).unwrap();
        invitation.credentials(now).unwrap()
    };
    let mut folder = Folder::of_invitation(&file, invite(&ours));
    invite(&theirs);
    assert!(folder.changed(now).unwrap().is_none());
    assert!(matches!(folder.changed(now), Err(LoadError::OtherInviter { .. })));

    // During a rollover, the new CA's directory trusts both.
    let both = [&theirs, &ours].map(|dir| fs::read(dir.join("ca.crt")).unwrap()).concat();
    fs::write(theirs.join("ca.crt"), both).unwrap();
    invite(&theirs);
    assert!(folder.changed(now).unwrap().is_some());
}
