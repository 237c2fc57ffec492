//! Lets a gateway tell the nodes that it has lost data, such as points received over UDP, or has
//! refused writes. The nodes show this to operators as a notice.
//!
//! Invariant: the call returns within its timeout, and skips the nodes that are down.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{
    boxed,
    frame::Message,
    message::{LossReported, ReportLoss, Request},
};
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::config::deadline_in;

/// A `ReportLoss` request with an extra flag, which says that the gateway refused a write instead
/// of losing it.
#[derive(Serialize, Deserialize)]
struct FlaggedLossReport {
    report: ReportLoss,
    is_refusal: bool,
}

impl Message for FlaggedLossReport {
    const OP: u16 = ReportLoss::OP;
}

impl Request for FlaggedLossReport {
    type Reply = LossReported;
}

#[doc(hidden)]
impl Admin<'_> {
    /// Tells every node that a gateway has lost data, so that the nodes raise a notice for
    /// operators. The caller repeats this call, so failures are ignored. With `is_refusal`, the
    /// notice is about a refused write whose sender got an error response.
    #[boxed]
    pub async fn report_loss(self, report: &ReportLoss, is_refusal: bool, timeout: Duration) {
        let report = &FlaggedLossReport { report: report.clone(), is_refusal };
        let nodes = self.core.pool.up();
        let deadline = deadline_in(timeout);
        join_all(nodes.iter().map(|node| node.request(report, Bytes::new(), deadline))).await;
    }
}
