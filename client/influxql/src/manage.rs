//! Creates, alters and drops databases and retention policies.
//!
//! Invariant: the statements are idempotent. Creating a database or policy that exists is not an
//! error unless its settings differ, and neither is dropping one that does not exist.

mod shortening;
mod two_copies;

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Client,
    admin::{Change, ClusterMap, Policy, PolicyOptions, PolicySpec},
    error::Code,
};
use quorate_protocol::definition::Edit;

pub(crate) use self::shortening::ShortRetentions;
pub use self::two_copies::two_copies_warning;
use crate::{
    Name,
    ast::{Action, Manage, PolicyChange},
    error::Error,
    loss::Loss,
    source,
    syntax::{duration::short, minutes::INFLUXDB_MIN_DURATION},
};

/// The default policy of a database whose statement names none.
const FIRST_POLICY: &str = "autogen";

/// The replication factor of a policy whose statement names none.
pub(crate) const DEFAULT_COPIES: u32 = 3;

pub(crate) async fn run(
    client: &Client,
    statement: &Manage,
    short_retentions: ShortRetentions,
    in_minutes: &[Duration],
) -> Result<(), Error> {
    shortening::check_minutes(client, statement, in_minutes).await?;

    let admin = client.admin();
    let database = statement.database.as_str();
    let done = match &statement.action {
        Action::CreateDatabase { policy, options } => {
            create_database(client, database, policy.as_deref(), options).await
        }
        Action::CreatePolicy(change) => create_policy(client, database, change).await,
        Action::AlterPolicy(change) => {
            alter_policy(client, database, change, short_retentions, in_minutes).await
        }
        Action::DropDatabase => ignore_not_found(admin.drop_database(database).await),
        // Here `autogen` never stands for the default policy, so that nothing is dropped under
        // another name.
        Action::DropPolicy(policy) => ignore_not_found(admin.drop_policy(database, policy).await),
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

/// Returns the policy that a statement configures, with `None` for the default policy, and the
/// settings for it.
fn settings(action: &Action) -> Option<(Option<&str>, &PolicyOptions)> {
    match action {
        Action::CreateDatabase { policy, options } => Some((policy.as_deref(), options)),
        Action::CreatePolicy(change) | Action::AlterPolicy(change) => {
            Some((Some(change.name.as_str()), &change.options))
        }
        Action::DropDatabase | Action::DropPolicy(_) => None,
    }
}

/// Records that a statement has explicitly named the default number of copies, which
/// `SHOW RETENTION POLICIES` must then show.
async fn note_stated_copies(
    client: &Client,
    Manage { database, action }: &Manage,
) -> Result<(), Error> {
    let Some((policy, options)) = settings(action) else { return Ok(()) };
    let map = client.map();
    if options.replication != Some(DEFAULT_COPIES)
        || map.active_nodes().count() >= DEFAULT_COPIES as usize
    {
        return Ok(());
    }
    let policy = source::policy(source::database(&map, Some(database))?, policy)?.name.clone();
    match client.admin().define(Edit::StateCopies { database: database.clone(), policy }).await {
        // The statement has succeeded even if the client may not record this.
        Err(error) if error.code() != Code::Unauthorised => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the data that a statement would destroy, according to `map`.
pub(crate) fn loss(map: &ClusterMap, statement: &Manage) -> Option<Loss> {
    let database = map.database_named(&statement.database)?;
    match &statement.action {
        Action::CreateDatabase { .. } | Action::CreatePolicy(_) => None,
        Action::DropDatabase => Some(Loss::Database(Box::new(database.clone()))),
        Action::DropPolicy(name) => {
            Some(Loss::Policy(Box::new(database.policy_named(Some(name))?.clone())))
        }
        Action::AlterPolicy(change) => {
            // A statement cannot shorten a policy under the alias `autogen`.
            let old = database.policy_named(Some(&change.name))?;
            let duration = shortening::shorter_retention(old, &change.options)?;
            Some(Loss::Expired(Box::new(Policy { duration, ..old.clone() })))
        }
    }
}

/// Fetches the cluster's map from a node. Unlike a confirmed map, this needs no majority of the
/// nodes.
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
        create_with_policy(client, name, policy, &replication_factor(options)).await?;
    }

    let options = as_imported(client, name, None, options).await?;
    let created = client.admin().create_database_with(name, &options).await;
    created.map_err(|error| match explain_conflict(client, name, None, error) {
        // InfluxDB uses other words for this statement, and programs match on either text.
        Error::PolicyConflict(text) => Error::PolicyConflict(format!(
            "retention policy conflicts with an existing policy: {text}"
        )),
        other => other,
    })
}

/// Returns the settings that a `CREATE` statement is compared with if its policy exists, and is
/// created with otherwise.
///
/// An application repeats its statements at each start. The import gives a policy with
/// `REPLICATION 2` three copies, and InfluxDB stores a shard duration under an hour as one hour. So
/// those settings count as the same.
async fn as_imported(
    client: &Client,
    database: &str,
    policy: Option<&str>,
    options: &PolicyOptions,
) -> Result<PolicyOptions, Error> {
    let mut options = replication_factor(options);
    let has_two_copies = options.replication == Some(2);
    let has_short_groups =
        options.shard_duration.is_some_and(|duration| duration < INFLUXDB_MIN_DURATION);
    if !has_two_copies && !has_short_groups {
        return Ok(options);
    }

    let map = fresh_map(client).await?;
    let known = map.database_named(database).and_then(|database| database.policy_named(policy));
    let Some(known) = known else { return Ok(options) };

    if has_two_copies && known.replication == DEFAULT_COPIES {
        options.replication = Some(DEFAULT_COPIES);
    }
    if has_short_groups && Duration::from_nanos(known.group_duration) == INFLUXDB_MIN_DURATION {
        options.shard_duration = Some(INFLUXDB_MIN_DURATION);
    }
    Ok(options)
}

/// Says in InfluxDB's words that a policy exists with other settings, if that is why it was not
/// created.
fn explain_conflict(
    client: &Client,
    database: &str,
    policy: Option<&str>,
    error: quorate_client::Error,
) -> Error {
    let map = client.map();
    let known = map.database_named(database).and_then(|database| database.policy_named(policy));
    let Some(known) = known.filter(|_| error.code() == Code::AlreadyExists) else {
        return error.into();
    };

    let retention = match known.duration {
        0 => "INF".to_owned(),
        ns => short(Duration::from_nanos(ns)),
    };
    Error::PolicyConflict(format!(
        "retention policy already exists with other settings: {} ON {} has DURATION {retention} \
         REPLICATION {} SHARD DURATION {}; ALTER RETENTION POLICY changes them",
        Name(&known.name),
        Name(database),
        known.replication,
        short(Duration::from_nanos(known.group_duration)),
    ))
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
    // `DEFAULT` takes a second change, whose refusal must not leave the policy behind.
    if change.default {
        let policy = spec(&change.name, &change.options);
        let whole = Change::CreatePolicy { database: database.to_owned(), policy, default: true };
        client.admin().check_retention(&whole).await?;
    }

    let name = Some(change.name.as_str());
    let options = as_imported(client, database, name, &change.options).await?;
    let created = client.admin().create_policy(database, &change.name, &options).await;
    created.map_err(|error| explain_conflict(client, database, name, error))?;

    if change.default {
        client.admin().set_default_policy(database, &change.name).await?;
    }
    Ok(())
}

async fn alter_policy(
    client: &Client,
    database: &str,
    change: &PolicyChange,
    short_retentions: ShortRetentions,
    in_minutes: &[Duration],
) -> Result<(), Error> {
    let mut map = fresh_map(client).await?;
    if change.options.retention.is_some_and(|retention| !retention.is_zero()) {
        // An outdated map could lack the retention or the shard groups that the statement would
        // cut.
        map = client.current_map(client.options().timeout).await?;
    }
    let policy = source::policy(source::database(&map, Some(database))?, Some(&change.name))?;
    shortening::check(client, database, policy, change, short_retentions, in_minutes).await?;

    let options = replication_factor(&change.options);
    if options != PolicyOptions::default() {
        client.admin().alter_policy(database, &policy.name, &options).await?;
    }
    if change.default {
        client.admin().set_default_policy(database, &policy.name).await?;
    }
    Ok(())
}

/// Treats dropping a database or policy that does not exist as a success.
fn ignore_not_found(outcome: Result<(), quorate_client::Error>) -> Result<(), Error> {
    match outcome {
        Err(error) if matches!(error.code(), Code::DatabaseNotFound | Code::PolicyNotFound) => {
            Ok(())
        }
        other => Ok(other?),
    }
}

/// Clients write `REPLICATION 1` because the syntax requires a number, which a single InfluxDB node
/// ignores. Points must not lose their copies for that reason, so 1 counts as not given.
/// `quorate rp` makes policies with one copy.
fn replication_factor(options: &PolicyOptions) -> PolicyOptions {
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
