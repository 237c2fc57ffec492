//! Makes sure that a host which joins and the members of its cluster reach each other.
//!
//! Invariant: the first check runs before anything is installed and before the cluster hears of the
//! node. A second voter that gateways cannot reach would stop their writes, and two nodes have no
//! majority to remove one of them.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use quorate_certs::Invitation;
use quorate_client::{Client, Env, Error, admin::Dialler};
use quorate_node::{endpoint::BindError, start::StandIn};
use quorate_protocol::map::Node;
use quorate_status::{STATUS_TIMEOUT, Survey, cannot_reach};
use tokio::time::{Instant, sleep};

use super::HostDirectory;
use crate::{fail::Fail, tell};

/// For how long a direction may fail before the node has joined, and afterwards.
const TIMEOUT_BEFORE_JOIN: Duration = Duration::from_secs(6);
const TIMEOUT_AFTER_JOIN: Duration = Duration::from_secs(20);
/// How long a member may take to dial this host and to answer.
const DIAL_BACK_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Repeats a check until it finds nothing, or the time is up. The error has all that it has found
/// last.
async fn retry_until_clear(
    limit: Duration,
    check: impl AsyncFn() -> Vec<String>,
) -> Result<(), String> {
    let end = Instant::now() + limit;
    loop {
        let failures = check().await;
        if failures.is_empty() {
            return Ok(());
        }
        if Instant::now() >= end {
            return Err(failures.join("; "));
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Where the node of a host will listen: as its new `configuration` says, or else as the file that
/// it has.
pub(super) fn listen_address(
    host: &HostDirectory,
    configuration: Option<&str>,
) -> Option<SocketAddr> {
    let Some(text) = configuration else { return host.setting("listen")?.parse().ok() };
    text.parse::<toml::Table>().ok()?.get("listen")?.as_str()?.parse().ok()
}

/// Listens in the place of the invited node, and has every living member dial it as a client does.
pub(super) async fn before_joining(
    client: &Client,
    invitation: &Invitation,
    listen: SocketAddr,
    advertised: &str,
    env: &Env,
) -> Result<(), Fail> {
    let credentials = invitation.credentials(env.unix_time()).map_err(Fail::advised)?;
    let name = credentials.identity().name().to_owned();
    let stand_in = match StandIn::start(env, listen, credentials) {
        Ok(stand_in) => Some(stand_in),
        // The node of an interrupted command still runs, and answers by itself.
        Err(BindError::InUse { .. }) => None,
        Err(error) => return Err(crate::node::advised(&error, error.advice())),
    };

    let checked = retry_until_clear(TIMEOUT_BEFORE_JOIN, async || {
        probe_both_directions(client, &name, advertised).await
    })
    .await;
    if let Some(stand_in) = stand_in {
        stand_in.close().await;
    }
    checked.map_err(|why| {
        Fail::failed(why).help(format!("{name} has not joined, so repeat this command afterwards"))
    })?;

    Ok(())
}

/// The directions that fail between the living members and the node `name`, which is to be at
/// `addr`.
async fn probe_both_directions(client: &Client, name: &str, addr: &str) -> Vec<String> {
    let survey = Survey::take(client).await;
    let is_living = |node: &&Node| node.name != name && survey.answer(node.id).is_some();
    let living: Vec<_> = survey.map.active_nodes().filter(is_living).collect();
    let asked =
        living.iter().map(|node| client.admin().dial_back(node.id, addr, DIAL_BACK_TIMEOUT));
    let mut failures = Vec::new();
    let mut by_reason = BTreeMap::<_, Vec<String>>::new();
    for (member, answer) in living.iter().zip(join_all(asked).await) {
        match answer {
            Ok(None) => {}
            Ok(Some(failure)) => {
                by_reason.entry(failure.reason).or_default().push(member.name.clone())
            }
            Err(Error::Unreachable { .. }) => {
                failures.push(cannot_reach(&[name.to_owned()], &member.name, &member.addr, None));
            }
            Err(error) => failures.push(error.to_string()),
        }
    }
    let said = by_reason.iter().map(|(why, who)| cannot_reach(who, name, addr, why.as_deref()));
    said.chain(failures).collect()
}

/// Warns if a founder is not reached at its advertised address. That is no error, because it may be
/// behind a NAT.
pub(super) async fn after_founding(client: &Client) {
    let mut survey = Survey::take(client).await;
    survey.try_directions(client, STATUS_TIMEOUT).await;
    for why in survey.unreached() {
        tell(&format!("warning: {why}"));
    }
}

/// Waits until the living members and their gateways reach the node that has joined, and it reaches
/// them.
pub(super) async fn after_joining(client: &Client, name: &str) -> Result<(), Fail> {
    let check = async || {
        let mut survey = Survey::take(client).await;
        survey.try_directions(client, STATUS_TIMEOUT).await;
        let own = survey.map.member_named(name).map(|node| node.id);
        survey.failing.retain(|direction| match direction.from {
            Dialler::Node(from) | Dialler::Gateway(from) => {
                Some(from) == own || Some(direction.to) == own
            }
            // Behind NAT, a host may not reach its own advertised address.
            _ => false,
        });
        survey.unreached()
    };
    if check().await.is_empty() {
        return Ok(());
    }
    tell(&format!("note: waiting until {name} and all members reach each other"));
    retry_until_clear(TIMEOUT_AFTER_JOIN, check).await.map_err(|why| {
        Fail::failed(format!("{name} is a member, but {why}"))
            .help("'quorate status' shows which nodes reach each other")
    })
}
