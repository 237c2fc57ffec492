//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The memory of a process that runs a node or a gateway.
//!
//! The setting `memory` is divided into [`Part`]s, and each part adds its bytes to a [`Counter`]
//! before it takes them. No count sees what the allocator wastes. A part that can refuse work
//! therefore also asks [`can_allocate`], which looks at what the process really uses.
//!
//! A process has no limit until it calls [`Limit::install`]. Until then there is always room.

use std::sync::OnceLock;

mod counter;
mod gauge;
mod locks;
mod machine;

use self::gauge::ProcessMemoryGauge;
#[doc(hidden)]
pub use self::locks::{MutexExt, ignore_poison};
pub use self::{
    counter::{Counter, Share},
    machine::{Machine, used},
};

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

impl Purpose {
    /// The use of memory above which this purpose gets no more. The rest is for work that cannot be
    /// refused, such as a fold.
    #[must_use]
    pub const fn threshold(self, limit: u64) -> u64 {
        match self {
            Self::Query => limit / 4 * 3,
            Self::Write => limit / 8 * 7,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Query => "query",
            Self::Write => "write",
        }
    }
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

static GAUGE: OnceLock<ProcessMemoryGauge> = OnceLock::new();

impl Limit {
    /// Makes this the limit of the process. Only the first call has an effect.
    pub fn install(self) {
        GAUGE.get_or_init(|| ProcessMemoryGauge::new(self));
    }

    /// The limit of the process, if it has one.
    #[must_use]
    pub fn installed() -> Option<Self> {
        GAUGE.get().map(|gauge| gauge.limit)
    }

    fn advice(&self) -> String {
        let now = format!("the setting `memory` is {}", format_size(self.bytes));
        match self.machine {
            Some(machine) if machine.share() > self.bytes => {
                format!("{now}; {machine}, so it can be raised to {}", format_size(machine.share()))
            }
            Some(machine) => format!("{now}, and {machine}"),
            None => now,
        }
    }
}

/// Whether the process can take `bytes` more and stay safely below its limit. The call usually
/// costs a look at the clock.
///
/// The answer can stay `false` for reasons that the caller cannot change. A caller therefore lets a
/// small amount of work through without asking, so that it always makes progress.
#[must_use]
pub fn can_allocate(purpose: Purpose, bytes: u64) -> bool {
    GAUGE.get().is_none_or(|gauge| gauge.can_allocate(purpose, bytes, used))
}

/// Whether the process is close to refusing queries, so that caches should give their memory back.
#[must_use]
pub fn is_tight() -> bool {
    GAUGE.get().is_some_and(|gauge| gauge.is_tight(used))
}

/// Makes the allocator return its free memory to the system, including what it keeps for the
/// calling thread.
pub fn release() {
    if let Some(limit) = Limit::installed() {
        (limit.release)();
    }
}

/// The end of a message about an exhausted budget. It names the setting `memory`, and says whether
/// the machine has more to give. It begins with "; ", and is empty in a process without a limit.
#[must_use]
pub fn advice() -> String {
    describe_limit().map(|limit| format!("; {limit}")).unwrap_or_default()
}

/// Names the setting `memory`, and says whether the machine has more to give. Returns `None` in a
/// process without a limit.
#[doc(hidden)]
#[must_use]
pub fn describe_limit() -> Option<String> {
    Limit::installed().map(|limit| limit.advice())
}

/// An amount of memory in a form that the setting accepts: in whole MiB, or in whole GiB from 10
/// GiB on.
#[must_use]
pub fn format_size(bytes: u64) -> String {
    if bytes < 10 << 30 { format!("{} MiB", bytes >> 20) } else { format!("{} GiB", bytes >> 30) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_says_whether_the_machine_has_more() {
        let advice = |bytes, is_cgroup| {
            let machine = Some(Machine { bytes, is_cgroup });
            Limit { bytes: 1_280 << 20, machine, release: || () }.advice()
        };
        assert_eq!(
            advice(32 << 30, false),
            "the setting `memory` is 1280 MiB; the machine has 32 GiB, so it can be raised to 20 GiB"
        );
        assert_eq!(
            advice(2 << 30, true),
            "the setting `memory` is 1280 MiB, and the cgroup allows 2048 MiB"
        );
    }
}
