//! Runs the small writes of one stream in one task. The writes of a group commit then wake one task
//! instead of one each, and their answers leave together.
//!
//! Invariants: the limit on unanswered requests bounds the queue. The task ends when its stream has
//! ended and its last write is answered. A panic fails the writes under way, and no later ones.

use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_protocol::{
    frame::{Frame, Message},
    message::Write,
};
use quorate_transport::env::BoxFuture;
use tokio::{
    sync::mpsc::{self, error::SendError},
    task::coop,
};
use tokio_util::task::TaskTracker;

/// The largest payload of a small write. Larger writes get tasks of their own, so that several
/// threads can check them.
const MAX_BYTES: usize = 16 << 10;

type Handler = BoxFuture<'static, ()>;

pub(super) fn is_small_write(request: &Frame) -> bool {
    request.op == Write::OP && request.payload.len() <= MAX_BYTES
}

/// The queue of a stream's task. Most streams carry no writes, so the first write starts it.
#[derive(Default)]
pub(super) struct SmallWrites(Option<mpsc::UnboundedSender<Handler>>);

impl SmallWrites {
    pub(super) fn start(&mut self, tasks: &TaskTracker, handler: Handler) {
        let sent = match &self.0 {
            Some(queue) => queue.send(handler),
            None => Err(SendError(handler)),
        };
        if let Err(SendError(first)) = sent {
            let (queue, queued) = mpsc::unbounded_channel();
            tasks.spawn(run(first, queued));
            self.0 = Some(queue);
        }
    }
}

async fn run(first: Handler, mut queued: mpsc::UnboundedReceiver<Handler>) {
    let mut running: FuturesUnordered<_> = [first].into_iter().collect();
    loop {
        // A task that has used up its budget would poll each remaining write in vain, so it is
        // charged for whole writes instead.
        tokio::select! {
            biased;
            Some(handler) = queued.recv() => running.push(handler),
            Some(()) = coop::unconstrained(running.next()) => coop::consume_budget().await,
            else => return,
        }
    }
}
