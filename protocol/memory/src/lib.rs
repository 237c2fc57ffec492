//! The memory of a process that runs a node or a gateway.
//!
//! The setting `memory` is divided into [`Part`]s, and each part counts its own bytes before it takes them. No count
//! sees what the allocator wastes. A part that can refuse work therefore also asks [`has_room`], which looks at what the
//! process really uses.
//!
//! A process has no limit until it calls [`Limit::install`]. Until then there is always room.

use std::sync::OnceLock;

pub use bytesize::ByteSize;

mod gauge;
mod machine;

use self::gauge::Gauge;
pub use self::machine::{Machine, used};

/// One of the budgets into which the memory of a process is divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    /// What the memory is for, in a few plain words, such as "fresh writes".
    pub name: &'static str,
    /// The most bytes that it takes.
    pub bytes: u64,
}

/// What memory is wanted for. When memory is short, queries are refused before writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A query, in the gateway or in the node.
    Query,
    /// A request that writes.
    Write,
}

/// How much anonymous memory the process may use.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// The limit in bytes.
    pub bytes: u64,
    /// The memory that the machine offers, if the system says so.
    pub machine: Option<Machine>,
    /// Makes the allocator return its free memory to the system.
    pub release: fn(),
}

static GAUGE: OnceLock<Gauge> = OnceLock::new();

impl Limit {
    /// Makes this the limit of the process. Only the first call has an effect.
    pub fn install(self) {
        GAUGE.get_or_init(|| Gauge::new(self));
    }

    /// The limit of the process, if it has one.
    #[must_use]
    pub fn installed() -> Option<Self> {
        GAUGE.get().map(|gauge| gauge.limit)
    }

    fn advice(&self) -> String {
        let now = format!("the setting `memory` is {}", ByteSize(self.bytes));
        match self.machine {
            Some(machine) if machine.share() > self.bytes => {
                format!("{now}; {machine}, so it can be raised to {}", ByteSize(machine.share()))
            }
            Some(machine) => format!("{now}, and {machine}"),
            None => now,
        }
    }
}

/// Whether the process can take `bytes` more and stay safely below its limit. The call usually costs a look at the clock.
///
/// The answer can stay `false` for reasons that the caller cannot change. A caller therefore lets a small amount of work
/// through without asking, so that it always makes progress.
#[must_use]
pub fn has_room(purpose: Purpose, bytes: u64) -> bool {
    GAUGE.get().is_none_or(|gauge| gauge.has_room(purpose, bytes, used))
}

/// The end of a message about an exhausted budget. It names the setting `memory`, and says whether the machine has more
/// to give. It begins with "; ", and is empty in a process without a limit.
#[must_use]
pub fn advice() -> String {
    Limit::installed().map(|limit| format!("; {}", limit.advice())).unwrap_or_default()
}
