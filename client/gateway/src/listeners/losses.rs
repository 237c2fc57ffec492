//! Counts the data that a listener does not store. It reports the cause to the log and to the
//! nodes, because the senders get no response.
//!
//! Invariant: every loss is counted at once. [`LossLog`] limits the rate of the log lines and of
//! the reports.

use std::net::IpAddr;

use quorate_client::Client;
use quorate_protocol::{point::PointError, text::abridged};

use crate::{
    address::ListenAddress,
    shared::loss_log::{LatestLoss, LossLog, LossWording},
};

/// The kind of a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListenerLossKind {
    /// A line, or the rest of a packet, cannot be parsed.
    Malformed,
    /// A point has only NaN values. Senders use NaN for a missing value, so this loss is counted
    /// but not logged.
    NoValue,
    /// A point has a value that is infinite, or NaN beside other values.
    NotFinite,
    /// A packet is encrypted.
    Encrypted,
    /// The names of a packet's values are unknown.
    UnknownType,
    /// The cluster has refused a point permanently.
    Refused,
    /// The cluster has not accepted a point in time.
    Busy,
    /// The kernel's buffer was full when a datagram arrived.
    Overflow,
    /// A connection was closed, because there are too many.
    Connection,
}

impl ListenerLossKind {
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

/// Input that a parser could not turn into a point.
#[derive(Debug)]
pub(super) struct DroppedInput {
    pub(super) loss: ListenerLossKind,
    pub(super) why: String,
}

impl DroppedInput {
    pub(super) fn malformed(why: impl Into<String>) -> Self {
        Self { loss: ListenerLossKind::Malformed, why: why.into() }
    }

    /// The point of the metric `name` with these values is not valid.
    pub(super) fn invalid(name: &str, values: &[f64], error: &PointError) -> Self {
        let name = abridged(name);
        if !matches!(error, PointError::NotFiniteField(_)) {
            return Self::malformed(format!("{error}: {name}"));
        }

        // The sender knows the name of its metric, and not that of the field.
        let why = format!("{}: {name}", PointError::NotFinite);
        let has_value = values.iter().any(|value| !value.is_nan());
        let loss = if has_value { ListenerLossKind::NotFinite } else { ListenerLossKind::NoValue };
        Self { loss, why }
    }
}

/// The listener that has lost data.
pub(super) struct ListenerName {
    listener: &'static str,
    address: ListenAddress,
}

impl LossWording for ListenerName {
    type Kind = ListenerLossKind;
    type Sender = IpAddr;
    const IS_REFUSAL: bool = false;

    fn log(&self, latest: &LatestLoss<Self>, dropped: u64) {
        let LatestLoss { kind, sender, why } = latest;
        let listener = self.listener;
        let reason = kind.label();
        tracing::warn!(listener, reason, dropped, %sender, why, "a listener has dropped data");
    }

    fn notice(&self, latest: &LatestLoss<Self>, total: u64) -> Option<String> {
        let Self { listener, address } = self;
        let LatestLoss { kind, sender, why } = latest;
        let reason = kind.label();
        let advice = kind.advice();
        Some(format!(
            "the listener {listener} = \"{address}\" has dropped data ({total} {reason}), most recently from {sender}: {why}{advice}"
        ))
    }
}

/// The losses of one listener.
pub(super) struct ListenerLosses {
    pub(super) log: LossLog<ListenerName>,
}

impl ListenerLosses {
    pub(super) fn new(listener: &'static str, address: ListenAddress, client: Client) -> Self {
        Self { log: LossLog::new(ListenerName { listener, address }, client) }
    }

    pub(super) fn count(&self, loss: ListenerLossKind, dropped: u64, sender: IpAddr, why: &str) {
        if dropped == 0 {
            return;
        }
        metrics::counter!("quorate_gateway_udp_dropped_total", "reason" => loss.label())
            .increment(dropped);
        if loss != ListenerLossKind::NoValue {
            self.log.note(loss, dropped, sender, why);
        }
    }
}
