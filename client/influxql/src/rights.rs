//! Determines the access rights that a caller needs to run a statement.
//!
//! Invariant: a statement touches only the databases that its needs name. A regular expression
//! matches measurements of one database only, so the needs follow from the text alone and can be
//! checked before anything runs.

use std::collections::BTreeSet;

use crate::{
    admin::{Admin, Command, ContinuousQuery, List},
    ast::{Action, DeleteKind, Input, Manage, Measurement, Select, Show, Statement},
};

/// An access right on a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Read its points and names.
    Read,
    /// Write points into it.
    Write,
    /// Create it, or a retention policy in it.
    Create,
    /// Drop it, alter or drop its retention policies, or delete its points.
    Admin,
}

/// A role that a statement needs in a database.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need {
    /// The role.
    pub role: Role,
    /// The database, which may not exist.
    pub database: String,
}

impl Statement {
    /// The roles that the statement needs, each once, if `default` is the database of its request.
    ///
    /// A source without any database needs nothing, because running the statement fails.
    /// `SHOW DATABASES` and `SHOW RETENTION POLICIES` need nothing either: they show what
    /// [`Context::visible`](crate::Context::visible) allows.
    pub fn needs(&self, default: Option<&str>) -> Vec<Need> {
        let mut named = Vec::new();
        match self {
            Self::Select(select) => select.name_databases(&mut named),
            Self::Show(show) => {
                named.extend(show.sources().map(|source| (Role::Read, show.database_of(source))));
            }
            Self::Manage(Manage { database, action }) => {
                let creates =
                    matches!(action, Action::CreateDatabase { .. } | Action::CreatePolicy(_));
                let role = if creates { Role::Create } else { Role::Admin };
                named.push((role, Some(database.as_str())));
            }
            Self::Delete(_) => named.push((Role::Admin, None)),
            Self::ShowDatabases | Self::ShowPolicies { .. } => {}
            Self::ShowUsers | Self::Unsupported(_) => {}
        }
        needs_of(named, default)
    }

    /// Whether running the statement can change anything.
    pub fn changes(&self) -> bool {
        match self {
            Self::Select(select) => select.into.is_some(),
            other => matches!(other, Self::Manage(_) | Self::Delete(_)),
        }
    }

    /// Whether the statement can destroy or overwrite points, so that the `GET` of a browser must
    /// not run it.
    pub fn needs_post(&self) -> bool {
        self.changes() && !self.needs(None).iter().any(|need| need.role == Role::Create)
    }
}

/// The needs for these databases, each once. `None` stands for the default one.
fn needs_of(named: Vec<(Role, Option<&str>)>, default: Option<&str>) -> Vec<Need> {
    // Remove duplicates before filling in the default, because thousands of sources may stand for
    // one long default name.
    let named = BTreeSet::from_iter(named);
    let default = default.filter(|name| !name.is_empty());
    let need = |(role, database): (Role, Option<&str>)| {
        Some(Need { role, database: database.or(default)?.to_owned() })
    };
    let needs: BTreeSet<Need> = named.into_iter().filter_map(need).collect();
    needs.into_iter().collect()
}

impl Command {
    /// As [`Statement::needs`]. A statement about the cluster needs [`Role::Admin`] for a database
    /// without a name, except for `SHOW CONTINUOUS QUERIES`, which shows what the caller may see.
    /// `SHOW MEASUREMENTS ON *.*` needs nothing either, and shows what
    /// [`Context::readable`](crate::Context::readable) allows.
    pub fn needs(&self, default: Option<&str>) -> Vec<Need> {
        match self {
            Self::Statement(statement) => statement.needs(default),
            Self::Explain(explain) => {
                let mut named = Vec::new();
                explain.select.name_databases(&mut named);
                needs_of(named, default)
            }
            Self::PolicyMeasurements(statement) => {
                needs_of(vec![(Role::Read, statement.database.as_deref())], None)
            }
            Self::Admin(Admin::Show(List::ContinuousQueries)) => Vec::new(),
            Self::Admin(_) => vec![Need { role: Role::Admin, database: String::new() }],
        }
    }

    /// Returns the database whose users may run the statement without being admins, if they may
    /// read and write that database. As in InfluxDB, such users may delete points and series, drop
    /// policies, and create and drop continuous queries. A new query also has its own
    /// [needs](ContinuousQuery::needs), and must get an [owner](crate::Context::owner).
    pub fn managed_database<'a>(&'a self, default: Option<&'a str>) -> Option<&'a str> {
        match self {
            Self::Statement(Statement::Delete(delete))
                if delete.kind != DeleteKind::Measurement =>
            {
                default.filter(|name| !name.is_empty())
            }
            Self::Statement(Statement::Manage(Manage {
                database,
                action: Action::DropPolicy(_),
            }))
            | Self::Admin(Admin::DropQuery { database, .. }) => Some(database),
            Self::Admin(Admin::CreateQuery(query)) => Some(&query.database),
            _ => None,
        }
    }

    /// As [`Statement::changes`].
    pub fn changes(&self) -> bool {
        match self {
            Self::Statement(statement) => statement.changes(),
            Self::Admin(admin) => !matches!(admin, Admin::Show(_)),
            Self::Explain(_) | Self::PolicyMeasurements(_) => false,
        }
    }

    /// As [`Statement::needs_post`].
    pub fn needs_post(&self) -> bool {
        self.as_statement().map_or_else(|| self.changes(), Statement::needs_post)
    }
}

impl ContinuousQuery {
    /// Returns the rights that the query's owner needs, at its creation and at each run: to read
    /// and write its database, to read its sources, and to write its target.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        let mut named = vec![(Role::Read, None), (Role::Write, None)];
        self.select.name_databases(&mut named);
        let named =
            named.into_iter().map(|(role, database)| (role, database.unwrap_or(&self.database)));
        let need = |(role, database): (Role, &str)| Need { role, database: database.to_owned() };
        let named: BTreeSet<_> = named.collect();
        named.into_iter().map(need).collect()
    }
}

impl Select {
    /// Appends each database that the statement or a subquery reads or writes, with the role that
    /// it needs there. `None` stands for the default database.
    fn name_databases<'a>(&'a self, named: &mut Vec<(Role, Option<&'a str>)>) {
        named.extend(self.into.iter().map(|target| (Role::Write, target.database.as_deref())));
        for input in &self.from {
            match input {
                Input::Measurement(source) => named.push((Role::Read, source.database.as_deref())),
                Input::Subquery(select) => select.name_databases(named),
            }
        }
    }
}

impl Show {
    /// The sources of the statement. `None` stands for all measurements.
    pub(crate) fn sources(&self) -> impl Iterator<Item = Option<&Measurement>> {
        self.from.iter().map(Some).chain(self.from.is_empty().then_some(None))
    }

    /// Returns the database of one of the statement's sources, or `None` if that is the request's
    /// database.
    pub(crate) fn database_of<'a>(&'a self, source: Option<&'a Measurement>) -> Option<&'a str> {
        source.and_then(|source| source.database.as_deref()).or(self.database.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Bound, admin::UserAction, parse, parse_commands};

    #[test]
    fn every_source_and_target_is_named() {
        // The statement, its needs, whether it changes something, and whether it needs a POST.
        let cases = [
            ("SELECT v FROM m, /x/", "Read own", false, false),
            (
                "SELECT v FROM (SELECT v FROM a..m, (SELECT v FROM b.p./x/))",
                "Read a, Read b",
                false,
                false,
            ),
            ("SELECT v INTO n FROM a..m", "Read a, Write own", true, true),
            ("SELECT v INTO b.p.:MEASUREMENT FROM m", "Read own, Write b", true, true),
            ("SHOW SERIES", "Read own", false, false),
            ("SHOW TAG KEYS ON a FROM m, b..m", "Read a, Read b", false, false),
            ("SHOW MEASUREMENTS WITH MEASUREMENT =~ b../x/", "Read b", false, false),
            ("SHOW SERIES CARDINALITY ON a", "Read a", false, false),
            ("CREATE DATABASE a", "Create a", true, false),
            ("CREATE RETENTION POLICY p ON a DURATION 1d REPLICATION 1", "Create a", true, false),
            ("ALTER RETENTION POLICY p ON a DEFAULT", "Admin a", true, true),
            ("DROP RETENTION POLICY p ON a", "Admin a", true, true),
            ("DROP DATABASE a", "Admin a", true, true),
            ("SHOW DATABASES", "", false, false),
            ("DELETE WHERE time < now()", "Admin own", true, true),
            ("DROP SERIES FROM /x/", "Admin own", true, true),
            ("DROP MEASUREMENT m", "Admin own", true, true),
            ("DROP SHARD 1", "", false, false),
        ];

        for (text, needs, changes, post) in cases {
            let statement = parse(text, &Bound::default()).unwrap().remove(0);
            let found = statement.needs(Some("own"));
            let found: Vec<_> =
                found.iter().map(|need| format!("{:?} {}", need.role, need.database)).collect();
            assert_eq!(found.join(", "), needs, "{text}");
            assert_eq!((statement.changes(), statement.needs_post()), (changes, post), "{text}");
        }
    }

    /// One command of each kind. All of them name the database `a`, or have it as their default.
    const COMMANDS: &[&str] = &[
        "SELECT v FROM m",
        "SELECT v INTO n FROM m",
        "EXPLAIN SELECT v FROM m",
        "EXPLAIN ANALYZE SELECT v FROM m",
        "SHOW SERIES",
        "SHOW MEASUREMENTS ON a.*",
        "SHOW DATABASES",
        "SHOW RETENTION POLICIES",
        "CREATE DATABASE a",
        "DROP DATABASE a",
        "CREATE RETENTION POLICY p ON a DURATION 1d REPLICATION 1",
        "ALTER RETENTION POLICY p ON a DEFAULT",
        "DROP RETENTION POLICY p ON a",
        "DELETE FROM m",
        "DROP SERIES FROM m",
        "DROP MEASUREMENT m",
        "CREATE CONTINUOUS QUERY q ON a BEGIN SELECT sum(v) INTO n FROM m GROUP BY time(1h) END",
        "DROP CONTINUOUS QUERY q ON a",
        "CREATE SUBSCRIPTION s ON a.p DESTINATIONS ALL 'http://localhost:9'",
        "DROP SUBSCRIPTION s ON a.p",
        "CREATE USER u WITH PASSWORD 'pw'",
        "SET PASSWORD FOR u = 'pw'",
        "GRANT READ ON a TO u",
        "REVOKE READ ON a FROM u",
        "DROP USER u",
        "KILL QUERY 1",
        "DROP SHARD 1",
        "SHOW CONTINUOUS QUERIES",
        "SHOW SUBSCRIPTIONS",
        "SHOW USERS",
        "SHOW GRANTS FOR u",
        "SHOW QUERIES",
        "SHOW SHARDS",
        "SHOW SHARD GROUPS",
        "SHOW STATS",
        "SHOW DIAGNOSTICS",
    ];

    /// The rights that a kind of command needs.
    #[derive(Debug, PartialEq)]
    struct Rights {
        roles: Vec<Role>,
        changes: bool,
        /// Whether a user with all rights in the database may run it without these roles.
        is_for_managers: bool,
    }

    fn shows(roles: &[Role]) -> Rights {
        Rights { roles: roles.to_vec(), changes: false, is_for_managers: false }
    }

    fn changes(roles: &[Role]) -> Rights {
        Rights { changes: true, ..shows(roles) }
    }

    fn manages() -> Rights {
        Rights { is_for_managers: true, ..changes(&[Role::Admin]) }
    }

    /// These matches have no wildcard, so a new kind of command does not compile without its case.
    /// It also needs an example in [`COMMANDS`].
    fn expected(command: &Command) -> Rights {
        match command {
            Command::Statement(statement) => expected_of_statement(statement),
            Command::Admin(admin) => expected_of_admin(admin),
            Command::Explain(_) | Command::PolicyMeasurements(_) => shows(&[Role::Read]),
        }
    }

    fn expected_of_statement(statement: &Statement) -> Rights {
        match statement {
            Statement::Select(select) if select.into.is_some() => {
                changes(&[Role::Read, Role::Write])
            }
            Statement::Select(_) | Statement::Show(_) => shows(&[Role::Read]),
            Statement::ShowDatabases | Statement::ShowPolicies { .. } => shows(&[]),
            Statement::Manage(manage) => match manage.action {
                Action::CreateDatabase { .. } | Action::CreatePolicy(_) => changes(&[Role::Create]),
                Action::DropDatabase | Action::AlterPolicy(_) => changes(&[Role::Admin]),
                Action::DropPolicy(_) => manages(),
            },
            Statement::Delete(delete) => match delete.kind {
                DeleteKind::Points | DeleteKind::Series => manages(),
                DeleteKind::Measurement => changes(&[Role::Admin]),
            },
            Statement::ShowUsers | Statement::Unsupported(_) => {
                panic!("{statement} must be parsed as a command about the cluster")
            }
        }
    }

    fn expected_of_admin(admin: &Admin) -> Rights {
        match admin {
            Admin::CreateQuery(_) | Admin::DropQuery { .. } => manages(),
            Admin::CreateSubscription { .. }
            | Admin::DropSubscription(_)
            | Admin::User(
                _,
                UserAction::Create { .. }
                | UserAction::SetPassword(_)
                | UserAction::Grant(..)
                | UserAction::Revoke(..)
                | UserAction::Drop,
            )
            | Admin::KillQuery(_)
            | Admin::DropShard(_) => changes(&[Role::Admin]),
            Admin::Show(List::ContinuousQueries) => shows(&[]),
            Admin::Show(
                List::Subscriptions
                | List::Users
                | List::Grants(_)
                | List::Queries
                | List::Shards
                | List::ShardGroups
                | List::Stats(_)
                | List::Diagnostics(_),
            ) => shows(&[Role::Admin]),
        }
    }

    #[test]
    fn every_kind_of_command_needs_its_rights() {
        for text in COMMANDS {
            let command = parse_commands(text, &Bound::default()).unwrap().remove(0);
            let found = Rights {
                roles: command.needs(Some("a")).iter().map(|need| need.role).collect(),
                changes: command.changes(),
                is_for_managers: command.managed_database(Some("a")).is_some(),
            };
            assert_eq!(found, expected(&command), "{text}");
        }
    }
}
