//! Replaces the certificates of a running node.
//!
//! Invariant: listening and dialling change together. A node that cannot use the new certificates keeps the old
//! ones. [`follow`] watches the folder, and this file applies what it finds.

use std::{sync::Arc, time::Duration};

use quorate_certs::{Credentials, Folder, UnixTime};
use quorate_protocol::message::Notice;
use quorate_transport::certificates::follow;

use crate::{Node, core::Core, health::notices::notice, server::Server, tasks};

impl Node {
    /// Uses these credentials from now on, for whoever comes and for whomever it dials. Connections with the
    /// old ones are replaced within `transport.renew_spread` while requests go on; those of peers that the new
    /// ones refuse are closed at once, and told why.
    ///
    /// # Errors
    /// If the TLS library cannot use them; the old ones stay.
    pub fn set_credentials(&self, credentials: Credentials) -> Result<(), rustls::Error> {
        take(&self.core, &self.server, credentials)
    }

    /// Follows the folder that the credentials came from, until the node is shut down. Call it once.
    pub fn follow_certificates(&self, folder: Folder) {
        let (core, server) = (Arc::clone(&self.core), Arc::clone(&self.server));
        tasks::spawn(&self.core, async move {
            let (config, env) = (&core.config.certificates, &core.env);
            let new = |credentials| take(&core, &server, credentials);
            follow(folder, config, env, &core.look_at_certificates, new).await;
        });
    }

    /// Looks at that folder now.
    pub fn look_at_certificates(&self) {
        self.core.look_at_certificates.notify_one();
    }
}

impl Core {
    /// This node's certificate is over, or will be soon.
    pub(crate) fn certificate_notice(&self) -> Option<Notice> {
        let credentials = self.pool.dialer().credentials();
        ending(&credentials, self.env.unix_time(), self.config.certificates.warn_before)
    }
}

fn ending(credentials: &Credentials, now: UnixTime, warn_before: Duration) -> Option<Notice> {
    let (ends, name) = (credentials.not_after(), credentials.identity().name());
    let renew = format!(
        "renew it with 'quorate certs renew --name {name}' where the CA is, and bring it here: no restart is \
         needed"
    );
    if credentials.expires_soon(now, Duration::ZERO).is_some() {
        let detail = format!("others refuse this node, its certificate ended on {ends}: {renew}");
        return Some(notice("certificate", true, detail));
    }
    credentials.expires_soon(now, warn_before)?;
    let detail = format!("the certificate of this node ends on {ends}: {renew}");
    Some(notice("certificate", false, detail))
}

fn take(core: &Core, server: &Server, credentials: Credentials) -> Result<(), rustls::Error> {
    server.set_credentials(credentials.clone())?;
    core.pool.dialer().set_credentials(credentials)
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
        let notice = |days| ending(&node, at(days), Duration::from_secs(30 * 86_400));
        assert_eq!(notice(20_050), None);
        let soon = notice(20_070).unwrap();
        assert!(!soon.stops && soon.detail.contains("certs renew --name n1"), "{soon:?}");
        assert!(notice(20_095).unwrap().stops);
    }
}
