//! Tells the nodes of the losses of a gateway's listeners.
//!
//! Invariant: a report ends within its timeout, and leaves out the nodes that are down or of an earlier version.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_protocol::{boxed, message::ReportLoss};

use super::Admin;
use crate::config::deadline_in;

impl Admin<'_> {
    /// Has every node raise a notice. The caller repeats the report, so failures are ignored.
    #[doc(hidden)]
    #[boxed]
    pub async fn report_loss(self, report: &ReportLoss, timeout: Duration) {
        let mut nodes = self.core.pool.up();
        nodes.retain(|node| node.welcome().minor >= ReportLoss::MINOR);
        let deadline = deadline_in(timeout);
        join_all(nodes.iter().map(|node| node.request(report, Bytes::new(), deadline))).await;
    }
}
