//! `quorate token ls`: lists tokens and their rights.

use clap::Args;
use quorate_client::{
    Env,
    admin::{ClusterMap, Token},
};
use serde_json::{Value, json};

use super::LIST_TIMEOUT;
use crate::{
    connect::ConnectFlags,
    fail::Fail,
    grants::{database, describe_databases, roles},
    listing::ListLevel,
    output::Output,
    table::Table,
    time::format_time,
};

const HELP: &str = "\
Without role admin, this command shows only those rights of a token that your own certificate has
too, and omits tokens without such rights. It shows their names only if your certificate may read and
write all databases; otherwise a token is called created@ and the time of its creation in ns.

--json: one object per token: name, created_ns, admin, all_databases [roles], databases [{database, id,
roles}].";

/// Without the role admin, an empty list does not show that all tokens are revoked.
const NONE_LISTED: &str = "note: gateways require a token; once all tokens are revoked, 'quorate token open' \
                           ends that";

/// List tokens, without their secrets
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct ListTokensArgs {
    #[command(flatten)]
    level: ListLevel,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(super) async fn run(
    ListTokensArgs { level, connect }: ListTokensArgs,
    env: Env,
) -> Result<(), Fail> {
    let listed = connect.with(&env, async |client| {
        level.confirm(client).await?;
        let news = client.admin().tokens_if_changed(0, LIST_TIMEOUT).await?;
        Ok((client.map(), news))
    });
    let (map, news) = listed.await?;
    let tokens = news.tokens.unwrap_or_default();
    if news.any && tokens.is_empty() && !connect.json {
        crate::tell(NONE_LISTED);
    }
    let mut out = Output::new();
    if connect.json {
        for token in &tokens {
            out.json(&describe(&map, token))?;
        }
        return out.flush();
    }
    let mut table = Table::new(&["name", "database", "may", "created"]);
    for token in &tokens {
        let created = format_time(i64::try_from(token.at_ns).unwrap_or(i64::MAX));
        for (scope, may) in rows(&map, token) {
            table.row([token.name.clone(), scope, may, created.clone()]);
        }
    }
    out.table(&table)?;
    out.flush()
}

/// The rows of a token in the table: databases, and the rights in each. Every token has at least
/// one row.
fn rows(map: &ClusterMap, token: &Token) -> Vec<(String, String)> {
    let mut rows = Vec::new();
    let mut all = roles(token.all);
    if token.admin {
        all.push("create");
    }
    if !all.is_empty() {
        rows.push(("(all)".to_owned(), all.join(", ")));
    }
    let single = token.databases.iter();
    rows.extend(
        single.map(|grant| (database(map, grant.database), roles(grant.access).join(", "))),
    );
    if rows.is_empty() {
        rows.push(("(none)".to_owned(), "nothing".to_owned()));
    }
    rows
}

fn describe(map: &ClusterMap, token: &Token) -> Value {
    json!({
        "name": token.name,
        "created_ns": token.at_ns,
        "admin": token.admin,
        "all_databases": roles(token.all),
        "databases": describe_databases(map, &token.databases),
    })
}

#[cfg(test)]
mod tests {
    use quorate_client::admin::{Access, DatabaseId};

    use super::*;

    #[test]
    fn every_token_has_a_row_for_each_place() {
        let mut token = Token {
            name: "t".to_owned(),
            hash: [0; 32],
            at_ns: 0,
            admin: false,
            all: Access::NONE,
            databases: Vec::new(),
        };
        let rows = |token: &Token| -> Vec<String> {
            let rows = rows(&ClusterMap::default(), token).into_iter();
            rows.map(|(scope, may)| format!("{scope} {may}")).collect()
        };
        assert_eq!(rows(&token), ["(none) nothing"]);
        token.all = Access::READ;
        token.set(DatabaseId(3), Access::WRITE);
        assert_eq!(rows(&token), ["(all) read", "3 write"]);
        let boss = Token { admin: true, all: Access::ALL, databases: Vec::new(), ..token };
        assert_eq!(rows(&boss), ["(all) read, write, create"]);
    }
}
