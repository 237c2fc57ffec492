//! The health check of the image.
//!
//! Docker gives the image's start period also to a service's own check, so that period must be
//! short. This check waits for a long start instead, within its own long timeout.
//!
//! Invariant: the check passes only if `/ready` does, and does not fail while the node starts or
//! imports.

use std::{env, io, net::SocketAddr, time::Duration};

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use crate::fail::Fail;

/// Where a container's node answers `/ready`, unless a variable says otherwise.
pub(super) const ADDRESS: &str = "127.0.0.1:7180";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the port may give no answer. It is closed before the first start, and between that and
/// the node.
const SILENCE_LIMIT: Duration = Duration::from_secs(30);
/// The reasons with which `/ready` fails before the gateway serves.
const PASSING_REASONS: [&str; 2] = ["starting", "importing"];

pub(super) async fn check() -> Result<(), Fail> {
    let named = env::var("QUORATE__HTTP").ok().and_then(|address| address.parse().ok());
    let address = named.map_or_else(|| ADDRESS.parse(), Ok).map_err(Fail::failed)?;

    let mut last_answer = Instant::now();
    let mut has_seen_start = false;
    loop {
        let answer = timeout(REQUEST_TIMEOUT, ask(address)).await;
        match answer.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok((true, _)) => return Ok(()),
            Ok((false, body)) if is_starting(&body) => {
                last_answer = Instant::now();
                has_seen_start = true;
            }
            Ok((false, body)) => return Err(Fail::failed(body.trim_end())),
            Err(error) => {
                // A node that has served and now hangs gets no further time.
                let may_start = has_seen_start || error.kind() == io::ErrorKind::ConnectionRefused;
                if !may_start || last_answer.elapsed() > SILENCE_LIMIT {
                    return Err(Fail::failed(format!("no answer from {address}: {error}")));
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether `/ready` passes, and its body.
async fn ask(address: SocketAddr) -> io::Result<(bool, String)> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /ready HTTP/1.0\r\n\r\n").await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;

    let (head, body) = answer.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((head.split(' ').nth(1) == Some("200"), body.to_owned()))
}

fn is_starting(body: &str) -> bool {
    let health: Value = serde_json::from_str(body).unwrap_or_default();
    PASSING_REASONS.iter().any(|reason| health["reasons"][0]["reason"] == *reason)
}
