//! Databases and retention policies, as applications make them.
//!
//! Invariants: making sure of something that is there changes nothing, and needs no right to make it; what was said of it
//! and is not so is told with both values; what was not said is left as it is.

use std::{sync::Arc, time::Duration};

use quorate_protocol::{
    change::{Change, PolicyChange, PolicySpec},
    code::Code,
    map::{ClusterMap, Policy},
};
use tokio::time::Instant;

use crate::{Client, error::Error, times::ns, topology};

/// Name of the policy that a new database gets, as `quorate db create` calls it.
const FIRST_POLICY: &str = "autogen";

/// How a retention policy keeps points. `None` means the default for a new policy, and leaves an existing one as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyOptions {
    /// How long points are kept, at least a minute; [`Duration::ZERO`], the default, for ever.
    pub retention: Option<Duration>,
    /// The span of time of one shard group. The default depends on the retention, and is 7 days if points are kept for
    /// ever. Shorter groups free their space sooner, but each costs files and metadata.
    pub shard_duration: Option<Duration>,
    /// Copies of each shard, 3 by default, each on a node of its own. Where there are fewer nodes, there are fewer
    /// copies.
    pub replication: Option<u32>,
}

impl PolicyOptions {
    fn change(&self) -> PolicyChange {
        PolicyChange {
            duration: self.retention.map(ns),
            group_duration: self.shard_duration.map(ns),
            replication: self.replication,
        }
    }

    fn spec(&self, name: &str) -> PolicySpec {
        let PolicyChange { duration, group_duration, replication } = self.change();
        // 0 is the default of each.
        PolicySpec {
            name: name.to_owned(),
            duration: duration.unwrap_or(0),
            group_duration: group_duration.unwrap_or(0),
            replication: replication.unwrap_or(0),
        }
    }

    /// The command that creates a database whose default policy has these settings.
    pub(crate) fn new_database(&self, name: &str) -> Change {
        Change::CreateDatabase { name: name.to_owned(), policy: self.spec(FIRST_POLICY) }
    }

    /// What a policy has otherwise than it is said here.
    fn differs(&self, policy: &Policy) -> Option<String> {
        let PolicyChange { duration, group_duration, replication } = self.change();
        let say = |time: u64| match time {
            0 => "for ever".to_owned(),
            time => format!("{:?}", Duration::from_nanos(time)),
        };
        let time = |name, has: u64, wanted: u64| {
            (has != wanted).then(|| format!("{name} is {}, not {}", say(has), say(wanted)))
        };
        let copies = |has: u32, wanted: u32| {
            (has != wanted).then(|| format!("replication is {has}, not {wanted}"))
        };
        // Of the other two, 0 is the default.
        let group_duration = group_duration.filter(|wanted| *wanted > 0);
        let replication = replication.filter(|wanted| *wanted > 0);
        duration
            .and_then(|wanted| time("retention", policy.duration, wanted))
            .or_else(|| time("shard duration", policy.group_duration, group_duration?))
            .or_else(|| copies(policy.replication, replication?))
    }
}

impl Client {
    /// Creates a database if it is missing. An existing one may have any settings. See [`Self::create_database_with`].
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// client.create_database("metrics").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::create_database_with`].
    pub async fn create_database(&self, name: &str) -> Result<(), Error> {
        self.create_database_with(name, &PolicyOptions::default()).await
    }

    /// Creates a database whose default policy has these settings. If the database exists, checks that its default
    /// policy has them. It needs the role `admin` only if the database is missing. It fails while the cluster is
    /// down; an application that must start then uses [`Spool::create_database`](crate::Spool::create_database) instead.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use std::time::Duration;
    ///
    /// use quorate_client::PolicyOptions;
    ///
    /// let month = Some(Duration::from_secs(30 * 86_400));
    /// let options = PolicyOptions { retention: month, ..Default::default() };
    /// client.create_database_with("metrics", &options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::AlreadyExists`] if the database exists with other settings; it stays as it is, and
    /// [`Self::alter_policy`] changes it. [`Code::Unauthorised`], [`Code::Invalid`]; [`Error::Unreachable`].
    pub async fn create_database_with(
        &self,
        name: &str,
        options: &PolicyOptions,
    ) -> Result<(), Error> {
        self.make_sure((name, None), options, options.new_database(name)).await
    }

    /// Creates a retention policy. If the policy exists, checks that it has these settings. Writes and queries use it
    /// if they name it, or if [`Self::set_default_policy`] makes it the default.
    ///
    /// # Errors
    /// As [`Self::create_database_with`]; [`Code::DatabaseNotFound`].
    pub async fn create_policy(
        &self,
        database: &str,
        name: &str,
        options: &PolicyOptions,
    ) -> Result<(), Error> {
        let (policy, default) = (options.spec(name), false);
        let change = Change::CreatePolicy { database: database.to_owned(), policy, default };
        self.make_sure((database, Some(name)), options, change).await
    }

    /// Changes the given settings of a retention policy. They apply to shard groups that are created from now on; a
    /// shorter retention applies at once.
    ///
    /// # Errors
    /// [`Code::DatabaseNotFound`], [`Code::PolicyNotFound`], [`Code::Invalid`], [`Code::Unauthorised`]; as
    /// [`Self::change`].
    pub async fn alter_policy(
        &self,
        database: &str,
        name: &str,
        options: &PolicyOptions,
    ) -> Result<(), Error> {
        let (database, name) = (database.to_owned(), name.to_owned());
        let change = Change::AlterPolicy { database, name, change: options.change() };
        self.change(change).await.map(drop)
    }

    /// Makes a policy the default: writes and queries that name none use it.
    ///
    /// # Errors
    /// As [`Self::alter_policy`].
    pub async fn set_default_policy(&self, database: &str, name: &str) -> Result<(), Error> {
        let (database, name) = (database.to_owned(), name.to_owned());
        self.change(Change::SetDefaultPolicy { database, name }).await.map(drop)
    }

    /// Drops a policy with everything in it. The default policy cannot be dropped.
    ///
    /// # Errors
    /// As [`Self::alter_policy`].
    pub async fn drop_policy(&self, database: &str, name: &str) -> Result<(), Error> {
        let (database, name) = (database.to_owned(), name.to_owned());
        self.change(Change::DropPolicy { database, name }).await.map(drop)
    }

    /// Drops a database with everything in it.
    ///
    /// # Errors
    /// [`Code::DatabaseNotFound`], [`Code::Unauthorised`]; as [`Self::change`].
    pub async fn drop_database(&self, name: &str) -> Result<(), Error> {
        self.change(Change::DropDatabase { name: name.to_owned() }).await.map(drop)
    }

    /// The databases that this client may use, by name. [`Self::map`] has their policies, groups and fields.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the client has never reached a node.
    pub async fn databases(&self) -> Result<Vec<String>, Error> {
        let map = self.fresh_map().await?;
        let mut names: Vec<String> = map.databases.iter().map(|it| it.name.clone()).collect();
        names.sort();
        Ok(names)
    }

    /// Makes a change unless a policy of a database, or the default one, is there already.
    async fn make_sure(
        &self,
        (database, policy): (&str, Option<&str>),
        options: &PolicyOptions,
        change: Change,
    ) -> Result<(), Error> {
        let known = |map: &ClusterMap| {
            let policy = map.database_named(database)?.policy_named(policy)?;
            let differs = options.differs(policy);
            Some(differs.map_or(Ok(()), |differs| Err(otherwise(database, policy, &differs))))
        };
        let map = self.fresh_map().await?;
        if let Some(known) = known(&map) {
            return known;
        }
        match self.change(change).await {
            // Somebody else was faster.
            Err(error) if error.code() == Code::AlreadyExists => {
                let map = self.fresh_map().await?;
                known(&map).unwrap_or(Err(error))
            }
            done => done.map(drop),
        }
    }

    /// The map as a node has it now.
    async fn fresh_map(&self) -> Result<Arc<ClusterMap>, Error> {
        let deadline = Instant::now() + self.core.config.meta_timeout;
        self.core.reached(deadline).await?;
        topology::refresh(&self.core, deadline).await;
        Ok(self.core.topology.map())
    }
}

fn otherwise(database: &str, policy: &Policy, differs: &str) -> Error {
    let name = &policy.name;
    let detail = format!(
        "in policy {name:?} of database {database:?} {differs}; 'quorate rp alter {database} {name}' changes it, or \
         Client::alter_policy"
    );
    Error::refused(Code::AlreadyExists, detail)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::id::PolicyId;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn only_what_is_said_of_a_policy_can_differ() {
        let policy = Policy {
            id: PolicyId(1),
            name: "autogen".to_owned(),
            duration: ns(48 * HOUR),
            group_duration: ns(HOUR),
            replication: 2,
            groups: Vec::new(),
            deleted: Vec::new(),
        };
        let differs = |retention, shard_duration, replication| {
            PolicyOptions { retention, shard_duration, replication }.differs(&policy)
        };
        assert_eq!(differs(None, None, None), None);
        assert_eq!(differs(Some(48 * HOUR), Some(HOUR), Some(2)), None);
        assert_eq!(differs(None, Some(Duration::ZERO), Some(0)), None);
        assert_eq!(differs(None, None, Some(3)).unwrap(), "replication is 2, not 3");
        let retention = differs(Some(Duration::ZERO), None, Some(3)).unwrap();
        assert_eq!(retention, "retention is 172800s, not for ever");
        assert!(
            differs(None, Some(2 * HOUR), None).unwrap().starts_with("shard duration is 3600s")
        );
    }
}
