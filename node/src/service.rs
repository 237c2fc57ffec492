//! The node's request router: passes each request to the module that answers it. Ops with a stream
//! of replies are matched here, and those with a single reply in `dispatch`.
//!
//! Invariant: work that has begun to change something runs as a task of the node, so cancelling its
//! request does not cancel it. A client that gives up therefore leaves nothing half done.

mod change;
mod current;
pub(crate) mod definitions;
mod delete;
mod dispatch;
mod follow;
pub(crate) mod grants;
pub(crate) mod health;
pub(crate) mod hints;
pub(crate) mod image;
mod moves;
pub(crate) mod query;
mod repair;
pub(crate) mod reports;
mod status;
mod survey;
mod times;
mod tokens;
pub(crate) mod turn;
mod uncancelled;
mod watch;
mod write;

use std::{net::SocketAddr, sync::Arc};

use futures_util::FutureExt;
use quorate_certs::Identity;
use quorate_protocol::{
    code::Code,
    frame::{Frame, FrameError, Message},
    hello::{Hello, Introduction},
    id::{ClusterId, Epoch, NodeId},
    message::{
        Compare, Digest, Failure, Follow, Gather, Hints, List, ListUnion, Locate, Measure, MetaGet,
        MetaSync, MetaWatch, Ping, Probe, Pull, ReadImage, Repair, Scan, Select, Status, Survey,
        Vitals, Write,
    },
};
use quorate_transport::env::BoxFuture;

use crate::{
    anti_entropy::AntiEntropy,
    context::NodeContext,
    data::DataDir,
    feed::ChangeFeeds,
    handoff::Handoff,
    hint_delivery::HintDeliveries,
    leaving::NodeDeparture,
    marks,
    members::{ClusterMembership, addresses, duplicates},
    repair::RepairService,
    replica::{LocalReplicas, hint_admission::HintAdmission},
    server::{Greeting, Service},
    session::{Peer, ReplySink},
    shard::ShardStore,
    tasks::{
        forgetting::FieldGc, moves::MoveCoordinator, schemas::InventoryService,
        space_trend::SpaceTrend, withdrawal::DiskHealthMonitor,
    },
};

/// All components of a running node. Only two modules see them all: `start`, which builds this
/// struct, and `service`, which uses it to answer requests.
pub(crate) struct NodeServices {
    pub(crate) cx: Arc<NodeContext>,
    pub(crate) shards: ShardStore,
    pub(crate) handoff: Arc<Handoff>,
    pub(crate) marks: Arc<marks::Marks>,
    pub(crate) feeds: Arc<ChangeFeeds>,
    pub(crate) hint_admission: Arc<HintAdmission>,
    pub(crate) replicas: Arc<LocalReplicas>,
    pub(crate) membership: Arc<ClusterMembership>,
    pub(crate) deliveries: Arc<HintDeliveries>,
    pub(crate) repairs: Arc<RepairService>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) departure: Arc<NodeDeparture>,
    pub(crate) moves: Arc<MoveCoordinator>,
    pub(crate) schemas: Arc<InventoryService>,
    pub(crate) field_gc: Arc<FieldGc>,
    pub(crate) disk_health: Arc<DiskHealthMonitor>,
    pub(crate) space_trend: Arc<SpaceTrend>,
    pub(crate) transfers: image::ImageTransfers,
    pub(crate) limit_watch: health::limits::LimitWatch,
    pub(crate) reports: reports::GatewayLossReports,
    /// Problems with the machine, as reported by the program that hosts this node. Operators see
    /// them as notices (health warnings).
    pub(crate) host_notices: std::sync::Mutex<Vec<quorate_protocol::message::Notice>>,
    /// Why the gateway in this process needs no login, if there is such a gateway.
    pub(crate) open_gateway: std::sync::OnceLock<quorate_protocol::message::OpenGateway>,
    /// Limits how many requests for disk usage run at once.
    pub(crate) usage_permits: query::usage::MeasurePermits,
    /// Tracks the renewals of a gateway's lease. That lease gives one gateway at a time the right
    /// to run the continuous queries and subscriptions.
    pub(crate) renewals: turn::LeaseRenewals,
    /// This lock is held while a password is hashed, so that logins use at most one CPU core.
    pub(crate) password_hashing: Arc<tokio::sync::Mutex<()>>,
    /// The data directory. It must be the last field, so that its lock is released only after the
    /// stores are dropped.
    pub(crate) data: Arc<DataDir>,
}

/// Answers the requests of all sessions.
pub(crate) struct NodeService {
    services: Arc<NodeServices>,
}

impl NodeService {
    pub(crate) fn new(services: Arc<NodeServices>) -> Self {
        Self { services }
    }
}

impl Service for NodeService {
    fn greeting(&self) -> Greeting {
        Greeting {
            minor: self.services.cx.pool.dialer().local().minor,
            cluster: self.services.cx.cluster,
            node: self.services.cx.node,
            meta_index: self.services.cx.routing.index(),
            highest_version: self.services.replicas.highest_version(),
        }
    }

    fn vitals(&self, asker: NodeId) -> Option<Vitals> {
        Some(self.services.disk_health.vitals(asker))
    }

    fn name_of(&self, node: NodeId) -> Option<String> {
        self.services.cx.routing.current().map.node(node).map(|node| node.name.clone())
    }

    fn introduction(&self) -> Arc<Introduction> {
        self.services.cx.pool.dialer().introduction()
    }

    fn admit<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(duplicates::admit(&self.services.membership, peer))
    }

    fn dismissed(&self, peer: &Peer) -> BoxFuture<'static, String> {
        let start = peer.introduction.as_ref().map(|introduction| introduction.start);
        let Some(start) = start.filter(|_| peer.node != NodeId(0)) else {
            return Box::pin(std::future::pending());
        };
        let services = Arc::clone(&self.services);
        Box::pin(async move { services.membership.duplicates.dismissed(start).await })
    }

    fn stepped_back(&self, peer: &Peer) -> BoxFuture<'static, String> {
        if peer.node == NodeId(0) {
            return Box::pin(std::future::pending());
        }

        let services = Arc::clone(&self.services);
        Box::pin(async move { services.membership.duplicates.until_taken().await })
    }

    fn met(&self, cluster: ClusterId) {
        self.services.cx.pool.dialer().met(cluster);
    }

    fn knock<'a>(
        &'a self,
        identity: &'a Identity,
        hello: &'a Hello,
        addr: SocketAddr,
    ) -> BoxFuture<'a, Result<(), String>> {
        // Refuse members while this process is a duplicate, so that they do not mistake it for the
        // node.
        if let Some(why) = self.services.membership.duplicates.taken()
            && hello.node != NodeId(0)
        {
            return Box::pin(std::future::ready(Err(why)));
        }

        self.services.membership.note_foreign_dial(identity, hello, addr);
        let mut verdict = Ok(());
        if identity.is_node() {
            addresses::call_back(&self.services.cx, hello, addr);
            verdict = self.services.membership.check_related_cluster(hello, addr);
        }
        Box::pin(std::future::ready(verdict))
    }

    /// Records the address and protocol version of a peer that has connected. This is how the node
    /// usually learns that a peer has restarted: the peer dials this node before this node's next
    /// attempt to dial the peer is due.
    fn seen(&self, peer: &Peer) {
        addresses::seen(&self.services.cx, peer);
        let node = peer.node;
        let minor = peer.minor;
        if node != NodeId(0) && self.services.cx.meta.is_news(node, minor) {
            let services = Arc::clone(&self.services);
            self.services
                .cx
                .tasks
                .spawn(async move { services.cx.meta.note_minor(node, minor).await }.boxed());
        }
    }

    fn connected(&self, node: NodeId, from: SocketAddr) {
        addresses::connected(&self.services.cx, node, from);
    }

    fn call(&self, peer: Arc<Peer>, request: Frame, reply: ReplySink) -> BoxFuture<'static, ()> {
        let services = Arc::clone(&self.services);
        // A `Follow` request subscribes to a shard, and thousands may stay open at once. They get a
        // small future of their own, because the future for all other requests is as large as the
        // largest op needs.
        if request.op == Follow::OP {
            return Box::pin(async move {
                if let Some(refused) = Box::pin(refusal_for(&services, &peer, &request)).await {
                    return reply.fail(refused).await;
                }
                let body = request.message_with_more();
                // The frame is dropped early, because it would keep the whole receive buffer alive.
                drop(request);
                match body {
                    Ok((body, condition)) => services.follow(&peer, body, condition, reply).await,
                    Err(error) => reply.fail(malformed(&services, &error)).await,
                }
            });
        }

        // Writes get a small future too, because they are the most frequent requests.
        if request.op == Write::OP {
            return Box::pin(async move {
                if let Some(refused) = refusal_for(&services, &peer, &request).await {
                    return reply.fail(refused).await;
                }
                match services.live_write(&peer, request).await {
                    Ok(frame) => reply.send_frame(frame).await,
                    Err(failure) => reply.fail(failure).await,
                }
            });
        }

        Box::pin(async move {
            if let Some(refused) = refusal_for(&services, &peer, &request).await {
                return reply.fail(refused).await;
            }
            // Decodes a request, and calls a handler that streams its reply in many frames.
            macro_rules! stream {
                ($request:ty, $answer:ident $(, $peer:expr)?) => {
                    match request.message::<$request>() {
                        Ok(body) => services.$answer($($peer,)? body, reply).await,
                        Err(error) => reply.fail(malformed(&services, &error)).await,
                    }
                };
            }

            // Like `stream!`, for requests that carry the epoch of their shard after the body.
            macro_rules! stream_in_epoch {
                ($request:ty, $answer:ident) => {
                    match request.message_with_more::<$request, Epoch>() {
                        Ok((body, epoch)) => services.$answer(body, epoch, reply).await,
                        Err(error) => reply.fail(malformed(&services, &error)).await,
                    }
                };
            }

            // Decodes a request and streams its reply, for ops that a peer may use to rebuild a
            // lost replica. Rebuilding has a guaranteed share of this node's time. `on_behalf_of`
            // runs the handler within that share if the peer or this node is rebuilding the shard.
            macro_rules! stream_for_repair {
                ($request:ty, $answer:ident) => {
                    match request.message::<$request>() {
                        Ok(body) => {
                            let shard = body.shard;
                            let answer = services.$answer(body, reply);
                            services.repairs.on_behalf_of(peer.node, shard, answer).await
                        }
                        Err(error) => reply.fail(malformed(&services, &error)).await,
                    }
                };
            }

            match request.op {
                Scan::OP => return stream_in_epoch!(Scan, scan),
                Select::OP => {
                    return match query::select_op::decode(&request) {
                        Ok((body, epoch, cut)) => services.select(body, epoch, cut, reply).await,
                        Err(error) => reply.fail(malformed(&services, &error)).await,
                    };
                }
                List::OP => return stream_in_epoch!(List, names),
                ListUnion::OP => return stream!(ListUnion, list_union),
                Locate::OP => return stream!(Locate, locate),
                Gather::OP => {
                    return match request.message_with_more::<Gather, u32>() {
                        Ok((body, cut)) => services.gather(body, cut, reply).await,
                        Err(error) => reply.fail(malformed(&services, &error)).await,
                    };
                }
                Measure::OP => return stream!(Measure, measure),
                Digest::OP => return stream_in_epoch!(Digest, digest),
                Compare::OP => return stream_for_repair!(Compare, compare),
                Pull::OP => {
                    return match request.message_with_more::<Pull, bool>() {
                        Ok((body, compress)) => {
                            let shard = body.shard;
                            let answer = services.pull(body, compress == Some(true), reply);
                            services.repairs.on_behalf_of(peer.node, shard, answer).await
                        }
                        Err(error) => reply.fail(malformed(&services, &error)).await,
                    };
                }
                ReadImage::OP => return stream_for_repair!(ReadImage, read_image),
                Hints::OP => return stream!(Hints, hints),
                Repair::OP => {
                    return match request.message_with_more::<Repair, bool>() {
                        Ok((body, can_wait)) => services.repair(&peer, body, can_wait, reply).await,
                        Err(error) => reply.fail(malformed(&services, &error)).await,
                    };
                }
                MetaWatch::OP => return stream!(MetaWatch, meta_watch, &peer),
                _ => {}
            }

            match dispatch::dispatch(services, &peer, request).await {
                Ok(frame) => reply.send_frame(frame).await,
                Err(failure) => reply.fail(failure).await,
            }
        })
    }
}

/// Runs the checks that apply to every request. Returns the failure to reply with if the request
/// must be refused.
async fn refusal_for(services: &NodeServices, peer: &Peer, request: &Frame) -> Option<Failure> {
    if services.membership.needs_restart() {
        let detail = "this node is restarting; its log says why";
        return Some(services.cx.failure(Code::ShuttingDown, detail));
    }
    if let Some(refused) = services.disk_health.refused_by_disk(request.op) {
        return Some(refused);
    }
    if let Some(refused) = services.refused_by_grants(peer, request).await {
        return Some(refused);
    }
    // A duplicate process still reports its state to clients. It must not answer members, because
    // its answer to a ping would tell them that it serves.
    if services.membership.duplicates.is_taken()
        && (peer.node != NodeId(0)
            || !matches!(request.op, Ping::OP | Status::OP | Survey::OP | Probe::OP))
    {
        let why = services.membership.duplicates.taken().unwrap_or_default();
        return Some(services.cx.failure(Code::NotReady, why));
    }
    // A node that was restored from an old copy must not hand out its map. A client with that map
    // would silently miss all shards that were created later.
    if matches!(request.op, MetaGet::OP | MetaSync::OP | MetaWatch::OP) {
        return services.membership.replaced().map(|why| services.cx.failure(Code::NotReady, why));
    }
    None
}

/// Builds the failure for a request that cannot be decoded.
fn malformed(services: &NodeServices, error: &FrameError) -> Failure {
    services.cx.failure(Code::Malformed, error.to_string())
}
