//! `/ping`, `/health` and `/ready`: the endpoints for probes and load balancers.
//!
//! Invariants: these endpoints need no credentials, and send no request to the cluster. A gateway
//! that cannot write is not healthy.

use hyper::StatusCode;
use quorate_client::{Advice, error::Explanation};
use serde_json::json;

use crate::{
    http::{
        advice::explain,
        answer::{self, HttpAnswer, INFLUXDB},
        parameters::RequestParameters,
    },
    shared::SharedGatewayState,
};

/// Confirms that the gateway runs. With `verbose`, the answer includes the version.
pub(crate) fn ping(parameters: &RequestParameters) -> HttpAnswer {
    match parameters.get("verbose") {
        None | Some("0" | "false") => answer::done(),
        Some(_) => answer::json(StatusCode::OK, &json!({ "version": INFLUXDB })),
    }
}

/// Passes while writes at the gateway's consistency level can succeed. It also fails if the node in
/// this process has withdrawn from service, as it does when its disk fails.
pub(crate) fn health(shared: &SharedGatewayState) -> HttpAnswer {
    let trouble = shared.store.client().write_obstacle(shared.config.consistency);
    let trouble = trouble.map(for_operator);
    let trouble = trouble.as_deref().or(shared.access.obstacle());
    let trouble = shared.host_trouble.get().and_then(|cause| cause()).or(trouble);
    let (status, name, message) = match trouble {
        None => (StatusCode::OK, "pass", "ready for queries and writes"),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, "fail", why),
    };
    let value = json!({
        "name": "influxdb", "message": message, "status": name, "checks": [], "version": INFLUXDB,
    });
    answer::json(status, &value)
}

/// Words the advice in the client's reason for an operator, who has the command at hand.
fn for_operator(Explanation { facts, advice, .. }: Explanation) -> String {
    let reword = |advice: Advice| match advice {
        Advice::CheckNodes => Advice::Other("see 'quorate status'".to_owned()),
        other => other,
    };
    let advice: Vec<Advice> = advice.into_iter().map(reword).collect();
    explain(&facts, &advice)
}

/// Reports when the gateway started, and its uptime.
pub(crate) fn ready(shared: &SharedGatewayState) -> HttpAnswer {
    let (wall, since) = shared.started;
    let seconds = since.elapsed().as_secs();
    let up = format!("{}h{}m{}s", seconds / 3_600, seconds / 60 % 60, seconds % 60);
    let started = humantime::format_rfc3339_seconds(wall).to_string();
    answer::json(StatusCode::OK, &json!({ "status": "ready", "started": started, "up": up }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_health_message_names_the_command_that_shows_the_nodes() {
        let reason = Explanation::new("writes fail").advise([Advice::CheckNodes]);
        assert_eq!(for_operator(reason), "writes fail; see 'quorate status'");
    }
}
