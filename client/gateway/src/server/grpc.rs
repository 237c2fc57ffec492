//! Recognises a sender that speaks only HTTP/2, from the first bytes of its connection.
//!
//! Many SDKs of OpenTelemetry send gRPC by default, and hardly report that it fails. The gateway
//! does not speak HTTP/2, so it tells the operator about them.
//!
//! Invariant: a client that also offers HTTP/1.1, as a browser does, is never taken for one.

use rustls::server::Acceptor;
use tokio::net::TcpStream;

/// The beginning of HTTP/2 without TLS.
const PREFACE: &[u8] = b"PRI * HTTP/2.0";
/// Enough bytes for the hello of a TLS client, also with a post-quantum key.
const HELLO_BYTES: usize = 4 << 10;

/// Whether these are the first bytes of such a sender, with or without TLS.
pub(super) fn begins(mut bytes: &[u8]) -> bool {
    if bytes.starts_with(PREFACE) {
        return true;
    }

    let mut acceptor = Acceptor::default();
    let _ = acceptor.read_tls(&mut bytes);
    let Ok(Some(accepted)) = acceptor.accept() else { return false };
    let hello = accepted.client_hello();
    let protocols: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();
    protocols.contains(&&b"h2"[..]) && !protocols.iter().any(|name| name.starts_with(b"http/1."))
}

/// Whether the unread bytes of a new connection are those of such a sender.
pub(super) async fn is_waiting(stream: &TcpStream) -> bool {
    let mut bytes = vec![0; HELLO_BYTES];
    stream.peek(&mut bytes).await.is_ok_and(|length| begins(&bytes[..length]))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::{ClientConfig, ClientConnection, RootCertStore, crypto::aws_lc_rs};

    use super::*;

    fn hello(protocols: &[&str]) -> Vec<u8> {
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
        let name = "localhost".try_into().unwrap();
        let mut bytes = Vec::new();
        ClientConnection::new(Arc::new(config), name).unwrap().write_tls(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn only_a_sender_without_http_1_is_taken_for_grpc() {
        assert!(begins(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"));
        assert!(begins(&hello(&["h2"])));
        assert!(begins(&hello(&["grpc-exp", "h2"])));
        for other in [hello(&["h2", "http/1.1"]), hello(&[]), b"GET / HTTP/3\r\n".to_vec()] {
            assert!(!begins(&other));
        }
    }
}
