//! InfluxDB's switches that pause its retention and its continuous queries. Quorate has neither
//! switch, so it would delete or write what InfluxDB did not.
//!
//! Invariant: no message asks for the variable that accepts differences among its lines to paste,
//! because that would cut the history.

use quorate_influx_files::Meta;
use quorate_influxql::Name;
use serde::{Deserialize, Serialize};

use super::{
    configuration::{
        InfluxConfiguration,
        keys::{QUERIES_SWITCH, RETENTION_SWITCH},
    },
    service::ACCEPT_VARIABLE,
};

/// The statements that leave the switches nothing to pause in the databases of an import.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct PausedWork {
    retentions: Vec<String>,
    pub(super) queries: Vec<String>,
}

impl PausedWork {
    pub(super) fn of(meta: &Meta) -> Self {
        let mut work = Self::default();
        for database in meta.databases.iter().filter(|database| database.name != "_internal") {
            let on = Name(&database.name);
            for policy in database.policies.iter().filter(|policy| policy.retention_ns > 0) {
                let name = Name(&policy.name);
                work.retentions.push(format!("ALTER RETENTION POLICY {name} ON {on} DURATION INF"));
            }
            for query in &database.queries {
                work.queries.push(format!("DROP CONTINUOUS QUERY {} ON {on}", Name(&query.name)));
            }
        }
        work
    }
}

/// The labels of the switches that are off.
#[derive(Clone)]
pub(super) struct PausedServices {
    pub(super) retention: Option<String>,
    pub(super) queries: Option<String>,
}

impl PausedServices {
    pub(super) fn read(config: &InfluxConfiguration) -> Self {
        let label = |name| config.changed(name).map(|setting| setting.label);
        Self { retention: label(RETENTION_SWITCH), queries: label(QUERIES_SWITCH) }
    }

    /// Says what an import would begin to delete or write, with the remedy.
    pub(super) fn obstacles(&self, work: &PausedWork) -> Vec<String> {
        let mut obstacles = Vec::new();
        for (label, statements, effect) in [
            (&self.retention, &work.retentions, "drop the points that are past their retention"),
            (&self.queries, &work.queries, "run the continuous queries"),
        ] {
            if let Some(label) = label
                && !statements.is_empty()
            {
                obstacles.push(format!(
                    "{label} is false, but Quorate would {effect}. To prevent that, go back to \
                     InfluxDB's image, run '{}' there, and change the image again. To accept it, \
                     set {ACCEPT_VARIABLE} to true",
                    statements.join("; ")
                ));
            }
        }
        obstacles
    }
}

#[cfg(test)]
mod tests {
    use quorate_influx_files::{ContinuousQuery, Database, Policy};

    use super::*;
    use crate::host::container::configuration::file;

    fn obstacles(text: &str, databases: &[Database]) -> Vec<String> {
        let config = InfluxConfiguration::new(vec![file::parse(text).unwrap()]);
        let meta = Meta { databases: databases.to_vec(), ..Meta::default() };
        PausedServices::read(&config).obstacles(&PausedWork::of(&meta))
    }

    fn database(name: &str, retention_ns: u64) -> Database {
        let policy = Policy { name: "default".to_owned(), retention_ns, ..Policy::default() };
        Database { name: name.to_owned(), policies: vec![policy], ..Database::default() }
    }

    #[test]
    fn a_switch_stops_an_import_only_if_it_has_paused_something() {
        let both = "[retention]\nenabled = false\n[continuous_queries]\nenabled = false";
        let idle = [database("_internal", 1), database("home", 0)];
        assert_eq!(obstacles(both, &idle), [""; 0]);

        let query = ContinuousQuery { name: "hourly".to_owned(), text: String::new() };
        let busy = [Database { queries: vec![query], ..database("my-db", 1) }];
        assert_eq!(obstacles(&both.replace("false", "true"), &busy), [""; 0]);

        let [retention, queries] = &obstacles(both, &busy)[..] else { panic!("two are paused") };
        assert!(retention.starts_with("[retention] enabled is false"), "{retention}");
        assert!(
            retention.contains(r#"'ALTER RETENTION POLICY "default" ON "my-db" DURATION INF'"#),
            "{retention}"
        );
        assert!(queries.contains(r#"'DROP CONTINUOUS QUERY hourly ON "my-db"'"#), "{queries}");
    }
}
