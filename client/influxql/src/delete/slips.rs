//! Refuses the deleting statements that are valid, but would delete more than their author meant.
//!
//! Invariants: a statement that selects no value is never refused here. A check fails if it cannot
//! read the data that it needs.

use std::collections::HashSet;

use quorate_client::{Client, admin::DeleteQuery};
use quorate_protocol::{
    map::{Database, Measurement},
    select::Condition,
    shell,
};

use super::CheckedDeletion;
use crate::{
    Name,
    ast::{Cast, Expr},
    error::Error,
    source,
};

/// Refuses a deletion whose start lies in 1970 only because `time` has no unit or is a bare
/// duration, if it would also delete later points. The author probably meant a date.
pub(super) async fn check_start(
    client: &Client,
    deletion: &CheckedDeletion,
    time: &Expr,
) -> Result<(), Error> {
    for query in deletion.queries() {
        if query.reaches_from_epoch_beyond_1970(client).await? {
            return Err(Error::statement(format!(
                "the time {time} counts nanoseconds from the start of 1970, so all later points \
                 would be deleted. Write a date in single quotes ('2024-01-01'), a number with \
                 its unit (1704067200s) or now() - 1h. Or add AND time < '1971-01-01' to delete \
                 only the points of 1970"
            )));
        }
    }
    Ok(())
}

/// Refuses a deletion that selects series because they lack a tag which no series of its
/// measurements has. Such a key is probably misspelt, unless `condition` confirms it with `::tag`.
/// That does not hold for the name of a field, whose value the author may have meant.
pub(super) async fn check_tag_keys(
    client: &Client,
    deletion: &CheckedDeletion,
    condition: Option<&Expr>,
    measurements: &[&Measurement],
) -> Result<(), Error> {
    let mut confirmed = HashSet::new();
    let mut unvisited = condition.into_iter().collect::<Vec<_>>();
    while let Some(expr) = unvisited.pop() {
        if let Expr::Name { name, cast: Some(Cast::Tag) } = expr {
            confirmed.insert(name.as_bytes());
        }
        unvisited.extend(expr.children());
    }

    let query = &deletion.query;
    let mut missing = Vec::new();
    for key in query.keys_that_select_by_absence() {
        let with_tag = DeleteQuery::all(&query.database).condition(!Condition::tag(&key, ""));
        let is_field = measurements.iter().any(|measurement| measurement.field(&key).is_some());
        let is_confirmed = confirmed.contains(&key[..]) && !is_field;
        if is_confirmed || selects_values(client, deletion, &with_tag).await? {
            continue;
        }

        let key = String::from_utf8_lossy(&key).into_owned();
        if is_field && selects_values(client, deletion, query).await? {
            return Err(Error::statement(format!(
                "nothing was deleted: no series of these measurements has the tag {key:?}, which \
                 is the name of a field. To select by its value, use 'quorate delete --where'"
            )));
        }
        missing.push(key);
    }
    if missing.is_empty() || !selects_values(client, deletion, query).await? {
        return Ok(());
    }

    let keys: Vec<_> = missing.iter().map(|key| format!("{key:?}")).collect();
    let casts: Vec<_> = missing.iter().map(|key| format!("{}::tag", Name(key))).collect();
    Err(Error::statement(format!(
        "nothing was deleted: no series of these measurements has the tag {}, so its condition \
         holds for all of them. SHOW TAG KEYS lists the tags. If the spelling is right, confirm \
         it by writing {} in the condition",
        keys.join(" or "),
        casts.join(" and ")
    )))
}

/// Refuses a deletion from all policies if its request names the policy `named`, and another one
/// would lose values.
pub(super) async fn check_other_policies(
    client: &Client,
    deletion: &CheckedDeletion,
    database: &Database,
    named: &str,
) -> Result<(), Error> {
    let own = source::policy(database, Some(named)).ok();
    let others = database.policies.iter().filter(|other| own.is_none_or(|own| own.id != other.id));

    for other in others.filter(|other| !other.groups.is_empty()) {
        if selects_values(client, deletion, &deletion.query.clone().policy(&other.name)).await? {
            let Some(own) = own else {
                return Err(Error::statement(format!(
                    "nothing was deleted: the request names the retention policy {named:?}, which \
                     does not exist. SHOW RETENTION POLICIES lists the policies. To delete in all, \
                     name no policy"
                )));
            };

            let option = shell::option("--rp", &own.name);
            return Err(Error::statement(format!(
                "nothing was deleted: the request names the retention policy {named:?}, but this \
                 statement applies to all policies, and {:?} has matching points too. To delete \
                 in one policy, run DELETE in 'quorate ql {}'. To delete in all, name no policy, \
                 as after 'use' with only the database",
                other.name,
                shell::arguments(&[&database.name], &option)
            )));
        }
    }
    Ok(())
}

/// Whether `query`, which names no measurement, selects a value in those of the deletion.
async fn selects_values(
    client: &Client,
    deletion: &CheckedDeletion,
    query: &DeleteQuery,
) -> Result<bool, Error> {
    let Some(names) = &deletion.names else { return Ok(query.selects_values(client).await?) };

    // One read of the whole database can spare a read for each of many measurements.
    if names.len() > 1 && !query.selects_values(client).await? {
        return Ok(false);
    }
    for name in names {
        if query.clone().measurement(name).selects_values(client).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
