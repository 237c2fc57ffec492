//! Creates, changes and drops databases and retention policies.
//!
//! Invariants: creating a database or policy that exists changes nothing, and does not need the
//! role `admin`. If a given setting differs from the existing one, the error shows both values.
//! Settings that were not given stay as they are.

use std::{sync::Arc, time::Duration};

use quorate_protocol::{
    boxed,
    change::{Change, PolicyChange, PolicySpec},
    code::Code,
    map::{ClusterMap, Policy},
    shell,
};
use tokio::time::Instant;

use super::Admin;
use crate::{
    core::cluster,
    error::{Error, Explanation},
};

/// The name of the policy that a new database gets. `quorate db create` uses the same name.
const FIRST_POLICY: &str = "autogen";

/// The settings of a retention policy. `None` means the default for a new policy, and leaves an
/// existing policy as it is.
///
/// ```
/// use std::time::Duration;
///
/// use quorate_client::admin::PolicyOptions;
///
/// let week = PolicyOptions::default().retention(Duration::from_hours(7 * 24)).replication(2);
/// assert_eq!(week.replication, Some(2));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicyOptions {
    /// How long points are kept, at least a minute. The default, [`Duration::ZERO`], keeps them for
    /// ever, and so does [`Duration::MAX`].
    pub retention: Option<Duration>,
    /// The span of time of one shard group. The default depends on the retention, and is 7 days if
    /// points are kept for ever. Shorter groups free their space sooner, but each costs files and
    /// metadata. With the default of 7 days, a new policy lets its groups grow to 13 weeks while
    /// they stay small.
    pub shard_duration: Option<Duration>,
    /// The number of copies of each shard, each on a different node. Default 3. A cluster with
    /// fewer nodes keeps fewer copies.
    pub replication: Option<u32>,
}

/// Converts a duration to the nanoseconds that the cluster stores, saturating at 584 years.
fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl PolicyOptions {
    /// Sets how long points are kept.
    #[must_use]
    pub fn retention(self, retention: Duration) -> Self {
        Self { retention: Some(retention), ..self }
    }

    /// Sets the span of time of one shard group.
    #[must_use]
    pub fn shard_duration(self, duration: Duration) -> Self {
        Self { shard_duration: Some(duration), ..self }
    }

    /// Sets the number of copies of each shard.
    #[must_use]
    pub fn replication(self, copies: u32) -> Self {
        Self { replication: Some(copies), ..self }
    }

    fn change(&self) -> PolicyChange {
        PolicyChange {
            duration: self
                .retention
                .map(|kept| if kept == Duration::MAX { 0 } else { saturating_nanos(kept) }),
            group_duration: self.shard_duration.map(saturating_nanos),
            replication: self.replication,
        }
    }

    fn spec(&self, name: &str) -> PolicySpec {
        let PolicyChange { duration, group_duration, replication } = self.change();
        // In a `PolicySpec`, 0 selects the default.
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

    /// Describes the first given setting that differs from the policy's.
    fn describe_difference(&self, policy: &Policy) -> Option<String> {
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
        // For these two settings 0 means "the default", which matches any value.
        let group_duration = group_duration.filter(|wanted| *wanted > 0);
        let replication = replication.filter(|wanted| *wanted > 0);
        duration
            .and_then(|wanted| time("retention", policy.duration, wanted))
            .or_else(|| time("shard duration", policy.group_duration, group_duration?))
            .or_else(|| copies(policy.replication, replication?))
    }
}

impl Admin<'_> {
    /// Creates a database if it is missing. An existing database may have any settings. See
    /// [`Self::create_database_with`].
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// client.admin().create_database("metrics").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Self::create_database_with`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn create_database(self, name: &str) -> Result<(), Error> {
        self.create_database_with(name, &PolicyOptions::default()).await
    }

    /// Creates a database whose default policy has these settings. If the database exists, checks
    /// that its default policy has them. The call needs the role `admin` only if the database is
    /// missing. It fails while the cluster is down; an application that must start during an outage
    /// uses [`Client::creating_writer`](crate::Client::creating_writer) or
    /// [`Spool::create_database`](crate::spool::Spool::create_database) instead.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// use std::time::Duration;
    ///
    /// use quorate_client::admin::PolicyOptions;
    ///
    /// let options = PolicyOptions::default().retention(Duration::from_hours(30 * 24));
    /// client.admin().create_database_with("metrics", &options).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::AlreadyExists`] if the database exists with other settings; it stays as it is, and
    /// [`Self::alter_policy`] changes it. [`Code::Unauthorised`], [`Code::Invalid`];
    /// [`Error::Unreachable`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn create_database_with(
        self,
        name: &str,
        options: &PolicyOptions,
    ) -> Result<(), Error> {
        self.ensure_policy(name, None, options, options.new_database(name)).await
    }

    /// Creates a retention policy. If the policy exists, checks that it has these settings. Writes
    /// and queries use it if they name it, or if [`Self::set_default_policy`] makes it the default.
    ///
    /// # Errors
    /// As [`Self::create_database_with`]; [`Code::DatabaseNotFound`]. [`Code::Invalid`] if a
    /// continuous query reads a policy of this name, and needs its points for longer.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn create_policy(
        self,
        database: &str,
        name: &str,
        options: &PolicyOptions,
    ) -> Result<(), Error> {
        let policy = options.spec(name);
        let change = Change::CreatePolicy { database: database.to_owned(), policy, default: false };
        self.ensure_policy(database, Some(name), options, change).await
    }

    /// Changes the given settings of a retention policy. They apply to shard groups that are
    /// created from now on; a shorter retention applies at once. A retention that is too short for
    /// a continuous query is refused.
    ///
    /// # Errors
    /// [`Code::DatabaseNotFound`], [`Code::PolicyNotFound`], [`Code::Invalid`],
    /// [`Code::Unauthorised`].
    /// Also [the errors of all changes](Admin#errors).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn alter_policy(
        self,
        database: &str,
        name: &str,
        options: &PolicyOptions,
    ) -> Result<(), Error> {
        let database = database.to_owned();
        let name = name.to_owned();
        let change = Change::AlterPolicy { database, name, change: options.change() };
        self.change_metadata(change).await.map(drop)
    }

    /// Makes a policy the default, which writes and queries use if they name no policy.
    ///
    /// # Errors
    /// As [`Self::alter_policy`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn set_default_policy(self, database: &str, name: &str) -> Result<(), Error> {
        let database = database.to_owned();
        let name = name.to_owned();
        self.change_metadata(Change::SetDefaultPolicy { database, name }).await.map(drop)
    }

    /// Drops a policy with everything in it. The default policy cannot be dropped.
    ///
    /// # Errors
    /// As [`Self::alter_policy`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn drop_policy(self, database: &str, name: &str) -> Result<(), Error> {
        let database = database.to_owned();
        let name = name.to_owned();
        self.change_metadata(Change::DropPolicy { database, name }).await.map(drop)
    }

    /// Drops a database with everything in it.
    ///
    /// # Errors
    /// [`Code::DatabaseNotFound`], [`Code::Unauthorised`].
    /// Also [the errors of all changes](Admin#errors).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn drop_database(self, name: &str) -> Result<(), Error> {
        self.change_metadata(Change::DropDatabase { name: name.to_owned() }).await.map(drop)
    }

    /// The sorted names of the databases that this client may use.
    /// [`Client::map`](crate::Client::map) has their policies, groups and fields.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if the client has never reached a node.
    ///
    /// # Cancel safety
    /// Cancel safe. The call changes nothing.
    #[boxed]
    pub async fn databases(self) -> Result<Vec<String>, Error> {
        let map = self.fresh_map().await?;
        let mut names: Vec<String> =
            map.databases.iter().map(|database| database.name.clone()).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// Applies `change` unless the policy exists already. A `policy` of `None` means the database's
    /// default policy.
    async fn ensure_policy(
        self,
        database: &str,
        policy: Option<&str>,
        options: &PolicyOptions,
        change: Change,
    ) -> Result<(), Error> {
        let known = |map: &ClusterMap| {
            let policy = map.database_named(database)?.policy_named(policy)?;
            let differs = options.describe_difference(policy);
            Some(differs.map_or(Ok(()), |differs| Err(mismatch(database, policy, &differs))))
        };
        let map = self.fresh_map().await?;
        if let Some(known) = known(&map) {
            return known;
        }
        match self.change_metadata(change).await {
            // Another client has created the database or policy in the meantime.
            Err(error) if error.code() == Code::AlreadyExists => {
                let map = self.fresh_map().await?;
                known(&map).unwrap_or(Err(error))
            }
            done => done.map(drop),
        }
    }

    /// Fetches the map from a node.
    #[boxed]
    pub(super) async fn fresh_map(self) -> Result<Arc<ClusterMap>, Error> {
        let deadline = Instant::now() + self.core.config.meta_timeout;
        self.core.reached(deadline).await?;
        cluster::refresh(self.core, deadline).await;
        Ok(self.core.topology.map())
    }
}

fn mismatch(database: &str, policy: &Policy, differs: &str) -> Error {
    let name = &policy.name;
    let words = shell::arguments(&[database, name], "");
    let facts = format!("in policy {name:?} of database {database:?} {differs}");
    let remedy = format!("'quorate rp alter {words}' changes it, or Admin::alter_policy");
    Error::refused(Code::AlreadyExists, Explanation::with_remedy(facts, remedy))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::id::PolicyId;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn only_the_given_settings_of_a_policy_can_differ() {
        let policy = Policy {
            id: PolicyId(1),
            name: "autogen".to_owned(),
            duration: saturating_nanos(48 * HOUR),
            group_duration: saturating_nanos(HOUR),
            replication: 2,
            groups: Vec::new(),
            deleted: Vec::new(),
        };
        let differs = |retention, shard_duration, replication| {
            PolicyOptions { retention, shard_duration, replication }.describe_difference(&policy)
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
