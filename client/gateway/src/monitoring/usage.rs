//! `/api/usage`: the breakdown of a database's disk usage, and the number of points of each token,
//! for the web page.
//!
//! Invariant: a caller learns only about databases that it may read, and about tokens only if it
//! may see the metrics.

use hyper::StatusCode;
use serde_json::{Value, json};

use crate::{
    http::{
        answer::{self, HttpAnswer},
        refusal::HttpRefusal,
    },
    request::AdmittedRequest,
    shared::SharedGatewayState,
};

/// Answers for the database that `db` names, or else for the first one that the caller may read.
pub(crate) async fn answer(
    shared: &SharedGatewayState,
    request: &AdmittedRequest,
) -> Result<HttpAnswer, HttpRefusal> {
    let caller = &request.caller;
    let client = shared.store.client();
    let map = client.map();
    let names = map.databases.iter().map(|database| database.name.as_str());
    let mut readable: Vec<&str> = names.filter(|name| caller.may_read(name).is_ok()).collect();
    readable.sort_unstable();
    let named = request.parameters.get("db").filter(|name| !name.is_empty());

    let mut usage = None;
    if let Some(name) = named.or(readable.first().copied()) {
        caller.may_read(name)?;
        let missing = || HttpRefusal::missing(format!("database not found: {name:?}"));
        usage =
            Some(shared.usages.of(client, map.database_named(name).ok_or_else(missing)?).await?);
    }

    let tokens = caller.may_monitor().is_ok().then(|| {
        let points = shared.senders.points().into_iter();
        points.map(|(token, points)| json!({"token": token, "points": points})).collect::<Value>()
    });
    let object = json!({"databases": readable, "usage": usage, "tokens": tokens});
    Ok(answer::json(StatusCode::OK, &object))
}
