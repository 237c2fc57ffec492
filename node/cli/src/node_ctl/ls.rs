//! `quorate node-ctl ls`: lists the members, and former members.

use quorate_client::Env;
use quorate_protocol::map::NodeState;
use quorate_status::Survey;
use serde_json::json;

use crate::{connect::ConnectFlags, fail::Fail, output::Output, table::Table};

pub(super) async fn run(connect: ConnectFlags, env: Env) -> Result<(), Fail> {
    let client = connect.open(&env).await?;
    let survey = Survey::take(&client).await;
    client.close().await;

    let mut out = Output::new();
    let mut table = Table::new(&[">id", "name", "address", "zone", "member", "state", "role"]);
    for node in &survey.map.nodes {
        let answer = survey.answer(node.id);
        let member = match node.state {
            NodeState::Active => "active",
            NodeState::Removed => "removed",
            NodeState::NonVoter => "non-voter",
        };
        // The JSON has the same values as that of `status`.
        let (state, json_state) = match (node.state, answer) {
            (NodeState::Removed, _) => ("", ""),
            (_, Some(_)) => ("up", "alive"),
            (_, None) => ("down", "down"),
        };
        let role = answer.map(|answer| answer.role.name());

        if connect.json {
            out.json(&json!({
                "id": node.id,
                "name": node.name,
                "addr": node.addr,
                "zone": node.zone,
                "member": member,
                "state": json_state,
                "role": role,
            }))?;
            continue;
        }
        table.row([
            &node.id.to_string(),
            &node.name,
            &node.addr,
            node.zone.as_deref().unwrap_or(""),
            member,
            state,
            role.unwrap_or(""),
        ]);
    }

    if !connect.json {
        out.bytes(table.render().as_bytes())?;
    }
    out.flush()
}
