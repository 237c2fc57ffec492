//! The access control tables, which say which roles may use which op and which metadata command.
//! Each row of a table is a `Rule`. The rules for ops come from the protocol's table of ops, and
//! the rules for commands are defined here.
//!
//! Invariants: an op without a rule is not served. Ops between nodes are never accepted from a
//! client's certificate. The same rules appear in `SPEC.md` and `docs/spec/metadata.md`, and a test
//! compares them with this file.
//!
//! Only the roles of the certificate are checked here, for every request and before its handler
//! sees it. [`crate::service::grants`] then checks the rights in the databases that the request
//! touches.

use quorate_certs::{Identity, Role};
use quorate_protocol::{
    change::Change,
    code::Code,
    encoding,
    frame::{Frame, FrameError},
    message::{
        self,
        nature::{self, Granted, Nature},
    },
};

/// The certificates that may make a request. A node may ask for everything that a client may ask
/// for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Who {
    /// Every node and every client.
    Everybody,
    /// Clients with this role.
    Client(Role),
    /// Clients with the role read or write.
    Any,
    /// Only nodes, and no client.
    Nodes,
    /// No peer, because nodes propose this change themselves.
    Nobody,
    /// It depends on the metadata change that the request proposes. Each kind of change has its own
    /// rule in `CHANGES`.
    ByChange,
}

/// The rights in databases that a request needs in addition to the certificate's role. This applies
/// to clients that are limited to certain databases by grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grant {
    /// No grant is needed. The request reveals no content of a database, or it needs a role that
    /// grants do not limit.
    None,
    /// The client needs the role in `Rule::who` for the database of each shard that the request
    /// names.
    Shard,
    /// The client needs the role in `Rule::who` for the database that the request names, directly
    /// or through a policy.
    Database,
    /// The client needs the role in `Rule::who` for all databases.
    All,
}

/// The access rule for one op, or for one kind of metadata change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The op, or the variant number of the change.
    pub number: u16,
    /// The name of the op or change.
    pub name: &'static str,
    /// The certificates that may make the request.
    pub who: Who,
    /// The rights in databases that a client also needs, if grants limit it to certain databases.
    pub grant: Grant,
}

const READ: Who = Who::Client(Role::Read);
const WRITE: Who = Who::Client(Role::Write);
const ADMIN: Who = Who::Client(Role::Admin);

/// The access rules of all ops, derived from the table in [`quorate_protocol::message`].
pub const OPS: &[Rule] = &RULES;

const RULES: [Rule; message::OPS.len()] = {
    let mut rules = [change(0, "", Who::Nobody, Grant::None); message::OPS.len()];
    let mut at = 0;
    while at < rules.len() {
        let (number, name) = message::OPS[at];
        if let Some(nature) = Nature::of(number) {
            rules[at] = Rule { number, name, who: who(nature.who), grant: grant(nature.grant) };
        }
        at += 1;
    }
    rules
};

const fn who(who: nature::Who) -> Who {
    match who {
        nature::Who::Everybody => Who::Everybody,
        nature::Who::Readers => READ,
        nature::Who::Writers => WRITE,
        nature::Who::Users => Who::Any,
        nature::Who::Admins => ADMIN,
        nature::Who::Nodes => Who::Nodes,
        nature::Who::ByChange => Who::ByChange,
    }
}

const fn grant(granted: Granted) -> Grant {
    match granted {
        Granted::None => Grant::None,
        Granted::Shard => Grant::Shard,
        Granted::All => Grant::All,
    }
}

/// The access rules of all metadata changes. Entry `n` is for variant `n` of [`Change`].
pub const CHANGES: &[Rule] = &[
    change(0, "Bootstrap", Who::Nobody, Grant::None),
    change(1, "AddNode", Who::Nobody, Grant::None),
    change(2, "UpdateNode", Who::Nodes, Grant::None),
    change(3, "CreateDatabase", ADMIN, Grant::None),
    change(4, "DropDatabase", ADMIN, Grant::None),
    // A write into a new time range, or with a new field, causes these two changes.
    change(5, "CreateGroups", WRITE, Grant::Database),
    change(6, "RegisterFields", WRITE, Grant::Database),
    change(7, "RemoveNode", Who::Nodes, Grant::None),
    change(8, "LeaveNode", ADMIN, Grant::None),
    change(9, "SetVoting", ADMIN, Grant::None),
    change(10, "SetZone", ADMIN, Grant::None),
    change(11, "CreatePolicy", ADMIN, Grant::None),
    change(12, "AlterPolicy", ADMIN, Grant::None),
    change(13, "DropPolicy", ADMIN, Grant::None),
    change(14, "SetDefaultPolicy", ADMIN, Grant::None),
    change(15, "PrecreateGroups", Who::Nodes, Grant::None),
    change(16, "ExpireGroups", Who::Nodes, Grant::None),
    change(17, "TruncateGroups", ADMIN, Grant::None),
    change(18, "ConsentGroups", Who::Nodes, Grant::None),
    change(19, "ReopenGroups", Who::Nodes, Grant::None),
    change(20, "DeleteGroup", ADMIN, Grant::None),
    change(21, "PruneTombstones", Who::Nodes, Grant::None),
    change(22, "Grant", ADMIN, Grant::None),
    change(23, "Revoke", ADMIN, Grant::None),
    change(24, "ForgetGrants", ADMIN, Grant::None),
    change(25, "Replace", ADMIN, Grant::None),
    change(26, "Whole", ADMIN, Grant::None),
    change(27, "Leave", ADMIN, Grant::None),
    change(28, "CreateToken", ADMIN, Grant::None),
    change(29, "RevokeToken", ADMIN, Grant::None),
    change(30, "Lose", Who::Nodes, Grant::None),
    change(31, "GrantToken", ADMIN, Grant::None),
    change(32, "BeginMoves", Who::Nodes, Grant::None),
    change(33, "EndGroup", Who::Nodes, Grant::None),
    // Admins do not propose this change directly. They send the op `Delete`, whose handler chooses
    // the deletion's version.
    change(34, "Delete", Who::Nodes, Grant::None),
    change(35, "Restore", ADMIN, Grant::None),
    change(36, "CountMoves", Who::Nodes, Grant::None),
    change(37, "CancelMoves", ADMIN, Grant::None),
    // Admins do not propose this change directly. They send the op `MakeWish`, whose handler
    // refuses a wish that can never be fulfilled.
    change(38, "Wish", Who::Nodes, Grant::None),
    change(39, "SetRoom", Who::Nodes, Grant::None),
    change(40, "SeparateSchemas", Who::Nodes, Grant::None),
    change(41, "RegisterPolicyFields", WRITE, Grant::Database),
    change(42, "ReportInventory", Who::Nodes, Grant::None),
    change(43, "RestoreSchema", ADMIN, Grant::None),
    change(44, "AllowAllNames", Who::Nodes, Grant::None),
    change(45, "Define", ADMIN, Grant::None),
    change(46, "RestoreDefinitions", ADMIN, Grant::None),
    change(47, "Run", ADMIN, Grant::None),
    change(48, "Checkpoint", ADMIN, Grant::None),
    change(49, "RestoreQueryStates", ADMIN, Grant::None),
    change(50, "Withdraw", Who::Nodes, Grant::None),
    change(51, "AllowManyFields", Who::Nodes, Grant::None),
    change(52, "AllowManyMeasurements", Who::Nodes, Grant::None),
    change(53, "DefineAt", ADMIN, Grant::None),
    change(54, "RestoreQueryStatesAt", Who::Nodes, Grant::None),
    change(55, "DeleteShared", Who::Nodes, Grant::None),
    change(56, "RestoreSharedDeletions", Who::Nodes, Grant::None),
    change(57, "StayNew", ADMIN, Grant::None),
    change(58, "Forget", Who::Nodes, Grant::None),
    change(59, "LetGroupsGrow", ADMIN, Grant::None),
    // Writers may propose this, because a bulk load that knows its whole input creates its shard
    // groups in advance.
    change(60, "CreateGrownGroups", WRITE, Grant::Database),
    change(61, "CreateGrowingDatabase", Who::Nodes, Grant::None),
    change(62, "CreateGrowingPolicy", Who::Nodes, Grant::None),
    change(63, "ExpireListedGroups", Who::Nodes, Grant::None),
];

const fn change(number: u16, name: &'static str, who: Who, grant: Grant) -> Rule {
    Rule { number, name, who, grant }
}

/// Why a request is not served.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Denied {
    /// The certificate has none of the roles that allow the request.
    #[error(
        "needs a certificate with role {0}; help: 'quorate invite --help' shows how to issue one"
    )]
    Role(Role),
    /// Only nodes may ask.
    #[error("only nodes may send this request")]
    NodesOnly,
    /// Only a node itself proposes this change.
    #[error("a client cannot add a node: nodes join by themselves")]
    Nobody,
    /// This version does not know the op.
    #[error("request type {0:#06x} is not known to this version")]
    Unknown(u16),
    /// The body cannot be read.
    #[error(transparent)]
    Body(#[from] FrameError),
}

impl Denied {
    /// The protocol's error code for this refusal.
    #[must_use]
    pub const fn code(&self) -> Code {
        match self {
            Self::Role(_) | Self::NodesOnly | Self::Nobody => Code::Unauthorised,
            Self::Unknown(_) => Code::Unsupported,
            Self::Body(_) => Code::Malformed,
        }
    }
}

/// Whether the holder of `identity` may make this request, as far as its certificate says.
///
/// # Errors
/// See [`Denied`].
pub fn allowed(request: &Frame, identity: &Identity) -> Result<(), Denied> {
    rule(request)?.who.permits(identity)
}

/// Looks up the access rule for a request. This is the rule of its op or, if the request proposes a
/// metadata change, the rule of that change.
///
/// # Errors
/// Returns [`Denied::Unknown`] for an unknown op, and [`Denied::Body`] for a change that cannot be
/// decoded. Returns [`Denied::Nobody`] for a change that exists in the protocol but is missing from
/// `CHANGES`.
pub fn rule(request: &Frame) -> Result<&'static Rule, Denied> {
    let rule = OPS.iter().find(|rule| rule.number == request.op);
    let rule = rule.ok_or(Denied::Unknown(request.op))?;
    if rule.who != Who::ByChange {
        return Ok(rule);
    }
    // Only the variant number is needed. But decode the whole change, so that a malformed change
    // gets the same error whatever role its sender has.
    Change::decode(&request.payload).map_err(FrameError::from)?;
    let number = encoding::take_from_bytes::<u32>(&request.payload).map_err(FrameError::from)?.0;
    CHANGES.iter().find(|rule| u32::from(rule.number) == number).ok_or(Denied::Nobody)
}

impl Who {
    fn permits(self, identity: &Identity) -> Result<(), Denied> {
        let has = |role| identity.permits(role);
        match self {
            Self::Everybody => Ok(()),
            Self::Any if has(Role::Read) || has(Role::Write) => Ok(()),
            Self::Any => Err(Denied::Role(Role::Read)),
            Self::Client(role) if has(role) => Ok(()),
            Self::Client(role) => Err(Denied::Role(role)),
            Self::Nodes if has(Role::Node) => Ok(()),
            Self::Nodes => Err(Denied::NodesOnly),
            Self::Nobody | Self::ByChange => Err(Denied::Nobody),
        }
    }
}

#[cfg(test)]
mod tests;
