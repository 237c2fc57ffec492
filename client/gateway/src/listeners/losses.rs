//! Counts what a listener does not store, and tells the log and the nodes why, because the senders cannot be told.
//!
//! Invariants: every loss is counted at once. The log gets at most one line a minute for each listener and kind of loss,
//! with the number of losses since the last line, and a last line when the listener ends. Each kind is a notice of its own,
//! so that a frequent loss hides no other.

use std::{
    net::IpAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use quorate_client::Client;
use quorate_protocol::{message::ReportLoss, point::PointError, text::abridged};
use tokio::time::{Instant, sleep};

use crate::address::ListenAddress;

const WARN_EVERY: Duration = Duration::from_secs(60);
/// How long a loss stays a notice, how often the nodes are told meanwhile, and how long they have to answer.
const SHOWN_FOR: Duration = Duration::from_millis(ReportLoss::MAX_MS as u64);
const REPORT_EVERY: Duration = Duration::from_secs(2);
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The kind of a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// A line, or the rest of a packet, cannot be parsed.
    Malformed,
    /// A point has nothing but NaN. Senders say so when they have no value, so it is only counted.
    NoValue,
    /// A point has a value that is infinite, or NaN beside other values.
    NotFinite,
    /// A packet is encrypted.
    Encrypted,
    /// The names of a packet's values are unknown.
    UnknownType,
    /// The cluster will never take a point.
    Refused,
    /// The cluster has not taken a point in time.
    Busy,
    /// The kernel had no room for a datagram.
    Overflow,
    /// A connection was closed, because there are too many.
    Connection,
}

impl Loss {
    const KINDS: usize = Self::Connection as usize + 1;

    const fn label(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::NoValue | Self::NotFinite => "not_finite",
            Self::Encrypted | Self::UnknownType | Self::Refused => "refused",
            Self::Busy => "busy",
            Self::Overflow => "overflow",
            Self::Connection => "connection",
        }
    }

    const fn advice(self) -> &'static str {
        match self {
            Self::Malformed | Self::NotFinite => "; correct that sender",
            _ => "",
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

    /// The point of the metric `name` with these values is not valid.
    pub(super) fn invalid(name: &str, values: &[f64], error: &PointError) -> Self {
        let loss = match error {
            PointError::NotFinite if values.iter().all(|it| it.is_nan()) => Loss::NoValue,
            PointError::NotFinite => Loss::NotFinite,
            _ => Loss::Malformed,
        };
        Self { loss, why: format!("{error}: {}", abridged(name)) }
    }
}

/// The losses of one listener.
pub(super) struct Losses {
    listener: &'static str,
    address: ListenAddress,
    client: Client,
    /// Tells this listener's reports from those of others.
    source: u64,
    kinds: Mutex<[Option<Latest>; Loss::KINDS]>,
}

/// The latest loss of one kind.
struct Latest {
    loss: Loss,
    at: Instant,
    sender: IpAddr,
    why: String,
    /// The number of losses since the notice began.
    total: u64,
    /// When the log was last told, and the number of losses since then.
    logged: Option<Instant>,
    unlogged: u64,
}

impl Latest {
    fn log(&mut self, listener: &str) {
        let Self { loss, sender, why, unlogged: dropped, .. } = &*self;
        if *dropped > 0 {
            let reason = loss.label();
            tracing::warn!(listener, reason, dropped, %sender, why, "a listener has dropped data");
            (self.logged, self.unlogged) = (Some(Instant::now()), 0);
        }
    }
}

impl Losses {
    pub(super) fn new(listener: &'static str, address: ListenAddress, client: Client) -> Self {
        let source = client.env().next_u128() as u64;
        Self { listener, address, client, source, kinds: Mutex::default() }
    }

    fn kinds(&self) -> MutexGuard<'_, [Option<Latest>; Loss::KINDS]> {
        self.kinds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn count(&self, loss: Loss, dropped: u64, sender: IpAddr, why: &str) {
        if dropped == 0 {
            return;
        }
        metrics::counter!("quorate_gateway_udp_dropped_total", "reason" => loss.label())
            .increment(dropped);
        if loss == Loss::NoValue {
            return;
        }
        let slot = &mut self.kinds()[loss as usize];
        let earlier = slot.take().filter(|it| it.at.elapsed() < SHOWN_FOR);
        let (total, logged, unlogged) =
            earlier.map_or((0, None, 0), |it| (it.total, it.logged, it.unlogged));
        let (total, unlogged) = (total + dropped, unlogged + dropped);
        let (at, why) = (Instant::now(), abridged(why).into_owned());
        let latest = slot.insert(Latest { loss, at, sender, why, total, logged, unlogged });
        if logged.is_none() {
            latest.log(self.listener);
        }
    }

    /// Keeps the log and the nodes informed until it is dropped.
    pub(super) async fn keep_reporting(&self) {
        loop {
            sleep(REPORT_EVERY).await;
            self.report(WARN_EVERY).await;
        }
    }

    /// Tells the nodes of the recent losses, and logs those whose last line is at least `quiet` old.
    pub(super) async fn report(&self, quiet: Duration) {
        let mut reports = Vec::new();
        for latest in self.kinds().iter_mut().flatten() {
            if latest.logged.is_none_or(|at| at.elapsed() >= quiet) {
                latest.log(self.listener);
            }
            let Latest { loss, at, sender, why, total, .. } = &*latest;
            let Some(left) = SHOWN_FOR.checked_sub(at.elapsed()) else { continue };
            let (listener, address, reason) = (self.listener, &self.address, loss.label());
            let detail = format!(
                "the listener {listener} = \"{address}\" has dropped data ({total} {reason}), most recently from {sender}: {why}{}",
                loss.advice()
            );
            reports.push(ReportLoss {
                source: self.source.wrapping_add(*loss as u64),
                for_ms: left.as_millis() as u32,
                detail: detail.chars().take(ReportLoss::MAX_DETAIL).collect(),
            });
        }
        let admin = self.client.admin();
        join_all(reports.iter().map(|report| admin.report_loss(report, REPORT_TIMEOUT))).await;
    }
}
