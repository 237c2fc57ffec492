//! Creates, alters and drops databases and retention policies.
//!
//! Invariant: the statements are idempotent. Creating a database or policy that exists is not an
//! error unless its settings differ, and neither is dropping one that does not exist.

use std::{sync::Arc, time::Duration};

use quorate_client::{Change, Client, ClusterMap, Code, PolicyOptions, PolicySpec, admin::Policy};
use quorate_protocol::definition::Edit;

use crate::{
    ast::{Action, Manage, PolicyChange},
    error::Error,
    loss::Loss,
    source,
};

/// The default policy of a database whose statement names none.
const FIRST_POLICY: &str = "autogen";

/// The copies of a policy that names no number.
pub(crate) const DEFAULT_COPIES: u32 = 3;

pub(crate) async fn run(client: &Client, statement: &Manage) -> Result<(), Error> {
    let admin = client.admin();
    let database = statement.database.as_str();
    let done = match &statement.action {
        Action::CreateDatabase { policy, options } => {
            create_database(client, database, policy.as_deref(), &copies(options)).await
        }
        Action::CreatePolicy(change) => create_policy(client, database, change).await,
        Action::AlterPolicy(change) => alter_policy(client, database, change).await,
        Action::DropDatabase => dropped(admin.drop_database(database).await),
        // Here `autogen` never stands for the default policy, so that nothing is dropped under another name.
        Action::DropPolicy(policy) => dropped(admin.drop_policy(database, policy).await),
    };
    if done.is_ok() {
        note_stated_copies(client, statement).await?;
    }
    done.map_err(|error| match error {
        Error::Cluster(error) if error.code() == Code::DatabaseNotFound => {
            Error::DatabaseNotFound(database.to_owned())
        }
        other => other,
    })
}

/// Notes that a statement has named the default number of copies, which `SHOW RETENTION POLICIES` must then show.
async fn note_stated_copies(
    client: &Client,
    Manage { database, action }: &Manage,
) -> Result<(), Error> {
    let (policy, options) = match action {
        Action::CreateDatabase { policy, options } => (policy.as_deref(), options),
        Action::CreatePolicy(change) | Action::AlterPolicy(change) => {
            (Some(change.name.as_str()), &change.options)
        }
        Action::DropDatabase | Action::DropPolicy(_) => return Ok(()),
    };
    let map = client.map();
    if options.replication != Some(DEFAULT_COPIES)
        || map.active_nodes().count() >= DEFAULT_COPIES as usize
    {
        return Ok(());
    }
    let policy = source::policy(source::database(&map, Some(database))?, policy)?.name.clone();
    match client.admin().define(Edit::StateCopies { database: database.clone(), policy }).await {
        // The policy is as it was asked for, also where the note cannot be made.
        Err(error) if !matches!(error.code(), Code::Unsupported | Code::Unauthorised) => {
            Err(error.into())
        }
        _ => Ok(()),
    }
}

/// What a statement destroys in this map.
pub(crate) fn loss(map: &ClusterMap, statement: &Manage) -> Option<Loss> {
    let database = map.database_named(&statement.database)?;
    match &statement.action {
        Action::CreateDatabase { .. } | Action::CreatePolicy(_) => None,
        Action::DropDatabase => Some(Loss::Database(Box::new(database.clone()))),
        Action::DropPolicy(name) => {
            Some(Loss::Policy(Box::new(database.policy_named(Some(name))?.clone())))
        }
        Action::AlterPolicy(change) => {
            let old = source::policy(database, Some(&change.name)).ok()?;
            // A duration of 0 keeps points forever.
            let duration = spec(&old.name, &change.options).duration;
            let is_shorter = duration > 0 && (old.duration == 0 || duration < old.duration);
            is_shorter.then(|| Loss::Expired(Box::new(Policy { duration, ..old.clone() })))
        }
    }
}

/// Fetches the cluster's map from a node. Unlike a confirmed map, this needs no majority of the nodes.
pub(crate) async fn fresh_map(client: &Client) -> Result<Arc<ClusterMap>, Error> {
    client.admin().databases().await?;
    Ok(client.map())
}

async fn create_database(
    client: &Client,
    name: &str,
    policy: Option<&str>,
    options: &PolicyOptions,
) -> Result<(), Error> {
    if let Some(policy) = policy.filter(|policy| *policy != FIRST_POLICY) {
        create_with_policy(client, name, policy, options).await?;
    }
    Ok(client.admin().create_database_with(name, options).await?)
}

/// Creates the database if it is missing, and checks that its default policy has this name.
async fn create_with_policy(
    client: &Client,
    name: &str,
    policy: &str,
    options: &PolicyOptions,
) -> Result<(), Error> {
    if fresh_map(client).await?.database_named(name).is_none() {
        let name = name.to_owned();
        let policy = spec(policy, options);
        match client.admin().change_metadata(Change::CreateDatabase { name, policy }).await {
            // Another client has just created the database.
            Err(error) if error.code() == Code::AlreadyExists => {}
            done => return Ok(done.map(drop)?),
        }
    }
    let map = fresh_map(client).await?;
    match map.database_named(name).and_then(|database| database.policy_named(None)) {
        Some(known) if known.name != policy => Err(Error::statement(format!(
            "retention policy conflicts with an existing policy: the default policy of {name:?} is {:?}",
            known.name
        ))),
        _ => Ok(()),
    }
}

async fn create_policy(
    client: &Client,
    database: &str,
    change: &PolicyChange,
) -> Result<(), Error> {
    client.admin().create_policy(database, &change.name, &copies(&change.options)).await?;
    if change.default {
        client.admin().set_default_policy(database, &change.name).await?;
    }
    Ok(())
}

async fn alter_policy(client: &Client, database: &str, change: &PolicyChange) -> Result<(), Error> {
    let map = fresh_map(client).await?;
    let policy = source::policy(source::database(&map, Some(database))?, Some(&change.name))?;
    let options = copies(&change.options);
    if options != PolicyOptions::default() {
        client.admin().alter_policy(database, &policy.name, &options).await?;
    }
    if change.default {
        client.admin().set_default_policy(database, &policy.name).await?;
    }
    Ok(())
}

fn dropped(outcome: Result<(), quorate_client::Error>) -> Result<(), Error> {
    match outcome {
        Err(error) if matches!(error.code(), Code::DatabaseNotFound | Code::PolicyNotFound) => {
            Ok(())
        }
        other => Ok(other?),
    }
}

/// Clients write `REPLICATION 1` because the syntax requires a number, which a single InfluxDB node ignores. Points
/// must not lose their copies for that reason, so 1 counts as not given. `quorate rp` makes policies with one copy.
fn copies(options: &PolicyOptions) -> PolicyOptions {
    PolicyOptions {
        replication: options.replication.filter(|copies| *copies > 1),
        ..options.clone()
    }
}

fn spec(name: &str, options: &PolicyOptions) -> PolicySpec {
    let ns = |duration: Option<Duration>| {
        u64::try_from(duration.unwrap_or_default().as_nanos()).unwrap_or(u64::MAX)
    };
    // For each setting, 0 means the default.
    PolicySpec {
        name: name.to_owned(),
        duration: ns(options.retention),
        group_duration: ns(options.shard_duration),
        replication: options.replication.unwrap_or(0),
    }
}
