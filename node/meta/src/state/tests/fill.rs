//! The limits that take thousands of commands to fill. Each is reported at four fifths, until its
//! way out frees one item.

use quorate_protocol::{
    definition::{Certificate, Definition, Edit, Subscription, User},
    deletion::{DeletionRequest, Predicate},
    grant::{Access, ClientGrants, DatabaseGrant},
    id::{FieldId, Version},
    map::{Field, Measurement},
    token::Token,
};

use super::*;

const DB: DatabaseId = DatabaseId(1);

fn kinds(cluster: &Cluster) -> Vec<&'static str> {
    NearlyFull::of(&cluster.map).0.iter().map(|&(kind, ..)| kind).collect()
}

fn name(n: u32) -> String {
    format!("{n:06}")
}

fn check(kind: &str, fill: impl FnOnce(&mut ClusterMap), way_out: Change) {
    let mut cluster = Cluster::new();
    fill(&mut cluster.map);
    assert_eq!(kinds(&cluster), [kind]);
    assert_eq!(cluster.apply(way_out), Outcome::Done, "{kind}");
    assert!(kinds(&cluster).is_empty(), "{kind}");
}

#[test]
fn tokens_clients_and_users_are_reported_by_their_number_and_by_their_grants() {
    for (holders, each) in [(8_000, 0), (800, 100)] {
        let grant = |id| DatabaseGrant { database: DatabaseId(id), access: Access::READ };
        let token =
            |n| Token { name: name(n), databases: (0..each).map(grant).collect(), ..Token::lock() };
        let tokens = || (0..holders).map(token);
        let revoke = Change::RevokeToken { name: name(0) };
        check("limit_tokens", |map| map.tokens.extend(tokens().map(Arc::new)), revoke);

        let client = |token: Token| {
            Arc::new(ClientGrants {
                client: token.name,
                all: Access::NONE,
                databases: token.databases,
            })
        };
        let forget = Change::ForgetGrants { client: name(0) };
        check("limit_grants", |map| map.grants.extend(tokens().map(client)), forget);

        let user = |rights| Arc::new(Definition::User(User { rights, password: None }));
        let drop = Change::Define { edit: Edit::DropUser { name: name(0) } };
        check("limit_users", |map| map.definitions = tokens().map(user).collect(), drop);
    }
}

#[test]
fn jobs_are_reported_by_their_number_and_by_their_bytes() {
    for (count, bytes) in [(1_600, 1), (52, 64 << 10)] {
        let job = |n: u32| {
            Arc::new(Definition::Subscription(Subscription {
                id: n.into(),
                database: DB,
                policy: PolicyId(1),
                name: name(n),
                at_ns: 0,
                to_all: true,
                destinations: vec!["x".repeat(bytes)],
            }))
        };
        let policy = Cluster::new().policy().name.clone();
        let edit = Edit::DropSubscription { database: "db".to_owned(), policy, name: name(0) };
        check(
            "limit_jobs",
            |map| map.definitions = (0..count).map(job).collect(),
            Change::Define { edit },
        );
    }
}

#[test]
fn measurements_are_reported_by_their_number_and_by_the_bytes_of_their_names() {
    // Each of the latter counts 64 KiB.
    for (kind, count, bytes) in [("limit_measurements", 80_000, 1), ("limit_names", 1_639, 65_338)]
    {
        let long = Bytes::from(vec![b'f'; bytes]);
        let measurement = |n: u32| {
            let fields =
                vec![Field { id: FieldId(n + 1), name: long.clone(), kind: FieldType::Float }];
            Arc::new(Measurement { name: name(n).into(), fields })
        };
        let predicate = Predicate { measurement: Some(name(0).into()), ..Predicate::default() };
        let request = DeletionRequest { nonce: 1, database: DB, predicate, drops: true };
        let all = (0..count).map(measurement).collect();
        let drop = Change::DeleteShared { request, version: Version(1) };
        check(kind, |map| map.database_mut(DB).unwrap().measurements = all, drop);
    }
}

#[test]
fn records_of_certificates_are_reported() {
    let mut cluster = Cluster::new();
    let record = |n| Certificate { serial: name(n).into_bytes(), name: name(n), is_revoked: false };
    cluster.map.definitions =
        (1..8_000).map(|n| Arc::new(Definition::Certificate(record(n)))).collect();
    assert!(kinds(&cluster).is_empty());
    cluster.apply(Change::Define { edit: Edit::RecordCertificate(record(0)) });
    assert_eq!(kinds(&cluster), ["limit_certificates"]);
}
