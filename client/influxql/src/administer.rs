//! Runs the statements that administer the cluster: continuous queries, users, subscriptions, and
//! the lists for operators.
//!
//! Invariants: the statements are idempotent, so running one again does no harm. No error message
//! contains a password, or a URL that may hold one.

mod continuous;
mod lists;
mod stale_flags;
mod statistics;
mod users;

use quorate_client::{Client, admin::Change, error::Code};
use quorate_protocol::{boxed, definition::Edit, id::ShardId, shell};

pub use self::statistics::Statistic;
use crate::{
    Command, Loss,
    admin::{Admin, DestinationUrl, SubscriptionName},
    engine::{Context, Engine},
    error::Error,
    manage::fresh_map,
    result::Chunk,
    source,
};

impl Engine {
    /// Like [`Self::loss`], for a statement of any kind.
    ///
    /// # Errors
    /// As [`Self::loss`].
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[doc(hidden)]
    #[boxed]
    pub async fn loss_of(
        &self,
        command: &Command,
        context: &Context,
    ) -> Result<Option<Loss>, Error> {
        match command {
            Command::Statement(statement) => self.loss(statement, context).await,
            Command::Admin(Admin::DropShard(id)) => {
                let map = fresh_map(self.cluster()?).await?;
                let place = map.shard(ShardId(*id)).filter(|place| place.group.shards.len() == 1);
                Ok(place.map(|place| {
                    Loss::Shard(place.policy.name.clone(), place.group.clone().into())
                }))
            }
            Command::Admin(_) | Command::Explain(_) | Command::PolicyMeasurements(_) => Ok(None),
        }
    }

    pub(crate) async fn administer(
        &self,
        statement: &Admin,
        context: &Context,
    ) -> Result<Vec<Chunk>, Error> {
        match statement {
            Admin::Show(list) => return self.list(list, context).await,
            Admin::CreateQuery(query) => self.create_query(query, context).await?,
            Admin::DropQuery { name, database } => {
                let name = name.clone();
                let database = database.clone();

                // Skip the command if no query has this name.
                if self
                    .cluster()?
                    .admin()
                    .definitions()
                    .await?
                    .queries()
                    .any(|query| query.name == name)
                {
                    edit_definitions(self.cluster()?, Edit::DropQuery { name, database }).await?;
                }
            }
            Admin::CreateSubscription { place, to_all, destinations } => {
                destinations.iter().try_for_each(|url| check_destination(url))?;
                let SubscriptionName { name, database, policy } =
                    resolved(self.cluster()?, place).await?;

                let edit = Edit::CreateSubscription {
                    database,
                    policy,
                    name,
                    to_all: *to_all,
                    destinations: destinations.clone(),
                };
                edit_definitions(self.cluster()?, edit).await?;
            }
            Admin::DropSubscription(place) => {
                let SubscriptionName { name, database, policy } =
                    resolved(self.cluster()?, place).await?;

                if !self
                    .cluster()?
                    .admin()
                    .definitions()
                    .await?
                    .subscriptions()
                    .any(|subscription| subscription.name == name)
                {
                    return Err(Error::statement("subscription not found"));
                }
                edit_definitions(
                    self.cluster()?,
                    Edit::DropSubscription { database, policy, name },
                )
                .await?;
            }
            Admin::User(name, action) => self.change_user(name, action).await?,
            Admin::KillQuery(id) => self.running.kill(*id)?,
            Admin::DropShard(id) => drop_shard(self.cluster()?, ShardId(*id)).await?,
        }

        Ok(Vec::new())
    }
}

/// Applies an edit to the cluster's definitions. The cluster refuses some edits in InfluxDB's
/// words, which clients match on, so those texts are passed on unchanged.
async fn edit_definitions(client: &Client, edit: Edit) -> Result<(), Error> {
    client.admin().define(edit).await.map_err(|error| match error {
        quorate_client::Error::Refused {
            code: Code::AlreadyExists | Code::Invalid,
            detail,
            ..
        } => Error::Statement(detail),
        other => other.into(),
    })
}

/// Returns the subscription's name with its retention policy resolved to that policy's real name.
async fn resolved(client: &Client, place: &SubscriptionName) -> Result<SubscriptionName, Error> {
    let map = fresh_map(client).await?;
    let policy =
        source::policy(source::database(&map, Some(&place.database))?, Some(&place.policy))?;
    Ok(SubscriptionName { policy: policy.name.clone(), ..place.clone() })
}

fn check_destination(url: &str) -> Result<(), Error> {
    DestinationUrl::parse(url).map(drop).map_err(|error| Error::statement(error.to_string()))
}

/// Deletes the group of a shard. As in InfluxDB, a shard that does not exist is no error.
async fn drop_shard(client: &Client, shard: ShardId) -> Result<(), Error> {
    let map = fresh_map(client).await?;
    let Some(place) = map.shard(shard) else { return Ok(()) };
    let group = place.group.id;
    let shards = place.group.shards.len();
    if shards > 1 {
        return Err(Error::statement(format!(
            "shard {shard} cannot be dropped alone, because shard group {group} has {shards} \
             shards; \
             'quorate rp delete-group {}' deletes the whole shard group",
            shell::arguments(&[&place.database.name, &group.to_string()], "")
        )));
    }
    Ok(client.admin().change_metadata(Change::DeleteGroup { group }).await.map(drop)?)
}
