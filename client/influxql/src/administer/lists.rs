//! Lists continuous queries, subscriptions, users, running queries and shards, with the same
//! columns as InfluxDB.
//!
//! Invariant: a caller who is not an admin may list only the continuous queries, and only those of
//! the databases that the caller may see.

use std::{sync::Arc, time::Duration};

use quorate_client::admin::Definitions;
use quorate_protocol::{
    batch::Values,
    definition::Subscription,
    map::{Database, Group, Policy, ShardPlace},
};

use super::users::not_found;
use crate::{
    admin::{List, privilege},
    continuous::shown_statement,
    dates,
    engine::{Context, Engine},
    error::Error,
    result::{Chunk, DESTINATIONS},
    show::catalog::{list, texts},
    syntax::duration::clock,
};

impl Engine {
    pub(super) async fn list(&self, wanted: &List, context: &Context) -> Result<Vec<Chunk>, Error> {
        match wanted {
            List::Queries => return Ok(vec![self.list_running()]),
            List::Stats(module) => {
                return Ok(filter_by_module(
                    module,
                    self.statistics().await?.iter().map(super::Statistic::chunk),
                ));
            }
            List::Diagnostics(module) => {
                return Ok(filter_by_module(module, self.diagnostics().into_iter()));
            }
            _ => {}
        }

        // The definitions are at least as new as the client's map.
        let client = self.cluster()?;
        self.map_to_list(context.level).await?;
        let known = client.admin().definitions().await?;
        let map = client.map();
        let databases = map.databases.iter().filter(|database| (context.visible)(&database.name));

        Ok(match wanted {
            List::ContinuousQueries => databases
                .map(|database| {
                    let own = || known.queries().filter(|query| query.database == database.id);
                    let columns = [
                        ("name", texts(own().map(|query| query.name.clone()))),
                        ("query", texts(own().map(|query| shown_statement(&query.text)))),
                    ];
                    list(Some(database.name.as_bytes()), columns)
                })
                .collect(),
            List::Subscriptions => {
                databases.filter_map(|database| subscriptions(database, &known)).collect()
            }
            List::Users => {
                let admins = Values::Boolean(known.users().map(|user| user.rights.admin).collect());
                vec![list(
                    None,
                    [
                        ("user", texts(known.users().map(|user| user.rights.name.clone()))),
                        ("admin", admins),
                    ],
                )]
            }
            List::Grants(name) => {
                let user =
                    known.users().find(|user| user.rights.name == *name).ok_or_else(not_found)?;
                let grants = || {
                    user.rights
                        .databases
                        .iter()
                        .filter_map(|grant| Some((map.database(grant.database)?, grant.access)))
                };
                let names = texts(grants().map(|(database, _)| database.name.clone()));
                vec![list(
                    None,
                    [
                        ("database", names),
                        (
                            "privilege",
                            texts(grants().map(|(_, access)| privilege(access).to_owned())),
                        ),
                    ],
                )]
            }
            List::Shards => databases
                .map(|database| {
                    let places: Vec<_> =
                        map.shards().filter(|place| place.database.id == database.id).collect();
                    shards(database, &places)
                })
                .collect(),
            _ => vec![groups(databases)],
        })
    }

    fn list_running(&self) -> Chunk {
        let all = self.running.list();
        let duration = |elapsed: Duration| match elapsed.as_secs() {
            0 => format!("{}ms", elapsed.as_millis()),
            seconds => clock(Duration::from_secs(seconds)),
        };
        let columns = [
            ("qid", numbers(all.iter().map(|query| query.id))),
            ("query", texts(all.iter().map(|query| query.text.clone()))),
            ("database", texts(all.iter().map(|query| query.database.clone()))),
            ("duration", texts(all.iter().map(|query| duration(query.duration)))),
            ("status", texts(all.iter().map(|_| "running".to_owned()))),
        ];
        list(None, columns)
    }
}

/// Applies the `FOR 'module'` clause of `SHOW STATS` and `SHOW DIAGNOSTICS`.
fn filter_by_module(module: &Option<String>, all: impl Iterator<Item = Chunk>) -> Vec<Chunk> {
    all.filter(|chunk| module.is_none() || chunk.series.name == *module).collect()
}

fn subscriptions(database: &Database, known: &Definitions) -> Option<Chunk> {
    let own = || {
        known
            .subscriptions()
            .filter_map(|subscription| Some((database.policy(subscription.policy)?, subscription)))
    };
    own().next()?;
    let urls = |subscription: &Subscription| {
        serde_json::Value::from(subscription.destinations.clone()).to_string()
    };
    let columns = [
        ("retention_policy", texts(own().map(|(policy, _)| policy.name.clone()))),
        ("name", texts(own().map(|(_, subscription)| subscription.name.clone()))),
        (
            "mode",
            texts(own().map(|(_, subscription)| {
                let mode = if subscription.to_all { "ALL" } else { "ANY" };
                mode.to_owned()
            })),
        ),
        (DESTINATIONS, texts(own().map(|(_, subscription)| urls(subscription)))),
    ];
    Some(list(Some(database.name.as_bytes()), columns))
}

fn shards(database: &Database, all: &[ShardPlace<'_>]) -> Chunk {
    let owners = |place: &ShardPlace<'_>| {
        place.shard.owners.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    };
    let columns = [
        ("id", numbers(all.iter().map(|place| place.shard.id.0))),
        ("database", texts(all.iter().map(|_| database.name.clone()))),
        ("retention_policy", texts(all.iter().map(|place| place.policy.name.clone()))),
        ("shard_group", numbers(all.iter().map(|place| place.group.id.0))),
        ("start_time", texts(all.iter().map(|place| dates::format(place.group.start)))),
        ("end_time", texts(all.iter().map(|place| dates::format(place.group.end)))),
        (
            "expiry_time",
            texts(all.iter().map(|place| group_expiry_time(place.policy, place.group))),
        ),
        ("owners", texts(all.iter().map(owners))),
    ];
    list(Some(database.name.as_bytes()), columns)
}

fn groups<'m>(databases: impl Iterator<Item = &'m Arc<Database>>) -> Chunk {
    let policies = databases
        .flat_map(|database| database.policies.iter().map(move |policy| (database, policy)));
    let all = policies.flat_map(|(database, policy)| {
        policy.groups.iter().map(move |group| (database, policy, group))
    });
    let all: Vec<_> = all.collect();
    let columns = [
        ("id", numbers(all.iter().map(|(.., group)| group.id.0))),
        ("database", texts(all.iter().map(|(database, ..)| database.name.clone()))),
        ("retention_policy", texts(all.iter().map(|(_, policy, _)| policy.name.clone()))),
        ("start_time", texts(all.iter().map(|(.., group)| dates::format(group.start)))),
        ("end_time", texts(all.iter().map(|(.., group)| dates::format(group.end)))),
        (
            "expiry_time",
            texts(all.iter().map(|(_, policy, group)| group_expiry_time(policy, group))),
        ),
    ];
    list(Some(b"shard groups"), columns)
}

/// Returns the expiry time of a shard group. As in InfluxDB, a policy that keeps points for ever
/// shows the end of the group.
fn group_expiry_time(policy: &Policy, group: &Group) -> String {
    dates::format(group.end.saturating_add_unsigned(policy.duration))
}

fn numbers(numbers: impl Iterator<Item = u64>) -> Values {
    Values::Unsigned(numbers.collect())
}
