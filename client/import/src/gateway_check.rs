//! Checks that the source is really InfluxDB, because a Quorate gateway takes over InfluxDB's
//! address when the senders switch.
//!
//! Invariant: a source is refused only if it identifies itself as the target cluster. A gateway
//! names its cluster only to an admin, so any other gateway causes only a warning.

use serde_json::Value;

use crate::{error::Error, influx::Influx, listeners::items, options::Event, tasks::ImportContext};

/// The prefixes of a gateway's authorisation errors. InfluxDB words its errors differently.
const AUTH_ERROR_PREFIXES: [&str; 2] =
    ["authorization failed: token '", "authorization failed: user '"];

/// Whether the source's answer to `SHOW DIAGNOSTICS` comes from a gateway. Fails if that gateway
/// belongs to the target cluster.
pub(crate) fn check(
    context: &ImportContext,
    url: &Influx,
    diagnostics: &Result<Value, Error>,
) -> Result<bool, Error> {
    let own = format!("{:032x}", context.client.map().cluster.0);
    let is_gateway = match diagnostics {
        // With `--as`, the cluster's own gateway is allowed, because the import then copies a
        // database within the cluster.
        Ok(answer)
            if first_cell(answer, "cluster") == Some(own.as_str())
                && context.options.rename.is_none() =>
        {
            return Err(Error::Options(format!(
                "{url} is a gateway of this Quorate cluster, not InfluxDB, so nothing was copied \
                 or checked. If the gateway has taken InfluxDB's port, name InfluxDB's new port"
            )));
        }
        Ok(answer) => {
            first_cell(answer, "build").is_some_and(|build| build.starts_with("quorate "))
        }
        Err(Error::Denied(message) | Error::Statement(message)) => {
            AUTH_ERROR_PREFIXES.iter().any(|start| message.starts_with(start))
        }
        Err(_) => false,
    };

    if is_gateway {
        context.options.emit(Event::Warning(&format!(
            "{url} is a gateway of Quorate, so this run has not checked the data of any InfluxDB. \
             If the gateway has taken InfluxDB's port, run the import again with InfluxDB's new \
             port"
        )));
    }
    Ok(is_gateway)
}

fn first_cell<'a>(answer: &'a Value, module: &str) -> Option<&'a str> {
    let mut all = items(&answer["results"]).flat_map(|result| items(&result["series"]));
    all.find(|series| series["name"] == module)?["values"][0][0].as_str()
}
