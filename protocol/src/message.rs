//! The table of ops, which are the protocol's remote procedure calls: each request with its reply.
//!
//! Invariants: the number of an op is never reused. A reply has the number of its request with the
//! high bit set. The body of a message is a struct that only ever gains fields at its end, so older
//! peers can still read it. A body contains no maps, floats or `usize` integers. Bulk data travels
//! as the raw payload after the body.

use serde::{Deserialize, Serialize};

use crate::{
    code::Code,
    frame::Message,
    hello::{Hello, Welcome},
    id::MetaIndex,
};

mod arrivals;
mod contact;
mod current;
mod definitions;
mod delete;
mod evaluated_reads;
mod fence;
mod fields;
mod follow;
mod format;
mod gather;
mod grants;
mod hints;
mod image;
mod list_union;
mod locate;
mod losses;
mod meta;
mod moves;
pub mod nature;
mod raft;
mod reach;
mod read;
mod recovery;
mod refused_rows;
mod repair;
mod status;
mod survey;
mod times;
mod tokens;
mod turn;
mod usage;
mod vitals;
mod write;

#[doc(hidden)]
pub use self::fields::{FieldsSearched, SearchFields};
pub use self::{
    arrivals::{Arrival, ArrivalList, Arrivals, Comparisons, ShardProof},
    contact::{Contact, Contacted, Extent, Place},
    current::{MetaLog, MetaLogEnd, MetaSync, MetaSynced},
    definitions::{CheckPassword, DefinitionList, ListDefinitions, PasswordChecked},
    delete::{
        Delete, Deleted, DeletionList, DropList, ListDeletions, ListDrops, ListNewDeletions,
        NewDeletions, ReadVersion, VersionRead,
    },
    evaluated_reads::{List, Names, Select, Selected},
    fence::{Fence, Fenced},
    follow::{Bodies, Follow, FollowMatching, FollowShard, Followed, MAX_FOLLOWED},
    format::{CheckFormat, FormatChecked},
    gather::{Gather, Gathered, Question},
    grants::{GrantList, Grants},
    hints::{
        HintAction, HintBatch, HintInfo, HintList, Hints, HintsDo, HintsDone, HintsVerified,
        HintsVerify, MarkInfo, MarkList, Marks, QueueVerified,
    },
    image::{
        BeginUpload, DescribeImage, IMAGE_PIECE, Image, ImageDescribed, ImageInstalled, ImageRead,
        ImageStamp, ImageWritten, Ingest, Ingested, InstallImage, MetaExport, MetaExported,
        ReadImage, UploadBegun, WriteImage,
    },
    list_union::{ListUnion, UnionNames},
    locate::{Locate, Located, LocatedName},
    losses::{LossReported, ReportLoss},
    meta::{Join, Joined, MetaChanged, MetaGet, MetaState, MetaWatch, Propose, Proposed},
    moves::{
        ListMoves, Load, LoadRead, MakeWish, MoveList, MovePlan, MoveProgress, NodeForecast,
        PlannedMove, ReadLoad, WishMade,
    },
    nature::{Answered, Class, Granted, Nature, Payload, Who},
    raft::{
        RaftAppend, RaftAppended, RaftInstalled, RaftSnapshot, RaftStand, RaftStanding, RaftVote,
        RaftVoted, RaftVoters, RaftVoting,
    },
    reach::{DialBack, DialledBack, Probe, Probed, Relay, Relayed, Unreached},
    read::{
        Digest, Digested, MAX_PATTERN_BYTES, Rows, Scan, ShardList, ShardProblem, ShardState,
        Shards, TagMatch, Verified, Verify,
    },
    recovery::{Recover, RecoverStep, Recovery, Standing},
    refused_rows::RefusedRows,
    repair::{
        Compare, Compared, Pull, Pulled, Recheck, Rechecked, Repair, RepairMode, Repaired, Span,
        Spanned,
    },
    status::{NodeStatus, QueueStatus, RaftRole, Status},
    survey::{Lacking, Member, MemberReport, MemoryUse, Notice, OpenGateway, Survey, Surveyed},
    times::{AcceptVersions, ConfirmTime, ReadTimes, TimeConfirmed, TimesRead, VersionsAccepted},
    tokens::{TokenList, Tokens},
    turn::{
        ArrivedTimes, ArrivedTimesList, BatchName, CheckpointRead, ForwardedPolicy,
        ForwardingQueue, Handover, HandoverRead, KeepTurn, ListArrivedTimes, ReadCheckpoint,
        ReadHandover, ShardPosition, TurnKept,
    },
    usage::{Measure, Measured, Measures},
    vitals::{ReadVitals, Vitals},
    write::{
        Answer, Deliver, Delivered, Fate, HandOn, HandedOn, HintAnswer, HintFate, HintFated,
        HintItem, Mark, Marked, OrderedWrite, OrderedWritten, Write, Written,
    },
};

/// A message that expects an answer.
pub trait Request: Message {
    /// The answer's body.
    type Reply: Message;
}

impl Request for Hello {
    type Reply = Welcome;
}

/// Declares the op number of each message, and for a request also its reply type and transport
/// properties.
macro_rules! ops {
    ($($op:literal $request:ident => $reply:ident: $class:ident, $payload:ident, $answer:ident,
        $who:ident, $grant:ident;)*) => {
        $(
            impl Message for $request {
                const OP: u16 = $op;
            }
            impl Message for $reply {
                const OP: u16 = $op | 0x8000;
            }
            impl Request for $request {
                type Reply = $reply;
            }
        )*

        impl Nature {
            /// The properties of the op with this number. Returns `None` if this version does not
            /// know the op.
            #[must_use]
            pub const fn of(op: u16) -> Option<Self> {
                match op {
                    $($op => Some(Self {
                        class: Class::$class,
                        payload: Payload::$payload,
                        answer: Answered::$answer,
                        who: Who::$who,
                        grant: Granted::$grant,
                    }),)*
                    // `Hello` and `Cancel` are not in the table, because they are not ordinary
                    // requests.
                    0x0001 | 0x0003 => Some(Self {
                        class: Class::Control,
                        payload: Payload::Unused,
                        answer: Answered::Once,
                        who: Who::Everybody,
                        grant: Granted::None,
                    }),
                    _ => None,
                }
            }
        }

        /// The op number and name of every request, ascending by op number.
        pub const OPS: &[(u16, &str)] = &[$(($op, stringify!($request)),)*];
    };
}

ops! {
    // The columns are explained in [`nature`]. The numbers 0x0031 and 0x0077 are reserved.
    0x0002 Ping => Pong: Control, Unused, Once, Everybody, None;
    0x0004 ReadClock => ClockRead: Control, Unused, Once, Everybody, None;
    0x0005 ReadVitals => Vitals: Control, Unused, Once, Everybody, None;
    0x0006 ReadTimes => TimesRead: Control, Unused, Once, Everybody, None;
    0x0007 ConfirmTime => TimeConfirmed: Control, Unused, Once, Admins, None;
    0x0008 AcceptVersions => VersionsAccepted: Control, Unused, Once, Admins, None;
    0x0009 ReportLoss => LossReported: Control, Unused, Once, Writers, None;
    0x0010 Write => Written: Write, Credited, Once, Writers, Shard;
    0x0011 Deliver => Delivered: Drain, Credited, Once, Nodes, None;
    0x0012 Mark => Marked: Control, Unused, Once, Writers, Shard;
    0x0013 HintFate => HintFated: Control, Unused, Once, Writers, None;
    0x0014 HandOn => HandedOn: Control, Unused, Once, Admins, None;
    0x0020 MetaGet => MetaState: Control, Unused, Once, Everybody, None;
    0x0021 Propose => Proposed: Control, Counted, Once, ByChange, None;
    0x0022 Join => Joined: Control, Unused, Once, Nodes, None;
    0x0023 MetaWatch => MetaChanged: Control, Unused, Endless, Everybody, None;
    0x0024 Grants => GrantList: Control, Unused, Once, Everybody, None;
    0x0025 Tokens => TokenList: Control, Unused, Once, Users, None;
    0x0026 MetaSync => MetaSynced: Control, Unused, Once, Everybody, None;
    0x0027 MetaLog => MetaLogEnd: Control, Unused, Once, Nodes, None;
    0x0028 Delete => Deleted: Control, Counted, Once, Admins, None;
    0x0029 ListDeletions => DeletionList: Control, Unused, Once, Admins, None;
    0x002a ReadVersion => VersionRead: Control, Unused, Once, Nodes, None;
    0x002b ListDrops => DropList: Control, Unused, Once, Writers, None;
    0x002c MetaExport => MetaExported: Repair, Unused, Once, Admins, None;
    0x002d ListDefinitions => DefinitionList: Control, Unused, Once, Users, None;
    0x002e CheckPassword => PasswordChecked: Control, Counted, Once, Users, None;
    0x002f ListNewDeletions => NewDeletions: Control, Unused, Once, Admins, None;
    0x0030 Scan => Rows: Read, Unused, Queried, Readers, Shard;
    0x0032 Digest => Digested: Repair, Unused, Queried, Readers, Shard;
    0x0033 Verify => Verified: Repair, Unused, Queried, Admins, None;
    0x0034 Shards => ShardList: Control, Unused, Once, Users, None;
    0x0036 Follow => Followed: Read, Unused, Endless, Readers, Shard;
    0x0037 Compare => Compared: Repair, Unused, Queried, Nodes, None;
    0x0038 Pull => Pulled: Repair, Unused, Queried, Nodes, None;
    0x0039 Repair => Repaired: Repair, Unused, Queried, Admins, None;
    0x003a Fence => Fenced: Control, Unused, Once, Nodes, None;
    0x003b Recheck => Rechecked: Control, Unused, Once, Readers, Shard;
    0x003c Span => Spanned: Control, Unused, Once, Admins, None;
    0x003d Arrivals => ArrivalList: Control, Kept, Once, Nodes, None;
    0x003e Select => Selected: Read, Unused, Queried, Readers, Shard;
    0x003f List => Names: Read, Unused, Queried, Readers, Shard;
    0x0040 RaftAppend => RaftAppended: Control, Kept, Once, Nodes, None;
    0x0041 RaftVote => RaftVoted: Control, Kept, Once, Nodes, None;
    0x0042 RaftSnapshot => RaftInstalled: Repair, Long, Once, Nodes, None;
    0x0043 RaftStand => RaftStanding: Control, Unused, Once, Nodes, None;
    0x0044 RaftVoters => RaftVoting: Control, Unused, Once, Nodes, None;
    0x0050 Status => NodeStatus: Control, Unused, Once, Users, None;
    0x0051 Hints => HintList: Repair, Unused, Once, Readers, All;
    0x0052 HintsDo => HintsDone: Control, Unused, Once, Admins, None;
    0x0053 Marks => MarkList: Control, Unused, Once, Users, None;
    0x0054 HintsVerify => HintsVerified: Repair, Unused, Queried, Admins, None;
    0x0055 Survey => Surveyed: Control, Unused, Once, Users, None;
    0x0056 Recover => Recovery: Control, Unused, Once, Admins, None;
    0x0057 Measure => Measured: Repair, Unused, Queried, Readers, Shard;
    0x0058 MakeWish => WishMade: Control, Unused, Once, Admins, None;
    0x0059 ListMoves => MoveList: Control, Unused, Once, Users, None;
    0x005a ReadLoad => LoadRead: Control, Unused, Once, Nodes, None;
    0x0060 Contact => Contacted: Control, Unused, Once, Nodes, None;
    0x0070 Gather => Gathered: Read, Unused, Queried, Readers, Shard;
    0x0071 DescribeImage => ImageDescribed: Repair, Unused, Queried, Admins, None;
    0x0072 ReadImage => ImageRead: Repair, Unused, Queried, Admins, None;
    0x0073 BeginUpload => UploadBegun: Repair, Unused, Once, Admins, None;
    0x0074 WriteImage => ImageWritten: Repair, Counted, Queried, Admins, None;
    0x0075 InstallImage => ImageInstalled: Repair, Unused, Queried, Admins, None;
    0x0076 Ingest => Ingested: Repair, Counted, Queried, Admins, None;
    0x0078 CheckFormat => FormatChecked: Control, Unused, Once, Admins, None;
    0x0079 ListUnion => UnionNames: Read, Unused, Queried, Readers, Shard;
    0x007a Locate => Located: Read, Unused, Queried, Readers, Shard;
    0x0080 KeepTurn => TurnKept: Control, Counted, Once, Admins, None;
    0x0081 ReadCheckpoint => CheckpointRead: Control, Unused, Once, Admins, None;
    0x0082 ListArrivedTimes => ArrivedTimesList: Control, Unused, Once, Admins, None;
    0x0083 Relay => Relayed: Control, Long, Once, Nodes, None;
    0x0084 Probe => Probed: Control, Unused, Once, Users, None;
    0x0085 DialBack => DialledBack: Control, Unused, Once, Nodes, None;
    0x0086 ReadHandover => HandoverRead: Control, Unused, Once, Admins, None;
    0x0090 SearchFields => FieldsSearched: Repair, Counted, Queried, Nodes, None;
}

/// Cancels an earlier request that was sent on the same QUIC stream. This message gets no answer.
/// Op `0x0003`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cancel {
    /// The request's id.
    pub id: u64,
}

impl Message for Cancel {
    const OP: u16 = 0x0003;
}

/// The answer to any request that failed. Op `0xffff`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Why the request failed.
    pub code: Code,
    /// How long to wait before a retry, in milliseconds. It is 0 if the error code implies no
    /// delay.
    pub retry_after_ms: u32,
    /// The node's metadata index when the request failed.
    pub meta_index: MetaIndex,
    /// A one-line, human-readable explanation. Programs must not depend on its text.
    pub detail: String,
}

impl Message for Failure {
    const OP: u16 = 0xffff;
}

/// Checks that the peer is alive. Op `0x0002`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {}

/// The answer to a `Ping`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {}

/// Asks a node for the time on its wall clock. Op `0x0004`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadClock {}

/// A node's reading of its own clock and of the cluster's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockRead {
    /// The node's own wall clock, in ns since the Unix epoch.
    pub wall_ns: u64,
    /// The median of the members' clocks as far as the node knows them, in ns since the Unix epoch.
    pub median_ns: u64,
}
