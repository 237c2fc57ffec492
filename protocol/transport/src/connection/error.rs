//! Errors of dials, connections and requests.
//!
//! Invariants: the variant and its code decide whether a request may have taken effect;
//! [`RequestError::NotSent`] and definite failures have no effect. Each message is one line.
//! The message of a failed dial ends with its remedy, because nodes write it to their logs.

use std::{fmt, io, time::Duration};

use quinn::ConnectionError;
use quorate_protocol::{
    code::{Class, Close, Code},
    frame::FrameError,
    id::NodeId,
    message::Failure,
};

/// Why a dial failed. No request was sent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The address is not `HOST:PORT`, or its host name does not resolve.
    Resolve {
        /// The address to dial.
        addr: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// Nothing answered.
    Unreachable {
        /// The dialled address.
        addr: String,
        /// How long the dial waited.
        after: Duration,
    },
    /// The node's certificate is not valid for us.
    Untrusted {
        /// The dialled address.
        addr: String,
        /// TLS alert: 48 another CA, 45 expired, 42 and 46 otherwise bad.
        alert: u8,
    },
    /// The node does not accept our certificate.
    CertificateRefused {
        /// The dialled address.
        addr: String,
        /// TLS alert: 48 another CA, 45 expired, 116 none, 42, 46 and 51 otherwise bad.
        alert: u8,
    },
    /// No common major version.
    Protocol {
        /// The dialled address.
        addr: String,
    },
    /// No common minor version.
    Version {
        /// The dialled address.
        addr: String,
    },
    /// The peer belongs to another cluster.
    WrongCluster {
        /// The dialled address.
        addr: String,
        /// How the clusters differ.
        detail: String,
    },
    /// Another process with this node's identity answers at the address, or is known to the node
    /// that answers.
    Taken {
        /// The dialled address.
        addr: String,
        /// The addresses of both processes, and the remedy.
        detail: String,
    },
    /// The address leads to another node.
    WrongNode {
        /// The dialled address.
        addr: String,
        /// The id of the expected node.
        expected: NodeId,
        /// Which node answered instead.
        detail: String,
    },
    /// The certificate is valid, but does not permit this connection.
    Unauthorised {
        /// The dialled address.
        addr: String,
        /// The reason.
        detail: String,
    },
    /// The node accepts no connections at the moment.
    Refused {
        /// The dialled address.
        addr: String,
        /// The node's close code.
        code: Close,
        /// The reason that the node gave.
        reason: String,
    },
    /// The peer's first message violated the protocol.
    Garbled {
        /// The dialled address.
        addr: String,
        /// The violation.
        detail: String,
    },
    /// The connection broke during the handshake.
    Broken {
        /// The dialled address.
        addr: String,
        /// The transport's error.
        detail: String,
    },
    /// This side cannot dial: it is shutting down, or its own certificate cannot be used.
    Local {
        /// The address to dial.
        addr: String,
        /// The reason.
        detail: String,
    },
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.facts())?;
        self.remedy().map_or(Ok(()), |remedy| write!(f, "; {remedy}"))
    }
}

impl ConnectError {
    /// The message without its remedy.
    #[doc(hidden)]
    #[must_use]
    pub fn facts(&self) -> String {
        match self {
            Self::Resolve { addr, source } => format!("cannot resolve '{addr}': {source}"),
            Self::Unreachable { addr, after } => format!("no answer from {addr} within {after:?}"),
            Self::Untrusted { addr, alert } => {
                format!("we do not accept the certificate of {addr}: {}", alert_text(*alert))
            }
            Self::CertificateRefused { addr, alert } => {
                format!("{addr} does not accept our certificate: {}", alert_text(*alert))
            }
            Self::Protocol { addr } => {
                format!("{addr} does not speak this protocol's major version")
            }
            Self::Version { addr } => {
                format!("{addr} has no version of the protocol in common with us")
            }
            Self::WrongCluster { addr, detail } => {
                format!("{addr} belongs to another cluster: {detail}")
            }
            Self::Taken { addr, detail } => format!("{addr}: {detail}"),
            Self::WrongNode { addr, expected, detail } => {
                format!("{addr} is not the node with id {expected}: {detail}")
            }
            Self::Unauthorised { addr, detail } => format!("{addr} cannot be used: {detail}"),
            Self::Refused { addr, reason, .. } => {
                format!("{addr} is not accepting connections: {reason}")
            }
            Self::Garbled { addr, detail } => format!("{addr} broke the protocol: {detail}"),
            Self::Broken { addr, detail } => {
                format!("connection to {addr} broke during the handshake: {detail}")
            }
            Self::Local { addr, detail } => format!("cannot dial {addr}: {detail}"),
        }
    }

    /// What an operator can do about the failure.
    #[doc(hidden)]
    #[must_use]
    pub const fn remedy(&self) -> Option<&'static str> {
        Some(match self {
            Self::Resolve { .. } => "give HOST:PORT of a node",
            Self::Unreachable { .. } => "is the node running, and does the firewall allow UDP?",
            Self::Untrusted { alert: OUT_OF_DATE, .. } => {
                "check this machine's clock, or renew the node's certificate"
            }
            Self::Untrusted { .. } => {
                "check that the local ca.crt is the CA certificate of the node's cluster"
            }
            Self::CertificateRefused { alert: OUT_OF_DATE, .. } => {
                "check the clocks of this machine and of the node, or issue one with \
                 `quorate certs` from the CA of the node's cluster"
            }
            Self::CertificateRefused { .. } => {
                "issue one with `quorate certs` from the CA of the node's cluster"
            }
            Self::Protocol { .. } | Self::Version { .. } => "upgrade the older side",
            Self::WrongNode { .. } => "is its address in the metadata out of date?",
            Self::Refused { .. } => "retry later",
            _ => return None,
        })
    }

    /// Whether a later dial can succeed without a change of configuration.
    #[must_use]
    pub const fn retryable(&self) -> bool {
        matches!(
            self,
            Self::Resolve { .. }
                | Self::Unreachable { .. }
                | Self::Refused { .. }
                | Self::Broken { .. }
                | Self::Taken { .. }
        )
    }

    /// Classifies a QUIC error that occurred during a dial.
    pub(super) fn from_quic(addr: &str, expected: NodeId, error: &ConnectionError) -> Self {
        let addr = addr.to_owned();
        match error {
            ConnectionError::TransportError(error) => match alert(error.code.into()) {
                Some(NO_APPLICATION_PROTOCOL) => Self::Protocol { addr },
                Some(alert) => Self::Untrusted { addr, alert },
                None => Self::Broken { addr, detail: error.to_string() },
            },
            ConnectionError::ConnectionClosed(close) => match alert(close.error_code.into()) {
                Some(NO_APPLICATION_PROTOCOL) => Self::Protocol { addr },
                Some(alert) => Self::CertificateRefused { addr, alert },
                None if u64::from(close.error_code) == CONNECTION_REFUSED => Self::Refused {
                    addr,
                    code: Close::Overloaded,
                    reason: "it is at its limit of connections or stopping".into(),
                },
                None => Self::Broken { addr, detail: close.to_string() },
            },
            ConnectionError::ApplicationClosed(close) => {
                let reason = printable(&close.reason);
                match Close::from_number(close.error_code.into_inner()) {
                    Close::Version => Self::Version { addr },
                    Close::WrongCluster => Self::WrongCluster { addr, detail: reason },
                    Close::WrongNode => Self::WrongNode { addr, expected, detail: reason },
                    Close::Superseded => Self::Taken { addr, detail: reason },
                    Close::Unauthorised => Self::Unauthorised { addr, detail: reason },
                    Close::Protocol => Self::Garbled { addr, detail: reason },
                    code => Self::Refused { addr, code, reason },
                }
            }
            ConnectionError::VersionMismatch => Self::Protocol { addr },
            other => Self::Broken { addr, detail: other.to_string() },
        }
    }
}

const OUT_OF_DATE: u8 = 45;
const NO_APPLICATION_PROTOCOL: u8 = 120;
const CONNECTION_REFUSED: u64 = 2;

/// The TLS alert in a QUIC error code, if it is one (RFC 9001, section 4.8).
#[must_use]
pub fn alert(code: u64) -> Option<u8> {
    (0x100..0x200).contains(&code).then(|| u8::try_from(code & 0xff).unwrap_or(0))
}

/// What a TLS alert says about a certificate.
#[must_use]
pub const fn alert_text(alert: u8) -> &'static str {
    match alert {
        // A CA of the same name but with another key fails the signature instead of the lookup.
        48 | 51 => "it is of another CA, or of none",
        OUT_OF_DATE => "it has expired or is not valid yet",
        44 => "it was revoked",
        116 => "none was presented",
        // The extended key usage.
        43 => "it is not made for this side of a connection",
        42 | 46 => "it is not a valid certificate of a node or client",
        _ => "TLS failed",
    }
}

/// Makes a peer's close reason safe to print: one line of bounded length.
fn printable(reason: &[u8]) -> String {
    String::from_utf8_lossy(reason)
        .chars()
        .take(400)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Why a connection is gone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Lost {
    /// The peer owed answers and sent nothing for `mute_after`.
    #[error("the peer went silent")]
    Mute,
    /// Nothing arrived for `idle_timeout`.
    #[error("the connection timed out")]
    TimedOut,
    /// The peer closed the connection.
    #[error("{}", closing_text(*code, reason))]
    Closed {
        /// The peer's code.
        code: Close,
        /// The reason that the peer gave.
        reason: String,
    },
    /// The peer does not know the connection any more. It has restarted, or its close frame was
    /// lost.
    #[error("the peer reset the connection, because it has restarted or had already closed it")]
    Reset,
    /// The peer broke the protocol.
    #[error("the peer broke the protocol: {0}")]
    Protocol(String),
    /// QUIC itself failed.
    #[error("the transport failed: {0}")]
    Transport(String),
    /// This side closed the connection.
    #[error("this side has closed the connection")]
    Local,
}

fn closing_text(code: Close, reason: &str) -> String {
    match (code, reason) {
        (Close::Shutdown, _) => "it has shut down".to_owned(),
        (_, "") => "it has closed the connection".to_owned(),
        (_, reason) => format!("it has closed the connection: {reason}"),
    }
}

impl From<&ConnectionError> for Lost {
    fn from(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::TimedOut => Self::TimedOut,
            ConnectionError::Reset => Self::Reset,
            ConnectionError::LocallyClosed => Self::Local,
            ConnectionError::ApplicationClosed(close) => Self::Closed {
                code: Close::from_number(close.error_code.into_inner()),
                reason: printable(&close.reason),
            },
            other => Self::Transport(other.to_string()),
        }
    }
}

/// Why a request never left this side.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The deadline passed while the request waited for a slot or for credit.
    #[error("the connection had too many requests in flight until the deadline")]
    Deadline,
    /// No slot or too little credit is free.
    #[error("the connection has too many requests in flight")]
    Full,
    /// The payload exceeds the peer's limit for one request.
    #[error("{bytes} bytes of payload are over the peer's limit of {limit}")]
    TooLarge {
        /// The size of the payload in bytes.
        bytes: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The request cannot be encoded.
    #[error("cannot be encoded: {0}")]
    Invalid(String),
    /// The connection is gone.
    #[error("not connected: {0}")]
    Disconnected(Lost),
}

/// Why a request has no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// The request was never sent, and had no effect.
    #[error("not sent: {0}")]
    NotSent(NotSent),
    /// The connection was lost after the request was sent. The request may have taken effect.
    #[error("connection lost: {0}")]
    Lost(Lost),
    /// The request was sent, but no answer came in time. It may still take effect.
    #[error("no answer before the deadline")]
    Deadline,
    /// The peer answered with a failure.
    #[error("{}{}{}", .0.code, if .0.detail.is_empty() { "" } else { ": " }, .0.detail)]
    Failure(Failure),
    /// The peer's answer cannot be read.
    #[error("unreadable answer: {0}")]
    Protocol(#[from] FrameError),
}

impl RequestError {
    /// The message for a request to the node with this name.
    #[doc(hidden)]
    #[must_use]
    pub fn describe(&self, node: &str) -> String {
        match self {
            Self::Lost(Lost::Closed { code: Close::Shutdown, .. })
            | Self::NotSent(NotSent::Disconnected(Lost::Closed {
                code: Close::Shutdown, ..
            })) => {
                format!("node {node} has shut down")
            }
            other => format!("node {node}: {other}"),
        }
    }

    /// The registered code of this error.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::NotSent(NotSent::TooLarge { .. }) => Code::TooLarge,
            Self::NotSent(NotSent::Invalid(_)) => Code::Invalid,
            Self::NotSent(NotSent::Full) => Code::Busy,
            Self::NotSent(NotSent::Disconnected(_)) | Self::Lost(_) => Code::Unavailable,
            Self::NotSent(NotSent::Deadline) | Self::Deadline => Code::DeadlineExceeded,
            Self::Failure(failure) => failure.code,
            Self::Protocol(_) => Code::Malformed,
        }
    }

    /// Whether the request certainly never left this side.
    #[must_use]
    pub const fn not_sent(&self) -> bool {
        matches!(self, Self::NotSent(_))
    }

    /// Whether the request may have taken effect, or still may. This is false only if the request
    /// was never sent, or if the peer refused it before doing any work.
    #[must_use]
    pub const fn may_have_effect(&self) -> bool {
        match self {
            Self::NotSent(_) => false,
            Self::Lost(_) | Self::Deadline | Self::Protocol(_) => true,
            // These codes mean that the peer stopped its work at an unknown point.
            Self::Failure(failure) => matches!(
                failure.code,
                Code::Cancelled | Code::DeadlineExceeded | Code::Internal | Code::Unknown(_)
            ),
        }
    }

    /// Whether the same request may succeed later or elsewhere.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            Self::NotSent(NotSent::TooLarge { .. } | NotSent::Invalid(_)) | Self::Protocol(_) => {
                false
            }
            Self::NotSent(_) | Self::Lost(_) | Self::Deadline => true,
            Self::Failure(failure) => failure.code.class() != Class::Never,
        }
    }
}
