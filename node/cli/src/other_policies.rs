//! Names the retention policies that have points which `query` or `export` did not read.
//!
//! Invariant: a policy is named only if the same query has found a row in it.

use quorate_client::{Client, Error, Query};
use quorate_protocol::shell;

use crate::fail::Fail;

/// The policy that a query has read, and the others in which it finds a row.
#[derive(Default)]
struct OtherPolicies {
    read: String,
    others: Vec<String>,
}

async fn find(client: &Client, query: &Query) -> Result<OtherPolicies, Error> {
    let map = client.map();
    let mut found = OtherPolicies::default();
    let Some(database) = map.database_named(&query.database) else { return Ok(found) };
    let Some(read) = database.policy_named(query.policy.as_deref()) else { return Ok(found) };
    found.read.clone_from(&read.name);

    for other in
        database.policies.iter().filter(|policy| policy.id != read.id && !policy.groups.is_empty())
    {
        let probe = Query { policy: Some(other.name.clone()), limit: Some(1), ..query.clone() };
        if client.query(probe).await?.next().await.transpose()?.is_some() {
            found.others.push(other.name.clone());
        }
    }
    Ok(found)
}

/// Prints a note for every other policy in which `query` finds a row. This never fails.
pub(crate) async fn note(client: &Client, query: &Query) {
    let OtherPolicies { read, others } = find(client, query).await.unwrap_or_default();
    for other in others {
        crate::tell(&format!(
            "note: only policy '{read}' was read; '{other}' has matching points: use {}",
            shell::option("--rp", &other)
        ));
    }
}

/// Fails unless `query`, which was exported, is known to find no row in any other policy.
pub(crate) async fn check_none(client: &Client, query: &Query) -> Result<(), Fail> {
    let OtherPolicies { read, others } = find(client, query).await.map_err(|error| {
        Fail::from(error)
            .map_facts(|facts| {
                format!("the default policy is exported, but another cannot be read: {facts}")
            })
            .help("--rp exports only one policy")
    })?;
    if others.is_empty() {
        return Ok(());
    }

    let each =
        others.iter().map(|other| format!("for '{other}', use {}", shell::option("--rp", other)));
    Err(Fail::failed(format!(
        "the export has all of the default policy '{read}', but other policies have points too"
    ))
    .help_all(each)
    .help(format!("to export only '{read}', use {}", shell::option("--rp", &read))))
}
