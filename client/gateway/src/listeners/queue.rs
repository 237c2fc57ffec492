//! Buffers the bytes that a listener has received until they are parsed. This keeps receiving
//! cheap, so the kernel's buffer is emptied fast.
//!
//! Invariants: the queue is bounded in bytes, which also count towards `buffer_bytes`. The queue
//! drops nothing: when it is full, the sockets are not read. The kernel then applies backpressure
//! to TCP senders, and buffers or drops datagrams.

use std::{net::IpAddr, sync::Arc, time::Duration};

use tokio::{
    sync::{
        OwnedSemaphorePermit, Semaphore,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
    },
    time::sleep,
};

use crate::{
    http::memory_budget::{MemoryBudget, MemoryBudgetShare},
    write::lines::now,
};

/// The most bytes of a queue. A small gateway gives it a sixteenth of `buffer_bytes`.
const QUEUE_BYTES: usize = 4 << 20;
/// The memory of a parcel in addition to its bytes.
const PARCEL_OVERHEAD_BYTES: usize = 256;
/// How often a listener asks again for memory that requests are using.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The sending end of a queue, which the sockets use.
#[derive(Clone)]
pub(super) struct InputQueueSender {
    chunks: UnboundedSender<InputChunk>,
    free_capacity: Arc<Semaphore>,
    capacity: usize,
    pub(super) memory_budget: MemoryBudget,
}

/// The receiving end of a queue. It ends when all sockets are closed.
pub(super) struct InputQueueReceiver {
    pub(super) receiver: UnboundedReceiver<InputChunk>,
}

/// A datagram, or some whole lines.
pub(super) struct InputChunk {
    pub(super) bytes: Box<[u8]>,
    pub(super) sender: IpAddr,
    /// The time of points that have none, in nanoseconds since the Unix epoch.
    pub(super) arrived: i64,
    _reservation: InputReservation,
}

/// Reserved capacity for one parcel.
pub(super) struct InputReservation {
    permit: Option<OwnedSemaphorePermit>,
    share: MemoryBudgetShare,
}

impl InputQueueSender {
    pub(super) fn new(memory_budget: &MemoryBudget) -> (Self, InputQueueReceiver) {
        let capacity = capacity(memory_budget);
        let free_capacity = Arc::new(Semaphore::new(capacity));
        let (chunks, receiver) = unbounded_channel();
        let other_end = InputQueueReceiver { receiver };
        (Self { chunks, free_capacity, capacity, memory_budget: memory_budget.clone() }, other_end)
    }

    /// Waits until the queue has capacity for a parcel of at most `bytes`, and reserves it.
    pub(super) async fn reservation(&self, bytes: usize) -> InputReservation {
        let cost = (bytes + PARCEL_OVERHEAD_BYTES).min(self.capacity);
        // The semaphore is never closed.
        let permit = Arc::clone(&self.free_capacity).acquire_many_owned(cost as u32).await.ok();
        InputReservation { permit, share: reserve(&self.memory_budget, cost).await }
    }

    /// Queues a parcel, and releases the part of the reservation that the parcel does not need.
    pub(super) fn push(&self, mut reservation: InputReservation, bytes: Box<[u8]>, sender: IpAddr) {
        let cost = bytes.len() + PARCEL_OVERHEAD_BYTES;
        reservation.share.shrink_to(cost);
        if let Some(permit) = &mut reservation.permit {
            drop(permit.split(permit.num_permits().saturating_sub(cost)));
        }
        // The other end outlives all sockets.
        let _ = self.chunks.send(InputChunk {
            bytes,
            sender,
            arrived: now(),
            _reservation: reservation,
        });
    }
}

/// The bytes that a queue may hold.
pub(super) fn capacity(memory_budget: &MemoryBudget) -> usize {
    (memory_budget.total() / 16).clamp(1, QUEUE_BYTES)
}

/// Waits for a reservation in the requests' memory budget. It is capped at a quarter of the budget,
/// so it fits once requests have ended.
pub(super) async fn reserve(memory_budget: &MemoryBudget, bytes: usize) -> MemoryBudgetShare {
    let total = memory_budget.total();
    loop {
        if let Some(share) = memory_budget.take_within(bytes.min(total / 4), total) {
            return share;
        }
        sleep(MEMORY_POLL_INTERVAL).await;
    }
}
