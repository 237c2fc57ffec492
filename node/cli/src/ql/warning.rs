//! Shows on a terminal what a statement would destroy.
//!
//! Invariant: the words and the counts are those of the commands that do the same, such as
//! `quorate delete`.

use quorate_client::{Client, admin::DeleteQuery};
use quorate_influxql::Loss;

use crate::{
    delete::{describe, show_counts},
    deletion::ReportedShardSizes,
    fail::Fail,
    rp::retention_effect,
    tell,
};

/// How many measurements are described in words. The table of counts has all that would lose
/// values.
const MAX_DESCRIBED: usize = 5;

/// Tells the user about a loss. `now_ns` decides which points are too old for a retention.
pub(super) async fn show(client: &Client, loss: &Loss, now_ns: u64) -> Result<(), Fail> {
    let effect = match loss {
        Loss::Values(queries) => return show_values(client, queries, describe::values).await,
        Loss::Measurements(queries) => {
            return show_values(client, queries, describe::dropped).await;
        }
        Loss::Database(database) => {
            let groups = database.policies.iter().flat_map(|policy| &policy.groups);
            let data = ReportedShardSizes::ask(client).await.describe(groups);
            format!("dropping database '{}' deletes {data}", database.name)
        }
        Loss::Policy(policy) => {
            let data = ReportedShardSizes::ask(client).await.describe(&policy.groups);
            format!("dropping policy '{}' deletes {data}", policy.name)
        }
        Loss::Expired(policy) => {
            let effect = retention_effect(policy, &ReportedShardSizes::ask(client).await, now_ns);
            format!("in policy '{}', {effect}", policy.name)
        }
        Loss::Shard(policy, group) => {
            let data = ReportedShardSizes::ask(client).await.describe([group]);
            format!("dropping this shard of policy '{policy}' deletes {data}")
        }
        _ => "this statement deletes data, and cannot be undone".to_owned(),
    };
    tell(&effect);
    Ok(())
}

async fn show_values(
    client: &Client,
    queries: &[DeleteQuery],
    describe: fn(&DeleteQuery) -> String,
) -> Result<(), Fail> {
    let mut parts: Vec<String> = queries.iter().take(MAX_DESCRIBED).map(describe).collect();
    if queries.len() > MAX_DESCRIBED {
        parts.push(format!("the same in {} more", queries.len() - MAX_DESCRIBED));
    }
    tell(&format!("this deletes {}, and cannot be undone", parts.join(" and ")));
    show_counts(client, queries).await
}
