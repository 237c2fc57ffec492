//! Decodes the requests that have a single reply, and calls the component of the node that answers
//! each.
//!
//! Invariant: every request gets either its reply or a failure.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryFutureExt;
use quorate_protocol::{
    change::Change,
    code::Code,
    encoding,
    frame::{Frame, FrameError, Message},
    id::{ClusterId, NodeId},
    message::{
        AcceptVersions, Arrivals, BeginUpload, CheckFormat, CheckPassword, ClockRead, ConfirmTime,
        Contact, Delete, Deliver, DescribeImage, DialBack, Failure, Fence, FormatChecked, Grants,
        HandOn, HintFate, HintsDo, HintsVerified, HintsVerify, Ingest, InstallImage, Join,
        KeepTurn, ListArrivedTimes, ListDefinitions, ListDeletions, ListDrops, ListMoves,
        ListNewDeletions, LoadRead, LossReported, MakeWish, Mark, MarkList, Marks, MetaExport,
        MetaGet, MetaLog, MetaSync, Ping, Pong, Probe, Propose, RaftAppend, RaftAppended,
        RaftInstalled, RaftSnapshot, RaftStand, RaftStanding, RaftVote, RaftVoted, RaftVoters,
        RaftVoting, ReadCheckpoint, ReadClock, ReadHandover, ReadLoad, ReadTimes, ReadVersion,
        Recheck, Recover, RecoverStep, Relay, Relayed, ReportLoss, Request, SearchFields,
        ShardList, Shards, Span, Status, Survey, Surveyed, Tokens, Verify, VersionRead, WriteImage,
    },
};

use super::{NodeServices, change::LostVote, malformed};
use crate::{
    anti_entropy,
    clock::{ReadTimesAndJump, TimesAndJump},
    context::audit::{self, AuditEntry, describe},
    members::{directions, duplicates},
    meta::RaftOp,
    session::Peer,
};

/// The encoded reply to a request, or why the request has failed.
pub(super) type DispatchResult = Result<Result<Frame, FrameError>, Failure>;

/// Answers the ops that have a single reply. An op that changes the cluster is written to the audit
/// log here, through an [`AuditEntry`].
pub(super) async fn dispatch(
    services: Arc<NodeServices>,
    peer: &Peer,
    frame: Frame,
) -> DispatchResult {
    // Decodes the request as `$body`, awaits `$work`, and encodes its reply.
    macro_rules! answer {
        ($request:ty, |$body:ident| $work:expr) => {
            match frame.message::<$request>() {
                Ok($body) => encode::<$request>($work.await),
                Err(error) => Err(malformed(&services, &error)),
            }
        };
    }

    let work = Arc::clone(&services);
    let payload = frame.payload.clone();
    let asker = peer.node;
    // Whether a vote is requested by a second process of a node that is connected already.
    let is_other = frame.op == RaftVote::OP && duplicates::is_other(&services.cx, peer);

    match frame.op {
        Ping::OP => answer!(Ping, |_ping| async move { Ok((Pong {}, Bytes::new())) }),
        ReadClock::OP => answer!(ReadClock, |_body| async move {
            let wall_ns = work.cx.env.clock.wall_ns();
            let median_ns = work.cx.clocks.now();
            Ok((ClockRead { wall_ns, median_ns }, Bytes::new()))
        }),
        ReadTimes::OP if peer.minor >= ReadTimesAndJump::MINOR => {
            answer!(ReadTimesAndJump, |_body| async move {
                let times = work.read_times();
                // The jump is read last, so that a time after it never comes without it.
                Ok(without_payload(TimesAndJump { times, long_jump: work.cx.clocks.long_jump() }))
            })
        }
        ReadTimes::OP => {
            answer!(ReadTimes, |_body| async move { Ok(without_payload(work.read_times())) })
        }
        ConfirmTime::OP => answer!(ConfirmTime, |body| async move {
            let action = (body.up_to_ns > 0).then(|| "confirm the time".to_owned());
            let entry = AuditEntry::begin(peer, action);
            entry
                .end_if(work.confirm_time(body).await, |confirmed| {
                    confirmed.trusted_ns == confirmed.median_ns
                })
                .map(without_payload)
        }),
        AcceptVersions::OP => answer!(AcceptVersions, |_body| async move {
            let entry = AuditEntry::begin(peer, Some("accept disputed versions".to_owned()));
            entry
                .end_if(work.accept_versions().await, |accepted| accepted.version.is_some())
                .map(without_payload)
        }),
        ReportLoss::OP => match frame.message_with_more::<ReportLoss, bool>() {
            Ok((body, is_refusal)) => {
                services.reports.add(peer.identity.name(), &body, is_refusal == Some(true));
                encode::<ReportLoss>(Ok(without_payload(LossReported {})))
            }
            Err(error) => Err(malformed(&services, &error)),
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
        Recheck::OP => answer!(Recheck, |body| work.recheck(peer, body).map_ok(without_payload)),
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
            answer!(MetaLog, |_body| async move {
                Ok((work.membership.meta_log().await?, Bytes::new()))
            })
        }
        Propose::OP => answer!(Propose, |body| async move {
            let change = Change::decode(&payload);
            let change = change.map_err(|why| work.cx.failure(Code::Malformed, why.to_string()))?;
            // A forwarded request is already in the audit log of the forwarding node. Only a node
            // is trusted to claim that.
            let is_logged = body.forwarded && peer.identity.is_node();
            let action = describe::change(&work.cx.meta.map(), &change).filter(|_| !is_logged);
            let entry = AuditEntry::begin(peer, action);
            let lost_vote = LostVote::of(&body, &change);
            let answer = work.propose(peer, body, change).await;
            let answer = entry.end_if(answer, |(proposed, _)| audit::is_accepted(proposed))?;

            if let Some(lost_vote) = lost_vote {
                lost_vote.confirm(&work.cx, &answer.0).await?;
            }
            Ok(answer)
        }),
        Delete::OP => answer!(Delete, |body| async move {
            let request = encoding::from_bytes(&payload).ok();
            let action = request.map(|request| describe::deletion(&work.cx.meta.map(), &request));
            let entry = AuditEntry::begin(peer, action);
            Ok((entry.end(work.delete(body, &payload).await)?, Bytes::new()))
        }),
        ListDeletions::OP => {
            answer!(ListDeletions, |body| async move { work.deletion_list(body).await })
        }
        ListNewDeletions::OP => {
            answer!(ListNewDeletions, |body| async move { work.new_deletions(body).await })
        }
        ListDrops::OP => answer!(ListDrops, |body| async move { work.drop_list(peer, body).await }),
        ReadVersion::OP => answer!(ReadVersion, |_body| async move {
            Ok((VersionRead { highest: work.replicas.highest_version() }, Bytes::new()))
        }),
        MakeWish::OP => answer!(MakeWish, |body| async move {
            let action = (!body.dry_run).then(|| describe::wish(&work.cx.meta.map(), body.wish));
            AuditEntry::begin(peer, action).end(work.make_wish(body).await)
        }),
        ListMoves::OP => answer!(ListMoves, |body| work.move_list(body)),
        ReadLoad::OP => answer!(ReadLoad, |_body| async move {
            Ok((LoadRead {}, work.cx.encoded(&work.moves.load().await)?))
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
        ReadHandover::OP => answer!(ReadHandover, |_body| async move { Ok(work.read_handover()) }),
        ListArrivedTimes::OP => {
            answer!(ListArrivedTimes, |body| async move { work.arrived_times(body) })
        }
        CheckPassword::OP => {
            answer!(CheckPassword, |body| work.check_password(peer, body, payload))
        }
        Join::OP => {
            let name = peer.identity.name().to_owned();
            // Only a member may forward the join of another node.
            let is_outsider = peer.node == NodeId(0);
            let minor = peer.minor;
            answer!(Join, |body| async move {
                let level = work.cx.meta.level();
                if minor < level {
                    let detail = format!(
                        "this cluster needs protocol 1.{level}, but the node speaks 1.{minor}; \
                         help: install the version that the members run"
                    );
                    return Err(work.cx.failure(Code::Unsupported, detail));
                }
                if is_outsider && body.forwarded_for.is_some() {
                    return Err(work
                        .cx
                        .failure(Code::Unauthorised, "only members may forward a join"));
                }
                let action = describe::join(&work.cx.meta.map(), &name, &body);
                let entry = AuditEntry::begin(peer, action);
                Ok((entry.end(work.join(name, body).await)?, Bytes::new()))
            })
        }
        Verify::OP => {
            answer!(
                Verify,
                |body| async move { Ok((work.verify(asker, body).await?, Bytes::new())) }
            )
        }
        Shards::OP => answer!(Shards, |_body| async move {
            let list = encoding::to_vec(&work.shard_states().await);
            let list = list.map_err(|why| work.cx.failure(Code::Internal, why.to_string()))?;
            Ok((ShardList {}, list.into()))
        }),
        HintsDo::OP => answer!(HintsDo, |body| async move {
            let task = Arc::clone(&work);
            let entry = AuditEntry::begin(peer, describe::hints(&work.cx.meta.map(), &body));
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
            let node = work.cx.node;
            let meta_index = work.cx.routing.index();
            Ok((Surveyed { node, meta_index }, work.survey(&peer.identity, body).await?))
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
        SearchFields::OP => {
            answer!(SearchFields, |body| Box::pin(work.field_gc.search_fields(body, payload)))
        }
        Span::OP => {
            answer!(Span, |body| async move { Ok((work.replicas.span(body).await?, Bytes::new())) })
        }
        MetaExport::OP => answer!(MetaExport, |body| work.meta_export(body)),
        DescribeImage::OP => answer!(DescribeImage, |body| {
            work.repairs.on_behalf_of(peer.node, body.shard, work.describe_image(body))
        }),
        BeginUpload::OP => answer!(BeginUpload, |body| work.begin_upload(body)),
        WriteImage::OP => answer!(WriteImage, |body| work.write_image(body, payload)),
        InstallImage::OP => answer!(InstallImage, |body| work.install_image(body)),
        Ingest::OP => answer!(Ingest, |body| work.ingest(body, payload)),
        CheckFormat::OP => answer!(CheckFormat, |body| async move {
            let CheckFormat { format } = body;
            if format > crate::shard::FORMAT {
                let detail = format!(
                    "shards of format {format} need a later version; help: upgrade every node"
                );
                return Err(work.cx.failure(Code::Unsupported, detail));
            }
            Ok(without_payload(FormatChecked {}))
        }),
        Recover::OP => answer!(Recover, |body| async move {
            let task = Arc::clone(&work);
            let action = "recover from the loss of a majority, as a new cluster".to_owned();
            let entry =
                AuditEntry::begin(peer, (body.step == RecoverStep::Begin).then_some(action));
            let done =
                work.cx.tasks.spawn(async move { task.membership.recover(body).await }).await;
            let broken = |_| Err(work.cx.failure(Code::Internal, "the request's task failed"));
            entry.end_if(done.unwrap_or_else(broken), |(answer, _)| answer.cluster != ClusterId(0))
        }),
        RaftAppend::OP => answer!(RaftAppend, |_body| async move {
            Ok((RaftAppended {}, raft(&work, peer, RaftOp::Append, &payload).await?))
        }),
        // A node that has left may ask for votes until the group has dropped it, because it may
        // have entries that no other node has.
        RaftVote::OP
            if (work.cx.has_left(peer.node) || work.cx.is_named_as_left(peer.identity.name()))
                && !work.cx.meta.members().contains(&peer.node) =>
        {
            let detail = format!("node {} has left the cluster", peer.identity.name());
            Err(services.cx.failure(Code::Unauthorised, detail))
        }
        RaftVote::OP => answer!(RaftVote, |_body| async move {
            work.membership.may_vote(asker).await?;
            if is_other {
                return Err(work
                    .cx
                    .failure(Code::NotReady, "another process is running as this node"));
            }
            Ok((RaftVoted {}, raft(&work, peer, RaftOp::Vote, &payload).await?))
        }),
        RaftSnapshot::OP => answer!(RaftSnapshot, |_body| async move {
            Ok((RaftInstalled {}, raft(&work, peer, RaftOp::Snapshot, &payload).await?))
        }),
        Relay::OP => answer!(Relay, |body| {
            directions::relay(&work.cx, body, payload).map_ok(|answer| (Relayed {}, answer))
        }),
        Probe::OP => answer!(Probe, |body| work.membership.probe(body).map_ok(without_payload)),
        DialBack::OP => {
            answer!(DialBack, |body| Box::pin(work.membership.dial_back(peer, body))
                .map_ok(without_payload))
        }
        RaftStand::OP => answer!(RaftStand, |body| async move {
            let stands = work.cx.meta.stand(peer.node, body.term).await;
            stands.map_err(|error| work.cx.failure(error.code(), error.to_string()))?;
            Ok((RaftStanding {}, Bytes::new()))
        }),
        RaftVoters::OP => answer!(RaftVoters, |_body| async move {
            Ok((RaftVoting { voters: work.cx.meta.voters().await }, Bytes::new()))
        }),
        op => Err(services.cx.failure(Code::Unsupported, format!("op {op:#06x}"))),
    }
}

/// An answer without a payload.
const fn without_payload<T>(message: T) -> (T, Bytes) {
    (message, Bytes::new())
}

/// Encodes a reply. It does not send it, so that the code for sending is compiled once, and not for
/// each op.
pub(super) fn encode<R: Request>(result: Result<(R::Reply, Bytes), Failure>) -> DispatchResult {
    result.map(|(message, payload)| Frame::new(0, &message, payload))
}

/// Waits for a task that changes something. Dropping this future leaves the task running.
pub(super) async fn finish<T>(
    services: &NodeServices,
    task: tokio::task::JoinHandle<Result<T, Failure>>,
) -> Result<(T, Bytes), Failure> {
    match task.await {
        Ok(Ok(reply)) => Ok((reply, Bytes::new())),
        Ok(Err(failure)) => Err(failure),
        Err(_) => Err(services.cx.failure(Code::Internal, "the request's task failed")),
    }
}

/// Passes a message to this node's Raft, unless it is refused because its sender cannot be dialled.
async fn raft(
    services: &NodeServices,
    peer: &Peer,
    op: RaftOp,
    payload: &[u8],
) -> Result<Bytes, Failure> {
    directions::check_dialable(&services.cx, peer).await?;
    let answered = services.cx.meta.serve(op, payload).await;
    answered.map_err(|error| services.cx.failure(error.code(), error.to_string()))
}
