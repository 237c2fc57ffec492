//! The certificate that a process presents and the CAs that it trusts, as configurations for mutual
//! TLS.
//!
//! Invariant: every configuration made here allows only TLS 1.3, and requires a certificate from
//! the same CA from the peer. It offers no session resumption, because a resumed session would
//! outlive the check of its certificate. It offers no early data (0-RTT), because writes could be
//! replayed.
//!
//! `load` and `authority` create credentials. The node's endpoint and the client's pool use them,
//! and must also call [`Credentials::verify_peer`] or [`Credentials::verify_node`] on the
//! certificates that the peer presented. When they take new credentials, they must call
//! [`Credentials::still_accepts`] for each open connection.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use crate::identity::{Identity, IdentityError, parse_der, peer_identity};
use crate::load::LoadError;
use crate::revocation::{Revocations, Serial};
use crate::validity::{Moment, Validity};
use crate::verifier::RevocationVerifier;

/// The DNS name that every node's certificate carries and every dialer asks for.
///
/// It is the same for all nodes, because their addresses and names change, and names may hold
/// characters that DNS does not allow. The identity in the certificate tells which node has
/// answered.
pub const SERVER_NAME: &str = "quorate-node";

/// A certificate chain with its key, and the CA it trusts. Cheap to clone.
#[derive(Clone)]
pub struct Credentials {
    identity: Identity,
    not_after: Moment,
    certified_key: Arc<CertifiedKey>,
    roots: Arc<RootCertStore>,
    /// The full certificates of the roots, against which revocation lists are verified.
    root_certificates: Arc<[CertificateDer<'static>]>,
    revoked: Revocations,
    provider: Arc<CryptoProvider>,
    time: Arc<dyn TimeProvider>,
}

impl Credentials {
    /// Puts the parts together; fails if the key is not the leaf's.
    pub(crate) fn new(
        identity: Identity,
        not_after: Moment,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        trusted: &[CertificateDer<'static>],
    ) -> Result<Self, rustls::Error> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let certified = Arc::new(CertifiedKey::from_der(chain, key, &provider)?);
        let mut roots = RootCertStore::empty();
        for root in trusted {
            roots.add(root.clone())?;
        }
        Ok(Self {
            identity,
            not_after,
            certified_key: certified,
            roots: Arc::new(roots),
            root_certificates: trusted.into(),
            revoked: Revocations::default(),
            provider,
            time: Arc::new(DefaultTimeProvider),
        })
    }

    /// Also refuses these certificates.
    #[doc(hidden)]
    #[must_use]
    pub fn revoking(mut self, revoked: &Revocations) -> Self {
        self.revoked = self.revoked.union(revoked);
        self
    }

    /// Also refuses the certificates on the list in `dir`, if it has any new ones.
    pub(crate) fn revoking_by(&self, dir: &Path) -> Result<Option<Self>, LoadError> {
        let all =
            self.revoked.union(&Revocations::load(dir, &self.root_certificates, &self.provider)?);
        Ok((all != self.revoked).then(|| self.clone().revoking(&all)))
    }

    /// Takes over the clock and the revocations of the credentials that were in use until now.
    pub(crate) fn succeeding(self, last: &Self) -> Self {
        self.with_time(Arc::clone(&last.time)).revoking(&last.revoked)
    }

    /// Whether both trust a common CA, as they do in successive steps of a rollover.
    pub(crate) fn shares_authority(&self, other: &Self) -> bool {
        self.roots.roots.iter().any(|root| other.roots.roots.contains(root))
    }

    /// The revoked certificates.
    #[doc(hidden)]
    #[must_use]
    pub fn revocations(&self) -> &Revocations {
        &self.revoked
    }

    /// Whether this is the serial number of a trusted CA. Revoking it would lock nobody out,
    /// because peers do not send that certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn is_authority(&self, serial: &Serial) -> bool {
        serial.is_among(&self.root_certificates)
    }

    /// Judges peers' certificates by this clock instead of the system's: for runs on virtual time.
    #[doc(hidden)]
    #[must_use]
    pub fn with_time(mut self, time: Arc<dyn TimeProvider>) -> Self {
        self.time = time;
        self
    }

    /// Who the holder is.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The certificates presented to peers, leaf first.
    #[doc(hidden)]
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified_key.cert
    }

    /// The last moment at which peers accept this certificate.
    #[must_use]
    pub fn not_after(&self) -> Moment {
        self.not_after
    }

    /// A warning, if the certificate expires less than `within` after `now`.
    #[doc(hidden)]
    #[must_use]
    pub fn expires_soon(&self, now: UnixTime, within: Duration) -> Option<ExpiresSoon> {
        (Moment::from(now).plus(within.as_secs()) > self.not_after)
            .then(|| ExpiresSoon { identity: self.identity.clone(), not_after: self.not_after })
    }

    /// TLS for the accepting side.
    ///
    /// # Errors
    /// Only what the TLS library refuses, such as a provider without TLS 1.3.
    #[doc(hidden)]
    pub fn server_config(&self, alpn: &[u8]) -> Result<ServerConfig, rustls::Error> {
        let details = (Arc::clone(&self.provider), Arc::clone(&self.time));
        let mut config = ServerConfig::builder_with_details(details.0, details.1)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(self.client_verifier()?)
            .with_cert_resolver(Arc::new(self.presented()));
        config.alpn_protocols = vec![alpn.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// TLS for the dialling side; connect to [`SERVER_NAME`].
    ///
    /// # Errors
    /// Only what the TLS library refuses, such as a provider without TLS 1.3.
    #[doc(hidden)]
    pub fn client_config(&self, alpn: &[u8]) -> Result<ClientConfig, rustls::Error> {
        let details = (Arc::clone(&self.provider), Arc::clone(&self.time));
        let mut config = ClientConfig::builder_with_details(details.0, details.1)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.server_verifier()?)
            .with_client_cert_resolver(Arc::new(self.presented()));
        config.alpn_protocols = vec![alpn.to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_early_data = false;
        Ok(config)
    }

    /// Who is on the other side of a connection that TLS has accepted, by the chain it presented,
    /// leaf first: anybody of our own cluster.
    ///
    /// # Errors
    /// No identity in it, one of another cluster, or not made for the dialling side.
    #[doc(hidden)]
    pub fn verify_peer(&self, chain: &[CertificateDer<'_>]) -> Result<Identity, PeerError> {
        let peer = self.of_our_cluster(chain)?;
        made_for(chain, peer, TlsSide::Dialling)
    }

    fn of_our_cluster(&self, chain: &[CertificateDer<'_>]) -> Result<Identity, PeerError> {
        let peer = peer_identity(chain)?;
        if let Some(serial) = self.revoked.find(chain) {
            return Err(PeerError::Revoked { peer, serial });
        }
        if peer.cluster != self.identity.cluster {
            return Err(PeerError::OtherCluster { peer, ours: self.identity.cluster.clone() });
        }
        Ok(peer)
    }

    /// As [`Self::verify_peer`], for a dialer: the other side must be a node, made for listening,
    /// and, if `name` is given, that node.
    ///
    /// # Errors
    /// As [`Self::verify_peer`], and if the peer is a client or another node.
    #[doc(hidden)]
    pub fn verify_node(
        &self,
        chain: &[CertificateDer<'_>],
        name: Option<&str>,
    ) -> Result<Identity, PeerError> {
        let peer = self.of_our_cluster(chain)?;
        match name {
            _ if !peer.is_node() => Err(PeerError::NotANode { peer }),
            Some(name) if name != peer.name() => {
                Err(PeerError::OtherNode { expected: name.to_owned(), peer })
            }
            _ => made_for(chain, peer, TlsSide::Listening),
        }
    }

    /// Whether these credentials also accept the peer of an open connection, whose chain was
    /// accepted earlier. Expiry does not end a connection. Otherwise a node whose renewal is late
    /// would drop out of the cluster at once instead of at its next start.
    ///
    /// # Errors
    /// It was revoked, or its CA is not trusted any more, or as [`Self::verify_peer`].
    #[doc(hidden)]
    pub fn still_accepts(&self, chain: &[CertificateDer<'_>]) -> Result<(), PeerError> {
        let peer = self.verify_peer(chain)?;
        let Some((leaf, intermediates)) = chain.split_first() else {
            return Err(PeerError::Identity(IdentityError::NoCertificate));
        };
        // Verifies at a time when the certificate had not expired, whatever the clock says now.
        let begin = u64::try_from(Validity::of(&parse_der(leaf)?).not_before.0).unwrap_or(0);
        let within = UnixTime::since_unix_epoch(Duration::from_secs(begin));
        // Nodes may stand on the dialling side as well, so this judges both.
        let verified = self
            .client_verifier()
            .and_then(|verifier| verifier.verify_client_cert(leaf, intermediates, within));
        verified.map(drop).map_err(|_| PeerError::Distrusted { peer })
    }

    /// Whether a peer with the same CA would accept this chain at `now`, in every part that the
    /// identity may play.
    pub(crate) fn verify_own(&self, now: UnixTime) -> Result<(), rustls::Error> {
        let (leaf, intermediates) =
            self.chain().split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        self.client_verifier()?.verify_client_cert(leaf, intermediates, now)?;
        let node = self.identity.is_node().then_some(TlsSide::Listening);
        for side in [Some(TlsSide::Dialling), node].into_iter().flatten() {
            if !side.is_of(leaf).unwrap_or(false) {
                return Err(CertificateError::InvalidPurpose.into());
            }
        }
        if self.identity.is_node() {
            let name = ServerName::try_from(SERVER_NAME)
                .map_err(|e| rustls::Error::General(e.to_string()))?;
            self.server_verifier()?.verify_server_cert(leaf, intermediates, &name, &[], now)?;
        }
        Ok(())
    }

    /// Verifies the dialling side, as a handshake would.
    #[cfg(test)]
    #[cfg(feature = "authority")]
    pub(crate) fn judge(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        self.client_verifier()?.verify_client_cert(&chain[0], &chain[1..], now).map(drop)
    }

    /// Verifies the accepting side, as a handshake would.
    #[cfg(test)]
    #[cfg(feature = "authority")]
    pub(crate) fn judge_dialled(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        let leaf = &chain[0];
        let others = &chain[1..];
        self.server_verifier()?.verify_server_cert(leaf, others, &name, &[], now).map(drop)
    }

    fn presented(&self) -> SingleCertAndKey {
        Arc::clone(&self.certified_key).into()
    }

    fn client_verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, rustls::Error> {
        let roots = Arc::clone(&self.roots);
        let provider = Arc::clone(&self.provider);
        let usual = WebPkiClientVerifier::builder_with_provider(roots, provider)
            .build()
            .map_err(|e| rustls::Error::General(e.to_string()))?;
        Ok(Arc::new(RevocationVerifier::new(usual, self.revoked.clone())))
    }

    fn server_verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, rustls::Error> {
        let roots = Arc::clone(&self.roots);
        let provider = Arc::clone(&self.provider);
        let usual = WebPkiServerVerifier::builder_with_provider(roots, provider)
            .build()
            .map_err(|e| rustls::Error::General(e.to_string()))?;
        Ok(Arc::new(RevocationVerifier::new(usual, self.revoked.clone())))
    }
}

/// On which side of a connection a certificate stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TlsSide {
    Dialling,
    Listening,
}

impl TlsSide {
    /// Whether the extended key usage of a certificate names it. The TLS library takes a
    /// certificate that names none for any use; ours all name theirs.
    fn is_of(self, leaf: &CertificateDer<'_>) -> Result<bool, IdentityError> {
        let leaf = parse_der(leaf)?;
        let usages = leaf.extended_key_usage().map_err(|_| IdentityError::NotACertificate)?;
        Ok(usages.is_some_and(|usages| match self {
            Self::Dialling => usages.value.client_auth,
            Self::Listening => usages.value.server_auth,
        }))
    }
}

fn made_for(
    chain: &[CertificateDer<'_>],
    peer: Identity,
    side: TlsSide,
) -> Result<Identity, PeerError> {
    let leaf = chain.first().ok_or(IdentityError::NoCertificate)?;
    if side.is_of(leaf)? {
        return Ok(peer);
    }
    let lacks = match side {
        TlsSide::Dialling => "client",
        TlsSide::Listening => "server",
    };
    Err(PeerError::Usage { peer, lacks })
}

impl fmt::Debug for Credentials {
    /// Leaves out the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .field("not_after", &self.not_after)
            .finish_non_exhaustive()
    }
}

/// A warning, in one line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpiresSoon {
    /// Whose certificate.
    pub identity: Identity,
    /// When it ends.
    pub not_after: Moment,
}

impl fmt::Display for ExpiresSoon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { identity, not_after } = self;
        write!(
            f,
            "the certificate of {identity} expires on {not_after}: renew it with 'quorate certs renew'"
        )
    }
}

/// Why a peer that TLS accepted is refused all the same.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// Its certificate has no valid identity.
    #[error("the peer's certificate does not belong to a Quorate cluster: {0}")]
    Identity(#[from] IdentityError),
    /// Its certificate was revoked.
    #[error("the certificate of {peer} was revoked (serial number {serial})")]
    Revoked {
        /// The identity of the peer.
        peer: Identity,
        /// Which certificate of its chain.
        serial: Serial,
    },
    /// Its CA was trusted when it connected, but no longer is.
    #[error("the CA that signed the certificate of {peer} is not trusted any more")]
    Distrusted {
        /// The identity of the peer.
        peer: Identity,
    },
    /// It belongs to another cluster.
    #[error("the peer is {peer}, but this is cluster '{ours}': check address and certificates")]
    OtherCluster {
        /// The identity of the peer.
        peer: Identity,
        /// The name of our cluster.
        ours: String,
    },
    /// Its extended key usage does not name the side on which it stands.
    #[error(
        "the certificate of {peer} lacks {lacks} authentication among its extended key usages: make \
         one with 'quorate certs'"
    )]
    Usage {
        /// The identity of the peer.
        peer: Identity,
        /// `client` or `server`.
        lacks: &'static str,
    },
    /// A client listens where a node should.
    #[error("the peer is {peer}, which is not a node: check the address")]
    NotANode {
        /// The identity of the peer.
        peer: Identity,
    },
    /// Another node listens at this address.
    #[error("the peer is {peer}, not node '{expected}': check the address")]
    OtherNode {
        /// The name of the node that was dialled.
        expected: String,
        /// The identity of the peer.
        peer: Identity,
    },
}

#[cfg(test)]
#[cfg(feature = "authority")]
mod tests;
