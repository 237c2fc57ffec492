//! Reports versions that are far ahead of the clocks.
//!
//! Invariant: neither notice makes the node unhealthy, because the node keeps accepting writes, and
//! the condition may last for years.

use quorate_certs::validity::Moment;
use quorate_protocol::{message::Notice, shell};

use crate::{notice::notice, service::NodeServices};

/// Rounds a time up to a minute, so that all nodes tend to give the same text.
fn date(ns: u64) -> Moment {
    Moment(ns.div_ceil(60_000_000_000).cast_signed() * 60)
}

impl NodeServices {
    /// Reports that the version floor is ahead of the clocks.
    pub(crate) fn floor_notice(&self) -> Option<Notice> {
        let lead = self.cx.floor_lead()?;
        let until = date(self.cx.clocks.now().saturating_add(lead.saturating_mul(2)));
        let detail = format!(
            "data was written at a later time than the clock shows now, so until {until}, earlier \
             writes and deletions may override points that a client spools before it has reached \
             a node: check the clock, and let such clients reach the cluster"
        );
        Some(notice("versions_ahead", false, detail))
    }

    /// Reports stored versions that only a minority has accepted.
    pub(crate) fn disputed_notice(&self) -> Option<Notice> {
        let disputed = self.replicas.disputed_version()?;
        (disputed > self.cx.highest_credible_elsewhere()).then(|| {
            let until = date(disputed.0);
            let name = self.cx.name_of(self.cx.node);
            let detail = format!(
                "some values were written under a wrong clock, so they cannot be overwritten, \
                 deleted or repaired before {until}; upgrade all nodes, and if this lasts, run \
                 'quorate node-ctl accept-versions {}'",
                shell::operand(&name)
            );
            notice("versions_disputed", false, detail)
        })
    }
}
