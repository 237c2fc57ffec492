//! `quorate demo --stay`: keeps the cluster and its load running behind a gateway, so that the web
//! page has live data.
//!
//! Invariants: memory does not grow, because no ledger is kept. The fleet catches up with the
//! present and never passes it. A node that the user kills is started again, so that the page shows
//! it fail and heal.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use quorate_client::{Batch, Client, Env};
use quorate_gateway::{Gateway, GatewayConfig};
use serde_json::json;
use tokio::time::sleep;

use super::{
    connect,
    fleet::{Generator, Slot},
    host::HostMetricsSampler,
    writers::DATABASE,
};
use crate::{
    children::ChildCluster,
    fail::Fail,
    output::{Output, announce},
    style::GOOD,
    tell,
};

/// Time between two samples of this host, and between two checks of the fleet's clock and of the
/// nodes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a killed node stays down.
const RESTART_DELAY: Duration = Duration::from_secs(20);
/// The query with which the page opens.
const INITIAL_PAGE_QUERY: &str =
    "#db=demo&m=cpu&field=usage_user&by=region&tag.team=NYC&range=1h&refresh=5s";

/// Serves the page until `stop` resolves.
pub(super) async fn run(
    cluster: &mut ChildCluster,
    generator: Generator,
    env: &Env,
    json: bool,
    stop: impl Future<Output = ()>,
) -> Result<(), Fail> {
    let client = connect(cluster, "admin", env).await?;
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let gateway = Gateway::start(client.clone(), listen.into(), GatewayConfig::default()).await;
    let gateway = gateway.map_err(Fail::failed)?;
    let serve = async {
        print_page_address(
            cluster,
            &format!("http://{}/{INITIAL_PAGE_QUERY}", gateway.addr()),
            json,
        )?;
        tokio::select! {
            () = stop => Ok(()),
            failed = write_fleet(&client, generator, env) => failed,
            failed = write_host(&client, env) => failed,
            failed = restart_ended_nodes(cluster) => failed,
        }
    };
    let ended = serve.await;
    gateway.close().await;
    // A node that the user has just killed must not count as one that failed to stop.
    while cluster.reap().is_some() {}
    ended
}

/// Prints the address of the page, and how to see a node fail there.
fn print_page_address(cluster: &ChildCluster, page: &str, json: bool) -> Result<(), Fail> {
    let pids: Vec<u32> = cluster.members.iter().filter_map(|member| member.pid()).collect();
    if json {
        return announce(&json!({ "ready": true, "page": page, "pids": pids }));
    }
    let mut out = Output::new();
    out.styled(GOOD, "\nThe cluster and its load keep running. Open the web page:")?;
    out.line(&format!("  {page}"))?;
    if let Some(pid) = pids.last() {
        out.line(&format!(
            "To see a node fail and heal, open the view 'Cluster' and run 'kill -9 {pid}'."
        ))?;
    }
    out.line("Ctrl-C stops everything.")?;
    out.flush()
}

async fn write_fleet(client: &Client, mut generator: Generator, env: &Env) -> Result<(), Fail> {
    let mut slot = Slot::new(generator.fleet).map_err(Fail::failed)?;
    loop {
        match generator.due(now(env)) {
            0 => sleep(SAMPLE_INTERVAL).await,
            ticks => {
                generator.fill(&mut slot, ticks).map_err(Fail::failed)?;
                write(client, &slot.batch).await;
            }
        }
    }
}

async fn write_host(client: &Client, env: &Env) -> Result<(), Fail> {
    let failed = |error| Fail::failed(format!("cannot read this host's metrics: {error}"));
    let mut host = HostMetricsSampler::new().map_err(failed)?;
    loop {
        let mut batch = Batch::new();
        for point in &host.sample(now(env)).map_err(failed)? {
            batch.push(point);
        }
        write(client, &batch).await;
        sleep(SAMPLE_INTERVAL).await;
    }
}

/// Writes a batch at quorum. It waits for as long as the user keeps two nodes down.
async fn write(client: &Client, batch: &Batch) {
    while let Err(error) = client.write(DATABASE, batch, client.options()).await {
        tell(&format!("warning: a write failed, and will be sent again: {error}"));
        sleep(RESTART_DELAY / 4).await;
    }
}

/// Starts nodes again some time after they have ended.
async fn restart_ended_nodes(cluster: &mut ChildCluster) -> Result<(), Fail> {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let Some(ended) = cluster.reap() else { continue };
        tell(&format!("{ended}; it starts again in {} s", RESTART_DELAY.as_secs()));
        sleep(RESTART_DELAY).await;
        while let Some(ended) = cluster.reap() {
            tell(&ended);
        }
        let down = cluster.members.iter().filter(|member| member.pid().is_none());
        for id in down.map(|member| member.id).collect::<Vec<_>>() {
            cluster.restart(id).await?;
            let member = cluster.member(id)?;
            tell(&format!(
                "{} is back (process {})",
                member.name,
                member.pid().unwrap_or_default()
            ));
        }
    }
}

fn now(env: &Env) -> i64 {
    i64::try_from(env.clock.wall_ns()).unwrap_or(i64::MAX)
}
