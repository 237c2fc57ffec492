//! HTTPS to InfluxDB.
//!
//! Invariant: the server is always verified, by the rules of [`quorate_client::certs::foreign`].

use std::{path::Path, sync::Arc};

use quorate_client::certs::foreign;
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// Opens TLS connections to one server.
pub(super) struct Tls {
    connector: TlsConnector,
    name: ServerName<'static>,
}

impl Tls {
    /// Trusts the certificates in the file `authority`, or else the system's roots.
    pub(super) fn new(host: &str, authority: Option<&Path>) -> Result<Self, String> {
        let name = ServerName::try_from(host.to_owned()).map_err(|it| format!("{host}: {it}"))?;
        let trusted = match authority {
            Some(path) => read_certificates(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        let config = foreign::client_config(trusted)
            .ok_or("no certificate to trust was found; name a PEM file with --ca")?;
        Ok(Self { connector: Arc::new(config).into(), name })
    }

    pub(super) async fn connect(&self, stream: TcpStream) -> Result<TlsStream<TcpStream>, String> {
        self.connector.connect(self.name.clone(), stream).await.map_err(|error| {
            let advice = match error.get_ref().and_then(|it| it.downcast_ref::<rustls::Error>()) {
                Some(rustls::Error::InvalidCertificate(_)) => {
                    "; --ca FILE names the certificate of the server or of its CA"
                }
                Some(rustls::Error::InvalidMessage(_)) => "; the server may expect http://",
                _ => "",
            };
            format!("{error}{advice}")
        })
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    certificates.map_err(|error| format!("cannot read --ca {}: {error}", path.display()))
}
