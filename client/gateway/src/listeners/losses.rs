//! Counts what a listener does not store, and tells the log why, because the senders cannot be told.
//!
//! Invariant: every loss is counted at once. The log gets at most one line a minute for each listener and reason,
//! with the number of losses since the last line, and a last line when the listener ends.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use quorate_protocol::{point::PointError, text::abridged};
use tokio::time::Instant;

const WARN_EVERY: Duration = Duration::from_secs(60);

/// The reason of a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// A line, or the rest of a packet, cannot be parsed.
    Malformed,
    /// A value is NaN or infinite. Senders say so when they have no value, so the log is silent about it.
    NotFinite,
    /// The gateway or the cluster will never take it.
    Refused,
    /// The cluster has not taken a point in time.
    Busy,
    /// The kernel had no room for a datagram.
    Overflow,
}

impl Loss {
    const fn label(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::NotFinite => "not_finite",
            Self::Refused => "refused",
            Self::Busy => "busy",
            Self::Overflow => "overflow",
        }
    }
}

/// Something that a parser has not turned into a point.
#[derive(Debug)]
pub(super) struct Dropped {
    pub(super) loss: Loss,
    pub(super) why: String,
}

impl Dropped {
    pub(super) fn malformed(why: impl Into<String>) -> Self {
        Self { loss: Loss::Malformed, why: why.into() }
    }

    pub(super) fn refused(why: impl Into<String>) -> Self {
        Self { loss: Loss::Refused, why: why.into() }
    }

    /// The point of the metric `name` is not valid.
    pub(super) fn invalid(name: &str, error: &PointError) -> Self {
        let loss = if *error == PointError::NotFinite { Loss::NotFinite } else { Loss::Malformed };
        Self { loss, why: format!("{error}: {}", abridged(name)) }
    }
}

/// The losses of one listener.
pub(super) struct Losses {
    listener: &'static str,
    told: Mutex<[Told; 5]>,
}

/// What the log has said about one reason.
#[derive(Default)]
struct Told {
    at: Option<Instant>,
    /// The losses since then, and the cause of the latest.
    untold: Option<(Loss, u64, String)>,
}

impl Told {
    fn tell(&mut self, listener: &str) {
        if let Some((loss, dropped, why)) = self.untold.take() {
            let reason = loss.label();
            tracing::warn!(listener, reason, dropped, why, "a listener has dropped data");
        }
    }
}

impl Drop for Losses {
    fn drop(&mut self) {
        let all = self.told.get_mut().unwrap_or_else(PoisonError::into_inner);
        all.iter_mut().for_each(|told| told.tell(self.listener));
    }
}

impl Losses {
    pub(super) fn new(listener: &'static str) -> Self {
        Self { listener, told: Mutex::default() }
    }

    pub(super) fn count(&self, loss: Loss, dropped: u64, why: &str) {
        if dropped == 0 {
            return;
        }
        metrics::counter!("quorate_gateway_udp_dropped_total", "reason" => loss.label())
            .increment(dropped);
        if loss != Loss::NotFinite {
            let told = &mut self.told.lock().unwrap_or_else(PoisonError::into_inner)[loss as usize];
            let earlier = told.untold.as_ref().map_or(0, |(_, dropped, _)| *dropped);
            told.untold = Some((loss, earlier + dropped, abridged(why).into_owned()));
            if is_time_to_warn(&mut told.at) {
                told.tell(self.listener);
            }
        }
    }
}

/// Whether a warning that was last given at `warned` is due again. If so, it counts as given.
pub(super) fn is_time_to_warn(warned: &mut Option<Instant>) -> bool {
    let is_due = warned.is_none_or(|at| at.elapsed() >= WARN_EVERY);
    if is_due {
        *warned = Some(Instant::now());
    }
    is_due
}
