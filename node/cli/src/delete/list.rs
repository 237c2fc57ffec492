//! `quorate deletions`.
//!
//! Invariant: a deletion is listed in the words in which its command has described it.

use clap::Args;
use quorate_client::{
    Env,
    admin::{Database, DeleteQuery, Deletion},
};
use quorate_protocol::{deletion::Predicate, id::PolicyId};
use serde_json::{Value, json};

use super::describe;
use crate::{
    connect::{ConnectFlags, database, map_with},
    fail::Fail,
    output::Output,
    table::Table,
    time::format_time,
};

const HELP: &str = "\
The cluster keeps a deletion so that late copies of its points stay deleted. It forgets the deletion when
its shard groups are gone, or when a later deletion includes it. The list also has the accepted losses of
shards. These delete nothing, and tell continuous queries that their source is incomplete.

--json: one object per deletion: id, at_ns, version, drops, policy, measurement, field, tags, from_ns,
to_ns. A key is null if the deletion does not restrict it. An accepted loss has the version 0 and
the tag _lost_shard.";

/// List the deletions that the cluster keeps for a database
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct ListDeletionsArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    #[command(flatten)]
    connect: ConnectFlags,
}

pub(crate) async fn list(args: ListDeletionsArgs, env: Env) -> Result<(), Fail> {
    let listed = args.connect.with(&env, async |client| {
        map_with(client, &args.database).await?;
        let deletions = client.admin().deletions(&args.database).await?;
        Ok((client.map(), deletions))
    });
    let (map, deletions) = listed.await?;
    let database = database(&map, &args.database)?;
    let mut out = Output::new();
    if args.connect.json {
        deletions.iter().try_for_each(|deletion| out.json(&described(database, deletion)))?;
        return out.flush();
    }
    // A condition that was cut would misstate what is deleted.
    let mut table = Table::new(&[">id", "at", "deleted"]).with_max_width(usize::MAX);
    for deletion in &deletions {
        let at = i64::try_from(deletion.at_ns).unwrap_or(i64::MAX);
        let at = format_time(at - at % 1_000_000_000);
        table.row([deletion.id.to_string(), at, in_words(deletion, &query(database, deletion))]);
    }
    out.table(&table)?;
    out.flush()
}

fn in_words(deletion: &Deletion, query: &DeleteQuery) -> String {
    match deletion.lost_shard() {
        Some(shard) => describe::accepted_loss(shard, query),
        None if deletion.request.drops => describe::dropped(query),
        None => describe::values(query),
    }
}

/// The query that a deletion was made with. A policy that is gone is named by its id.
fn query(database: &Database, deletion: &Deletion) -> DeleteQuery {
    let Predicate { policy, measurement, field, tags, from, to } = deletion.predicate().clone();
    let name = |id: PolicyId| {
        database.policy(id).map_or_else(|| id.to_string(), |policy| policy.name.clone())
    };
    let mut query = DeleteQuery::all(&database.name).condition(tags).range(from..to);
    query.policy = policy.map(name);
    query.measurement = measurement;
    query.field = field;
    query
}

fn described(database: &Database, deletion: &Deletion) -> Value {
    let query = query(database, deletion);
    json!({
        "id": deletion.id,
        "at_ns": deletion.at_ns,
        "version": deletion.version,
        "drops": deletion.request.drops,
        "policy": query.policy,
        "measurement": query.measurement.as_deref().map(String::from_utf8_lossy),
        "field": query.field.as_deref().map(String::from_utf8_lossy),
        "tags": describe::tags(&query.condition),
        "from_ns": (query.from > i64::MIN).then_some(query.from),
        "to_ns": (query.to < i64::MAX).then_some(query.to),
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        deletion::DeletionRequest,
        id::{DatabaseId, DeletionId, GroupId, MetaIndex, Version},
        select::Condition,
    };

    use super::*;

    #[test]
    fn an_accepted_loss_is_not_listed_as_a_deletion_of_points() {
        // This is the record as released nodes have stored it.
        let tags = Condition::tag("_lost_shard", "7");
        let predicate = Predicate { tags: tags.clone(), ..Predicate::default() };
        let mut deletion = Deletion {
            id: DeletionId(1),
            request: DeletionRequest { nonce: 1, database: DatabaseId(1), predicate, drops: false },
            version: Version(0),
            retired: Vec::new(),
            index: MetaIndex(1),
            at_ns: 0,
            next_group: GroupId(1),
        };
        let query = DeleteQuery::all("db").policy("p").condition(tags).range(0..1_000_000_000);
        assert_eq!(
            in_words(&deletion, &query),
            r#"nothing: the loss of shard 7 was accepted, in policy "p" from 1970-01-01T00:00:00Z before 1970-01-01T00:00:01Z"#
        );

        // A user may delete by a tag of that name.
        deletion.version = Version(1);
        assert!(in_words(&deletion, &query).starts_with("the points of all measurements"));
    }
}
