//! What to do about an error, as a value that each program words in its own terms.
//!
//! Invariant: the advice for a code is decided here alone, and depends on no text.

use std::fmt;

use quorate_protocol::code::Code;

use super::blocked::Blocked;

/// A remedy for an error. `{}` words it for a user of this library. A program with flags or
/// settings of its own can match on it, and use `{}` for the variants that it does not know.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Advice {
    /// Look at which nodes are up, and at what they report.
    CheckNodes,
    /// Start nodes until more than half of them are up.
    RestoreMajority,
    /// Pause, and make the same call again.
    TryAgain,
    /// Read at [`Level::One`](crate::Level::One), if an answer that may lack points is acceptable.
    ReadOneReplica,
    /// Write at a lower [`Level`](crate::Level).
    LowerConsistency,
    /// Check that a node runs at the address, and that UDP packets reach it.
    CheckUdp,
    /// Send HTTP to a gateway, if UDP must stay blocked.
    UseGateway,
    /// The node at this address has never answered. If a NAT lies in between,
    /// [translate](crate::ClientBuilder::translate) the address.
    TranslateAddress(String),
    /// Compare the name with the databases that exist.
    CheckDatabaseName,
    /// Create the database with this name.
    CreateDatabase(String),
    /// Compare the name with the retention policies of the database.
    CheckPolicyName,
    /// Compare the name with the members of the cluster.
    CheckNodeName,
    /// Look up the types that the fields have.
    CheckFieldTypes,
    /// Write fewer series, or raise the limit on them.
    ReduceSeries,
    /// Set the clock of this machine, or those of the nodes.
    SetClock,
    /// Look at the log and the disk of the node that the error names.
    CheckDisk,
    /// Upgrade the nodes that run an earlier version.
    UpgradeNodes,
    /// A remedy for this error alone, as text. It may name a command for an operator.
    Other(String),
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CheckNodes => "check the state of the nodes",
            Self::RestoreMajority => "more than half of the nodes must be up to change metadata",
            Self::TryAgain => "try again in a moment",
            Self::ReadOneReplica => {
                "the consistency level one reads a single replica, which may lack points"
            }
            Self::LowerConsistency => "a lower consistency level needs fewer replicas to be up",
            Self::CheckUdp => "is a node running there? If so, UDP may be blocked",
            Self::UseGateway => "where UDP must stay blocked, use HTTP to a gateway",
            Self::TranslateAddress(addr) => {
                return write!(f, "behind a NAT, translate the address {addr}");
            }
            Self::CheckDatabaseName => "check the name of the database",
            Self::CreateDatabase(name) => return write!(f, "create the database {name}"),
            Self::CheckPolicyName => "check the name of the retention policy",
            Self::CheckNodeName => "check the name of the node",
            Self::CheckFieldTypes => "check the types of the stored fields",
            Self::ReduceSeries => {
                "use fewer tag values, or raise max_series_per_database in [shard] on the nodes"
            }
            Self::SetClock => "set this machine's clock, or those of the nodes",
            Self::CheckDisk => "look at that node's log and disk",
            Self::UpgradeNodes => "upgrade the nodes that run an earlier version",
            Self::Other(text) => text.as_str(),
        })
    }
}

impl Advice {
    pub(crate) fn other(text: impl Into<String>) -> Self {
        Self::Other(text.into())
    }
}

/// The advice that applies to any call that has failed with this code.
fn for_code(code: Code) -> Vec<Advice> {
    match code {
        Code::Unavailable => vec![Advice::CheckNodes],
        Code::NoLeader => vec![Advice::CheckNodes, Advice::RestoreMajority],
        Code::DeadlineExceeded | Code::NotReady | Code::ShuttingDown => {
            vec![Advice::CheckNodes, Advice::TryAgain]
        }
        Code::Busy => vec![Advice::TryAgain],
        Code::Poisoned => vec![Advice::CheckNodes, Advice::CheckDisk],
        Code::Io | Code::DiskFull => vec![Advice::CheckDisk],
        Code::DatabaseNotFound => vec![Advice::CheckDatabaseName],
        Code::PolicyNotFound => vec![Advice::CheckPolicyName],
        Code::NodeNotFound => vec![Advice::CheckNodeName],
        Code::TypeConflict => vec![Advice::CheckFieldTypes],
        Code::SeriesLimit => vec![Advice::ReduceSeries],
        Code::ClockSkew => vec![Advice::SetClock],
        Code::Unsupported => vec![Advice::UpgradeNodes],
        _ => Vec::new(),
    }
}

/// All advice for a refused call. The `specific` advice comes from the circumstances.
pub(super) fn for_refusal(
    code: Code,
    specific: &[Advice],
    blocked: Option<Blocked>,
) -> Vec<Advice> {
    combine(for_code(code), code, specific, blocked)
}

/// All advice for rows that have failed.
pub(super) fn for_write(code: Code, specific: &[Advice], blocked: Option<Blocked>) -> Vec<Advice> {
    let mut general = for_code(code);
    if code == Code::Unavailable {
        general.push(Advice::LowerConsistency);
    }
    combine(general, code, specific, blocked)
}

/// All advice for a read that had fewer than `required` replicas. `code` is the last one's failure.
pub(super) fn for_read(required: usize, code: Code, specific: &[Advice]) -> Vec<Advice> {
    let mut advice = vec![if code == Code::Busy { Advice::TryAgain } else { Advice::CheckNodes }];
    if code == Code::Unsupported {
        advice.push(Advice::UpgradeNodes);
    }
    if required > 1 && code != Code::Busy {
        advice.push(Advice::ReadOneReplica);
    }
    distinct(advice.into_iter().chain(specific.iter().cloned()))
}

fn combine(
    general: Vec<Advice>,
    code: Code,
    specific: &[Advice],
    blocked: Option<Blocked>,
) -> Vec<Advice> {
    // The general advice for these codes would point to the nodes when the client's own budget or
    // disk is at fault, or would repeat the specific advice less precisely.
    let is_replaced = !specific.is_empty()
        && matches!(code, Code::Busy | Code::Io | Code::DiskFull | Code::DatabaseNotFound);
    if is_replaced || blocked.is_some() {
        return specific.to_vec();
    }
    distinct(general.into_iter().chain(specific.iter().cloned()))
}

/// Keeps the first of equal pieces of advice.
pub(super) fn distinct(all: impl IntoIterator<Item = Advice>) -> Vec<Advice> {
    let mut distinct = Vec::new();
    for advice in all {
        if !distinct.contains(&advice) {
            distinct.push(advice);
        }
    }
    distinct
}
