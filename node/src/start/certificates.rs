//! Replaces the certificates of a running node.
//!
//! Invariant: listening and dialling change together. A node that cannot use the new certificates
//! keeps the old ones. [`follow`] watches the directory, and this file applies what it finds. A
//! certificate that the metadata has revoked is refused from the moment the node serves, whichever
//! files it has.

use std::sync::Arc;

use quorate_certs::{Credentials, Folder, Revocations, Serial};
use quorate_memory::MutexExt;
use quorate_transport::certificates::follow;

use super::Node;
use crate::{context::NodeContext, server::Server};

#[doc(hidden)]
impl Node {
    /// Uses these credentials from now on, for incoming and outgoing connections. Connections with
    /// the old credentials are replaced within `transport.renew_spread`, while requests continue.
    /// Connections of peers that the new credentials refuse are closed at once, with the reason.
    ///
    /// # Errors
    /// If the TLS library cannot use the credentials. The old ones then stay.
    pub fn set_credentials(&self, credentials: Credentials) -> Result<(), rustls::Error> {
        replace_credentials(&self.services.cx, &self.server, credentials)
    }

    /// Follows the directory that the credentials came from, until the node is shut down. Call it
    /// once.
    pub fn follow_certificates(&self, directory: Folder) {
        let cx = Arc::clone(&self.services.cx);
        let server = Arc::clone(&self.server);
        let changed = Arc::clone(&self.certificates_changed);
        self.services.cx.spawn(async move {
            let config = &cx.config.certificates;
            let env = &cx.env;
            let new = |credentials| replace_credentials(&cx, &server, credentials);
            follow(directory, config, env, &changed, new).await;
        });
    }

    /// Checks the directory of [`Self::follow_certificates`] now.
    pub fn reload_certificates(&self) {
        self.certificates_changed.notify_one();
    }
}

/// Refuses the certificates that the metadata has revoked, now and until the node is shut down.
pub(super) fn follow_revocations(cx: &Arc<NodeContext>, server: &Arc<Server>) {
    let mut maps = cx.meta.watch();
    let context = Arc::clone(cx);
    let server = Arc::clone(server);
    let apply = move || {
        if let Err(error) = update(&context, &server, None) {
            tracing::error!(
                %error,
                "cannot apply the cluster's certificate revocations; revoked certificates are \
                 still accepted"
            );
        }
    };
    apply();
    cx.spawn(async move {
        while maps.changed().await.is_ok() {
            apply();
        }
    });
}

fn replace_credentials(
    cx: &NodeContext,
    server: &Server,
    credentials: Credentials,
) -> Result<(), rustls::Error> {
    update(cx, server, Some(credentials))
}

/// Adds the revocations of the metadata to new credentials, or to those in use.
fn update(
    cx: &NodeContext,
    server: &Server,
    new: Option<Credentials>,
) -> Result<(), rustls::Error> {
    let _guard = server.renewal.locked();
    let map = cx.meta.map();
    let revoked = map.definitions.iter().filter_map(|definition| {
        definition.as_certificate().filter(|certificate| certificate.is_revoked)
    });
    let revoked: Revocations =
        revoked.map(|certificate| Serial::new(&certificate.serial)).collect();

    // Without new credentials, there is work only if the map has a revocation that they lack.
    let current = cx.pool.dialer().credentials();
    if new.is_none() && current.revocations().union(&revoked).len() == current.revocations().len() {
        return Ok(());
    }
    let credentials = new.unwrap_or(current).revoking(&revoked);
    server.set_credentials(credentials.clone())?;
    cx.pool.dialer().set_credentials(credentials)
}
