//! Reports to the nodes which data a gateway's listeners have lost, and which writes the gateway has refused.
//!
//! Invariant: a report ends within its timeout, and leaves out the nodes that are down or of an earlier version.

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

/// A loss report with a flag appended. Nodes up to 0.1.5 ignore the flag.
#[derive(Serialize, Deserialize)]
struct Flagged {
    report: ReportLoss,
    is_refusal: bool,
}

impl Message for Flagged {
    const OP: u16 = ReportLoss::OP;
}

impl Request for Flagged {
    type Reply = LossReported;
}

impl Admin<'_> {
    /// Has every node raise a notice for operators. The caller repeats the report, so failures are ignored. With
    /// `is_refusal`, the notice is about a refused write whose sender got an error response.
    #[doc(hidden)]
    #[boxed]
    pub async fn report_loss(self, report: &ReportLoss, is_refusal: bool, timeout: Duration) {
        let report = &Flagged { report: report.clone(), is_refusal };
        let mut nodes = self.core.pool.up();
        nodes.retain(|node| node.welcome().minor >= ReportLoss::MINOR);
        let deadline = deadline_in(timeout);
        join_all(nodes.iter().map(|node| node.request(report, Bytes::new(), deadline))).await;
    }
}
