//! Reports this node's clock and trusted time, accepts an operator's confirmation of a new time,
//! and reports a jump of the clocks that is not trusted yet.
//!
//! Invariant: a confirmation holds only for a median that the node has just read, and that the
//! operator has allowed.
//!
//! The *trusted time* is the time by which data expires. It follows a large forward jump of the
//! clocks only after a waiting period.

use std::time::Duration;

use quorate_protocol::{
    code::Code,
    map::Policy,
    message::{
        ClockRead, ConfirmTime, Failure, Notice, TimeConfirmed, TimesRead, VersionsAccepted,
    },
};

use super::NodeServices;
use crate::notice::notice;

impl NodeServices {
    /// Answers `ReadTimes`.
    pub(crate) fn read_times(&self) -> TimesRead {
        let clocks = &self.cx.clocks;
        // A client may ask before the first periodic reading of the clocks.
        if clocks.trusted().is_none() {
            clocks.judge(self.cx.node, &self.cx.meta);
        }
        let trusted_ns = clocks.trusted_for_others().unwrap_or(0);
        let clock = ClockRead { wall_ns: self.cx.env.clock.wall_ns(), median_ns: clocks.now() };
        self.cx.judge_floor();
        TimesRead {
            clock,
            trusted_ns,
            floor_ns: clocks.floor.now(),
            reached: clocks.floor.reached(),
            grace_ns: self.cx.config.retention_grace_ns(),
        }
    }

    /// Answers `AcceptVersions`.
    pub(crate) async fn accept_versions(&self) -> Result<VersionsAccepted, Failure> {
        let version = self.replicas.disputed_version();
        self.replicas.raise_floor(version.unwrap_or_default()).await?;
        Ok(VersionsAccepted { version })
    }

    /// Answers `ConfirmTime`. The regular task saves the result, so a sick disk delays no answer.
    pub(crate) async fn confirm_time(
        &self,
        request: ConfirmTime,
    ) -> Result<TimeConfirmed, Failure> {
        let clocks = &self.cx.clocks;
        self.cx.read_clocks(Duration::ZERO).await;
        clocks.confirm(request.up_to_ns);
        let detail = "too few members have reported a valid clock; help: start the nodes that are down, \
                      and check the clocks";
        let trusted_ns = clocks.trusted().ok_or_else(|| self.cx.failure(Code::NotReady, detail))?;
        let median_ns = clocks.doubt().map_or(trusted_ns, |doubt| doubt.median_ns);
        // The two times differ for as long as there is something to confirm.
        let trusted_ns = clocks.long_jump().map_or(trusted_ns, |jump| jump.unjumped_ns);
        Ok(TimeConfirmed { median_ns, trusted_ns })
    }

    /// Reports expired groups that only a confirmation of the time will delete.
    pub(crate) fn unconfirmed_time_notice(&self) -> Option<Notice> {
        let detail = self.cx.clocks.expiry_time()?.describe_spared(&self.cx.meta.map())?;
        Some(notice("time_unconfirmed", false, detail))
    }

    /// Reports a jump of the clocks that delays retention. A cluster that keeps all data for ever
    /// gets no notice.
    pub(crate) fn clock_jump_notice(&self) -> Option<Notice> {
        let doubt = self.cx.clocks.doubt()?;
        let map = self.cx.meta.map();
        // Count the groups that have expired by the new time, but not by the trusted one.
        let kept = |policy: &Policy| {
            let over =
                policy.groups.iter().filter(|group| policy.is_over(group, doubt.median_ns, 0));
            over.filter(|group| !policy.is_over(group, doubt.trusted_ns, 0)).count()
        };
        let expires = map.policies().any(|policy| policy.duration > 0);
        let groups = map.policies().map(kept).sum();
        expires.then(|| notice("clock_jump", false, doubt.describe(groups)))
    }
}
