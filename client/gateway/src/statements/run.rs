//! Executes statements.
//!
//! Invariants: creating something that exists changes nothing and is not an error, unless its settings differ.
//! Databases that a caller may not see appear not to exist.

use std::{sync::Arc, time::Duration};

use quorate_client::{
    Change, Client, ClusterMap, Code, Database, Error, Policy, PolicyOptions, PolicySpec,
    protocol::placement::replicas,
};
use serde_json::{Value, json};

use super::{ast::Statement, duration::clock, reply::Series};
use crate::{access::Caller, refusal::Refusal};

/// The default policy of a database whose statement names none.
const FIRST_POLICY: &str = "autogen";

/// Why a statement was not executed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The statement will never succeed.
    Permanent(String),
    /// The statement may succeed if the request is sent again.
    Temporary(Refusal),
}

impl Failure {
    pub(super) fn late() -> Self {
        let text = "the cluster took longer than timeout_ms; send the query again";
        Self::Temporary(Refusal::passing(text))
    }

    fn no_database(name: &str) -> Self {
        Self::Permanent(format!("database not found: {name}"))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        if error.retryable() {
            Self::Temporary(Refusal::passing(text))
        } else {
            Self::Permanent(text)
        }
    }
}

/// Runs the statements of one request for its caller.
pub(super) struct Runner<'a> {
    pub(super) client: &'a Client,
    pub(super) caller: &'a Caller,
    /// The database of statements that name none.
    pub(super) database: Option<&'a str>,
}

impl Runner<'_> {
    pub(super) async fn run(&self, statement: &Statement) -> Result<Vec<Series>, Failure> {
        match statement {
            Statement::CreateDatabase { database, policy, options } => {
                self.create_database(database, policy.as_deref(), options).await?;
                Ok(Vec::new())
            }
            Statement::CreatePolicy { database, policy, options, default } => {
                self.create_policy(database, policy, options, *default).await?;
                Ok(Vec::new())
            }
            Statement::ShowDatabases => {
                let map = self.map().await?;
                Ok(vec![self.databases(&map)])
            }
            Statement::ShowPolicies { database } => {
                let database = database.as_deref().or(self.database);
                let name = database
                    .ok_or_else(|| Failure::Permanent("database name required".to_owned()))?;
                let map = self.map().await?;
                let database = map.database_named(name).filter(|_| self.caller.may_see(name));
                let database = database.ok_or_else(|| Failure::no_database(name))?;
                Ok(vec![policies(database, map.active_nodes().count())])
            }
            Statement::Elsewhere { form, why } => Err(Failure::Permanent(format!("{form}: {why}"))),
        }
    }

    async fn create_database(
        &self,
        name: &str,
        policy: Option<&str>,
        options: &PolicyOptions,
    ) -> Result<(), Failure> {
        let options = &copies(options);
        if let Some(policy) = policy.filter(|policy| *policy != FIRST_POLICY) {
            self.create_with_policy(name, policy, options).await?;
        }
        Ok(self.client.admin().create_database_with(name, options).await?)
    }

    /// Creates the database if it is missing, and checks that its default policy has this name.
    async fn create_with_policy(
        &self,
        name: &str,
        policy: &str,
        options: &PolicyOptions,
    ) -> Result<(), Failure> {
        if self.map().await?.database_named(name).is_none() {
            let (name, policy) = (name.to_owned(), spec(policy, options));
            match self.client.admin().change_metadata(Change::CreateDatabase { name, policy }).await
            {
                // Another client has just created the database.
                Err(error) if error.code() == Code::AlreadyExists => {}
                done => return Ok(done.map(drop)?),
            }
        }
        let map = self.map().await?;
        match map.database_named(name).and_then(|database| database.policy_named(None)) {
            Some(known) if known.name != policy => Err(Failure::Permanent(format!(
                "retention policy conflicts with an existing policy: the default policy of {name:?} is {:?}",
                known.name
            ))),
            _ => Ok(()),
        }
    }

    async fn create_policy(
        &self,
        database: &str,
        policy: &str,
        options: &PolicyOptions,
        default: bool,
    ) -> Result<(), Failure> {
        let made = self.client.admin().create_policy(database, policy, &copies(options)).await;
        made.map_err(|error| match error.code() {
            Code::DatabaseNotFound => Failure::no_database(database),
            _ => error.into(),
        })?;
        if default {
            self.client.admin().set_default_policy(database, policy).await?;
        }
        Ok(())
    }

    /// Fetches the cluster's present map.
    async fn map(&self) -> Result<Arc<ClusterMap>, Failure> {
        self.client.admin().databases().await?;
        Ok(self.client.map())
    }

    /// The databases that the caller may see, oldest first.
    fn databases(&self, map: &ClusterMap) -> Series {
        let seen = map.databases.iter().filter(|database| self.caller.may_see(&database.name));
        let values = seen.map(|database| vec![json!(database.name)]).collect();
        Series { name: "databases", columns: &["name"], values }
    }
}

/// Clients write `REPLICATION 1` because the syntax requires a number, which a single InfluxDB node ignores. Points
/// must not lose their copies for that reason, so 1 means the cluster's default. `quorate rp` creates policies with one
/// copy.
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

/// The policies of a database, oldest first. A shard has no more copies than there are nodes.
fn policies(database: &Database, nodes: usize) -> Series {
    let row = |policy: &Policy| -> Vec<Value> {
        let time = |ns| json!(clock(Duration::from_nanos(ns)));
        vec![
            json!(policy.name),
            time(policy.duration),
            time(policy.group_duration),
            json!(replicas(policy.replication, nodes)),
            json!(policy.id == database.default_policy),
        ]
    };
    Series {
        name: "",
        columns: &["name", "duration", "shardGroupDuration", "replicaN", "default"],
        values: database.policies.iter().map(|policy| row(policy)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::{
        DatabaseId,
        protocol::{code::Class, id::PolicyId},
    };

    use super::*;

    #[test]
    fn policies_are_shown_as_influxdb_shows_them() {
        let policy = |id, name: &str, days: u64, group_days: u64| {
            let ns = |days: u64| days * 86_400_000_000_000;
            Arc::new(Policy {
                id: PolicyId(id),
                name: name.to_owned(),
                duration: ns(days),
                group_duration: ns(group_days),
                replication: 3,
                groups: Vec::new(),
                deleted: Vec::new(),
            })
        };
        let database = Database {
            id: DatabaseId(1),
            name: "gdb".to_owned(),
            default_policy: PolicyId(1),
            policies: vec![policy(1, "autogen", 0, 7), policy(2, "week", 7, 1)],
            measurements: Vec::new(),
        };
        let shown = |nodes| serde_json::to_value(policies(&database, nodes)).unwrap();
        let columns = ["name", "duration", "shardGroupDuration", "replicaN", "default"];
        let rows = |copies: u32| {
            json!([
                ["autogen", "0s", "168h0m0s", copies, true],
                ["week", "168h0m0s", "24h0m0s", copies, false]
            ])
        };
        assert_eq!(shown(1), json!({ "columns": columns, "values": rows(1) }));
        assert_eq!(shown(5)["values"], rows(3));
    }

    #[test]
    fn only_what_never_succeeds_is_the_error_of_a_statement() {
        for code in Code::ALL {
            let detail = "why".to_owned();
            match Failure::from(Error::Refused { code: *code, detail }) {
                Failure::Permanent(text) => {
                    assert_eq!(code.class(), Class::Never);
                    assert_eq!(text, format!("{code}: why"));
                }
                Failure::Temporary(refusal) => {
                    assert_ne!(code.class(), Class::Never);
                    assert!(refusal.retry_after().is_some());
                }
            }
        }
        let (seeds, reason) = ("n1:7100".to_owned(), "refused".to_owned());
        let unreachable = Failure::from(Error::Unreachable { seeds, reason });
        assert!(matches!(unreachable, Failure::Temporary(_)));
    }
}
