//! What those hear who only look whether somebody is there.
//!
//! Invariant: they need no credentials, and nothing is asked of the cluster for them.

use hyper::StatusCode;
use serde_json::json;

use crate::{
    answer::{self, Answer, INFLUXDB},
    exchange::Shared,
    parameters::Parameters,
};

/// Why no write can succeed yet.
pub(crate) const STARTING: &str = "no node has said yet which tokens there are";

/// That somebody is there; which version if that is asked.
pub(crate) fn ping(parameters: &Parameters) -> Answer {
    match parameters.get("verbose") {
        None | Some("0" | "false") => answer::done(),
        Some(_) => answer::json(StatusCode::OK, &json!({ "version": INFLUXDB })),
    }
}

/// Good while writes at the gateway's own level can succeed.
pub(crate) fn health(shared: &Shared) -> Answer {
    let trouble = shared.store.client().cannot_write(shared.config.consistency);
    let trouble = trouble.as_deref().or((!shared.access.is_ready()).then_some(STARTING));
    let (status, name, message) = match trouble {
        None => (StatusCode::OK, "pass", "ready for queries and writes"),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, "fail", why),
    };
    let value = json!({
        "name": "influxdb", "message": message, "status": name, "checks": [], "version": INFLUXDB,
    });
    answer::json(status, &value)
}

/// Since when the gateway has been running.
pub(crate) fn ready(shared: &Shared) -> Answer {
    let (wall, since) = shared.started;
    let seconds = since.elapsed().as_secs();
    let up = format!("{}h{}m{}s", seconds / 3_600, seconds / 60 % 60, seconds % 60);
    let started = humantime::format_rfc3339_seconds(wall).to_string();
    answer::json(StatusCode::OK, &json!({ "status": "ready", "started": started, "up": up }))
}
