//! `meta.db`: one protobuf message with all definitions and users.
//!
//! No `Debug` output shows a password's hash, or a subscription's URLs, which may contain a
//! password.

use std::{fmt, ops::RangeInclusive};

use prost::Message;

/// The definitions of one InfluxDB.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// The random number that identifies the installation.
    pub id: u64,
    /// How often InfluxDB has changed the metadata. Of two versions, the later one has more.
    pub changes: u64,
    /// All databases, including `_internal`.
    pub databases: Vec<Database>,
    /// All users.
    pub users: Vec<User>,
}

/// A database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Database {
    /// Its name.
    pub name: String,
    /// The name of its default policy. That policy may have been dropped.
    pub default_policy: String,
    /// Its retention policies.
    pub policies: Vec<Policy>,
    /// Its continuous queries.
    pub queries: Vec<ContinuousQuery>,
}

/// A retention policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Its name.
    pub name: String,
    /// How long values are kept, or 0 for ever.
    pub retention_ns: u64,
    /// The length of new shard groups.
    pub group_duration_ns: u64,
    /// The replication factor, which a single InfluxDB ignores.
    pub replication: u32,
    /// How far in the future a write may lie, or 0 for no limit.
    pub future_limit_ns: u64,
    /// How far in the past a write may lie, or 0 for no limit.
    pub past_limit_ns: u64,
    /// Its subscriptions.
    pub subscriptions: Vec<Subscription>,
    /// Its shard groups that are not deleted.
    pub groups: Vec<Group>,
    /// The ids of the shards whose groups are marked as deleted. InfluxDB forgets them after two
    /// weeks.
    pub dropped_shards: Vec<u64>,
}

/// A shard group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The times that its values may have.
    pub times: RangeInclusive<i64>,
    /// The ids of its shards.
    pub shards: Vec<u64>,
}

/// A continuous query.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContinuousQuery {
    /// Its name.
    pub name: String,
    /// The statement that creates it.
    pub text: String,
}

/// A subscription.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Subscription {
    /// Its name.
    pub name: String,
    /// Whether each write goes to all destinations, and not to any one of them.
    pub to_all: bool,
    /// The URLs.
    pub destinations: Vec<String>,
}

/// A user.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct User {
    /// The user's name.
    pub name: String,
    /// The bcrypt hash of the password.
    pub hash: String,
    /// Whether the user may do everything.
    pub is_admin: bool,
    /// The user's rights, in the order of the databases' names. A revoked grant stays, with neither
    /// right.
    pub grants: Vec<Grant>,
}

/// A user's rights in one database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The name of the database.
    pub database: String,
    /// Whether the user may read.
    pub read: bool,
    /// Whether the user may write.
    pub write: bool,
}

impl fmt::Debug for Subscription {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Subscription")
            .field("name", &self.name)
            .field("to_all", &self.to_all)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for User {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("User")
            .field("name", &self.name)
            .field("is_admin", &self.is_admin)
            .field("grants", &self.grants)
            .finish_non_exhaustive()
    }
}

impl Meta {
    /// Decodes the content of `meta.db`. The error is a clause for a message.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let file = wire::File::decode(bytes).map_err(|error| error.to_string())?;

        // An empty file is a valid message, and would otherwise pass for a server without data.
        let id = file.id.ok_or("it lacks the id of the installation")?;

        let databases = file.databases.into_iter().map(database).collect::<Result<_, _>>()?;
        let users = file.users.into_iter().map(user).collect();
        Ok(Self { id, changes: file.changes, databases, users })
    }
}

fn database(stored: wire::Database) -> Result<Database, String> {
    let queries = stored
        .queries
        .into_iter()
        .map(|query| ContinuousQuery { name: query.name, text: query.text });

    Ok(Database {
        name: stored.name,
        default_policy: stored.default_policy,
        policies: stored.policies.into_iter().map(policy).collect::<Result<_, _>>()?,
        queries: queries.collect(),
    })
}

fn policy(stored: wire::Policy) -> Result<Policy, String> {
    let duration = |nanoseconds: i64| {
        u64::try_from(nanoseconds)
            .map_err(|_| format!("the policy {:?} has a negative duration", stored.name))
    };

    let (live_groups, deleted_groups): (Vec<_>, Vec<_>) =
        stored.groups.into_iter().partition(|group| group.deleted_at == 0);
    let subscriptions = stored.subscriptions.into_iter().map(|subscription| Subscription {
        name: subscription.name,
        to_all: subscription.mode == "ALL",
        destinations: subscription.destinations,
    });

    Ok(Policy {
        retention_ns: duration(stored.retention)?,
        group_duration_ns: duration(stored.group_duration)?,
        replication: stored.replication,
        future_limit_ns: duration(stored.future_limit)?,
        past_limit_ns: duration(stored.past_limit)?,
        subscriptions: subscriptions.collect(),
        groups: live_groups.into_iter().map(group).collect(),
        dropped_shards: deleted_groups.iter().flat_map(dropped_shards).collect(),
        name: stored.name,
    })
}

fn group(stored: wire::Group) -> Group {
    // The group of the earliest times begins before the range of an i64, so its start has wrapped
    // around.
    let first = if stored.start < stored.end { stored.start } else { i64::MIN };

    // A truncated group keeps the values that it already had, so its original end counts.
    let last = stored.end.saturating_sub(1);

    Group { times: first..=last, shards: stored.shards.iter().map(|shard| shard.id).collect() }
}

fn dropped_shards(group: &wire::Group) -> Vec<u64> {
    // `DROP SHARD` takes the shard out of its group. A single InfluxDB gives both the same id.
    if group.shards.is_empty() {
        return vec![group.id];
    }
    group.shards.iter().map(|shard| shard.id).collect()
}

fn user(stored: wire::User) -> User {
    let mut grants: Vec<_> = stored
        .grants
        .into_iter()
        .map(|grant| Grant {
            database: grant.database,
            read: matches!(grant.right, 1 | 3),
            write: matches!(grant.right, 2 | 3),
        })
        .collect();

    // InfluxDB writes them in a new random order each time.
    grants.sort_unstable_by(|left, right| left.database.cmp(&right.database));

    User { name: stored.name, hash: stored.hash, is_admin: stored.is_admin, grants }
}

/// The messages as they are stored, without the fields that a reader does not need.
pub(crate) mod wire {
    use prost::Message;

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct File {
        #[prost(uint64, tag = "2")]
        pub(crate) changes: u64,
        #[prost(uint64, optional, tag = "3")]
        pub(crate) id: Option<u64>,
        #[prost(message, repeated, tag = "5")]
        pub(crate) databases: Vec<Database>,
        #[prost(message, repeated, tag = "6")]
        pub(crate) users: Vec<User>,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct Database {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        #[prost(string, tag = "2")]
        pub(crate) default_policy: String,
        #[prost(message, repeated, tag = "3")]
        pub(crate) policies: Vec<Policy>,
        #[prost(message, repeated, tag = "4")]
        pub(crate) queries: Vec<Query>,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct Policy {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        #[prost(int64, tag = "2")]
        pub(crate) retention: i64,
        #[prost(int64, tag = "3")]
        pub(crate) group_duration: i64,
        #[prost(uint32, tag = "4")]
        pub(crate) replication: u32,
        #[prost(message, repeated, tag = "5")]
        pub(crate) groups: Vec<Group>,
        #[prost(message, repeated, tag = "6")]
        pub(crate) subscriptions: Vec<Subscription>,
        #[prost(int64, tag = "7")]
        pub(crate) future_limit: i64,
        #[prost(int64, tag = "8")]
        pub(crate) past_limit: i64,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct Group {
        #[prost(uint64, tag = "1")]
        pub(crate) id: u64,
        #[prost(int64, tag = "2")]
        pub(crate) start: i64,
        #[prost(int64, tag = "3")]
        pub(crate) end: i64,
        #[prost(int64, tag = "4")]
        pub(crate) deleted_at: i64,
        #[prost(message, repeated, tag = "5")]
        pub(crate) shards: Vec<Shard>,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct Shard {
        #[prost(uint64, tag = "1")]
        pub(crate) id: u64,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct Query {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        #[prost(string, tag = "2")]
        pub(crate) text: String,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct Subscription {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        #[prost(string, tag = "2")]
        pub(crate) mode: String,
        #[prost(string, repeated, tag = "3")]
        pub(crate) destinations: Vec<String>,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct User {
        #[prost(string, tag = "1")]
        pub(crate) name: String,
        #[prost(string, tag = "2")]
        pub(crate) hash: String,
        #[prost(bool, tag = "3")]
        pub(crate) is_admin: bool,
        #[prost(message, repeated, tag = "4")]
        pub(crate) grants: Vec<Grant>,
    }

    #[derive(Message)]
    #[prost(skip_debug)]
    pub(crate) struct Grant {
        #[prost(string, tag = "1")]
        pub(crate) database: String,
        #[prost(int32, tag = "2")]
        pub(crate) right: i32,
    }
}
