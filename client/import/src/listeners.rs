//! Lists the listeners other than HTTP that are enabled in InfluxDB, with the gateway settings that
//! replace them.
//!
//! Invariant: the listeners never stop an import. If InfluxDB does not show them, a warning says
//! so.

use serde_json::Value;

use crate::{error::Error, options::Event, plan::ImportPlan, tasks::ImportContext};

/// A kind of listener.
struct InfluxListenerKind {
    /// Its section in InfluxDB's configuration. The gateway's settings begin with the same word.
    section: &'static str,
    /// The default address and database. InfluxDB shows an empty cell for a setting that has its
    /// default.
    address: &'static str,
    database: &'static str,
    /// Further advice for the switch. It is `None` if the gateway has no such listener.
    extra_advice: Option<&'static str>,
}

const LISTENER_KINDS: [InfluxListenerKind; 4] = [
    InfluxListenerKind {
        section: "udp",
        address: ":8089",
        database: "udp",
        extra_advice: Some(""),
    },
    InfluxListenerKind {
        section: "graphite",
        address: ":2003",
        database: "graphite",
        extra_advice: Some(
            ", and take graphite_templates, graphite_tags and graphite_separator from InfluxDB's \
             configuration",
        ),
    },
    InfluxListenerKind {
        section: "collectd",
        address: ":25826",
        database: "collectd",
        extra_advice: Some(
            ", and take collectd_typesdb and collectd_parse_multivalue_plugin from InfluxDB's \
             configuration. Quorate drops encrypted packets, so set the SecurityLevel of such \
             senders to Sign or None first; it does not check signatures",
        ),
    },
    InfluxListenerKind {
        section: "opentsdb",
        address: ":4242",
        database: "opentsdb",
        extra_advice: None,
    },
];

/// Warns of each listener in the answer to `SHOW DIAGNOSTICS`, which InfluxDB gives only to an
/// admin.
pub(crate) fn list(context: &ImportContext, plan: &ImportPlan, diagnostics: Result<Value, Error>) {
    let warnings = match diagnostics {
        Ok(answer) => describe(&answer, plan),
        Err(error) => vec![format!(
            "InfluxDB does not show its listeners, so look for udp, graphite, collectd and \
             opentsdb in its configuration: {error}"
        )],
    };
    for warning in warnings {
        context.options.emit(Event::Warning(&warning));
    }
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn describe(answer: &Value, plan: &ImportPlan) -> Vec<String> {
    let mut warnings = Vec::new();
    for kind in &LISTENER_KINDS {
        let name = format!("config-{}", kind.section);
        let all = items(&answer["results"]).flat_map(|result| items(&result["series"]));
        for series in all.filter(|series| series["name"] == name) {
            let rows = items(&series["values"]).filter(|row| row[0] == true);
            for (number, row) in rows.enumerate() {
                let cell = |column: &str| {
                    let at = items(&series["columns"]).position(|name| name == column)?;
                    row[at].as_str().filter(|text| !text.is_empty()).map(str::to_owned)
                };
                warnings.push(kind.describe(cell, number > 0, plan));
            }
        }
    }
    warnings
}

impl InfluxListenerKind {
    fn describe(
        &self,
        cell: impl Fn(&str) -> Option<String>,
        is_further: bool,
        plan: &ImportPlan,
    ) -> String {
        let section = self.section;
        let address = cell("bind-address").unwrap_or_else(|| self.address.to_owned());
        let database = cell("database").unwrap_or_else(|| self.database.to_owned());
        let head = format!("InfluxDB listens for {section} at {address}");

        let Some(further) = self.extra_advice else {
            return format!(
                "{head}, for database {database:?}. Quorate has no such listener, so give those \
                 senders another protocol before the switchover"
            );
        };

        let schema = plan.schemas.iter().find(|schema| schema.source == database);
        let database = schema.map_or(&database, |schema| &schema.name);
        let address = same_address(&address);
        let mut settings = format!("{section} = \"{address}\", {section}_database = {database:?}");
        for (column, setting) in
            [("retention-policy", "retention_policy"), ("precision", "precision")]
        {
            if let Some(value) = cell(column) {
                settings += &format!(", {section}_{setting} = {value:?}");
            }
        }

        let gateway = if is_further { "a further gateway" } else { "the gateway" };
        format!("{head}; at the switchover, give {gateway} the settings {settings}{further}")
    }
}

/// Converts a listening address of InfluxDB for the gateway. In InfluxDB, both `0.0.0.0` and `[::]`
/// listen on IPv4 and IPv6.
fn same_address(address: &str) -> &str {
    ["0.0.0.0", "[::]"].iter().find_map(|any| address.strip_prefix(any)).unwrap_or(address)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_wildcard_of_influxdb_stands_for_both_families() {
        let named = [":1", "0.0.0.0:1", "[::]:1", "localhost:1"].map(super::same_address);
        assert_eq!(named, [":1", ":1", ":1", "localhost:1"]);
    }
}
