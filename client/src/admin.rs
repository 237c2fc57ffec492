//! Administration: databases, deletions, grants, tokens, the status of the cluster, and repairs.
//!
//! [`Client::admin`](crate::Client::admin) returns an [`Admin`], which has all these calls. The
//! command `quorate` is built on them.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
//! use std::time::Duration;
//!
//! let admin = client.admin();
//! admin.create_database("metrics").await?;
//! for (node, status) in admin.cluster_status(Duration::from_secs(2)).await?.members {
//!     if let Err(reason) = status {
//!         println!("{} does not answer: {reason}", client.map().name_of(node));
//!     }
//! }
//! # Ok(())
//! # }
//! ```

// Invariant: a call that names a node is answered by that node, and its errors name the node.

mod databases;
mod definitions;
mod deletions;
mod export;
mod formats;
mod grants;
mod growth;
mod hints;
mod image;
mod local;
mod losses;
mod moves;
mod reach;
mod recovery;
mod repair;
mod restore;
mod retention;
mod shards;
mod status;
mod time;
mod tokens;
mod turn;
mod usage;

use std::{fmt, time::Duration};

use bytes::Bytes;
use quorate_protocol::{boxed, code::Code, encoding, message::Request};
#[doc(hidden)]
pub use quorate_protocol::{
    change::{Change, Outcome, PolicyChange, PolicySpec},
    deletion::Deletion,
    map::{Draining, MoveReason, MoveStep, Wish},
    message::{Image, MovePlan, NodeForecast, PlannedMove, Spanned},
    restore::Metadata,
    token::TokenHash,
};
#[doc(inline)]
pub use quorate_protocol::{
    grant::{Access, ClientGrants, DatabaseGrant, GrantScope},
    id::{DatabaseId, NodeId, ShardId},
    map::{ClusterMap, Database, Policy},
    message::{Deleted, MemberReport, RepairMode, Repaired},
    token::Token,
};
use quorate_transport::connection::{Reply, RequestError};
#[doc(hidden)]
pub use quorate_transport::usage::{ConnectionUsage, NodeTraffic};
use serde::de::DeserializeOwned;
use tokio::time::Instant;

pub use self::{
    databases::PolicyOptions,
    deletions::DeleteQuery,
    repair::{RepairRange, RepairReport},
    status::ClusterReport,
    time::ClusterTime,
    tokens::{TokenRights, TokenSecret},
    usage::{DatabaseUsage, Figure, MeasurementUsage},
};
#[doc(hidden)]
pub use self::{
    definitions::Definitions,
    hints::HintStream,
    image::{ImageDownload, ImageUpload},
    local::{PeerUsage, Usage},
    reach::{Dialler, Direction},
    restore::{Restore, RestoredShard},
    shards::{BucketDigest, DigestRange},
    tokens::{TokenNews, token_hash},
};
use crate::{
    config::deadline_in,
    core::{ClientCore, cluster},
    error::{Error, Explanation},
};

/// The largest answer of a single node, in bytes.
const MAX_ANSWER: usize = 64 << 20;

/// The administrative calls of a client; [`Client::admin`](crate::Client::admin) returns this
/// handle. Calls that change the cluster need a certificate with the role `admin`, and return
/// when this client's map has the change.
///
/// # Errors
/// Every change fails with [`Error::Refused`] if the cluster refuses it, or if there is no leader
/// within [`meta_timeout`](crate::config::ClientConfig::meta_timeout). The error then has the code
/// of the last failure, and the change may still take effect.
#[derive(Clone, Copy)]
pub struct Admin<'a> {
    core: &'a ClientCore,
}

#[doc(hidden)]
impl<'a> Admin<'a> {
    pub(crate) const fn new(core: &'a ClientCore) -> Self {
        Self { core }
    }

    /// Applies any change of metadata, and waits until this client's map has it. The common changes
    /// have methods of their own, such as [`Self::create_database`].
    ///
    /// # Errors
    /// [`Error::Refused`] with the code of the refusal, or with the code of the last failure if
    /// there was no leader within [`meta_timeout`](crate::config::ClientConfig::meta_timeout).
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn change_metadata(self, change: Change) -> Result<Outcome, Error> {
        let deadline = Instant::now() + self.core.config.meta_timeout;
        self.core.reached(deadline).await?;
        self.check_retention(&change).await?;
        cluster::propose(self.core, change, deadline).await.map(|proposed| proposed.outcome)
    }

    /// How many times the client has fetched the whole cluster map again, because the nodes may
    /// have been restored from old copies of their directories. A change of this number means that
    /// the map index may have decreased, so discard anything that you have cached by map index.
    /// [`Client::watch`](crate::Client::watch) reports each reloaded map.
    #[must_use]
    pub fn map_reloads(self) -> u64 {
        self.core.topology.reloads()
    }

    /// Sends a request with a small answer to one node, on a long-lived QUIC stream that many
    /// requests share.
    async fn request<R: Request>(
        self,
        node: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Reply, Error> {
        let deadline = deadline_in(timeout);
        let connection = self.core.dialled_connection(node, deadline).await?;
        let reply = connection.request(request, Bytes::new(), deadline).await;
        reply.map(|(body, _)| body).map_err(|error| node_error(&self.core.name_of(node), error))
    }

    /// Sends a request with a large or slow answer to one node, on a stream of its own.
    async fn exchange<R: Request>(
        self,
        node: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Result<Reply<R>, Error> {
        let deadline = deadline_in(timeout);
        let connection = self.core.dialled_connection(node, deadline).await?;
        let reply = connection.exchange(request, Bytes::new(), deadline, MAX_ANSWER).await;
        reply.map_err(|error| node_error(&self.core.name_of(node), error))
    }

    /// Decodes the list in the payload of a node's answer.
    fn decode<T: DeserializeOwned>(self, node: NodeId, payload: &[u8]) -> Result<T, Error> {
        encoding::from_bytes(payload).map_err(|error| {
            let node = self.core.name_of(node);
            Error::refused(
                Code::Malformed,
                format!("node {node} sent a list that cannot be read: {error}"),
            )
        })
    }
}

impl fmt::Debug for Admin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}

/// The error of a request to the node with this name.
fn node_error(name: &str, error: RequestError) -> Error {
    match error {
        RequestError::Failure(failure) => {
            let why = Explanation::from_node(&failure.detail);
            Error::refused(failure.code, why.map_facts(|facts| format!("node {name}: {facts}")))
        }
        other if !other.retryable() => {
            Error::refused(other.code(), format!("node {name}: {other}"))
        }
        other => Error::unreachable(format!("node {name}"), other.to_string()),
    }
}
