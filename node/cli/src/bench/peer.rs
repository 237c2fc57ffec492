//! The other process of the network measurement: it answers each message that arrives.
//!
//! Invariant: the process ends when its standard input closes, so it never outlives the process
//! that started it.

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;
use quorate_certs::Credentials;
use quorate_cli_hot::bench::flow;
use quorate_client::{Env, config::TransportConfig};
use serde_json::json;

use crate::{connect::unix_time, fail::Fail, output::Output, signals::stop_signal};
use quorate_node::endpoint;

/// The other process of 'quorate bench limits'
#[derive(Args, Debug)]
pub(crate) struct BenchPeerArgs {
    /// Directory with ca.crt, tls.crt and tls.key of a node
    #[arg(long, value_name = "DIR")]
    certs: PathBuf,
}

pub(super) async fn run(args: &BenchPeerArgs, env: &Env) -> Result<(), Fail> {
    let stop = stop_signal(true)?;
    let credentials = Credentials::load(&args.certs, unix_time(env)).map_err(Fail::advised)?;
    let addr = SocketAddr::from(([127, 0, 0, 1], 0));
    let bound = endpoint::bind(env, addr, &credentials, &TransportConfig::default());
    let (endpoint, _) = bound.map_err(|error| crate::node::advised(&error, error.advice()))?;
    let addr = endpoint.local_addr().map_err(Fail::failed)?;
    let mut out = Output::new();
    out.json(&json!({ "ready": true, "addr": addr.to_string() }))?;
    out.flush()?;
    let serve = async {
        while let Some(incoming) = endpoint.accept().await {
            if let Ok(connection) = incoming.await {
                while let Ok((send, recv)) = connection.accept_bi().await {
                    flow::answer(send, recv);
                }
            }
        }
    };
    tokio::select! {
        () = serve => Ok(()),
        () = stop => Ok(()),
    }
}
