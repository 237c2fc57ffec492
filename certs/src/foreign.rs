//! TLS to servers outside the cluster, such as the source of an import or the destination of a
//! subscription.
//!
//! Invariant: the server is always verified. Either its certificate is valid for its name and
//! chains to a trusted certificate, or it is itself one of the trusted certificates (certificate
//! pinning). In both cases the server must prove that it has the key.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::x509::SubjectPublicKeyInfo;

/// The configuration of a client that trusts these certificates, both as roots and as the
/// certificates of servers. Returns `None` if none of them can be read.
#[must_use]
pub fn client_config(trusted: Vec<CertificateDer<'static>>) -> Option<ClientConfig> {
    let mut roots = RootCertStore::empty();
    let provider = Arc::new(aws_lc_rs::default_provider());
    roots.add_parsable_certificates(trusted.iter().cloned());
    let by_roots = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let verifier = Arc::new(SelfSignedVerifier {
        trusted,
        by_roots: by_roots.build().ok()?,
        algorithms: provider.signature_verification_algorithms,
    });
    // The default provider supports the default versions.
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    Some(config.ok()?.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Also accepts the trusted certificates as the server's own. The usual self-signed certificate is
/// marked as a CA and has no alternative name, so it would fail the ordinary checks.
#[derive(Debug)]
struct SelfSignedVerifier {
    trusted: Vec<CertificateDer<'static>>,
    by_roots: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl SelfSignedVerifier {
    fn is_pinned(&self, certificate: &CertificateDer<'_>) -> bool {
        self.trusted.iter().any(|trusted| trusted.as_ref() == certificate.as_ref())
    }

    /// The public key of a pinned certificate. rustls reads keys only from certificates of X.509
    /// version 3, but `openssl x509 -req` makes version 1.
    fn pinned_key<'c>(
        &self,
        certificate: &'c CertificateDer<'_>,
    ) -> Option<SubjectPublicKeyInfo<'c>> {
        if !self.is_pinned(certificate) {
            return None;
        }
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        Some(parsed.tbs_certificate.subject_pki)
    }
}

impl ServerCertVerifier for SelfSignedVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.is_pinned(certificate) {
            return Ok(ServerCertVerified::assertion());
        }
        self.by_roots.verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = self.pinned_key(certificate) else {
            return self.by_roots.verify_tls12_signature(message, certificate, signed);
        };

        // rustls has no check of a bare key for TLS 1.2, in which a scheme allows several curves.
        let key = &key.subject_public_key.data;
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        for algorithm in schemes.flat_map(|(_, algorithms)| *algorithms) {
            if algorithm.verify_signature(key, message, signed.signature()).is_ok() {
                return Ok(HandshakeSignatureValid::assertion());
            }
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(key) = self.pinned_key(certificate) else {
            return self.by_roots.verify_tls13_signature(message, certificate, signed);
        };
        verify_tls13_signature_with_raw_key(message, &key.raw.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_roots.supported_verify_schemes()
    }
}
