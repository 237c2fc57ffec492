//! Passes each request to the part of the node that answers it.
//!
//! Invariant: work that has begun to change something does not end with its request: it runs as a task of the
//! node. So a client that gives up leaves nothing half done.

mod change;
mod current;
pub(crate) mod definitions;
mod delete;
mod follow;
pub(crate) mod grants;
pub(crate) mod health;
pub(crate) mod hints;
pub(crate) mod image;
mod many_fields;
pub(crate) mod moves;
pub(crate) mod query;
mod repair;
pub(crate) mod schemas;
mod status;
mod survey;
mod tokens;
pub(crate) mod turn;
mod watch;
pub(crate) mod withdrawal;
mod write;

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use futures_util::TryFutureExt;
use quorate_certs::Identity;
use quorate_protocol::{
    change::Change,
    code::Code,
    frame::{Frame, FrameError, Message},
    hello::{Hello, Introduction},
    id::{ClusterId, Epoch, NodeId},
    message::{
        Aggregate, Arrivals, BeginUpload, CheckPassword, ClockRead, Compare, Contact, Delete,
        Deliver, DescribeImage, DialBack, Digest, Failure, Fence, Follow, Gather, Grants, HandOn,
        HintFate, Hints, HintsDo, HintsVerified, HintsVerify, Ingest, InstallImage, Join, KeepTurn,
        List, ListArrivedTimes, ListDefinitions, ListDeletions, ListDrops, ListMoves, LoadRead,
        MakeWish, Mark, MarkList, Marks, Measure, MetaExport, MetaGet, MetaLog, MetaSync,
        MetaWatch, OrderedWrite, Ping, Pong, Probe, Propose, Pull, RaftAppend, RaftAppended,
        RaftInstalled, RaftSnapshot, RaftStand, RaftStanding, RaftVote, RaftVoted, RaftVoters,
        RaftVoting, ReadCheckpoint, ReadClock, ReadImage, ReadLoad, ReadVersion, Recheck, Recover,
        RecoverStep, Relay, Relayed, Repair, Request, Scan, Select, ShardList, Shards, Span,
        Status, Survey, Surveyed, Tokens, Verify, VersionRead, Vitals, Write, WriteImage,
    },
};
use quorate_transport::env::BoxFuture;

use crate::{
    anti_entropy::{self, AntiEntropy},
    context::{
        Context,
        audit::{self, Entry, describe},
    },
    data::DataDir,
    feed::Feeds,
    handoff::Handoff,
    hint_delivery::Deliveries,
    leaving::Departure,
    marks,
    members::{Membership, addresses, directions, duplicates},
    meta::RaftOp,
    repair::Repairs,
    replica::{Replicas, hint_admission::Intake},
    server::{Greeting, Service},
    session::{Peer, ReplySink},
    shard::ShardStore,
};

/// The parts of a running node. Only `start`, which builds it, and the service, which answers from it, see all of them.
pub(crate) struct Core {
    pub(crate) cx: Arc<Context>,
    pub(crate) shards: ShardStore,
    pub(crate) handoff: Arc<Handoff>,
    pub(crate) marks: Arc<marks::Marks>,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) deliveries: Arc<Deliveries>,
    pub(crate) repairs: Arc<Repairs>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) departure: Arc<Departure>,
    pub(crate) transfers: image::Transfers,
    pub(crate) growth: health::growth::Growth,
    pub(crate) measuring: query::usage::Permits,
    pub(crate) renewals: turn::Renewals,
    pub(crate) withdrawal: withdrawal::Withdrawal,
    /// Held while a password is hashed, so that logins take one core at most.
    pub(crate) hashing: Arc<tokio::sync::Mutex<()>>,
    /// The last field, so that the lock of the directory is released after the stores are dropped.
    pub(crate) data: Arc<DataDir>,
}

/// Answers the requests of all sessions.
pub(crate) struct NodeService {
    core: Arc<Core>,
}

impl NodeService {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core }
    }
}

impl Service for NodeService {
    fn greeting(&self) -> Greeting {
        Greeting {
            minor: self.core.cx.pool.dialer().local().minor,
            cluster: self.core.cx.cluster,
            node: self.core.cx.node,
            meta_index: self.core.cx.routing.index(),
            highest_version: self.core.replicas.highest_version(),
        }
    }

    fn vitals(&self, asker: NodeId) -> Option<Vitals> {
        Some(self.core.vitals(asker))
    }

    fn name_of(&self, node: NodeId) -> Option<String> {
        self.core.cx.routing.current().map.node(node).map(|node| node.name.clone())
    }

    fn introduction(&self) -> Arc<Introduction> {
        self.core.cx.pool.dialer().introduction()
    }

    fn admit<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(duplicates::admit(&self.core.membership, peer))
    }

    fn dismissed(&self, peer: &Peer) -> BoxFuture<'static, String> {
        let start = peer.introduction.as_ref().map(|introduction| introduction.start);
        let Some(start) = start.filter(|_| peer.node != NodeId(0)) else {
            return Box::pin(std::future::pending());
        };
        let core = Arc::clone(&self.core);
        Box::pin(async move { core.membership.duplicates.dismissed(start).await })
    }

    fn met(&self, cluster: ClusterId) {
        self.core.cx.pool.dialer().met(cluster);
    }

    fn knock<'a>(
        &'a self,
        who: &'a Identity,
        hello: &'a Hello,
        addr: SocketAddr,
    ) -> BoxFuture<'a, Result<(), String>> {
        self.core.membership.sought(who, hello, addr);
        let mut verdict = Ok(());
        if who.is_node() {
            addresses::call_back(&self.core.cx, hello, addr);
            verdict = self.core.membership.meet_relative(hello, addr);
        }
        Box::pin(std::future::ready(verdict))
    }

    /// A node that has restarted usually dials this node before this node's next dial is due.
    fn seen(&self, peer: &Peer) {
        addresses::seen(&self.core.cx, peer);
        let (node, minor) = (peer.node, peer.minor);
        if node != NodeId(0) && self.core.cx.meta.is_news(node, minor) {
            let core = Arc::clone(&self.core);
            self.core.cx.tasks.spawn(async move { core.cx.meta.note_minor(node, minor).await });
        }
    }

    fn connected(&self, node: NodeId, from: SocketAddr) {
        addresses::connected(&self.core.cx, node, from);
    }

    fn call(&self, peer: Arc<Peer>, request: Frame, reply: ReplySink) -> BoxFuture<'static, ()> {
        let core = Arc::clone(&self.core);
        // Followers stay by the thousand, so they do not get the large state that fits every op.
        if request.op == Follow::OP {
            return Box::pin(async move {
                if let Some(refused) = Box::pin(refusal(&core, &peer, &request)).await {
                    return reply.fail(refused).await;
                }
                let body = request.message::<Follow>();
                // The frame would keep the whole receive buffer alive.
                drop(request);
                match body {
                    Ok(body) => core.follow(&peer, body, reply).await,
                    Err(error) => reply.fail(malformed(&core, &error)).await,
                }
            });
        }
        Box::pin(async move {
            if let Some(refused) = refusal(&core, &peer, &request).await {
                return reply.fail(refused).await;
            }
            // These ops answer with many frames.
            macro_rules! stream {
                ($request:ty, $answer:ident $(, $peer:expr)?) => {
                    match request.message::<$request>() {
                        Ok(body) => core.$answer($($peer,)? body, reply).await,
                        Err(error) => reply.fail(malformed(&core, &error)).await,
                    }
                };
            }
            // These name the epoch of their shard behind their body.
            macro_rules! stream_in_epoch {
                ($request:ty, $answer:ident) => {
                    match request.message_with_more::<$request, Epoch>() {
                        Ok((body, epoch)) => core.$answer(body, epoch, peer.minor, reply).await,
                        Err(error) => reply.fail(malformed(&core, &error)).await,
                    }
                };
            }
            // These may serve a node that makes up for a lost copy.
            macro_rules! stream_for_repair {
                ($request:ty, $answer:ident) => {
                    match request.message::<$request>() {
                        Ok(body) => {
                            let (shard, answer) = (body.shard, core.$answer(body, reply));
                            core.repairs.on_behalf_of(peer.node, shard, answer).await
                        }
                        Err(error) => reply.fail(malformed(&core, &error)).await,
                    }
                };
            }
            match request.op {
                Scan::OP => return stream_in_epoch!(Scan, scan),
                Select::OP => {
                    return match query::select::decode(&request) {
                        Ok((body, epoch, cut)) => {
                            core.select(body, (epoch, cut), peer.minor, reply).await
                        }
                        Err(error) => reply.fail(malformed(&core, &error)).await,
                    };
                }
                List::OP => return stream_in_epoch!(List, names),
                Gather::OP => {
                    return match request.message_with_more::<Gather, u32>() {
                        Ok((body, cut)) => core.gather(&peer, body, cut, reply).await,
                        Err(error) => reply.fail(malformed(&core, &error)).await,
                    };
                }
                Measure::OP => return stream!(Measure, measure),
                Aggregate::OP => return stream!(Aggregate, aggregate),
                Digest::OP => return stream_in_epoch!(Digest, digest),
                Compare::OP => return stream_for_repair!(Compare, compare),
                Pull::OP => {
                    return match request.message_with_more::<Pull, bool>() {
                        Ok((body, compress)) => {
                            let shard = body.shard;
                            let answer = core.pull(body, compress == Some(true), reply);
                            core.repairs.on_behalf_of(peer.node, shard, answer).await
                        }
                        Err(error) => reply.fail(malformed(&core, &error)).await,
                    };
                }
                ReadImage::OP => return stream_for_repair!(ReadImage, read_image),
                Hints::OP => return stream!(Hints, hints),
                Repair::OP => {
                    return match request.message_with_more::<Repair, bool>() {
                        Ok((body, can_wait)) => core.repair(&peer, body, can_wait, reply).await,
                        Err(error) => reply.fail(malformed(&core, &error)).await,
                    };
                }
                MetaWatch::OP => return stream!(MetaWatch, meta_watch, &peer),
                _ => {}
            }
            if let Err(unsent) = dispatch(core, &peer, request, reply).await {
                let (reply, failure) = *unsent;
                reply.fail(failure).await;
            }
        })
    }
}

/// Why a request is not served at all, if it is not.
async fn refusal(core: &Core, peer: &Peer, request: &Frame) -> Option<Failure> {
    if core.membership.is_outlived() {
        let detail = "this node starts again: it goes on in another cluster, or under a new id";
        return Some(core.cx.failure(Code::ShuttingDown, detail));
    }
    if let Some(refused) = core.refused_by_disk(request.op) {
        return Some(refused);
    }
    let refused = core.refused_by_grants(peer, request).await;
    if let Some(refused) = refused.or_else(|| core.refused_by_types(peer, request)) {
        return Some(refused);
    }
    if core.membership.duplicates.is_taken()
        && !matches!(request.op, Ping::OP | Status::OP | Survey::OP | Probe::OP)
    {
        let why = core.membership.duplicates.taken().unwrap_or_default();
        return Some(core.cx.failure(Code::NotReady, why));
    }
    // With the map of an old copy, a client would read nothing of later shards and notice nothing.
    if matches!(request.op, MetaGet::OP | MetaSync::OP | MetaWatch::OP) {
        return core.membership.replaced().map(|why| core.cx.failure(Code::NotReady, why));
    }
    None
}

/// A failure that is still to be sent.
type Unsent = Box<(ReplySink, Failure)>;

/// Answers the ops that have a single reply. An op that changes the cluster is logged here, as an [`Entry`].
async fn dispatch(
    core: Arc<Core>,
    peer: &Peer,
    frame: Frame,
    reply: ReplySink,
) -> Result<(), Unsent> {
    macro_rules! answer {
        ($request:ty, |$body:ident| $work:expr) => {
            match frame.message::<$request>() {
                Ok($body) => answer::<$request>(reply, $work).await,
                Err(error) => Err(Box::new((reply, malformed(&core, &error)))),
            }
        };
    }
    let work = Arc::clone(&core);
    let payload = frame.payload.clone();
    let (asker, introduced) = (peer.node, peer.introduction.is_some());
    let is_other = frame.op == RaftVote::OP && duplicates::is_other(&core.cx, peer);
    match frame.op {
        Ping::OP => answer!(Ping, |_ping| async move { Ok((Pong {}, Bytes::new())) }),
        ReadClock::OP => answer!(ReadClock, |_body| async move {
            let (wall_ns, median_ns) = (work.cx.env.clock.wall_ns(), work.cx.clocks.now());
            Ok((ClockRead { wall_ns, median_ns }, Bytes::new()))
        }),
        Write::OP => match frame.message_with_more::<Write, bool>() {
            Ok((body, is_ahead)) => {
                let write = core.live_write(peer, body, is_ahead, payload);
                match is_ahead {
                    Some(_) => answer::<OrderedWrite>(reply, write).await,
                    None => {
                        let written = write.map_ok(|(answer, covered)| (answer.written, covered));
                        answer::<Write>(reply, written).await
                    }
                }
            }
            Err(error) => Err(Box::new((reply, malformed(&core, &error)))),
        },
        Deliver::OP => answer!(Deliver, |body| async move {
            let task = Arc::clone(&work);
            let deliver = async move {
                let delivered = task.deliver(asker, body, payload).await;
                delivered.map_err(|code| task.cx.failure(code, ""))
            };
            finish(&work, work.cx.tasks.spawn(deliver)).await
        }),
        Mark::OP => answer!(Mark, |body| async move {
            let task = Arc::clone(&work);
            finish(&work, work.cx.tasks.spawn(async move { Ok(task.mark(body).await) })).await
        }),
        Recheck::OP => answer!(Recheck, |body| work.recheck(peer, body).map_ok(bare)),
        Arrivals::OP => {
            answer!(Arrivals, |body| async move {
                anti_entropy::answer(&work.anti_entropy, asker, body, &payload)
            })
        }
        HintFate::OP => {
            answer!(HintFate, |body| async move { Ok((work.hint_fate(body), Bytes::new())) })
        }
        HandOn::OP => {
            answer!(HandOn, |body| async move {
                Ok((work.deliveries.hand_on(body).await, Bytes::new()))
            })
        }
        MetaGet::OP => answer!(MetaGet, |body| async move { Ok(work.meta_get(peer, body).await) }),
        MetaSync::OP => answer!(MetaSync, |body| async move { work.meta_sync(peer, body).await }),
        MetaLog::OP => {
            answer!(MetaLog, |_body| async move { Ok((work.meta_log().await?, Bytes::new())) })
        }
        Propose::OP => answer!(Propose, |body| async move {
            let change = Change::decode(&payload);
            let change = change.map_err(|why| work.cx.failure(Code::Malformed, why.to_string()))?;
            // Only a node can have logged the request before it forwarded it.
            let is_logged = body.forwarded && peer.identity.is_node();
            let action = describe::change(&work.cx.meta.map(), &change).filter(|_| !is_logged);
            let entry = Entry::begin(peer, action);
            let proposed = work.propose(peer, body, change).await;
            entry.end_if(proposed, |(proposed, _)| audit::is_accepted(proposed))
        }),
        Delete::OP => answer!(Delete, |body| async move {
            let request = postcard::from_bytes(&payload).ok();
            let action = request.map(|request| describe::deletion(&work.cx.meta.map(), &request));
            let entry = Entry::begin(peer, action);
            Ok((entry.end(work.delete(body, &payload).await)?, Bytes::new()))
        }),
        ListDeletions::OP => {
            answer!(ListDeletions, |body| async move { work.deletion_list(body).await })
        }
        ListDrops::OP => answer!(ListDrops, |body| async move { work.drop_list(peer, body).await }),
        ReadVersion::OP => answer!(ReadVersion, |_body| async move {
            Ok((VersionRead { highest: work.replicas.highest_version() }, Bytes::new()))
        }),
        MakeWish::OP => answer!(MakeWish, |body| async move {
            let action = (!body.dry_run).then(|| describe::wish(&work.cx.meta.map(), body.wish));
            Entry::begin(peer, action).end(work.make_wish(body).await)
        }),
        ListMoves::OP => answer!(ListMoves, |body| work.move_list(body)),
        ReadLoad::OP => answer!(ReadLoad, |_body| async move {
            Ok((LoadRead {}, work.encoded(&work.load().await)?))
        }),
        Grants::OP => answer!(Grants, |body| async move { work.grant_list(peer, body).await }),
        Tokens::OP => answer!(Tokens, |body| async move { work.token_list(peer, body).await }),
        ListDefinitions::OP => answer!(ListDefinitions, |body| work.definition_list(peer, body)),
        KeepTurn::OP => {
            answer!(
                KeepTurn,
                |body| async move { Ok((work.keep_turn(body, &payload)?, Bytes::new())) }
            )
        }
        ReadCheckpoint::OP => answer!(ReadCheckpoint, |body| work.read_checkpoint(body)),
        ListArrivedTimes::OP => {
            answer!(ListArrivedTimes, |body| async move { work.arrived_times(body) })
        }
        CheckPassword::OP => {
            answer!(CheckPassword, |body| work.check_password(peer, body, payload))
        }
        Join::OP => {
            let name = peer.identity.name().to_owned();
            // Only a member may forward the join of another node.
            let stranger = peer.node == NodeId(0);
            let minor = peer.minor;
            answer!(Join, |body| async move {
                let level = work.cx.meta.level();
                if minor < level {
                    let detail = format!(
                        "this cluster uses what came with minor version {level} of the protocol, \
                         the node speaks {minor}: install the version that the members run"
                    );
                    return Err(work.cx.failure(Code::Unsupported, detail));
                }
                if stranger && body.forwarded_for.is_some() {
                    return Err(work.cx.failure(Code::Unauthorised, "only members pass joins on"));
                }
                let action = describe::join(&work.cx.meta.map(), &name, &body);
                let entry = Entry::begin(peer, action);
                Ok((entry.end(work.join(name, minor, body).await)?, Bytes::new()))
            })
        }
        Verify::OP => {
            answer!(
                Verify,
                |body| async move { Ok((work.verify(asker, body).await?, Bytes::new())) }
            )
        }
        Shards::OP => answer!(Shards, |_body| async move {
            let list = postcard::to_stdvec(&work.shard_states().await);
            let list = list.map_err(|why| work.cx.failure(Code::Internal, why.to_string()))?;
            Ok((ShardList {}, list.into()))
        }),
        HintsDo::OP => answer!(HintsDo, |body| async move {
            let task = Arc::clone(&work);
            let entry = Entry::begin(peer, describe::hints(&work.cx.meta.map(), &body));
            let done = work.cx.tasks.spawn(async move { task.hints_do(body).await }).await;
            let broken = |_| Err(work.cx.failure(Code::Internal, "the request's task failed"));
            Ok((entry.end_if(done.unwrap_or_else(broken), |hints| hints.done > 0)?, Bytes::new()))
        }),
        Marks::OP => answer!(Marks, |_body| async move { Ok((MarkList {}, work.mark_list()?)) }),
        HintsVerify::OP => answer!(HintsVerify, |_body| async move {
            Ok((HintsVerified {}, work.hints_verify().await?))
        }),
        Status::OP => {
            answer!(Status, |_body| async move { Ok((work.status().await, Bytes::new())) })
        }
        Survey::OP => answer!(Survey, |body| async move {
            let (node, meta_index) = (work.cx.node, work.cx.routing.index());
            Ok((Surveyed { node, meta_index }, work.survey(body).await?))
        }),
        Contact::OP => {
            answer!(Contact, |body| async move {
                Ok((work.membership.contact(peer, body), Bytes::new()))
            })
        }
        Fence::OP => {
            answer!(Fence, |body| async move {
                Ok((work.repairs.fence(body.meta_index).await?, Bytes::new()))
            })
        }
        Span::OP => {
            answer!(Span, |body| async move { Ok((work.replicas.span(body).await?, Bytes::new())) })
        }
        MetaExport::OP => answer!(MetaExport, |body| work.meta_export(body, peer.minor)),
        DescribeImage::OP => answer!(DescribeImage, |body| {
            work.repairs.on_behalf_of(peer.node, body.shard, work.describe_image(body))
        }),
        BeginUpload::OP => answer!(BeginUpload, |body| work.begin_upload(body)),
        WriteImage::OP => answer!(WriteImage, |body| work.write_image(body, payload)),
        InstallImage::OP => answer!(InstallImage, |body| work.install_image(body)),
        Ingest::OP => answer!(Ingest, |body| work.ingest(body, payload)),
        Recover::OP => answer!(Recover, |body| async move {
            let task = Arc::clone(&work);
            let action = "recover from the loss of a majority, as a new cluster".to_owned();
            let entry = Entry::begin(peer, (body.step == RecoverStep::Begin).then_some(action));
            let done =
                work.cx.tasks.spawn(async move { task.membership.recover(body).await }).await;
            let broken = |_| Err(work.cx.failure(Code::Internal, "the request's task failed"));
            entry.end_if(done.unwrap_or_else(broken), |(it, _)| it.cluster != ClusterId(0))
        }),
        RaftAppend::OP => answer!(RaftAppend, |_body| async move {
            Ok((RaftAppended {}, raft(&work, peer, RaftOp::Append, &payload).await?))
        }),
        // A node that has left may ask for votes until the group has dropped it, because it may have entries that no
        // other node has.
        RaftVote::OP
            if (work.cx.has_left(peer.node) || work.cx.is_named_as_left(peer.identity.name()))
                && !work.cx.meta.members().contains(&peer.node) =>
        {
            let detail = format!("node {} has left the cluster", peer.identity.name());
            Err(Box::new((reply, core.cx.failure(Code::Unauthorised, detail))))
        }
        RaftVote::OP => answer!(RaftVote, |_body| async move {
            work.membership.may_vote(asker, introduced).await?;
            if is_other {
                return Err(work.cx.failure(Code::NotReady, "another process is this node"));
            }
            Ok((RaftVoted {}, raft(&work, peer, RaftOp::Vote, &payload).await?))
        }),
        RaftSnapshot::OP => answer!(RaftSnapshot, |_body| async move {
            Ok((RaftInstalled {}, raft(&work, peer, RaftOp::Snapshot, &payload).await?))
        }),
        Relay::OP => answer!(Relay, |body| {
            directions::relay(&work.cx, body, payload).map_ok(|answer| (Relayed {}, answer))
        }),
        Probe::OP => answer!(Probe, |body| work.membership.probe(body).map_ok(bare)),
        DialBack::OP => {
            answer!(DialBack, |body| Box::pin(work.membership.dial_back(peer, body)).map_ok(bare))
        }
        RaftStand::OP => answer!(RaftStand, |body| async move {
            let stands = work.cx.meta.stand(peer.node, body.term).await;
            stands.map_err(|error| work.cx.failure(error.code(), error.to_string()))?;
            Ok((RaftStanding {}, Bytes::new()))
        }),
        RaftVoters::OP => answer!(RaftVoters, |_body| async move {
            Ok((RaftVoting { voters: work.cx.meta.voters().await }, Bytes::new()))
        }),
        op => {
            let failure = core.cx.failure(Code::Unsupported, format!("op {op:#06x}"));
            Err(Box::new((reply, failure)))
        }
    }
}

/// An answer without a payload.
const fn bare<T>(message: T) -> (T, Bytes) {
    (message, Bytes::new())
}

/// Sends the result of a request.
async fn answer<R: Request>(
    reply: ReplySink,
    work: impl Future<Output = Result<(R::Reply, Bytes), Failure>>,
) -> Result<(), Unsent> {
    match work.await {
        Ok((message, payload)) => {
            reply.send(&message, payload).await;
            Ok(())
        }
        Err(failure) => Err(Box::new((reply, failure))),
    }
}

/// Waits for a task that changes something; dropping this leaves the task running.
async fn finish<T>(
    core: &Core,
    task: tokio::task::JoinHandle<Result<T, Failure>>,
) -> Result<(T, Bytes), Failure> {
    match task.await {
        Ok(Ok(reply)) => Ok((reply, Bytes::new())),
        Ok(Err(failure)) => Err(failure),
        Err(_) => Err(core.cx.failure(Code::Internal, "the request's task failed")),
    }
}

async fn raft(core: &Core, peer: &Peer, op: RaftOp, payload: &[u8]) -> Result<Bytes, Failure> {
    directions::check_dialable(&core.cx, peer).await?;
    let answered = core.cx.meta.serve(op, payload).await;
    answered.map_err(|error| core.cx.failure(error.code(), error.to_string()))
}

fn malformed(core: &Core, error: &FrameError) -> Failure {
    core.cx.failure(Code::Malformed, error.to_string())
}
