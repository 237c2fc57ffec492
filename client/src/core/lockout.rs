//! Decides whether the cluster has locked this client out, for example because its certificate was
//! revoked. The client's calls then fail with an error that is not retryable.
//!
//! Invariant: a lockout needs refusals from at least half of the nodes and no connection to any, so
//! one misconfigured node does not cause it. The client keeps dialling meanwhile.

use std::{sync::Mutex, time::Duration};

use quorate_certs::validity::Moment;
use quorate_memory::MutexExt;
use quorate_protocol::code::Close;
use quorate_transport::{
    connection::{ConnectError, Dialer, Lost},
    pool::{DownReason, PeerHandle, PeerState},
};
use rustls_pki_types::CertificateDer;
use tokio::time::Instant;

use super::{ClientCore, silence::dial_failure};
use crate::error::Explanation;

/// After the client's certificate has changed, refusals are ignored for this long, because they may
/// be about the old one.
const RENEWAL_GRACE: Duration = Duration::from_secs(5);
/// The TLS alert for a certificate that has expired or is not valid yet.
const CERTIFICATE_EXPIRED_ALERT: u8 = 45;

/// The certificate that the client had when nodes last refused it, and the end of the grace period
/// after a change of certificate. Refusals are ignored until that time.
pub(super) struct LockoutDetector(Mutex<(Option<CertificateDer<'static>>, Instant)>);

impl LockoutDetector {
    pub(super) fn new(dialer: &Dialer) -> Self {
        Self(Mutex::new((certificate(dialer), Instant::now())))
    }
}

fn certificate(dialer: &Dialer) -> Option<CertificateDer<'static>> {
    dialer.credentials().chain().first().cloned()
}

impl ClientCore {
    /// Returns the explanation for calls if the client is locked out, and `None` otherwise.
    pub(super) fn lockout(&self) -> Option<Explanation> {
        let peers = if self.topology.is_known() { self.pool.peers() } else { self.pool.seeds() };
        if peers.iter().any(|peer| peer.connection().is_some()) {
            return None;
        }
        let reasons: Vec<_> = peers.iter().filter_map(lasting_refusal).collect();
        let reason = reasons.first().filter(|_| 2 * reasons.len() >= peers.len())?;
        (!self.is_renewed()).then(|| self.with_expiry(reason.clone()).locked_out())
    }

    /// Appends to the reason for having no connection that the client's certificate has expired, if
    /// it has. That alone is no lockout, because this machine's clock may be wrong.
    pub(super) fn with_expiry(&self, reason: Explanation) -> Explanation {
        let not_after = self.pool.dialer().credentials().not_after();
        if Moment::from(self.env.unix_time()) <= not_after {
            return reason;
        }

        let facts =
            format!("by this machine's clock, the client's certificate expired on {not_after}");
        reason.join(Explanation::with_remedy(facts, "renew the client's certificate"))
    }

    /// Whether the client's certificate has changed so recently that the refusals may be about the
    /// old one. On a change, redials all nodes at once.
    fn is_renewed(&self) -> bool {
        let own = certificate(self.pool.dialer());
        let now = Instant::now();
        let mut last = self.lockout.0.locked();
        if last.0 != own {
            *last = (own, now + RENEWAL_GRACE);
            self.pool.nudge_all();
        }
        now < last.1
    }
}

/// Returns the reason if the node and this client refuse each other in a way that only an operator
/// can fix.
fn lasting_refusal(peer: &PeerHandle) -> Option<Explanation> {
    let PeerState::Down { reason, .. } = peer.state() else { return None };
    match reason {
        DownReason::Connect(error) => {
            let lasts = match *error {
                // An out-of-date certificate is not a lasting refusal: this machine's clock may be
                // wrong, and may be corrected at any moment.
                ConnectError::Untrusted { alert, .. } => alert != CERTIFICATE_EXPIRED_ALERT,
                ConnectError::CertificateRefused { .. }
                | ConnectError::Unauthorised { .. }
                | ConnectError::Protocol { .. }
                | ConnectError::Version { .. } => true,
                _ => false,
            };
            lasts.then(|| dial_failure(&error))
        }
        DownReason::Lost(lost @ Lost::Closed { code: Close::Unauthorised, .. }) => {
            Some(lost.to_string().into())
        }
        _ => None,
    }
}
