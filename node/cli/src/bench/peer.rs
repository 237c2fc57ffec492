//! The other process of the network measurement: it answers each message that arrives.
//!
//! Each stream begins with a u32 (little-endian), the size of its messages. For each complete message,
//! [`ANSWER`] bytes go back. There are no frames and no checks: this measures QUIC and TLS alone. Invariant: the
//! process ends when its standard input closes, so it never outlives the process that started it.

use std::{net::SocketAddr, path::PathBuf};

use clap::Args;
use quorate_certs::Credentials;
use quorate_client::{Env, config::TransportConfig};
use serde_json::json;

use crate::{connect::unix_time, fail::Fail, output::Output, signals::stop_signal};
use quorate_node::endpoint;

/// The size of an answer, which is about the size of an acknowledgement.
pub(super) const ANSWER: usize = 32;
/// Maximum size of a message, in bytes.
const MAX_MESSAGE: u32 = 4 << 20;

/// The other process of 'quorate bench limits'
#[derive(Args, Debug)]
pub(crate) struct Peer {
    /// Directory with ca.crt, tls.crt and tls.key of a node
    #[arg(long, value_name = "DIR")]
    certs: PathBuf,
}

pub(super) async fn run(args: &Peer, env: &Env) -> Result<(), Fail> {
    let stop = stop_signal(true)?;
    let credentials = Credentials::load(&args.certs, unix_time(env)).map_err(Fail::failed)?;
    let addr = SocketAddr::from(([127, 0, 0, 1], 0));
    let bound = endpoint::bind(env, addr, &credentials, &TransportConfig::default());
    let (endpoint, _) = bound.map_err(Fail::failed)?;
    let addr = endpoint.local_addr().map_err(Fail::failed)?;
    let mut out = Output::new();
    out.json(&json!({ "ready": true, "addr": addr.to_string() }))?;
    out.flush()?;
    let serve = async {
        while let Some(incoming) = endpoint.accept().await {
            if let Ok(connection) = incoming.await {
                while let Ok((send, recv)) = connection.accept_bi().await {
                    tokio::spawn(echo(send, recv));
                }
            }
        }
    };
    tokio::select! {
        () = serve => Ok(()),
        () = stop => Ok(()),
    }
}

/// Answers the messages of one stream until it ends. The sending process reports a stream that fails.
async fn echo(mut send: quinn::SendStream, mut recv: quinn::RecvStream) -> Option<()> {
    let mut size = [0; 4];
    recv.read_exact(&mut size).await.ok()?;
    let size = u32::from_le_bytes(size);
    if size == 0 || size > MAX_MESSAGE {
        return None;
    }
    let (size, mut held) = (size as usize, 0);
    let answers = vec![7; ANSWER * 256];
    while let Some(chunk) = recv.read_chunk(usize::MAX, true).await.ok()? {
        held += chunk.bytes.len();
        let mut complete = held / size;
        held %= size;
        while complete > 0 {
            let some = complete.min(256);
            send.write_all(answers.get(..some * ANSWER)?).await.ok()?;
            complete -= some;
        }
    }
    send.finish().ok()
}
