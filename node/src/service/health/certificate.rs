//! Builds the notice for a certificate that has expired, or expires soon.
//!
//! Invariant: the warning begins `certificates.warn_before` before the certificate expires, and
//! names the command that renews it.

use std::time::Duration;

use quorate_certs::{Credentials, UnixTime};
use quorate_protocol::{message::Notice, shell};

use crate::{notice::notice, service::NodeServices};

impl NodeServices {
    /// Reports that this node's certificate has expired, or expires soon.
    pub(crate) fn certificate_notice(&self) -> Option<Notice> {
        let credentials = self.cx.pool.dialer().credentials();
        expiry_notice(
            &credentials,
            self.cx.env.unix_time(),
            self.cx.config.certificates.warn_before,
        )
    }
}

fn expiry_notice(
    credentials: &Credentials,
    now: UnixTime,
    warn_before: Duration,
) -> Option<Notice> {
    let ends = credentials.not_after();
    let name = credentials.identity().name();
    let renew = format!(
        "renew it with 'quorate certs renew {}' on the CA's host, and copy it here, which needs \
         no restart",
        shell::option("--name", name)
    );
    if credentials.expires_soon(now, Duration::ZERO).is_some() {
        let detail = format!(
            "other nodes refuse this node, because its certificate expired on {ends}: {renew}"
        );
        return Some(notice("certificate", true, detail));
    }
    credentials.expires_soon(now, warn_before)?;
    let detail = format!("the certificate of this node expires on {ends}: {renew}");
    Some(notice("certificate", false, detail))
}

#[cfg(test)]
mod tests {
    use quorate_certs::{Authority, Config, Existing};

    use super::*;

    #[test]
    fn a_certificate_that_ends_soon_warns_and_one_that_is_over_stops_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let at = |days: u64| UnixTime::since_unix_epoch(Duration::from_secs(days * 86_400));
        let config = Config { leaf_validity_days: 90, ..Config::default() };
        let ca =
            Authority::create(dir.path(), "prod", config, at(20_000), Existing::Refuse).unwrap();
        let node = ca.issue_node_in_memory("n1", &["h1".to_owned()], at(20_000)).unwrap();
        let notice = |days| expiry_notice(&node, at(days), Duration::from_secs(30 * 86_400));
        assert_eq!(notice(20_050), None);
        let soon = notice(20_070).unwrap();
        assert!(!soon.stops && soon.detail.contains("certs renew --name n1"), "{soon:?}");
        assert!(notice(20_095).unwrap().stops);
    }
}
