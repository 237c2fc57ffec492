//! Reads the cluster's time, and lets an operator confirm it. After the clocks have jumped ahead,
//! the nodes distrust the new time for a day, so that a wrong clock does not expire data. A
//! confirmation ends that wait.
//!
//! Invariants: a confirmation states the time that it confirms, so it does not cover a jump that
//! happens after the operator has checked. Reading and confirming both need answers from more than
//! half of the members, and wait only briefly for the others.

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use quorate_protocol::{
    boxed,
    code::Code,
    id::{NodeId, Version},
    message::{AcceptVersions, ConfirmTime, ReadClock, TimeConfirmed},
};
use tokio::time::{Instant, timeout_at};

use super::Admin;
use crate::{
    config::deadline_in,
    error::{Error, Explanation},
};

/// When an operator confirms the time, the cluster's clocks may be this much later than the stated
/// time, in ns. Nodes accept a clock jump of this size without confirmation anyway.
const LEEWAY_NS: u64 = 3_600_000_000_000;
/// How long the other members may take once a majority has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// The time of a cluster, in ns since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterTime {
    /// The median of the members' clocks.
    pub now_ns: u64,
    /// The time by which data expires. It is earlier than `now_ns` while a member does not trust a
    /// jump of the clocks yet.
    pub trusted_ns: u64,
}

impl Admin<'_> {
    /// Has the members compare their clocks, and returns the cluster's time. After the clocks have
    /// jumped ahead, a member may keep expiring data by an earlier time, its *trusted time*. The
    /// result comes from the member whose trusted time is furthest behind the clocks.
    ///
    /// # Errors
    /// The error of a member, if no more than half of the members answer. The call needs the role
    /// `admin`.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the node may have done all, some or none of the work. It is safe
    /// to ask again.
    #[doc(hidden)]
    #[boxed]
    pub async fn cluster_time(self) -> Result<ClusterTime, Error> {
        self.confirm_up_to(0).await
    }

    /// Confirms that the time is `now_ns`, so that the cluster trusts a jump of its clocks without
    /// waiting for a day. The data that has expired by that time is then deleted.
    ///
    /// # Errors
    /// [`Error::Refused`] with [`Code::Invalid`] if the clocks have jumped to more than an hour
    /// after `now_ns`. Otherwise as [`Self::cluster_time`].
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[boxed]
    pub async fn confirm_time(self, now_ns: u64) -> Result<ClusterTime, Error> {
        let time = self.confirm_up_to(now_ns.saturating_add(LEEWAY_NS)).await?;
        self.core.forget_trusted_time();
        if time.trusted_ns < time.now_ns {
            let detail = Explanation::with_remedy(
                "the cluster's time is more than an hour ahead of the time that was confirmed",
                "check the clocks of the nodes",
            );
            return Err(Error::refused(Code::Invalid, detail));
        }
        Ok(time)
    }

    /// Returns the time against which data may be expired, in ns, from a reading that is renewed
    /// every ten seconds. Returns `None` if no node has ever reported it. Every role may call this.
    #[doc(hidden)]
    #[boxed]
    pub async fn trusted_time(self, timeout: Duration) -> Option<u64> {
        self.core.trusted_time(deadline_in(timeout)).await
    }

    /// Returns the median of the members' clocks as one node knows it, in ns. Every role may call
    /// this.
    #[doc(hidden)]
    #[boxed]
    pub async fn median_clock(self, node: NodeId, timeout: Duration) -> Result<u64, Error> {
        Ok(self.request(node, &ReadClock {}, timeout).await?.median_ns)
    }

    /// Lets later writes and deletions win over the values that a node has accepted while its clock
    /// was wrong, by raising the versions of the whole cluster. Returns the highest version of
    /// those values, or `None` if the node has none.
    ///
    /// # Errors
    /// The node does not answer. The call needs the role `admin`.
    ///
    /// # Cancel safety
    /// If the call is cancelled, the change may still take effect, as after a timeout.
    #[doc(hidden)]
    #[boxed]
    pub async fn accept_versions(self, node: NodeId) -> Result<Option<Version>, Error> {
        let timeout = self.core.config.meta_timeout;
        self.core.dialled_connection(node, deadline_in(timeout)).await?;
        Ok(self.request(node, &AcceptVersions {}, timeout).await?.version)
    }

    async fn confirm_up_to(self, up_to_ns: u64) -> Result<ClusterTime, Error> {
        let mut deadline = deadline_in(self.core.config.meta_timeout);
        self.core.reached(deadline).await?;
        let mut asked = FuturesUnordered::new();
        for node in &self.core.topology.map().nodes {
            if node.is_member() {
                asked.push(self.confirm_on(node.id, up_to_ns));
            }
        }
        let half = asked.len() / 2;
        let mut answers = Vec::new();
        let mut failure = Error::refused(Code::Unavailable, "too few nodes answer");
        while let Ok(Some(answer)) = timeout_at(deadline, asked.next()).await {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(error) if error.code() == Code::Unauthorised => return Err(error),
                Err(error) => failure = error,
            }
            if answers.len() > half {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
        let last =
            answers.iter().max_by_key(|answer| answer.median_ns.saturating_sub(answer.trusted_ns));
        let last = last.filter(|_| answers.len() > half).ok_or(failure)?;
        Ok(ClusterTime { now_ns: last.median_ns, trusted_ns: last.trusted_ns })
    }

    async fn confirm_on(self, node: NodeId, up_to_ns: u64) -> Result<TimeConfirmed, Error> {
        let timeout = self.core.config.meta_timeout;
        self.core.dialled_connection(node, deadline_in(timeout)).await?;
        self.request(node, &ConfirmTime { up_to_ns }, timeout).await
    }
}
