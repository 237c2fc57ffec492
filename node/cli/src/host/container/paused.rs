//! InfluxDB's switches that pause its retention and its continuous queries, and the intervals that
//! can do the same. The node follows a paused retention. But an import leaves expired points out,
//! and continuous queries always run.
//!
//! Invariant: no message asks for the variable that accepts differences among its lines to paste,
//! because that would cut the history.

use std::time::Duration;

use quorate_influx_files::Meta;
use quorate_influxql::Name;
use serde::{Deserialize, Serialize};

use super::{
    configuration::{
        InfluxConfiguration,
        keys::{QUERIES_INTERVAL, QUERIES_SWITCH, RETENTION_INTERVAL, RETENTION_SWITCH},
    },
    service::ACCEPT_VARIABLE,
};

/// Work that InfluxDB does less often than this counts as paused.
const LONGEST_INTERVAL: Duration = Duration::from_hours(24);
/// The span of all timestamps.
const FOREVER: Duration = Duration::from_nanos(u64::MAX);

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

/// The settings that pause a service, each as a clause such as `[retention] enabled is false`.
#[derive(Clone)]
pub(super) struct PausedServices {
    pub(super) retention: Option<String>,
    /// For how long that pause keeps points beyond their retention, in seconds.
    pub(super) retention_grace_s: Option<u64>,
    pub(super) queries: Option<String>,
}

impl PausedServices {
    pub(super) fn read(config: &mut InfluxConfiguration) -> Self {
        let (retention, length) = pause(config, RETENTION_SWITCH, RETENTION_INTERVAL).unzip();
        let (queries, _) = pause(config, QUERIES_SWITCH, QUERIES_INTERVAL).unzip();
        Self { retention, retention_grace_s: length.map(|length| length.as_secs()), queries }
    }

    /// Says what an import would begin to delete or write, with the remedy.
    pub(super) fn obstacles(&self, work: &PausedWork) -> Vec<String> {
        let mut obstacles = Vec::new();
        for (pause, statements, effect) in [
            (&self.retention, &work.retentions, "drop the points that are past their retention"),
            (&self.queries, &work.queries, "run the continuous queries"),
        ] {
            if let Some(pause) = pause
                && !statements.is_empty()
            {
                obstacles.push(format!(
                    "{pause}, but Quorate would {effect}. To prevent that, go back to \
                     InfluxDB's image, run '{}' there, and change the image again. To accept it, \
                     set {ACCEPT_VARIABLE} to true",
                    statements.join("; ")
                ));
            }
        }
        obstacles
    }
}

/// Names the setting that pauses a service, with the length of the pause, and counts it as used.
fn pause(
    config: &mut InfluxConfiguration,
    switch: &str,
    interval: &str,
) -> Option<(String, Duration)> {
    let (label, value, length) = match config.changed(switch) {
        Some(setting) => (setting.label, "false".to_owned(), FOREVER),
        None => {
            let setting = config.changed(interval)?;
            let every = humantime::parse_duration(&setting.value).ok();
            (setting.label, setting.value, every.filter(|every| *every > LONGEST_INTERVAL)?)
        }
    };

    config.dismiss(&label);
    Some((format!("{label} is {value}"), length))
}

#[cfg(test)]
mod tests {
    use quorate_influx_files::{ContinuousQuery, Database, Policy};

    use super::*;
    use crate::host::container::configuration::file;

    fn obstacles(text: &str, databases: &[Database]) -> Vec<String> {
        let mut config = InfluxConfiguration::new(vec![file::parse(text).unwrap()]);
        let meta = Meta { databases: databases.to_vec(), ..Meta::default() };
        PausedServices::read(&mut config).obstacles(&PausedWork::of(&meta))
    }

    fn database(name: &str, retention_ns: u64) -> Database {
        let policy = Policy { name: "default".to_owned(), retention_ns, ..Policy::default() };
        Database { name: name.to_owned(), policies: vec![policy], ..Database::default() }
    }

    #[test]
    fn an_interval_of_more_than_a_day_counts_as_a_pause() {
        let busy = [database("home", 1)];
        let with =
            |interval| obstacles(&format!("[retention]\ncheck-interval = '{interval}'"), &busy);
        assert_eq!(with("24h0m0s"), [""; 0]);

        let [long] = &with("87600h0m0s")[..] else { panic!("the retention is paused") };
        assert!(long.starts_with("[retention] check-interval is 87600h0m0s, but"), "{long}");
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
