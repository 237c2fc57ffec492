//! The two sources of an import: a running InfluxDB, and its files.
//!
//! Invariant: both sources return their queries, subscriptions and users in the form of InfluxDB's
//! metadata, so the same code copies them.

use std::{fmt, sync::Arc};

use quorate_influx_files::{ContinuousQuery, Grant, Subscription, User};

use crate::{
    error::Error,
    files::SourceFiles,
    influx::{Influx, MsgpackToken},
    quoting::quote,
};

/// Where an import reads. It is displayed as its identity in the state file.
#[derive(Debug)]
pub(crate) enum InfluxSource {
    Server(Arc<Influx>),
    Files(Arc<SourceFiles>),
}

/// A subscription, with the names of its database and policy in InfluxDB.
pub(crate) struct PlacedSubscription {
    pub(crate) database: String,
    pub(crate) policy: String,
    pub(crate) subscription: Subscription,
}

impl InfluxSource {
    /// Fails if the source is files that InfluxDB uses, or has changed since the import began.
    pub(crate) async fn check_at_rest(&self) -> Result<(), Error> {
        match self {
            Self::Server(_) => Ok(()),
            Self::Files(files) => files.check_at_rest().await,
        }
    }

    /// The continuous queries with their databases, in the order of their creation. A server needs
    /// the name of a database that the user may read.
    pub(crate) async fn queries(
        &self,
        readable: &str,
    ) -> Result<Vec<(String, ContinuousQuery)>, Error> {
        let mut queries = Vec::new();
        match self {
            Self::Server(influx) => {
                let mut answer = influx.query(readable, "SHOW CONTINUOUS QUERIES").await?;
                while let Some(row) = answer.next().await? {
                    let query = ContinuousQuery { name: row.text(0)?, text: row.text(1)? };
                    queries.push((String::from_utf8_lossy(&row.name).into_owned(), query));
                }
            }
            Self::Files(files) => {
                for database in &files.meta().databases {
                    let own = database.queries.iter().cloned();
                    queries.extend(own.map(|query| (database.name.clone(), query)));
                }
            }
        }
        Ok(queries)
    }

    pub(crate) async fn subscriptions(&self) -> Result<Vec<PlacedSubscription>, Error> {
        let files = match self {
            Self::Server(influx) => return show_subscriptions(influx).await,
            Self::Files(files) => files,
        };

        let mut subscriptions = Vec::new();
        for database in &files.meta().databases {
            for policy in &database.policies {
                let place = |subscription: &Subscription| PlacedSubscription {
                    database: database.name.clone(),
                    policy: policy.name.clone(),
                    subscription: subscription.clone(),
                };
                subscriptions.extend(policy.subscriptions.iter().map(place));
            }
        }
        Ok(subscriptions)
    }

    /// The users with their grants. A server reveals no hashes, so those are empty.
    pub(crate) async fn users(&self) -> Result<Vec<User>, Error> {
        match self {
            Self::Server(influx) => show_users(influx).await,
            Self::Files(files) => Ok(files.meta().users.clone()),
        }
    }
}

impl fmt::Display for InfluxSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(influx) => write!(f, "{influx}"),
            // The path is no identity, because a volume can be mounted elsewhere.
            Self::Files(files) => write!(f, "files of {}", files.meta().id),
        }
    }
}

async fn show_subscriptions(influx: &Influx) -> Result<Vec<PlacedSubscription>, Error> {
    let mut answer = influx.query("", "SHOW SUBSCRIPTIONS").await?;
    let mut subscriptions = Vec::new();
    while let Some(row) = answer.next().await? {
        let subscription = Subscription {
            name: row.text(1)?,
            to_all: row.text(2)? == "ALL",
            destinations: (3..row.cells.len()).map(|at| row.text(at)).collect::<Result<_, _>>()?,
        };
        let database = String::from_utf8_lossy(&row.name).into_owned();
        subscriptions.push(PlacedSubscription { database, policy: row.text(0)?, subscription });
    }
    Ok(subscriptions)
}

async fn show_users(influx: &Influx) -> Result<Vec<User>, Error> {
    let mut answer = influx.query("", "SHOW USERS").await?;
    let mut users = Vec::new();
    while let Some(row) = answer.next().await? {
        let is_admin = row.cells.get(1) == Some(&MsgpackToken::Boolean(true));
        users.push(User { name: row.text(0)?, hash: String::new(), is_admin, grants: Vec::new() });
    }

    for user in &mut users {
        let statement = format!("SHOW GRANTS FOR {}", quote(&user.name));
        let mut answer = influx.query("", &statement).await?;
        while let Some(row) = answer.next().await? {
            let privilege = row.text(1)?;
            let has = |word| privilege == word || privilege == "ALL PRIVILEGES";
            user.grants.push(Grant {
                database: row.text(0)?,
                read: has("READ"),
                write: has("WRITE"),
            });
        }
    }
    Ok(users)
}
