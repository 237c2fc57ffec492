//! The counts of metadata, each at its limit on a process with real files. [`scene`] has the
//! checks.
//!
//! Invariant: the limits are the numbers of the manual, and not the constants of the product.
//!
//! Limits that take thousands of steps are reached with `QUORATE_SOAK=1`. `QUORATE` names another
//! build of the command.

mod scene;

use std::sync::Arc;

use quorate_client::admin::{DeleteQuery, token_hash};
use quorate_protocol::{
    change::{Change, PolicySpec},
    definition::{Certificate, Definition, Edit, PasswordHash, User},
    deletion::weight_of,
    grant::{Access, ClientGrants, DatabaseGrant},
    map::{Database, Policy},
    restore::Metadata,
    select::Condition,
    token::Token,
};
use quorate_tests::harness::{
    limit::{real, soak_or},
    observe::wait_until,
};

use self::scene::{Count, FIRST, Step, reach};
use crate::gateway::http::{Request, ask};

/// The longest name of a client or a token.
fn short(n: usize) -> String {
    format!("{n:x<64}")
}

/// The longest name of a database, a policy, a user or a continuous query.
fn long(n: usize) -> String {
    format!("{n:x<255}")
}

fn policy(name: String) -> PolicySpec {
    PolicySpec { name, duration: 0, group_duration: 0, replication: 1 }
}

fn define(edit: Edit) -> Step {
    Step::Change(Change::Define { edit })
}

fn defined(metadata: &Metadata, is_wanted: fn(&Definition) -> bool) -> usize {
    metadata.definitions.iter().filter(|definition| is_wanted(definition)).count()
}

fn database<'m>(metadata: &'m Metadata, name: &str) -> &'m Database {
    metadata.databases.iter().find(|database| database.name == name).unwrap()
}

/// The tokens, clients and users that name databases, and the databases that each of them names.
fn holders() -> (usize, usize) {
    soak_or((4, 3), (1_000, 100))
}

fn token(n: usize, all: Access, databases: usize) -> Step {
    let databases: Vec<_> = (0..databases).map(|n| (long(n), Access::READ)).collect();
    let name = short(n);
    let hash = token_hash(&short(n));
    Step::Change(Change::CreateToken { name, hash, admin: false, all, databases })
}

fn password(n: usize) -> Option<PasswordHash> {
    Some(PasswordHash { rounds: 1, salt: [1; 16], key: [2; 32], stamp: token_hash(&long(n)) })
}

/// Users and clients that lack only the last of their databases. One command for each right would
/// take minutes.
fn most_rights() -> Metadata {
    let (size, named) = holders();
    let database = |n: usize| {
        let id = u32::try_from(n + 1).unwrap();
        let name = long(n);
        let policy = Policy {
            id: id.into(),
            name: long(0),
            duration: 0,
            group_duration: 0,
            replication: 1,
            groups: Vec::new(),
            deleted: Vec::new(),
        };
        let policies = vec![policy.into()];
        Arc::new(Database {
            id: id.into(),
            name,
            default_policy: id.into(),
            policies,
            measurements: Vec::new(),
        })
    };

    let databases: Vec<_> = (0..=named).map(database).collect();
    let rights = databases[..named - 1]
        .iter()
        .map(|database| DatabaseGrant { database: database.id, access: Access::READ });
    let rights: Vec<_> = rights.collect();

    let user = |n| {
        let rights = Token { name: long(n), databases: rights.clone(), ..Token::lock() };
        Arc::new(Definition::User(User { rights, password: password(n) }))
    };
    let client = |n| {
        Arc::new(ClientGrants { client: short(n), all: Access::NONE, databases: rights.clone() })
    };

    let definitions = (0..size).map(user).collect();
    let grants = (0..size).map(client).collect();
    Metadata { databases, definitions, grants, ..Metadata::default() }
}

fn grant(n: usize, database: Option<String>) -> Step {
    Step::Change(Change::Grant { client: short(n), database, access: Access::READ })
}

/// Tokens, grants and users that name as many databases as they may.
fn rights() -> [Count; 3] {
    let (size, named) = holders();
    [
        Count {
            what: "databases of users",
            size: size * named,
            limit: Some((100_000, "10000 users with 100000 grants")),
            add: |n| {
                let name = long(n % holders().0);
                let database = long(n / holders().0);
                define(Edit::SetAccess {
                    name,
                    database,
                    removed: Access::NONE,
                    added: Access::READ,
                })
            },
            remove: Some(|| define(Edit::DropUser { name: long(2) })),
            taken: |metadata| {
                let users =
                    metadata.definitions.iter().filter_map(|definition| definition.as_user());
                users.map(|user| user.rights.databases.len()).sum()
            },
        },
        Count {
            what: "databases of grants",
            size: size * named,
            limit: Some((100_000, "100000 grants for single databases")),
            add: |n| grant(n % holders().0, Some(long(n / holders().0))),
            remove: Some(|| Step::Change(Change::ForgetGrants { client: short(2) })),
            taken: |metadata| metadata.grants.iter().map(|grants| grants.databases.len()).sum(),
        },
        Count {
            what: "databases of tokens",
            size,
            limit: Some((1_000, "100000 grants of tokens")),
            add: |n| match holders() {
                (holders, named) if n < holders => token(n, Access::NONE, named),
                (_, named) => Step::Change(Change::GrantToken {
                    name: short(0),
                    all: Access::NONE,
                    databases: vec![(long(named), Access::READ)],
                }),
            },
            remove: Some(|| Step::Change(Change::RevokeToken { name: short(2) })),
            taken: |metadata| {
                metadata.tokens.iter().filter(|token| !token.databases.is_empty()).count()
            },
        },
    ]
}

#[test]
fn tokens_grants_users_and_certificates_reach_their_limits_together() {
    let size = soak_or(8, 10_000);
    let entries = [
        Count {
            what: "tokens, with the lock",
            size,
            limit: Some((10_000, "there are 10000 tokens")),
            add: |n| token(n, Access::ALL, 0),
            remove: Some(|| Step::Change(Change::RevokeToken { name: short(holders().0 + 1) })),
            taken: |metadata| metadata.tokens.len(),
        },
        Count {
            what: "entries of grants",
            size,
            limit: Some((10_000, "10000 clients with grants")),
            add: |n| grant(n, None),
            remove: Some(|| Step::Change(Change::ForgetGrants { client: short(holders().0) })),
            taken: |metadata| metadata.grants.len(),
        },
        Count {
            what: "users",
            size,
            limit: Some((10_000, "10000 users with 100000 grants")),
            add: |n| {
                define(Edit::CreateUser { name: long(n), password: password(n), admin: false })
            },
            remove: Some(|| define(Edit::DropUser { name: long(holders().0) })),
            taken: |metadata| defined(metadata, |definition| definition.as_user().is_some()),
        },
        Count {
            what: "certificates",
            size,
            limit: Some((10_000, "records 10000 certificates")),
            add: |n| {
                let serial = format!("{n:x<20}").into_bytes();
                let record =
                    Certificate { serial, name: short(n), is_revoked: n.is_multiple_of(2) };
                define(Edit::RecordCertificate(record))
            },
            remove: None,
            taken: |metadata| defined(metadata, |definition| definition.as_certificate().is_some()),
        },
    ];

    real(async {
        let table: Vec<_> = rights().into_iter().chain(entries).collect();
        let cluster = reach("gateway = \"127.0.0.1:0\"\n", Some(&most_rights()), &table).await;
        // The gateway has followed all of this, and knows the newest token.
        let write = Request::new("POST /write?db=metrics").body("cpu v=2 1");
        let write = write.header("Authorization", &format!("Token {}", short(size)));
        wait_until("a write with a token", async || {
            ask(cluster.gateway(FIRST), &write).await.unwrap().status == 204
        })
        .await;
    });
}

/// A continuous query for an even number, and a subscription for an odd one. No gateway runs them.
fn job(n: usize, bytes: usize) -> Step {
    let database = "metrics".to_owned();
    let name = long(n);
    let padded =
        |text: String, with: &str| text.clone() + &with.repeat(bytes.saturating_sub(text.len()));
    define(if n.is_multiple_of(2) {
        let select = "SELECT mean(v) INTO means FROM cpu GROUP BY time(1h)";
        let text = format!("CREATE CONTINUOUS QUERY {name:?} ON metrics BEGIN {select} END");
        let text = padded(text, " ");
        Edit::CreateQuery { database, name, text, due: 0, from: 0 }
    } else {
        let destinations = vec![padded("http://127.0.0.1/".to_owned(), "x")];
        let policy = "default".to_owned();
        Edit::CreateSubscription { database, policy, name, to_all: true, destinations }
    })
}

fn jobs(size: usize, limit: usize, add: fn(usize) -> Step) -> Count {
    Count {
        what: "continuous queries and subscriptions",
        size,
        limit: Some((limit, "2000 continuous queries and subscriptions, of 64 KiB each and 4 MiB")),
        add,
        remove: Some(|| define(Edit::DropQuery { database: "metrics".to_owned(), name: long(0) })),
        taken: |metadata| {
            defined(metadata, |definition| {
                definition.as_query().is_some() || definition.as_subscription().is_some()
            })
        },
    }
}

/// The numbers of the items that step `n` adds, if each of the first `steps` adds `each`.
fn items(n: usize, steps: usize, each: usize) -> std::ops::Range<usize> {
    n * each..n * each + if n < steps { each } else { 1 }
}

#[test]
fn policies_measurements_fields_and_jobs_reach_their_limits_beside_many_databases() {
    let table = [
        Count {
            what: "a database for the fields",
            size: 1,
            limit: None,
            add: |_| {
                Step::Change(Change::CreateDatabase {
                    name: "wide".to_owned(),
                    policy: policy(long(0)),
                })
            },
            remove: None,
            taken: |metadata| metadata.databases.len() - 1,
        },
        Count {
            what: "policies",
            size: 100,
            limit: Some((100, "a database may have 100 policies")),
            add: |n| {
                let database = "metrics".to_owned();
                let policy = policy(long(n));
                Step::Change(Change::CreatePolicy { database, policy, default: false })
            },
            remove: Some(|| {
                Step::Change(Change::DropPolicy { database: "metrics".to_owned(), name: long(1) })
            }),
            taken: |metadata| database(metadata, "metrics").policies.len(),
        },
        Count {
            what: "fields, 1,024 at a time",
            size: soak_or(2, 16),
            limit: Some((16, "a measurement may have 16384 fields")),
            add: |n| {
                let fields: Vec<_> = items(n, 16, 1_024).map(|n| format!("f{n}=1")).collect();
                Step::Write("wide", format!("m,step={n} {} 1", fields.join(",")))
            },
            remove: Some(|| Step::DropField("wide", "m".to_owned(), "f0".to_owned())),
            taken: |metadata| {
                database(metadata, "wide")
                    .measurement(b"m")
                    .map_or(0, |measurement| measurement.fields.len() / 1_024)
            },
        },
        Count {
            what: "measurements, 271 at a time beside the first",
            size: soak_or(2, 369),
            limit: Some((369, "a database may have 100000 measurements")),
            add: |n| {
                Step::Write(
                    "metrics",
                    items(n, 369, 271).map(|n| format!("m{n} v=1 1\n")).collect(),
                )
            },
            remove: Some(|| Step::DropField("metrics", "m0".to_owned(), "v".to_owned())),
            taken: |metadata| (database(metadata, "metrics").measurements.len() - 1) / 271,
        },
        jobs(soak_or(4, 2_000), 2_000, |n| job(n, 0)),
        Count {
            what: "databases",
            size: soak_or(4, 10_000),
            limit: None,
            add: |n| {
                Step::Change(Change::CreateDatabase { name: long(n), policy: policy(long(0)) })
            },
            remove: None,
            taken: |metadata| {
                metadata.databases.iter().filter(|database| database.name.len() == 255).count()
            },
        },
    ];

    real(async { drop(reach("", None, &table).await) });
}

/// The weight of each deletion: that of one series with a name of usual length, or of a long list
/// of hosts.
fn weight() -> usize {
    soak_or(1 << 20, 160)
}

/// A deletion of that weight. It ends before the points of the small writes.
fn deletion(n: usize) -> Step {
    let query = DeleteQuery::all("metrics").measurement("cpu").range(..1);
    let hosts = (0..weight() / 1_024).skip(1).map(|host| format!("{n}-{host:x<1016}"));
    let mut values: Vec<_> = hosts.map(|host| host[..1_016].to_owned().into()).collect();
    let with = |values| query.clone().condition(Condition::TagIn { key: "host".into(), values });
    // A record weighs 112 bytes, and each name 8 more than its length.
    let left = weight() - 112 - (8 + "cpu".len()) - weight_of(&with(values.clone()).condition) - 8;
    values.push(format!("{n:x<left$}").into());
    Step::Delete(with(values))
}

#[test]
#[ignore = "slow"]
fn deletions_and_the_texts_of_jobs_reach_their_limits_in_bytes() {
    let fit = (16 << 20) / weight();
    let deletions = Count {
        what: "deletions",
        size: fit,
        limit: Some((fit, "the database has reached its limit of 16 MiB of deletion records")),
        add: deletion,
        // The refusal suggests a wider deletion.
        remove: Some(|| Step::Delete(DeleteQuery::all("metrics").range(..1))),
        taken: |metadata| metadata.deletions.len(),
    };
    let texts = jobs(64, 64, |n| job(n, if n < 64 { 64 << 10 } else { 0 }));
    real(async { drop(reach("", None, &[deletions, texts]).await) });
}
