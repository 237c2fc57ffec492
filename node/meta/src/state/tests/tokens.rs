//! What tokens come to, in the order in which they are made and taken back.

use quorate_protocol::{
    grant::{Access, DatabaseGrant, MAX_GRANTS},
    token::{MAX_TOKENS, Token, TokenHash},
};

use super::*;

const ONE: DatabaseId = DatabaseId(1);

/// A token with this number's hash.
fn token(name: &str, hash: u8, all: Access, databases: &[(&str, Access)]) -> Change {
    let databases = databases.iter().map(|(name, access)| ((*name).to_owned(), *access)).collect();
    Change::CreateToken { name: name.to_owned(), hash: [hash; 32], admin: false, all, databases }
}

fn revoke(name: &str) -> Change {
    Change::RevokeToken { name: name.to_owned() }
}

impl Cluster {
    /// What a token allows in `db` and in a database that is made later.
    fn allows(&self, name: &str) -> [Access; 2] {
        let token = self.map.tokens.iter().find(|token| token.name == name).unwrap();
        [ONE, DatabaseId(99)].map(|database| token.access(database))
    }

    fn names(&self) -> Vec<&str> {
        self.map.tokens.iter().map(|token| &token.name[..]).collect()
    }
}

#[test]
fn a_token_allows_what_it_was_made_for_until_it_is_revoked() {
    let mut cluster = Cluster::new();
    cluster.at_ns = 7;
    let tel = token("tel", 1, Access::NONE, &[("db", Access::WRITE)]);
    assert_eq!(cluster.apply(tel.clone()), Outcome::Done);
    let dash = token("dash", 2, Access::READ, &[("db", Access::ALL), ("db", Access::WRITE)]);
    assert_eq!(cluster.apply(dash), Outcome::Done);
    assert_eq!(cluster.names(), ["dash", "tel"]);
    assert_eq!(cluster.allows("tel"), [Access::WRITE, Access::NONE]);
    assert_eq!(cluster.allows("dash"), [Access::ALL, Access::READ]);
    // Asked for again it is the same one, from the same time.
    cluster.at_ns = 8;
    assert_eq!(cluster.apply(tel.clone()), Outcome::Done);
    assert_eq!(cluster.map.tokens.iter().map(|token| token.at_ns).collect::<Vec<_>>(), [7, 7]);
    assert_eq!(cluster.apply(revoke("tel")), Outcome::Done);
    assert_eq!(cluster.names(), ["dash"]);
    assert_eq!(cluster.refused(revoke("tel")), Code::Invalid);
    assert_eq!(cluster.apply(tel), Outcome::Done);
}

#[test]
fn a_grant_adds_to_what_a_token_allows_or_changes_nothing() {
    let grant = |name: &str, all, databases: &[(&str, Access)]| {
        let databases = databases.iter().map(|(name, may)| ((*name).to_owned(), *may)).collect();
        Change::GrantToken { name: name.to_owned(), all, databases }
    };
    let none = Access::NONE;
    let read = Access::READ;
    let write = Access::WRITE;
    let mut cluster = Cluster::new();
    cluster.apply(token("tel", 1, none, &[("db", write)]));
    assert_eq!(cluster.refused(grant("other", read, &[])), Code::Invalid);
    assert_eq!(cluster.refused(grant("tel", none, &[])), Code::Invalid);
    assert_eq!(cluster.refused(grant("tel", read, &[("gone", read)])), Code::DatabaseNotFound);
    assert_eq!(cluster.allows("tel"), [write, none]);
    for _ in 0..2 {
        assert_eq!(cluster.apply(grant("tel", none, &[("db", read)])), Outcome::Done);
        assert_eq!(cluster.allows("tel"), [Access::ALL, none]);
    }
    assert_eq!(cluster.apply(grant("tel", read, &[])), Outcome::Done);
    assert_eq!(cluster.allows("tel"), [Access::ALL, read]);
    let tel = &cluster.map.tokens[0];
    assert_eq!(tel.databases, [DatabaseGrant { database: ONE, access: write }]);
    assert_eq!((tel.hash, tel.admin), ([1; 32], false));
}

#[test]
fn an_admins_token_allows_everything() {
    let mut cluster = Cluster::new();
    let name = "boss".to_owned();
    let hash: TokenHash = [1; 32];
    let all = Access::NONE;
    let databases = vec![("db".to_owned(), Access::READ)];
    let boss = Change::CreateToken { name, hash, admin: true, all, databases };
    assert_eq!(cluster.apply(boss), Outcome::Done);
    assert_eq!(cluster.allows("boss"), [Access::ALL; 2]);
    let boss = &cluster.map.tokens[0];
    assert!(boss.admin && boss.databases.is_empty(), "{boss:?}");
}

#[test]
fn a_token_whose_database_is_dropped_stays_and_allows_nothing() {
    let mut cluster = Cluster::new();
    cluster.apply(token("tel", 1, Access::NONE, &[("db", Access::ALL)]));
    assert_eq!(cluster.apply(Change::DropDatabase { name: "db".to_owned() }), Outcome::Done);
    assert_eq!(cluster.apply(create("db", spec(0, 0))), Outcome::Database(DatabaseId(2)));
    assert_eq!(cluster.names(), ["tel"]);
    assert_eq!(cluster.allows("tel"), [Access::NONE; 2]);
    assert!(cluster.map.tokens[0].access(DatabaseId(2)).is_none(), "another one of its name");
}

#[test]
fn what_makes_no_sense_is_refused_and_changes_nothing() {
    let mut cluster = Cluster::new();
    for name in ["", "a b", "*", "a/b", &"a".repeat(65)] {
        assert_eq!(cluster.refused(token(name, 1, Access::ALL, &[])), Code::Invalid, "{name}");
    }
    let nothing = token("t", 1, Access::NONE, &[]);
    assert_eq!(cluster.refused(nothing), Code::Invalid);
    let empty = token("t", 1, Access::ALL, &[("db", Access::NONE)]);
    assert_eq!(cluster.refused(empty), Code::Invalid);
    let nowhere = token("t", 1, Access::NONE, &[("other", Access::ALL)]);
    assert_eq!(cluster.refused(nowhere), Code::DatabaseNotFound);
    // One name for one secret, and nobody's token comes to allow more.
    assert_eq!(cluster.apply(token("t", 1, Access::READ, &[])), Outcome::Done);
    for other in [
        token("t", 1, Access::ALL, &[]),
        token("t", 2, Access::READ, &[]),
        token("u", 1, Access::READ, &[]),
    ] {
        assert_eq!(cluster.refused(other), Code::AlreadyExists);
    }
}

#[test]
fn tokens_are_bounded() {
    let mut cluster = Cluster::new();
    let made = |n: usize, databases| Token {
        name: format!("t{n:05}"),
        hash: [0; 32],
        at_ns: 0,
        admin: false,
        all: Access::NONE,
        databases,
    };
    cluster.map.tokens = (0..MAX_TOKENS).map(|n| made(n, Vec::new()).into()).collect();
    let new = token("new", 1, Access::NONE, &[("db", Access::ALL)]);
    assert_eq!(cluster.refused(new.clone()), Code::LimitExceeded);
    let read = |n| DatabaseGrant { database: DatabaseId(n), access: Access::READ };
    let all = (1..=MAX_GRANTS as u32).map(read).collect();
    cluster.map.tokens = vec![made(0, all).into()];
    assert_eq!(cluster.refused(new), Code::LimitExceeded);
    assert_eq!(cluster.apply(token("new", 1, Access::ALL, &[])), Outcome::Done);
}
