//! Accounts for the memory of connections.
//!
//! Invariants: an open connection reserves memory for its task, and an active connection reserves
//! more for its buffers. Large buffers only make a connection faster, so they take at most half of
//! the connections' memory. If no memory is left even for small buffers, a connection borrows it
//! from the budget of the requests.

use super::{
    head::{self, READ_STEP_BYTES},
    memory_budget::{MemoryBudget, MemoryBudgetShare},
    refusal::HttpRefusal,
};
use crate::config::GatewayConfig;

/// The largest buffer for reading bodies.
const LARGE_BUFFER_BYTES: usize = 64 << 10;
/// Hyper's buffer exists up to three times: with the head, with a piece of the body, and for the
/// next piece.
const BUFFER_COPIES: usize = 3;
/// The memory of a request beyond those buffers: its state, its headers, and the buffer for the
/// head of its response.
const REQUEST_BYTES: usize = 16 << 10;
/// The memory of an idle connection, and the extra memory of TLS for an idle and for an active
/// connection.
const TASK_BYTES: usize = 3 << 10;
const TLS_STATE_BYTES: usize = 7 << 10;
const TLS_BUFFER_BYTES: usize = 64 << 10;

/// The memory of a gateway's connections.
#[derive(Debug)]
pub(crate) struct ConnectionMemory {
    memory_budget: MemoryBudget,
    has_tls: bool,
    /// The size of a large buffer, in bytes.
    large_buffer_bytes: usize,
}

/// The memory reservation for the buffers of an active connection.
#[derive(Debug)]
pub(crate) struct BufferReservation {
    head_bytes: usize,
    is_wide: bool,
    _share: MemoryBudgetShare,
    /// The additional reservation for a long head.
    long_head_share: Option<MemoryBudgetShare>,
}

impl ConnectionMemory {
    pub(crate) fn new(config: &GatewayConfig) -> Self {
        Self {
            memory_budget: MemoryBudget::new(
                u32::try_from(config.connection_bytes()).unwrap_or(u32::MAX),
            ),
            has_tls: config.tls_cert.is_some(),
            large_buffer_bytes: LARGE_BUFFER_BYTES.min(head::max_bytes(config)),
        }
    }

    /// Reserves memory for a connection that has just been accepted.
    pub(crate) fn open(&self, requests: &MemoryBudget) -> Result<MemoryBudgetShare, HttpRefusal> {
        self.take(TASK_BYTES + usize::from(self.has_tls) * TLS_STATE_BYTES, requests)
    }

    /// Reserves memory for a TLS handshake.
    pub(crate) fn handshake(
        &self,
        requests: &MemoryBudget,
    ) -> Result<MemoryBudgetShare, HttpRefusal> {
        self.take(TLS_BUFFER_BYTES, requests)
    }

    /// Reserves large buffers while memory is plentiful, and otherwise small ones.
    pub(crate) fn buffers(
        &self,
        requests: &MemoryBudget,
    ) -> Result<BufferReservation, HttpRefusal> {
        let fixed = REQUEST_BYTES + usize::from(self.has_tls) * TLS_BUFFER_BYTES;
        let large_buffer_bytes = self.memory_budget.take_within(
            fixed + BUFFER_COPIES * self.large_buffer_bytes,
            self.memory_budget.total() / 2,
        );
        let (head_bytes, is_wide, share) = match large_buffer_bytes {
            Some(share) => (self.large_buffer_bytes, true, share),
            None => (
                READ_STEP_BYTES,
                false,
                self.take(fixed + BUFFER_COPIES * READ_STEP_BYTES, requests)?,
            ),
        };
        Ok(BufferReservation { head_bytes, is_wide, _share: share, long_head_share: None })
    }

    /// Reserves `bytes` from the connections' own budget, or else from the budget of the requests.
    fn take(
        &self,
        bytes: usize,
        requests: &MemoryBudget,
    ) -> Result<MemoryBudgetShare, HttpRefusal> {
        let own = self.memory_budget.take_within(bytes, self.memory_budget.total());
        own.or_else(|| requests.take_within(bytes, requests.total()))
            .ok_or_else(|| HttpRefusal::busy("too many requests at once (buffer_bytes)"))
    }
}

impl BufferReservation {
    /// The size of hyper's buffer, and so of the longest head that hyper reads.
    pub(crate) const fn head_bytes(&self) -> usize {
        self.head_bytes
    }

    /// The most bytes that hyper may read at once. Every head that is too long for hyper has at
    /// least as many.
    pub(crate) fn step(&self) -> usize {
        self.head_bytes.min(LARGE_BUFFER_BYTES)
    }

    /// Whether the buffers were granted because memory is plentiful, so that they may be kept
    /// between requests.
    pub(crate) const fn is_wide(&self) -> bool {
        self.is_wide
    }

    /// Makes hyper's buffer large enough for a head of `bytes` bytes.
    pub(crate) fn widen(
        &mut self,
        bytes: usize,
        requests: &MemoryBudget,
    ) -> Result<(), HttpRefusal> {
        if bytes > self.head_bytes {
            let long_head_share =
                self.long_head_share.get_or_insert_with(|| requests.for_query().share());
            long_head_share.grow(BUFFER_COPIES * (bytes - self.head_bytes))?;
            self.head_bytes = bytes;
        }
        Ok(())
    }
}
