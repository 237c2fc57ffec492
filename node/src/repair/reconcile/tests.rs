//! Two nodes with one shard, between which pages get lost.

use std::sync::atomic::{AtomicU32, Ordering};

use quorate_certs::{Authority, UnixTime};
use quorate_protocol::{
    frame::{Frame, Message},
    hash::{Slice, series_hash},
    message::{Pull, Pulled},
};
use quorate_transport::{
    config::TransportConfig,
    connection::Dialer,
    env::{BoxFuture, Env},
};

use super::*;
use crate::{
    endpoint,
    replica::repair_rows::tests::{OWN, START, map, rows, started},
    server::{Greeting, Server, Service},
    service::NodeServices,
    session::{Peer, ReplySink},
};

const FORGETFUL: NodeId = NodeId(9);

/// Answers as a node does, but says so many times that there are no rows.
struct Forgetful {
    services: Arc<NodeServices>,
    left: AtomicU32,
}

impl Service for Forgetful {
    fn greeting(&self) -> Greeting {
        Greeting { node: FORGETFUL, ..Greeting::default() }
    }

    fn call(&self, _: Arc<Peer>, request: Frame, reply: ReplySink) -> BoxFuture<'static, ()> {
        let services = Arc::clone(&self.services);
        let left = self.left.load(Ordering::Relaxed);
        if request.op == Pull::OP {
            self.left.store(left.saturating_sub(1), Ordering::Relaxed);
        }
        Box::pin(async move {
            match request.op {
                Pull::OP if left > 0 => {
                    let nothing = Pulled { entries: 0, complete: true };
                    reply.send(&nothing, Bytes::new()).await;
                }
                Pull::OP => services.pull(request.message().unwrap(), false, reply).await,
                _ => services.compare(request.message().unwrap(), reply).await,
            }
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_fetched_is_compared_again() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (full, _, _first) = started(dirs[0].path()).await;
    let (empty, _, _second) = started(dirs[1].path()).await;
    for node in [&full, &empty] {
        node.services.cx.routing.install(map(node.id(), 1_000, None).into());
    }

    let key = (0..).map(|number| Bytes::from(format!("m,t={number}")));
    let key = key.into_iter().find(|key| series_hash(key).is_multiple_of(2));
    full.services
        .replicas
        .ingest_rows(OWN, rows(key.unwrap(), &[START, START + 1], 7))
        .await
        .unwrap();

    let authority = Authority::ephemeral("c", Default::default(), UnixTime::now()).unwrap();
    let sans = ["127.0.0.1".to_owned()];
    let credentials = |name| authority.issue_node_in_memory(name, &sans, UnixTime::now()).unwrap();
    let env = Env::system();
    let config = TransportConfig::default();
    let any = ([127, 0, 0, 1], 0).into();
    let (at, _port) = endpoint::bind(&env, any, &credentials("n9"), &config).unwrap();
    let forgetful =
        Forgetful { services: Arc::clone(&full.services), left: AtomicU32::new(MAX_ATTEMPTS) };
    let server = Server::start(at, credentials("n9"), config.clone(), Arc::new(forgetful));
    let from = env.endpoint(any, None, &config).unwrap();
    let dialer = Dialer::new(env, from, credentials("n8"), config).unwrap();
    let addr = server.local_addr().unwrap().to_string();
    let connection = dialer.dial(&addr, FORGETFUL).await.unwrap();

    let (progress, seen) = watch::channel(Repaired::default());
    let repairs = &empty.services.repairs;

    let source = SourceReplica {
        repairs,
        connection,
        shard: OWN,
        span: quorate_protocol::message::Spanned::UNKNOWN,
        progress: &progress,
        page_bytes: 4 << 20,
        pacing: RepairPacing::Exempt,
    };

    let region = ShardRegion { from: START, to: START + 9, slice: Slice::ALL };
    let from = region.from;
    let to = region.to;
    let up_to = Version(u64::MAX);
    let task = RepairTask {
        shard: OWN,
        from,
        to,
        up_to,
        with: None,
        dry_run: false,
        pacing: RepairPacing::Exempt,
    };

    let lacking = reconcile_with(&source, task, region).await;
    assert!(matches!(lacking, Err(ReconcileError::Lacking)), "{lacking:?}");
    // From now on it gives what it has.
    reconcile_with(&source, task, region).await.unwrap();
    assert_eq!(seen.borrow().rows, 2);

    drop(source);
    server.shutdown().await;
    dialer.shutdown().await;
    for node in [full, empty] {
        node.shutdown().await;
    }
}
