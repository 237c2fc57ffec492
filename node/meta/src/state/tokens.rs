//! Creates and revokes access tokens, and extends their rights.
//!
//! Invariants: each name has one secret, and each secret one name. Only a grant extends the rights
//! of a token. A token names only existing databases: dropping a database removes it from all
//! tokens, and the tokens stay.

use std::sync::Arc;

use quorate_protocol::{
    change::Outcome,
    code::Code,
    grant::{Access, MAX_GRANTS},
    id::DatabaseId,
    map::ClusterMap,
    token::{MAX_TOKENS, Token, TokenHash},
};

use super::{ChangeRefusal, check_name, refuse};

/// The fields of a request to create a token.
pub(super) struct TokenRequest<'a> {
    pub(super) name: &'a str,
    pub(super) hash: TokenHash,
    pub(super) admin: bool,
    /// The rights in all databases.
    pub(super) all: Access,
    /// The rights in single databases, by name.
    pub(super) databases: &'a [(String, Access)],
}

pub(super) fn create(
    map: &mut ClusterMap,
    at_ns: u64,
    request: &TokenRequest<'_>,
) -> Result<Outcome, ChangeRefusal> {
    check_name("token", request.name)?;
    let token = token(map, at_ns, request)?;
    let same = |known: &&Arc<Token>| known.name == token.name || known.hash == token.hash;
    if let Some(known) = map.tokens.iter().find(same) {
        // Repeating the same request is no error.
        if **known == (Token { at_ns: known.at_ns, ..token }) {
            return Ok(Outcome::Done);
        }
        let detail = if known.name == request.name {
            format!("token {} exists; help: revoke it first, or choose another name", known.name)
        } else {
            format!(
                "token {} already has this secret; help: revoke it first, or choose another secret",
                known.name
            )
        };
        return Err(refuse(Code::AlreadyExists, detail));
    }
    if map.tokens.len() >= MAX_TOKENS {
        let detail = format!("the limit of {MAX_TOKENS} tokens is reached; help: revoke some");
        return Err(refuse(Code::LimitExceeded, detail));
    }
    check_room(map, &token)?;
    let at = map.tokens.partition_point(|known| known.name < token.name);
    map.tokens.insert(at, Arc::new(token));
    Ok(Outcome::Done)
}

pub(super) fn grant(
    map: &mut ClusterMap,
    name: &str,
    all: Access,
    databases: &[(String, Access)],
) -> Result<Outcome, ChangeRefusal> {
    let at = position(map, name)?;
    if all.is_none() && databases.is_empty() {
        return Err(refuse(Code::Invalid, "the grant would allow nothing"));
    }
    let known = &map.tokens[at];
    let mut token = Token { all: known.all.with(all), ..Token::clone(known) };

    // Rights that hold for all databases are removed from the entries of single databases.
    for grant in &known.databases {
        token.set(grant.database, grant.access.without(token.all));
    }
    add_database_rights(map, &mut token, databases)?;
    check_room(map, &token)?;
    if **known != token {
        map.tokens[at] = Arc::new(token);
    }
    Ok(Outcome::Done)
}

pub(super) fn revoke(map: &mut ClusterMap, name: &str) -> Result<Outcome, ChangeRefusal> {
    // An operator who has misspelt the name of a stolen token must hear of it.
    let at = position(map, name)?;
    map.tokens.remove(at);
    Ok(Outcome::Done)
}

fn position(map: &ClusterMap, name: &str) -> Result<usize, ChangeRefusal> {
    let at = map.tokens.iter().position(|known| known.name == name);
    at.ok_or_else(|| refuse(Code::Invalid, "no token has this name"))
}

/// Takes a database that is gone out of all tokens.
pub(super) fn gone(map: &mut ClusterMap, database: DatabaseId) {
    for token in &mut map.tokens {
        if token.databases.iter().any(|grant| grant.database == database) {
            Arc::make_mut(token).set(database, Access::NONE);
        }
    }
}

fn token(map: &ClusterMap, at_ns: u64, request: &TokenRequest<'_>) -> Result<Token, ChangeRefusal> {
    let TokenRequest { name, hash, admin, all, databases } = *request;
    let all = if admin { Access::ALL } else { all };
    let mut token = Token { name: name.to_owned(), hash, at_ns, admin, all, databases: Vec::new() };
    if all.is_none() && databases.is_empty() {
        return Err(refuse(Code::Invalid, "the token would allow nothing"));
    }
    add_database_rights(map, &mut token, databases)?;
    Ok(token)
}

/// Adds rights in single databases to a token.
fn add_database_rights(
    map: &ClusterMap,
    token: &mut Token,
    databases: &[(String, Access)],
) -> Result<(), ChangeRefusal> {
    for (name, access) in databases {
        if access.is_none() {
            return Err(refuse(Code::Invalid, "the token allows neither reading nor writing"));
        }
        let database = map.database_named(name).map(|database| database.id);
        let database =
            database.ok_or_else(|| refuse(Code::DatabaseNotFound, "no database has this name"))?;

        // A right that holds for all databases is not stored again for a single one.
        token.set(database, token.access(database).with(*access).without(token.all));
    }
    Ok(())
}

/// Refuses if all tokens together would name too many databases once `token` is stored.
fn check_room(map: &ClusterMap, token: &Token) -> Result<(), ChangeRefusal> {
    let others = map.tokens.iter().filter(|known| known.name != token.name);
    let named: usize = others.map(|known| known.databases.len()).sum();
    if named + token.databases.len() > MAX_GRANTS {
        let detail = format!(
            "the limit of {MAX_GRANTS} grants of tokens for single databases is reached; help: \
             allow all databases, or revoke some"
        );
        return Err(refuse(Code::LimitExceeded, detail));
    }
    Ok(())
}
