//! `/api/cluster`: the state of nodes, replicas and hints, for the web page.
//!
//! Invariants: the answer names every database, so it needs the same rights as the metrics do. It
//! has the keys of `quorate status --json`, and also the problems and totals that the command
//! prints on a terminal.

use std::time::Duration;

use hyper::StatusCode;
use quorate_client::admin::Definitions;
use quorate_status::{Snapshot, continuous_queries, describe, problems};
use serde_json::json;

use crate::{
    access::CallerIdentity,
    http::{
        answer::{self, HttpAnswer},
        refusal::HttpRefusal,
    },
    shared::SharedGatewayState,
};

/// The most running queries that the page lists.
const MAX_LISTED: usize = 100;

/// Asks all nodes for their state.
pub(crate) async fn answer(
    shared: &SharedGatewayState,
    caller: &CallerIdentity,
) -> Result<HttpAnswer, HttpRefusal> {
    caller.may_monitor()?;
    let status = Snapshot::take(shared.store.client()).await;
    let problems = problems(&status).into_iter();
    let policies = status.policy_totals().into_iter().map(|((database, policy), totals)| {
        json!({
            "database": database,
            "policy": policy,
            "shards": totals.shards,
            "replicas": totals.replicas,
            "sound": totals.sound,
            "behind": totals.behind,
            "without_quorum": totals.without_quorum,
        })
    });

    let mut object = describe(&status);
    object["policies"] = policies.collect();
    object["problems"] = problems
        .map(|(severity, text)| json!({"severity": severity.word(), "text": text}))
        .collect();

    // The texts of queries can reveal more than a caller who only monitors may know.
    if caller.may_create().is_ok() {
        let running = shared.engine.running_queries().into_iter().take(MAX_LISTED);
        object["running_queries"] = running
            .map(|query| json!({"id": query.id, "query": query.text, "database": query.database, "seconds": query.duration.as_secs_f64()}))
            .collect();
    }

    let client = shared.store.client();
    let mut known = Definitions::default();
    // Without an answer, the problems already say that no node is up.
    let _ = client.admin().update_definitions(&mut known, Duration::from_secs(1)).await;
    object["continuous_queries"] = continuous_queries(&known, &client.map()).into();
    Ok(answer::json(StatusCode::OK, &object))
}
