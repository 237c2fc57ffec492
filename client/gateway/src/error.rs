//! The errors that prevent a gateway from starting.
//!
//! Invariant: no error quotes the content of a certificate file or a key file.

use std::{io, net::SocketAddr, path::PathBuf};

use crate::address::ListenAddress;

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The address cannot be listened on.
    #[error("cannot listen on {addr}: {source}; choose another address")]
    Bind {
        /// The address.
        addr: SocketAddr,
        /// The error from the operating system.
        source: io::Error,
    },
    /// Other machines would send without TLS.
    #[error(
        "{0} is reachable from other machines, and without TLS anyone on the network path could read data and \
         tokens. Set tls_cert and tls_key, or plain = true to allow it"
    )]
    Unprotected(SocketAddr),
    /// Two settings contradict each other.
    #[error("{0}")]
    Contradiction(&'static str),
    /// The certificate for HTTPS cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The value of a setting cannot be used.
    #[error("{name}: {why}")]
    Setting {
        /// The setting.
        name: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// A name to listen on has no usable address.
    #[error("cannot listen on {address}: {why}; correct the name, or write :{} for all addresses", address.port())]
    Name {
        /// The name and its port.
        address: ListenAddress,
        /// What is wrong with it.
        why: String,
    },
}

/// Why a certificate for HTTPS cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", file.display())]
    Unreadable {
        /// The file.
        file: PathBuf,
        /// The error from the operating system.
        source: io::Error,
    },
    /// A file does not have the expected content.
    #[error("{} cannot be used for HTTPS: {why}", file.display())]
    Unusable {
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The TLS library does not work.
    #[error("cannot set up TLS: {0}")]
    Library(rustls::Error),
}
