//! Measures how fast messages reach another process and are answered, over plain quinn.
//!
//! Invariants: certificates and settings come from the same functions as those of clients and
//! nodes, but nothing of Quorate's protocol is involved. The first quarter of the time does not
//! count: until then quinn finds the MTU and opens its windows. [`super::peer`] is the other side.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use quorate_certs::{
    Authority, Config, Credentials, Existing, IssueError, Role, SERVER_NAME, UnixTime,
};
use quorate_cli_hot::bench::flow;
use quorate_client::{Env, config::TransportConfig, transport::connection::client_config};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::timeout,
};

use super::samples::Samples;
use crate::{connect::unix_time, fail::Fail};

/// The names and sizes of the measured messages.
pub(super) const SIZES: [(&str, usize); 4] =
    [("200b", 200), ("4k", 4 << 10), ("64k", 64 << 10), ("256k", 256 << 10)];
/// The measured numbers of unanswered messages.
pub(super) const IN_FLIGHT: [usize; 2] = [1, 32];
/// Timeout for the other process to start, and for a measurement to end.
const PEER_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection to another process.
pub(super) struct BenchPeerConnection {
    connection: quinn::Connection,
    endpoint: quinn::Endpoint,
    child: Child,
}

fn failed(what: &str) -> impl Fn(&dyn std::fmt::Display) -> Fail {
    move |error| Fail::failed(format!("cannot {what}: {error}"))
}

impl BenchPeerConnection {
    /// Makes certificates in `dir`, starts the other process and connects to it.
    pub(super) async fn open(dir: &Path, env: &Env) -> Result<Self, Fail> {
        let now = unix_time(env);
        let (server, client) = make_certificates(dir, now).map_err(Fail::advised)?;
        let credentials = Credentials::load(&client, now).map_err(Fail::advised)?;
        let config = TransportConfig::default();
        let program = std::env::current_exe().map_err(|e| failed("find this program")(&e))?;
        let mut child = Command::new(program)
            .args(["bench", "peer", "--certs"])
            .arg(server)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| failed("start the other process")(&e))?;
        let ready = timeout(PEER_TIMEOUT, ready_line(&mut child)).await.ok().flatten();
        let addr = ready.ok_or_else(|| Fail::failed("the other process did not listen"))?;
        let addr = addr.parse().map_err(Fail::failed)?;
        let endpoint = env.client_endpoint(&config).map_err(|e| failed("open a socket")(&e))?;
        let quic = client_config(&credentials, &config).map_err(Fail::failed)?;
        let connecting = endpoint.connect_with(quic, addr, SERVER_NAME);
        let connecting = connecting.map_err(|e| failed("connect to the other process")(&e))?;
        let connection =
            connecting.await.map_err(|e| failed("connect to the other process")(&e))?;
        Ok(Self { connection, endpoint, child })
    }

    /// Sends messages of `size` bytes on one stream, `in_flight` of them unanswered, for `time`.
    pub(super) async fn measure(
        &self,
        size: usize,
        in_flight: usize,
        time: Duration,
    ) -> Result<Samples, Fail> {
        let flow = flow::measure(&self.connection, size, in_flight, time);
        let ended = timeout(time * 2 + PEER_TIMEOUT, flow).await;
        ended
            .map_err(|_| Fail::failed("the other process does not answer"))?
            .map_err(|e| failed("measure the network")(&e))
    }

    /// The size of a UDP payload on this path, as found by probing.
    pub(super) fn mtu(&self) -> u16 {
        self.connection.stats().path.current_mtu
    }

    /// Ends the connection and the other process.
    pub(super) async fn close(mut self) -> Result<(), Fail> {
        self.connection.close(0u32.into(), b"");
        self.endpoint.wait_idle().await;
        drop(self.child.stdin.take());
        let ended = timeout(PEER_TIMEOUT, self.child.wait()).await;
        match ended {
            Ok(Ok(status)) if status.success() => Ok(()),
            _ => Err(Fail::failed("the other process did not exit cleanly")),
        }
    }
}

/// Creates a CA in `dir`, and returns the certificate directories of a node and of a client.
fn make_certificates(dir: &Path, now: UnixTime) -> Result<(PathBuf, PathBuf), IssueError> {
    let refuse = Existing::Refuse;
    let authority = Authority::create(dir, "bench", Config::default(), now, refuse)?;
    let server = authority.issue_node(dir, "peer", &[], now, refuse)?;
    let roles = std::iter::once(Role::Write).collect();
    Ok((server, authority.issue_client(dir, "limits", roles, now, refuse)?))
}

/// Reads the address that the other process prints when it listens.
async fn ready_line(child: &mut Child) -> Option<String> {
    let mut lines = BufReader::new(child.stdout.take()?).lines();
    let line = lines.next_line().await.ok().flatten()?;
    let line: Value = serde_json::from_str(&line).ok()?;
    line["addr"].as_str().map(str::to_owned)
}
