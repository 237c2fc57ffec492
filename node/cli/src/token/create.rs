//! `quorate token create`: creates a token, and prints its secret unless the user has given it.
//!
//! Invariant: no message has any part of a given secret.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use clap::{Args, ValueEnum};
use quorate_client::{
    Client, Env, Error,
    admin::{Access, TokenRights, token_hash},
    error::Code,
};
use quorate_protocol::{change::Change, text};
use serde_json::json;

use crate::{connect::ConnectFlags, fail::Fail, grants::roles, output::Output};

/// The cluster stores a fast hash of a secret, so a short one could be guessed from that hash.
const MIN_SECRET_CHARACTERS: usize = 24;
/// A longer file is no secret, and would not fit into the header of a request.
const MAX_SECRET_BYTES: usize = 1_024;

const EXAMPLES: &str = "\
Examples:
  quorate token create telegraf --database metrics
  quorate token create grafana --database metrics --database events --role read
  quorate token create ci --all-databases --role read --role write
  quorate token create setup --role admin > setup.token
  quorate token create sensors --database home --secret-file old.token

Standard output has only the secret. The cluster keeps its hash, so nobody can show the secret again: if
it is lost, revoke the token and create another one. Every gateway accepts the token within a second.

Give the secret to a sender as 'token' in the settings of InfluxDB 2, as 'password' in those of
InfluxDB 1, where the user may have any name, or as 'Authorization: Bearer SECRET'.

With --secret-file, senders keep a secret that they already have, such as a token of InfluxDB 2. It must
have at least 24 characters, and should be random. The command then prints no secret.

This command needs a certificate with role admin.";

/// Create a token, and print its secret once
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct CreateTokenArgs {
    /// Name: 1 to 64 letters, digits, '.', '_' and '-'
    name: String,
    /// A database that the token is for; may repeat
    #[arg(long = "database", value_name = "DB")]
    databases: Vec<String>,
    /// All databases, including future ones
    #[arg(long, conflicts_with = "databases")]
    all_databases: bool,
    /// What the token allows; may repeat [default: write]
    #[arg(long, value_name = "ROLE")]
    role: Vec<TokenRole>,
    /// Take the secret from this file, or with '-' from standard input, instead of generating one
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    #[command(flatten)]
    connect: ConnectFlags,
}

/// What a token can allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TokenRole {
    /// Query
    Read,
    /// Write
    Write,
    /// Create and drop databases, and read and write all of them
    Admin,
}

pub(super) async fn run(args: CreateTokenArgs, env: Env) -> Result<(), Fail> {
    let CreateTokenArgs { name, databases, all_databases, role, secret_file, connect } = args;
    let rights = rights(databases, all_databases, &role)?;
    let given = secret_file.as_deref().map(read_secret).transpose()?;

    let create = async |client: &Client| {
        let before = client.admin().tokens_if_changed(0, super::LIST_TIMEOUT).await;
        let created = match &given {
            Some(secret) => create_with_secret(client, &name, &rights, secret).await.map(|()| None),
            None => client.admin().create_token(&name, &rights).await.map(Some),
        };
        let error = match created {
            Ok(secret) => return Ok((secret, before.is_ok_and(|news| !news.any))),
            Err(error) => error,
        };

        // The cluster does not say which database it lacks.
        let map = client.map();
        match rights.databases.iter().find(|(name, _)| map.database_named(name).is_none()) {
            Some((absent, _)) if error.code() == Code::DatabaseNotFound => {
                Err(Fail::failed(format!("database {absent:?} not found"))
                    .help("'quorate db ls' lists databases")
                    .help("'quorate db create' makes a database"))
            }
            _ => Err(Fail::from(error)),
        }
    };
    let (secret, is_first) = connect.with(&env, create).await?;

    if secret.is_some() {
        crate::private_output::make_output_private();
    }
    let mut out = Output::new();
    if connect.json {
        out.json(&match &secret {
            Some(secret) => json!({"token": name, "secret": secret.reveal()}),
            None => json!({"token": name}),
        })?;
    } else {
        if is_first {
            crate::tell(
                "note: from now on, gateways without --open refuse senders that have no token",
            );
        }
        let may = sentence(&rights);
        if let Some(secret) = secret {
            crate::tell(&format!(
                "token '{name}' may {may}. This is its secret, which nobody can show again:"
            ));
            out.line(secret.reveal())?;
        } else {
            crate::tell(&format!(
                "token '{name}' may {may}, and has the secret that you have given"
            ));
        }
    }
    out.flush()
}

async fn create_with_secret(
    client: &Client,
    name: &str,
    rights: &TokenRights,
    secret: &str,
) -> Result<(), Error> {
    let TokenRights { admin, all, databases } = rights.clone();
    let hash = token_hash(secret);
    let create = Change::CreateToken { name: name.to_owned(), hash, admin, all, databases };
    client.admin().change_metadata(create).await.map(drop)
}

fn read_secret(path: &Path) -> Result<String, Fail> {
    let unreadable = |error| Fail::failed(format!("cannot read {}: {error}", path.display()));
    let file: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin())
    } else {
        Box::new(File::open(path).map_err(unreadable)?)
    };

    // The limit leaves room for UTF-16, and a file that reaches it is too long in any encoding.
    let mut bytes = Vec::new();
    file.take(4 * MAX_SECRET_BYTES as u64).read_to_end(&mut bytes).map_err(unreadable)?;
    parse_secret(&bytes).map_err(|why| {
        Fail::usage(format!("the secret in {} {why}", path.display()))
            .help("without --secret-file, the command generates a secret")
    })
}

/// Returns the secret in the content of a file. The error is a clause for a message.
fn parse_secret(bytes: &[u8]) -> Result<String, String> {
    let cleaned = text::clean(bytes);
    let secret = cleaned.trim_ascii();

    // A gateway reads `Authorization: Token NAME:SECRET` as a login, so it would cut at a colon.
    if !secret.iter().all(|byte| byte.is_ascii_graphic() && *byte != b':') {
        return Err("must be one line of ASCII, without spaces and colons".to_owned());
    }
    if secret.len() < MIN_SECRET_CHARACTERS {
        return Err(format!("must have at least {MIN_SECRET_CHARACTERS} characters"));
    }
    if secret.len() > MAX_SECRET_BYTES {
        return Err(format!("must have at most {MAX_SECRET_BYTES} characters"));
    }
    Ok(String::from_utf8_lossy(secret).into_owned())
}

pub(super) fn rights(
    databases: Vec<String>,
    all: bool,
    role: &[TokenRole],
) -> Result<TokenRights, Fail> {
    let admin = role.contains(&TokenRole::Admin);
    if admin && !databases.is_empty() {
        return Err(Fail::usage("--role admin is for all databases: leave --database out"));
    }
    if !admin && !all && databases.is_empty() {
        return Err(Fail::usage(
            "select the token's databases with --database DB or \
            --all-databases",
        ));
    }
    let read = admin || role.contains(&TokenRole::Read);
    let write = admin || role.is_empty() || role.contains(&TokenRole::Write);
    let access = Access { read, write };
    let databases = databases.into_iter().map(|name| (name, access)).collect();
    Ok(TokenRights { admin, all: if all || admin { access } else { Access::NONE }, databases })
}

pub(super) fn sentence(rights: &TokenRights) -> String {
    if rights.admin {
        return "create and drop databases, and read and write all of them".to_owned();
    }
    let names = rights.databases.iter().map(|(name, _)| format!("'{name}'"));
    match rights.databases.first() {
        Some((_, access)) => {
            format!("{} {}", roles(*access).join(" and "), names.collect::<Vec<_>>().join(", "))
        }
        None => format!("{} all databases", roles(rights.all).join(" and ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(databases: &[&str], all: bool, role: &[TokenRole]) -> Result<String, String> {
        let databases = databases.iter().map(|name| (*name).to_owned()).collect();
        match rights(databases, all, role) {
            Ok(rights) => Ok(sentence(&rights)),
            Err(Fail::Usage(why)) => Err(why.to_string()),
            Err(other) => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_token_writes_unless_something_else_is_said() {
        let read = TokenRole::Read;
        let write = TokenRole::Write;
        let admin = TokenRole::Admin;
        assert_eq!(said(&["a", "b"], false, &[]).unwrap(), "write 'a', 'b'");
        assert_eq!(said(&["a"], false, &[read]).unwrap(), "read 'a'");
        assert_eq!(said(&[], true, &[write, read]).unwrap(), "read and write all databases");
        assert!(said(&[], false, &[admin]).unwrap().starts_with("create and drop databases"));
        assert_eq!(rights(vec![], false, &[admin]).unwrap().all, Access::ALL);
    }

    #[test]
    fn a_given_secret_is_one_long_line_that_every_header_can_carry() {
        let secret = "0123456789abcdefghij_-==";
        for content in [secret.to_owned(), format!("{secret}\n"), format!("\u{feff}{secret}\r\n")] {
            assert_eq!(parse_secret(content.as_bytes()).unwrap(), secret);
        }

        for (content, why) in [
            (String::new(), "at least 24"),
            (secret[1..].to_owned(), "at least 24"),
            (secret.repeat(50), "at most"),
            (format!("{secret}\n{secret}"), "one line"),
            (format!("Token {secret}"), "spaces"),
            (format!("name:{secret}"), "colons"),
        ] {
            let said = parse_secret(content.as_bytes()).unwrap_err();
            assert!(said.contains(why) && !said.contains("0123"), "{said}");
        }
    }

    #[test]
    fn what_makes_no_sense_is_told_with_what_to_type() {
        assert!(said(&[], false, &[TokenRole::Read]).unwrap_err().contains("--all-databases"));
        assert!(
            said(&["a"], false, &[TokenRole::Admin]).unwrap_err().contains("leave --database out")
        );
    }
}
