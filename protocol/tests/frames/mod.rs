//! The messages that the frame vectors of the specification must hold, at least one for each op.

mod definitions;
mod fields;
mod image;
mod moves;
mod payloads;
mod reach;
mod select;

use std::fmt::Debug;

use bytes::Bytes;
use quorate_protocol::{
    change::Outcome,
    code::Code,
    frame::{Frame, FrameError, Message},
    grant::{Access, ClientGrants},
    hash::Slice,
    hello::{Hello, Welcome},
    id::*,
    message::*,
    token::Token,
};

/// The frame that the vector of this name must hold, and its message as text.
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) frame: Frame,
    pub(crate) text: String,
    /// Decodes the body of a frame and prints it.
    pub(crate) read: fn(&Frame) -> Result<String, FrameError>,
}

/// The payload of `recovery`: node 1 without a leader, and node 2 that is down.
const STANDINGS: &[u8] = b"\x02\
    \x01\x01\0\x03\x09\x08\x01\x03\x01\x02\x03\0\
    \x02\0\x01\x04down\0\0\0\0\0";

fn case<M: Message + Debug>(
    name: &'static str,
    id: u64,
    message: M,
    payload: &'static [u8],
) -> Case {
    Case {
        name,
        frame: Frame::new(id, &message, Bytes::from_static(payload)).unwrap(),
        text: format!("{message:?}"),
        read: |frame| Ok(format!("{:?}", frame.message::<M>()?)),
    }
}

/// The payload of `hint-list`: the length and postcard of a `HintInfo`, and no batch.
const HINT_ENTRY: &[u8] = b"\x17\0\0\0\
    \x0c\x01\x07\x64\x01\x9f\x80\x0c\x07\x01\x01\x02\xe8\x07\x02\x01\x02\x01\x01\x03cpu\
    \0\0\0\0";

/// The payload of `surveyed`: two members, of which one is down.
const MEMBERS: &[u8] = b"\x02\
    \x01\0\
    \x19\x01\0\x01\x01\x05\0\0\0\0\x050.1.0\0\x09\x08\x80\xa4\xa7\xda\x06\0\0\
    \x09\x01\x07\x0a\x02\x80\x20\x64\0\x01\
    \x09\x02\0\x02\x05\0\x07\x02\x03\x01\
    \x02\x01\x04down\0\0\0";

/// The payload of `token-list`: one token, which may write to database 3.
const TOKENS: &[u8] = b"\x01\x03tel\
    \x00\x01\x02\x03\x04\x05\x06\x07\x08\x09\x0a\x0b\x0c\x0d\x0e\x0f\
    \x10\x11\x12\x13\x14\x15\x16\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f\
    \xe8\x07\0\0\0\x01\x03\0\x01";

const EXTENT: Extent = Extent { journal: Sequence(300), meta_index: MetaIndex(12) };

pub(crate) fn cases() -> Vec<Case> {
    let recovery = Recovery { newest: NodeId(1), refused: None, cluster: ClusterId(0xfeed) };
    let ok = Answer { error: None, sequence: Sequence(9), retry_after_ms: 0 };
    let busy = Answer { error: Some(Code::Busy), sequence: Sequence(0), retry_after_ms: 20 };
    let status = NodeStatus {
        node: NodeId(1),
        role: RaftRole::Leader,
        leader: Some(NodeId(1)),
        meta_index: MetaIndex(5),
        poisoned: false,
        fresh_bytes: 0,
        journal_bytes: 4096,
        queues: vec![QueueStatus {
            target: NodeId(2),
            accepted: 3,
            pending: 3,
            ..Default::default()
        }],
        version: "0.1.0".to_owned(),
        sync_interval_ms: 50,
        log_index: 9,
        applied_index: 8,
        certificate_expires_s: 1_800_000_000,
    };

    [
        case(
            "hello",
            1,
            Hello {
                minor: 11,
                features: 0,
                cluster: ClusterId(0),
                node: NodeId(0),
                expect: NodeId(2),
            },
            b"",
        ),
        case(
            "welcome",
            1,
            Welcome {
                minor: 11,
                features: 0,
                cluster: ClusterId(0xfeed),
                node: NodeId(2),
                meta_index: MetaIndex(12),
                highest_version: Version(1_700_000_000_000_000_000),
                max_frame: 4 << 20,
                credit: 16 << 20,
            },
            b"",
        ),
        case("ping", 2, Ping {}, b""),
        case("pong", 2, Pong {}, b""),
        case("read-clock", 2, ReadClock {}, b""),
        case("clock-read", 2, ClockRead { wall_ns: 1000, median_ns: 999 }, b""),
        case("read-times", 2, ReadTimes {}, b""),
        case("times-read", 2, TimesRead { clock: ClockRead { wall_ns: 1000, median_ns: 999 }, trusted_ns: 9, floor_ns: 8, reached: Version(7), grace_ns: 6 }, b""),
        case("confirm-time", 2, ConfirmTime { up_to_ns: 1000 }, b""),
        case("time-confirmed", 2, TimeConfirmed { median_ns: 999, trusted_ns: 9 }, b""),
        case("accept-versions", 2, AcceptVersions {}, b""),
        case("versions-accepted", 2, VersionsAccepted { version: Some(Version(7)) }, b""),
        case("read-vitals", 2, ReadVitals {}, b""),
        case("vitals", 2, Vitals { meta_index: MetaIndex(12), is_withdrawn: false, sync_ms: 5, blocked_read_ms: 3, request_ms: Some(80), usual_request_ms: Some(2), has_slow_reads: true }, b""),
        case("report-loss", 2, ReportLoss { source: 7, for_ms: 1000, detail: "lost".into() }, b""),
        case("loss-reported", 2, LossReported {}, b""),
        case("span", 34, Span { shard: ShardId(7), meta_index: MetaIndex(12) }, b""),
        case("spanned", 34, Spanned { from: -1, to: 1, rows: 300 }, b""),
        case("arrivals", 35, Arrivals { meta_index: MetaIndex(12) }, &[1, 7, 9]),
        case("arrival-list", 35, ArrivalList { position: 300, hints: 2 }, &[0]),
        case("fence", 2, Fence { meta_index: MetaIndex(300) }, b""),
        case("fenced", 2, Fenced {}, b""),
        case("cancel", 3, Cancel { id: 300 }, b""),
        case(
            "write",
            4,
            Write {
                shard: ShardId(7),
                epoch: Epoch(1),
                meta_index: MetaIndex(12),
                deadline_ms: 5000,
                store: true,
                any: false,
                hint_for: vec![NodeId(3)],
            },
            b"<batch>",
        ),
        case(
            "written",
            4,
            Written {
                copy: Some(ok),
                hints: vec![HintAnswer { target: NodeId(3), answer: busy }],
                highest_version: Version(1000),
                meta_index: MetaIndex(12),
                buffered: false,
            },
            b"",
        ),
        case(
            "written-buffered",
            4,
            Written {
                copy: Some(ok),
                hints: vec![],
                highest_version: Version(1000),
                meta_index: MetaIndex(12),
                buffered: true,
            },
            b"",
        ),
        case(
            "deliver",
            5,
            Deliver {
                meta_index: MetaIndex(12),
                deadline_ms: 1000,
                items: vec![HintItem { shard: ShardId(7), length: 7 }],
            },
            b"<batch>",
        ),
        case("delivered", 5, Delivered { answers: vec![ok] }, b""),
        case("mark", 6, Mark { shard: ShardId(7), owner: NodeId(3), from: -1, to: 1 }, b""),
        case("marked", 6, Marked { answer: ok }, b""),
        case("hint-fate", 6, HintFate { target: NodeId(3), sequence: Sequence(9) }, b""),
        case("hint-fated", 6, HintFated { fate: Fate::Retargeted }, b""),
        case("hand-on", 6, HandOn { deadline_ms: 1000 }, b""),
        case("handed-on", 6, HandedOn { moved: 300, pending: 2 }, b""),
        case("meta-get", 7, MetaGet { after: MetaIndex(11) }, b""),
        case("meta-state", 7, MetaState { index: MetaIndex(12) }, b"<updates>"),
        case(
            "follow",
            21,
            Follow {
                meta_index: MetaIndex(12),
                shards: vec![
                    FollowShard { shard: ShardId(7), after: None, bodies: Bodies::All },
                    FollowShard {
                        shard: ShardId(8),
                        after: Some(Sequence(300)),
                        bodies: Bodies::None,
                    },
                    FollowShard {
                        shard: ShardId(9),
                        after: Some(Sequence(0)),
                        bodies: Bodies::New,
                    },
                ],
            },
            b"",
        ),
        case(
            "follow-matching",
            21,
            FollowMatching {
                follow: Follow {
                    meta_index: MetaIndex(12),
                    shards: vec![FollowShard { shard: ShardId(7), after: None, bodies: Bodies::All }],
                },
                condition: quorate_protocol::select::Condition::tag("host", "a"),
            },
            b"",
        ),
        case(
            "followed-beginning",
            21,
            Followed {
                shard: ShardId(8),
                sequence: Sequence(310),
                batch: BatchId(0),
                version: Version(0),
                checksum: 0,
                length: 0,
                missed: 0,
                gap: true,
                ended: None,
            },
            b"",
        ),
        case(
            "followed",
            21,
            Followed {
                shard: ShardId(7),
                sequence: Sequence(311),
                batch: BatchId(0x1011),
                version: Version(1_700_000_000_000_000_000),
                checksum: 0x0102_0304,
                length: 7,
                missed: 2,
                gap: false,
                ended: None,
            },
            b"<batch>",
        ),
        case(
            "followed-ended",
            21,
            Followed {
                shard: ShardId(9),
                sequence: Sequence(0),
                batch: BatchId(0),
                version: Version(0),
                checksum: 0,
                length: 0,
                missed: 0,
                gap: false,
                ended: Some(Code::ShardGone),
            },
            b"",
        ),
        case("meta-watch", 7, MetaWatch { after: MetaIndex(11) }, b""),
        case("meta-changed", 7, MetaChanged { index: MetaIndex(12), left: 300 }, b"<updates>"),
        case(
            "propose-create-database",
            8,
            Propose { deadline_ms: 10_000, forwarded: false, after: MetaIndex(11) },
            b"\x03\x07metrics\x07default\x00\x00\x03",
        ),
        case(
            "propose-register-fields",
            9,
            Propose { deadline_ms: 10_000, forwarded: true, after: MetaIndex(0) },
            b"\x06\x01\x01\x03cpu\x01v\x00",
        ),
        case(
            "proposed",
            8,
            Proposed { index: MetaIndex(13), outcome: Outcome::Database(DatabaseId(1)) },
            b"<map>",
        ),
        case(
            "proposed-refused",
            8,
            Proposed {
                index: MetaIndex(14),
                outcome: Outcome::Refused {
                    code: Code::AlreadyExists,
                    detail: "metrics".to_owned(),
                },
            },
            b"<map>",
        ),
        case(
            "join",
            10,
            Join {
                addr: "10.0.0.2:7100".to_owned(),
                zone: None,
                instance: 0xabcd,
                forwarded_for: None,
                deadline_ms: 10_000,
            },
            b"",
        ),
        case(
            "joined",
            10,
            Joined { cluster: ClusterId(0xfeed), node: NodeId(2), index: MetaIndex(4) },
            b"",
        ),
        case("grants", 22, Grants { meta_index: MetaIndex(12) }, b""),
        case(
            "grant-list",
            22,
            GrantList { index: MetaIndex(12) },
            b"\x01\x03app\0\0\x01\x03\x01\0",
        ),
        case("meta-sync", 7, MetaSync { after: MetaIndex(11), deadline_ms: 2_000 }, b""),
        case("meta-synced", 7, MetaSynced { index: MetaIndex(12) }, b"<updates>"),
        case("meta-log", 7, MetaLog {}, b""),
        case("meta-log-end", 7, MetaLogEnd { last: 13, applied: 12 }, b""),
        case("delete", 60, Delete { meta_index: MetaIndex(12), deadline_ms: 5000 }, b"<request>"),
        case("deleted", 60, Deleted { id: DeletionId(13), version: Version(300), index: MetaIndex(14) }, b""),
        case("list-deletions", 60, ListDeletions { database: DatabaseId(1), meta_index: MetaIndex(12) }, b""),
        case("list-new-deletions", 60, ListNewDeletions { database: DatabaseId(1), meta_index: MetaIndex(12), after: DeletionId(9) }, b""),
        case("new-deletions", 60, NewDeletions { kept: 3 }, b"\0"),
        case("deletion-list", 60, DeletionList { index: MetaIndex(12) }, b"\0"),
        case("read-version", 60, ReadVersion {}, b""),
        case("version-read", 60, VersionRead { highest: Version(300) }, b""),
        case("list-drops", 60, ListDrops { database: DatabaseId(1), version: Version(300), meta_index: MetaIndex(12) }, b""),
        case("drop-list", 60, DropList {}, b"\0"),
        case("tokens", 33, Tokens { meta_index: MetaIndex(12), edition: 300 }, b""),
        case("token-list", 33, TokenList { index: MetaIndex(12), edition: 301, any: true }, TOKENS),
        case(
            "scan",
            11,
            Scan {
                shard: ShardId(7),
                meta_index: MetaIndex(12),
                measurement: Some(Bytes::from_static(b"cpu")),
                tags: vec![TagMatch {
                    key: Bytes::from_static(b"host"),
                    values: vec![Bytes::from_static(b"a")],
                    pattern: None,
                }],
                fields: vec![],
                from: i64::MIN,
                to: i64::MAX,
                after: Some(Bytes::from_static(b"cpu,host=a")),
                limit: 4096,
                rows: 100,
            },
            b"",
        ),
        case("rows", 11, Rows { entries: 1, complete: true }, b"<rows>"),
        case(
            "digest",
            18,
            Digest {
                shard: ShardId(7),
                meta_index: MetaIndex(12),
                from: i64::MIN,
                to: 0,
                bucket: 60_000_000_000,
                up_to: Version(1_700_000_000_000_000_000),
            },
            b"",
        ),
        case(
            "digested",
            18,
            Digested { buckets: 1 },
            b"\x00\xbc\xa0\x65\x01\0\0\0\x02\0\0\0\0\0\0\0\x10\x11\x12\x13\x14\x15\x16\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f",
        ),
        case("verify", 19, Verify { shard: ShardId(7), meta_index: MetaIndex(12) }, b""),
        case(
            "verified",
            19,
            Verified {
                runs: 2,
                blocks: 3,
                bytes: 4096,
                rows: 500,
                values: 1000,
                series: 10,
                garbage_blocks: 1,
                garbage_bytes: 100,
                found: 2,
                problems: vec![ShardProblem { kind: "block".to_owned(), detail: "bad".to_owned() }],
            },
            b"",
        ),
        case("shards", 20, Shards {}, b""),
        case("shard-list", 20, ShardList {}, b"\x01\x07\x0a\x02\x80\x20\x64\0\x01"),
        case(
            "hints",
            21,
            Hints { target: NodeId(3), quarantined: true, content: false, limit: 100 },
            b"",
        ),
        case("hint-list", 21, HintList {}, HINT_ENTRY),
        case(
            "hints-do",
            22,
            HintsDo {
                target: NodeId(3),
                action: HintAction::Drop,
                shard: Some(ShardId(7)),
                force_any: true,
            },
            b"",
        ),
        case("hints-done", 22, HintsDone { done: 300, any: 2, damaged: 1 }, b""),
        case("marks", 23, Marks {}, b""),
        case("mark-list", 23, MarkList {}, b"\x01\x07\x03\x01\x09\x0a"),
        case("hints-verify", 24, HintsVerify {}, b""),
        case("hints-verified", 24, HintsVerified {}, b"\x01\x03\x01\x05\x02\x01\0\x01\x01\x06\x01\x01\x01\x03bad"),
        case("survey", 25, Survey { deadline_ms: 2000, forwarded: true }, b""),
        case("surveyed", 25, Surveyed { node: NodeId(1), meta_index: MetaIndex(5) }, MEMBERS),
        case("contact", 26, Contact { extent: EXTENT }, b""),
        case(
            "contacted",
            26,
            Contacted {
                known: Some(EXTENT),
                next_shard: ShardId(7),
                places: vec![Place { node: NodeId(3), addr: "h:1".to_owned() }],
            },
            b"",
        ),
        case(
            "compare",
            29,
            Compare {
                shard: ShardId(7),
                meta_index: MetaIndex(12),
                from: 0,
                to: i64::MAX,
                bucket: 60_000_000_000,
                up_to: Version(1_700_000_000_000_000_000),
                slice: Slice::ALL,
                parts: 16,
            },
            b"",
        ),
        case(
            "compared",
            29,
            Compared { cells: 1 },
            b"\x03\0\0\0\x00\xbc\xa0\x65\x01\0\0\0\x02\0\0\0\0\0\0\0\x10\x11\x12\x13\x14\x15\x16\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\x1f",
        ),
        case(
            "pull",
            30,
            Pull {
                shard: ShardId(7),
                meta_index: MetaIndex(12),
                from: -1,
                to: 1,
                slice: Slice { first: 300, last: 0x3fff },
                after: Some(Bytes::from_static(b"cpu,host=a")),
                limit: 4096,
            },
            b"",
        ),
        case("pulled", 30, Pulled { entries: 1, complete: true }, b"<rows>"),
        case(
            "repair",
            31,
            Repair {
                shard: ShardId(7),
                meta_index: MetaIndex(12),
                from: 0,
                to: i64::MAX,
                up_to: Version(1_700_000_000_000_000_000),
                with: NodeId(0),
                mode: RepairMode::Now,
            },
            b"",
        ),
        case(
            "repaired",
            31,
            Repaired { compared: 1_000_000, lacking: 5_000, rows: 500, bytes: 70_000, early: 3 },
            b"\0",
        ),
        case(
            "recheck",
            32,
            Recheck { shard: ShardId(7), meta_index: MetaIndex(12), from: -1, to: 1 },
            b"",
        ),
        case("rechecked", 32, Rechecked {}, b""),
        case("recover", 28, Recover { deadline_ms: 2000, step: RecoverStep::Look }, b""),
        case("recovery", 28, recovery, STANDINGS),
        case("raft-append", 12, RaftAppend {}, b"<raft>"),
        case("raft-appended", 12, RaftAppended {}, b"<raft>"),
        case("raft-vote", 13, RaftVote {}, b"<raft>"),
        case("raft-voted", 13, RaftVoted {}, b"<raft>"),
        case("raft-snapshot", 14, RaftSnapshot {}, b"<raft>"),
        case("raft-installed", 14, RaftInstalled {}, b"<raft>"),
        case("raft-stand", 26, RaftStand { term: 7 }, b""),
        case("raft-standing", 26, RaftStanding {}, b""),
        case("raft-voters", 27, RaftVoters {}, b""),
        case("raft-voting", 27, RaftVoting { voters: Some(vec![NodeId(1), NodeId(2)]) }, b""),
        case("status", 15, Status {}, b""),
        case("node-status", 15, status, b""),
        case(
            "failure",
            16,
            Failure {
                code: Code::StaleMeta,
                retry_after_ms: 0,
                meta_index: MetaIndex(11),
                detail: "behind".to_owned(),
            },
            b"",
        ),
    ]
    .into_iter()
    .chain(image::cases())
    .chain(moves::cases())
    .chain(definitions::cases())
    .chain(select::cases())
    .chain(reach::cases())
    .chain(fields::cases())
    .collect()
}
