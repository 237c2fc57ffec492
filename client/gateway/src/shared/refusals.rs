//! Reports permanently refused HTTP writes to the operator, because many senders hide the error
//! responses.
//!
//! Invariants: the number of kinds of refusal is bounded, however many databases the senders name.
//! Only three things are shown from the URL and the headers: the database, the name of a valid
//! login, and the sender's address as a proxy reports it. A sender without a login raises no
//! notice, unless it speaks gRPC, whose login the gateway cannot read.

use std::net::IpAddr;

use hyper::{HeaderMap, header::USER_AGENT};
use quorate_client::Client;

use super::loss_log::{LatestLoss, LossLog, LossWording};
use crate::{
    access::CallerIdentity,
    http::{
        causes::{RefusalCause, RefusalTallies},
        endpoint::HttpEndpoint,
    },
    store::quoted,
};

/// Once there are this many kinds, further databases share one kind for each cause.
const MAX_KINDS: usize = 8;
/// The prefix of a token's secret, and how many hexadecimal digits after it make a text count as
/// part of a secret.
const TOKEN_PREFIX: &str = "quorate_";
const TOKEN_DIGITS: usize = 16;

/// The reason that is reported for a sender of HTTP/2.
pub(crate) const GRPC_REASON: &str = "the sender speaks only HTTP/2, as OTLP over gRPC does, which \
    is not supported; set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf, or use the Collector's \
    exporter otlphttp";

/// The sender of a write, and where it writes to.
#[derive(Clone, PartialEq)]
pub(crate) struct WriteOrigin {
    endpoint: HttpEndpoint,
    database: String,
    peer: IpAddr,
    /// The sender that a proxy has named. The header can be forged.
    forwarded_for: Option<IpAddr>,
    /// The name of the token or the user.
    login: Option<String>,
    /// Tells apart the programs at one address.
    agent: Option<Vec<u8>>,
}

impl WriteOrigin {
    pub(crate) fn new(
        endpoint: HttpEndpoint,
        database: &str,
        peer: IpAddr,
        headers: &HeaderMap,
        caller: Option<&CallerIdentity>,
    ) -> Self {
        let hops = headers.get("x-forwarded-for").and_then(|header| header.to_str().ok());
        Self {
            endpoint,
            database: quoted(without_secrets(database).as_bytes()),
            peer: peer.to_canonical(),
            forwarded_for: hops.and_then(|hops| hops.split(',').next()?.trim().parse().ok()),
            login: caller.and_then(CallerIdentity::token_name).map(str::to_owned),
            agent: headers.get(USER_AGENT).map(|agent| agent.as_bytes().to_vec()),
        }
    }

    fn address(&self) -> String {
        match self.forwarded_for {
            Some(sender) => format!("{sender} via {}", self.peer),
            None => self.peer.to_string(),
        }
    }
}

/// Removes secrets that a sender may have put into a name by mistake: a token in the wrong place,
/// and all parameters after a wrong separator in a URL.
fn without_secrets(text: &str) -> String {
    let is_parameter = |rest: &str| {
        let after_name = rest.trim_start_matches(|character: char| {
            character.is_ascii_alphabetic() || character == '_'
        });
        after_name.len() < rest.len() && after_name.starts_with('=')
    };
    let mut separators = text.match_indices(['?', '&', ';']).map(|(at, _)| at);
    let end = separators.find(|at| is_parameter(&text[at + 1..])).unwrap_or(text.len());
    let pieces = text[..end].split(TOKEN_PREFIX).map(|piece| {
        let rest = piece.trim_start_matches(|character: char| character.is_ascii_hexdigit());
        if piece.len() - rest.len() < TOKEN_DIGITS {
            piece.to_owned()
        } else {
            format!("...{rest}")
        }
    });
    pieces.collect::<Vec<_>>().join(TOKEN_PREFIX)
}

/// The refusals that share their log lines and their notice.
#[derive(PartialEq, Eq)]
pub(crate) struct RefusalKind {
    cause: RefusalCause,
    /// Either "points" or, if the points of a refused request were not counted, "requests".
    unit: &'static str,
    /// `None` if the refusals of several databases share this kind.
    database: Option<String>,
}

/// The wording of the reports about writes over HTTP.
pub(crate) struct HttpLossWording;

impl LossWording for HttpLossWording {
    type Kind = RefusalKind;
    type Sender = WriteOrigin;
    const IS_REFUSAL: bool = true;

    fn log(&self, latest: &LatestLoss<Self>, refused: u64) {
        let LatestLoss { kind, sender, why } = latest;
        tracing::warn!(
            endpoint = sender.endpoint.name(),
            database = sender.database.as_str(),
            reason = kind.cause.label(),
            refused,
            unit = kind.unit,
            sender = sender.address().as_str(),
            login = sender.login.as_deref(),
            why = why.as_str(),
            "a write was refused"
        );
    }

    fn notice(&self, latest: &LatestLoss<Self>, total: u64) -> Option<String> {
        let LatestLoss { kind, sender, why } = latest;
        if is_only_logged(kind.cause) {
            return None;
        }
        let unit = kind.unit;
        let reason = kind.cause.label();
        let database = match sender.database.as_str() {
            "" => String::new(),
            name => format!(" for database {name:?}"),
        };
        let unit = match total {
            1 => format!("{} was", unit.trim_end_matches('s')),
            _ => format!("{unit} were"),
        };
        let endpoint = sender.endpoint.name();
        let address = sender.address();
        let login = sender.login.as_ref().map(|name| format!(" as {name:?}")).unwrap_or_default();
        Some(format!(
            "{total} {unit} refused at the endpoint '{endpoint}' ({reason}). The last was{database} \
             from {address}{login}: {why}. This notice clears ten minutes after the last refusal"
        ))
    }
}

/// Whether a cause raises no notice. Anybody can send a wrong login, and a sender notices its own
/// broken connection, so neither needs an operator.
const fn is_only_logged(cause: RefusalCause) -> bool {
    matches!(cause, RefusalCause::Unauthorised | RefusalCause::Incomplete)
}

/// The recent refusals of a gateway.
pub(crate) struct RefusedWriteLog {
    pub(crate) log: LossLog<HttpLossWording>,
}

impl RefusedWriteLog {
    pub(crate) fn new(client: Client) -> Self {
        Self { log: LossLog::new(HttpLossWording, client) }
    }

    /// Records the losses of one request.
    pub(crate) fn note(&self, origin: &WriteOrigin, tallies: &RefusalTallies) {
        for tally in &tallies.0 {
            let unit = if tally.points > 0 { "points" } else { "requests" };
            let database = (!is_only_logged(tally.cause)).then(|| origin.database.clone());
            let mut kind = RefusalKind { cause: tally.cause, unit, database };
            if !self.log.has_capacity(&kind, MAX_KINDS) {
                kind.database = None;
            }
            let count = tally.points.max(1) as u64;
            self.log.note(kind, count, origin.clone(), &without_secrets(&tally.why));
        }
    }

    /// Records a connection that was refused because its sender speaks only HTTP/2.
    pub(crate) fn note_grpc(&self, peer: IpAddr) {
        let origin = WriteOrigin::new(HttpEndpoint::Otlp, "", peer, &HeaderMap::new(), None);
        self.note(&origin, &RefusalTallies::of_request(RefusalCause::UnknownFormat, GRPC_REASON));
    }

    /// Records a stored request. A sender of remote write, such as vmagent, may probe for a format
    /// and then send the same samples in another, so it has lost nothing.
    pub(crate) fn note_success(&self, origin: &WriteOrigin) {
        if origin.endpoint == HttpEndpoint::Prometheus {
            self.log.withdraw(|latest| {
                latest.kind.cause == RefusalCause::UnknownFormat && latest.sender == *origin
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_and_stray_parameters_are_removed_and_other_text_stays() {
        let token = format!("quorate_{}", "4d".repeat(32));
        assert_eq!(without_secrets(&format!("no \"{token}\" here")), "no \"quorate_...\" here");
        for stray in ["db?password=x", "db;u=ann;p=x", "db&access_token=x"] {
            assert_eq!(without_secrets(stray), "db");
        }
        for text in ["quorate_db 1", "é?é=1", "too old; did you forget precision=s?"] {
            assert_eq!(without_secrets(text), text);
        }
    }
}
