//! Joins an existing cluster by asking its members.
//!
//! Invariant: the node retries a temporary refusal until the deadline. A permanent refusal ends the attempt, and says
//! what to do. Asking again is harmless, because the same name and disk get the same id.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::{Class, Code},
    id::NodeId,
    message::{Join, Joined},
};
use quorate_transport::connection::{ConnectError, Dialer, RequestError};
use tokio::time::{Instant, sleep};

use super::StartError;
use crate::{config::NodeConfig, data::Identity, service::Core};

/// Pause between attempts to join.
const JOIN_PAUSE: Duration = Duration::from_millis(300);

/// The pause after a permanent refusal, before a node that the map does not have asks again.
const AGAIN_PAUSE: Duration = Duration::from_secs(5);

/// Why no member has let this node in.
pub(super) struct Unjoined {
    pub(super) reason: String,
    /// The code of the cluster's permanent refusal, if there was one.
    pub(super) refused: Option<Code>,
}

/// Asks the members in turn until one lets this node in.
pub(super) async fn join(
    config: &NodeConfig,
    dialer: &Dialer,
    identity: &Identity,
    advertise: &str,
    addresses: &[String],
) -> Result<Joined, StartError> {
    let deadline = Instant::now() + config.join_timeout();
    let joined = join_until(config, dialer, identity, advertise, addresses, deadline).await;
    joined.map_err(|Unjoined { reason, .. }| StartError::Join {
        addresses: addresses.join(","),
        reason,
    })
}

/// As [`join`], with another deadline.
pub(super) async fn join_until(
    config: &NodeConfig,
    dialer: &Dialer,
    identity: &Identity,
    advertise: &str,
    addresses: &[String],
    deadline: Instant,
) -> Result<Joined, Unjoined> {
    loop {
        let mut reason = "no address given".to_owned();
        for address in addresses {
            match join_through(dialer, identity, advertise, address, config, deadline).await {
                Ok(joined) => return Ok(joined),
                Err(Attempt::Final(unjoined)) => return Err(unjoined),
                Err(Attempt::Again(why)) => reason = why,
            }
        }
        if Instant::now() + JOIN_PAUSE >= deadline {
            return Err(Unjoined { reason, refused: None });
        }
        tracing::info!(%reason, "waiting to join");
        sleep(JOIN_PAUSE).await;
    }
}

/// Joins again while the map does not have this node. A node that was killed before it had the map, and has changed its
/// address since, knows no member, and no member finds it. A node that only the lost members of a recovered cluster had
/// admitted is unknown there, so it gets another id and continues under that.
pub(super) async fn join_again(
    core: Arc<Core>,
    identity: Identity,
    addr: String,
    through: Vec<String>,
) {
    let mut watch = core.cx.meta.watch();
    loop {
        let config = &core.cx.config;
        let dialer = core.cx.pool.dialer();
        let deadline = Instant::now() + config.join_timeout();
        let joined = tokio::select! {
            biased;
            () = core.cx.cancel.cancelled() => return,
            found = watch.wait_for(|map| map.node(core.cx.node).is_some()) => return drop(found),
            joined = join_until(config, dialer, &identity, &addr, &through, deadline) => joined,
        };
        match joined {
            Ok(joined) if joined.node == core.cx.node => return,
            Ok(joined) => {
                if let Err(error) = core.membership.go_over(joined.cluster, joined.node).await {
                    tracing::error!(%error, "this node cannot take its new id; restart it");
                }
                return;
            }
            Err(Unjoined { reason, refused }) => {
                if refused == Some(Code::AlreadyExists) {
                    core.membership.note_refused_join(&through);
                }
                let error = StartError::Join { addresses: through.join(","), reason };
                tracing::warn!(%error, "waiting for the others to find this node");
            }
        }
        tokio::select! {
            biased;
            () = core.cx.cancel.cancelled() => return,
            () = sleep(AGAIN_PAUSE) => {}
        }
    }
}

enum Attempt {
    Again(String),
    Final(Unjoined),
}

impl From<ConnectError> for Attempt {
    fn from(error: ConnectError) -> Self {
        if error.retryable() {
            Self::Again(error.to_string())
        } else {
            Self::Final(Unjoined { reason: error.to_string(), refused: None })
        }
    }
}

async fn join_through(
    dialer: &Dialer,
    identity: &Identity,
    advertise: &str,
    address: &str,
    config: &NodeConfig,
    deadline: Instant,
) -> Result<Joined, Attempt> {
    let connection = dialer.dial(address, NodeId(0)).await?;
    let left = deadline.saturating_duration_since(Instant::now());
    let request = Join {
        addr: advertise.to_owned(),
        zone: config.zone.clone(),
        instance: identity.instance(),
        forwarded_for: None,
        deadline_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
    };
    let joined = connection.request(&request, Bytes::new(), deadline).await;
    connection.close(quorate_protocol::code::Close::Done, "");
    match joined {
        Ok((joined, _)) => Ok(joined),
        Err(RequestError::Failure(failure)) if failure.code.class() == Class::Never => {
            let code: Code = failure.code;
            let reason = format!("{code}: {}", failure.detail);
            Err(Attempt::Final(Unjoined { reason, refused: Some(code) }))
        }
        Err(error) => Err(Attempt::Again(error.to_string())),
    }
}
