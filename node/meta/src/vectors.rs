//! Checks the encoding of logs and snapshots against the vectors of the specification.
//!
//! Invariant: a vector never changes. A new variant of [`Change`] needs a new vector in the
//! specification and a line here.

use bytes::Bytes;
use quorate_protocol::{
    change::{Change, Consent, NewField, Outcome, PolicyChange, PolicySpec},
    code::Code,
    definition::{Checkpoint, Cursor, Definition, Edit, LostAccess, Runs, Turn},
    deletion::{Deletion, DeletionRequest, Predicate},
    grant::{Access, ClientGrants, GrantScope},
    growth::GrownGroup,
    id::{
        ClusterId, DatabaseId, DeletionId, Epoch, FieldId, GroupId, MetaIndex, NodeId, PolicyId,
        ShardId, Version,
    },
    map::{
        ClusterMap, Database, DeleteReason, Field, ForgetStep, Forgetting, Group, Measurement,
        Move, MoveReason, MoveStep, NewMove, NextIds, Node, NodeState, NotWhole, Policy, Shard,
        Tombstone, Truncation, TruncationState, Wish,
    },
    restore::RestoreStep,
    schema::FieldType,
    token::{Token, TokenHash},
};
use quorate_test_support::spec::{vector, vectors};

use super::{
    command::LogCommand,
    machine::{decode_snapshot, encode_snapshot},
    state,
};

/// Of the secret `secret`.
const HASH: TokenHash = [
    0x2b, 0xb8, 0x0d, 0x53, 0x7b, 0x1d, 0xa3, 0xe3, 0x8b, 0xd3, 0x03, 0x61, 0xaa, 0x85, 0x56, 0x86,
    0xbd, 0xe0, 0xea, 0xcd, 0x71, 0x62, 0xfe, 0xf6, 0xa2, 0x5f, 0xe9, 0x7b, 0xf5, 0x27, 0xa2, 0x5b,
];

fn drop_of_load() -> DeletionRequest {
    let measurement = Some("cpu".into());
    let field = Some("load".into());
    let predicate = Predicate { measurement, field, ..Predicate::default() };
    DeletionRequest { nonce: 7, database: DatabaseId(1), predicate, drops: true }
}

fn changes() -> Vec<(&'static str, Change)> {
    let database = DatabaseId(1);
    let policy = PolicyId(2);
    vec![
        ("change-bootstrap", Change::Bootstrap { cluster: ClusterId(7), name: "fetch".to_owned() }),
        (
            "change-add-node",
            Change::AddNode {
                name: "n1".to_owned(),
                addr: "10.0.0.1:7070".to_owned(),
                zone: Some("a".to_owned()),
                instance: 300,
            },
        ),
        (
            "change-update-node",
            Change::UpdateNode { node: NodeId(2), addr: "[::1]:7070".to_owned(), zone: None },
        ),
        (
            "change-create-database",
            Change::CreateDatabase {
                name: "db".to_owned(),
                policy: PolicySpec {
                    name: "default".to_owned(),
                    duration: 0,
                    group_duration: 604_800_000_000_000,
                    replication: 3,
                },
            },
        ),
        ("change-drop-database", Change::DropDatabase { name: "db".to_owned() }),
        (
            "change-create-groups",
            Change::CreateGroups {
                policy: PolicyId(1),
                times: vec![0, -1, 1_434_055_562_000_000_000],
            },
        ),
        (
            "change-register-fields",
            Change::RegisterFields {
                database: DatabaseId(1),
                fields: vec![
                    NewField {
                        measurement: Bytes::from_static(b"cpu"),
                        field: Bytes::from_static(b"load"),
                        kind: FieldType::Float,
                    },
                    NewField {
                        measurement: Bytes::from_static(b"cpu"),
                        field: Bytes::from_static(b"host"),
                        kind: FieldType::String,
                    },
                ],
            },
        ),
        ("change-remove-node", Change::RemoveNode { node: NodeId(300) }),
        ("change-leave-node", Change::LeaveNode { node: NodeId(300) }),
        ("change-set-voting", Change::SetVoting { node: NodeId(300), votes: false }),
        ("change-set-zone", Change::SetZone { node: NodeId(2), zone: Some("rack-1".to_owned()) }),
        (
            "change-create-policy",
            Change::CreatePolicy {
                database: "db".to_owned(),
                policy: PolicySpec {
                    name: "raw".to_owned(),
                    duration: 172_800_000_000_000,
                    group_duration: 0,
                    replication: 2,
                },
                default: true,
            },
        ),
        (
            "change-alter-policy",
            Change::AlterPolicy {
                database: "db".to_owned(),
                name: "raw".to_owned(),
                change: PolicyChange {
                    duration: Some(0),
                    group_duration: None,
                    replication: Some(3),
                },
            },
        ),
        (
            "change-drop-policy",
            Change::DropPolicy { database: "db".to_owned(), name: "raw".to_owned() },
        ),
        (
            "change-set-default-policy",
            Change::SetDefaultPolicy { database: "db".to_owned(), name: "raw".to_owned() },
        ),
        (
            "change-precreate-groups",
            Change::PrecreateGroups {
                wanted: vec![(PolicyId(1), -1), (PolicyId(2), 3_600_000_000_000)],
            },
        ),
        ("change-expire-groups", Change::ExpireGroups { grace_ns: 600_000_000_000 }),
        (
            "change-truncate-groups",
            Change::TruncateGroups {
                database: "db".to_owned(),
                name: "raw".to_owned(),
                at: 1_434_055_562_000_000_000,
            },
        ),
        ("change-consent-groups", {
            let consent = |group, highest| Consent { group, truncation: MetaIndex(12), highest };
            let groups = vec![consent(GroupId(7), Some(-1)), consent(GroupId(8), None)];
            Change::ConsentGroups { node: NodeId(300), groups }
        }),
        ("change-reopen-groups", Change::ReopenGroups { older_ns: 10_000_000_000 }),
        ("change-delete-group", Change::DeleteGroup { group: GroupId(300) }),
        ("change-prune-tombstones", Change::PruneTombstones { keep_ns: 86_400_000_000_000 }),
        (
            "change-grant",
            Change::Grant {
                client: "app".to_owned(),
                database: Some("db".to_owned()),
                access: Access::READ,
            },
        ),
        (
            "change-revoke",
            Change::Revoke {
                client: "*".to_owned(),
                scope: GrantScope::Everything,
                access: Access::ALL,
            },
        ),
        ("change-forget-grants", Change::ForgetGrants { client: "app".to_owned() }),
        (
            "change-replace",
            Change::Replace {
                old: NodeId(3),
                name: "n3".to_owned(),
                addr: "10.0.0.3:7070".to_owned(),
                zone: Some("a".to_owned()),
                instance: 300,
            },
        ),
        (
            "change-whole",
            Change::Whole {
                shards: vec![(ShardId(7), Epoch(2)), (ShardId(300), Epoch(3))],
                agreed: vec![NodeId(1), NodeId(4)],
                confirmed: false,
            },
        ),
        ("change-leave", Change::Leave { node: NodeId(300) }),
        (
            "change-create-token",
            Change::CreateToken {
                name: "tel".to_owned(),
                hash: HASH,
                admin: false,
                all: Access::READ,
                databases: vec![("db".to_owned(), Access::WRITE)],
            },
        ),
        ("change-revoke-token", Change::RevokeToken { name: "tel".to_owned() }),
        ("change-lose", Change::Lose { node: NodeId(300), shards: vec![ShardId(7), ShardId(300)] }),
        (
            "change-grant-token",
            Change::GrantToken {
                name: "tel".to_owned(),
                all: Access::READ,
                databases: vec![("db".to_owned(), Access::WRITE)],
            },
        ),
        (
            "change-count-moves",
            Change::CountMoves { shards: vec![(ShardId(7), Epoch(2), NodeId(300))] },
        ),
        (
            "change-begin-moves",
            Change::BeginMoves {
                moves: vec![NewMove {
                    shard: ShardId(7),
                    epoch: Epoch(2),
                    from: Some(NodeId(1)),
                    to: Some(NodeId(300)),
                    reason: MoveReason::Drain,
                    counts_at_once: false,
                }],
            },
        ),
        ("change-cancel-moves", Change::CancelMoves { shards: vec![ShardId(7), ShardId(300)] }),
        ("change-wish", Change::Wish { wish: Wish::Drain { node: NodeId(3), leave: true } }),
        ("change-set-room", Change::SetRoom { node: NodeId(300), has_room: true }),
        ("change-separate-schemas", Change::SeparateSchemas { database }),
        (
            "change-register-policy-fields",
            Change::RegisterPolicyFields { database, policy, fields: Vec::new() },
        ),
        (
            "change-report-inventory",
            Change::ReportInventory { node: NodeId(3), policy, searched: Some(300) },
        ),
        ("change-restore-schema", Change::RestoreSchema { database, policy, fields: Vec::new() }),
        ("change-allow-all-names", Change::AllowAllNames),
        ("change-define", Change::Define { edit: Edit::DropUser { name: "tel".to_owned() } }),
        (
            "change-restore-definitions",
            Change::RestoreDefinitions {
                definitions: vec![Definition::StatedCopies { database, policy }],
            },
        ),
        (
            "change-run",
            Change::Run { runner: 7, name: "g".to_owned(), for_ns: 300, progress: Vec::new() },
        ),
        (
            "change-checkpoint",
            Change::Checkpoint {
                runner: 7,
                name: "g".to_owned(),
                for_ns: 300,
                progress: Vec::new(),
                queries: Vec::new(),
                cursors: Some(vec![Cursor { node: NodeId(1), position: 300, at_ns: 2 }]),
            },
        ),
        ("change-restore-query-states", Change::RestoreQueryStates { states: Vec::new() }),
        (
            "change-define-at",
            Change::DefineAt {
                edit: Edit::CreateQuery {
                    database: "d".to_owned(),
                    name: "c".to_owned(),
                    text: "q".to_owned(),
                    due: 0,
                    from: 0,
                },
                version: Version(300),
            },
        ),
        (
            "change-restore-query-states-at",
            Change::RestoreQueryStatesAt { states: Vec::new(), version: Version(300) },
        ),
        ("change-stay-new", Change::StayNew),
        ("change-withdraw", Change::Withdraw { lost: LostAccess::default() }),
        ("change-allow-many-fields", Change::AllowManyFields),
        ("change-allow-many-measurements", Change::AllowManyMeasurements),
        ("change-forget", Change::Forget { step: ForgetStep::Keep { fields: vec![FieldId(7)] } }),
        (
            "change-expire-listed-groups",
            Change::ExpireListedGroups {
                grace_ns: 600_000_000_000,
                groups: vec![GroupId(7), GroupId(9)],
            },
        ),
        ("change-let-groups-grow", Change::LetGroupsGrow { policy: PolicyId(7) }),
        (
            "change-create-grown-groups",
            Change::CreateGrownGroups {
                policy: PolicyId(1),
                groups: vec![GrownGroup { time: 300, weeks_before: 0, weeks_after: 12 }],
            },
        ),
        (
            "change-create-growing-database",
            Change::CreateGrowingDatabase { name: "d".to_owned(), policy: plain_policy() },
        ),
        (
            "change-create-growing-policy",
            Change::CreateGrowingPolicy {
                database: "d".to_owned(),
                policy: plain_policy(),
                default: true,
            },
        ),
        ("change-end-group", Change::EndGroup { group: GroupId(7), at: 300 }),
        (
            "change-delete-shared",
            Change::DeleteShared { request: drop_of_load(), version: Version(300) },
        ),
        (
            "change-restore-shared-deletions",
            Change::RestoreSharedDeletions { database: DatabaseId(1), deletions: Vec::new() },
        ),
        ("change-delete", Change::Delete { request: drop_of_load(), version: Version(300) }),
        (
            "change-restore",
            Change::Restore {
                step: RestoreStep::Loaded { shards: vec![ShardId(7), ShardId(300)] },
            },
        ),
    ]
}

fn plain_policy() -> PolicySpec {
    PolicySpec { name: "p".to_owned(), duration: 0, group_duration: 0, replication: 3 }
}

#[test]
fn changes_are_encoded_as_specified() {
    for (name, change) in changes() {
        let bytes = vector("change", name).bytes;
        assert_eq!(postcard::to_vec(&change).unwrap(), bytes, "{name}");
        let (read, rest) = postcard::take_from_bytes::<Change>(&bytes).unwrap();
        assert_eq!((read, rest), (change, &[][..]), "{name}");
    }
    let known = |name: &str| changes().iter().any(|(known, _)| *known == name);
    for vector in vectors("change") {
        let refused = vector.name == "change-unknown";
        assert!(refused || known(&vector.name), "no test for {}", vector.name);
    }
}

/// The compiler cannot tell, because [`Change`] may grow.
#[test]
fn no_change_is_forgotten_where_changes_are_applied() {
    for (name, change) in changes() {
        let outcome = state::apply(&mut map(), 13, &LogCommand { at_ns: 1, change });
        let is_forgotten = matches!(outcome, Outcome::Refused { code: Code::Unsupported, .. });
        assert!(!is_forgotten, "{name} has no arm in `change` of state.rs");
    }
}

/// A map with one of everything: a group that is whole, one that is closing, one that is deleted.
fn map() -> ClusterMap {
    const DAY: i64 = 86_400_000_000_000;
    let group = |id: u64, start: i64, truncation| Group {
        id: GroupId(id),
        start,
        end: start + DAY,
        shards: vec![Shard { id: ShardId(id), epoch: Epoch(1), owners: vec![NodeId(1)] }],
        truncation,
    };
    let closing = Truncation {
        index: MetaIndex(11),
        at: DAY / 2,
        since_ns: 1_700_000_000_000_000_000,
        highest: Some(DAY / 2 + 5),
        consents: vec![NodeId(1)],
        state: TruncationState::Closing,
    };

    let policy = Policy {
        id: PolicyId(1),
        name: "default".to_owned(),
        duration: 0,
        group_duration: DAY as u64,
        replication: 2,
        groups: vec![group(1, -DAY, None).into(), group(2, 0, Some(closing)).into()],
        deleted: vec![Tombstone {
            group: GroupId(3),
            start: DAY,
            end: 2 * DAY,
            shards: vec![ShardId(3)],
            at_ns: 1_700_000_000_000_000_000,
            reason: DeleteReason::Emptied,
        }],
    };

    let load = Field { id: FieldId(1), name: "load".into(), kind: FieldType::Float };
    ClusterMap {
        index: MetaIndex(12),
        cluster: ClusterId(7),
        name: "fetch".to_owned(),
        nodes: vec![Node {
            id: NodeId(1),
            name: "n1".to_owned(),
            addr: "10.0.0.1:7070".to_owned(),
            zone: Some("a".to_owned()),
            state: NodeState::Active,
            instance: 300,
        }],
        databases: vec![
            Database {
                id: DatabaseId(1),
                name: "db".to_owned(),
                default_policy: PolicyId(1),
                policies: vec![policy.into()],
                measurements: vec![Measurement { name: "cpu".into(), fields: vec![load] }.into()],
            }
            .into(),
        ],
        next: NextIds { node: 2, database: 2, policy: 2, group: 4, shard: 4, field: 2 },
        ..ClusterMap::default()
    }
}

#[test]
fn commands_and_snapshots_are_encoded_as_specified() {
    let command = LogCommand {
        at_ns: 1_700_000_000_000_000_000,
        change: Change::RemoveNode { node: NodeId(300) },
    };
    let bytes = vector("command", "command").bytes;
    assert_eq!(postcard::to_vec(&command).unwrap(), bytes);
    assert_eq!(postcard::from_bytes::<LogCommand>(&bytes).unwrap(), command);

    let bytes = vector("snapshot", "snapshot-all-parts").bytes;
    assert_eq!(encode_snapshot(&ClusterMap::default(), 0, &[]).unwrap(), bytes);
    assert_eq!(decode_snapshot(&bytes).unwrap(), (ClusterMap::default(), 0, vec![]));

    check_snapshot("snapshot-empty", &ClusterMap::default(), 0);

    check_snapshot("snapshot-map", &map(), 0);

    let mut app = ClientGrants::nothing("app");
    app.set(DatabaseId(1), Access::READ);
    let granted = ClusterMap { grants: vec![app.into()], ..map() };
    check_snapshot("snapshot-grants", &granted, 0);

    check_snapshot("snapshot-level", &ClusterMap::default(), 1);

    let known = NotWhole { shard: ShardId(2), lacking: vec![NodeId(4)], gone: 1 };
    let missing = ClusterMap { not_whole: vec![known.into()], ..ClusterMap::default() };
    check_snapshot("snapshot-not-whole", &missing, 1);

    let name = "tel".to_owned();
    let all = Access::WRITE;
    let token = Token { name, hash: HASH, at_ns: 300, admin: false, all, databases: vec![] };
    let open = ClusterMap { tokens: vec![token.into()], ..ClusterMap::default() };
    check_snapshot("snapshot-tokens", &open, 2);

    let mut deleted = ClusterMap::default();
    let deletion = Deletion {
        id: DeletionId(13),
        request: drop_of_load(),
        version: Version(300),
        retired: vec![FieldId(1)],
        index: MetaIndex(13),
        at_ns: 400,
        next_group: GroupId(4),
    };
    deleted.insert_deletion(deletion).unwrap();
    check_snapshot("snapshot-deletions", &deleted, 3);

    assert!(decode_snapshot(&vector("snapshot", "snapshot-bad-crc").bytes).is_err());
}

/// Checks a snapshot that ends early. It has this content, and its bytes begin those of the
/// complete form.
fn check_snapshot(name: &str, map: &ClusterMap, level: u16) {
    let short = vector("snapshot", name).bytes;
    let complete = encode_snapshot(map, level, &[]).unwrap();
    assert!(complete[4..].starts_with(&short[4..]), "{name}");

    for bytes in [short, complete] {
        assert_eq!(decode_snapshot(&bytes).unwrap(), (map.clone(), level, vec![]), "{name}");
    }
}

#[test]
fn a_change_of_a_later_version_is_an_error_not_something_else() {
    assert!(postcard::from_bytes::<Change>(&vector("change", "change-unknown").bytes).is_err());
}

#[test]
fn a_snapshot_keeps_the_moves() {
    let known = Move {
        shard: ShardId(2),
        from: Some(NodeId(1)),
        to: None,
        reason: MoveReason::Surplus,
        step: MoveStep::Releasing,
        since_ns: 300,
        vouches: true,
    };
    let moving = ClusterMap { moves: vec![known.into()], ..map() };
    let bytes = encode_snapshot(&moving, 3, &[]).unwrap();
    assert_eq!(decode_snapshot(&bytes).unwrap(), (moving, 3, vec![]));
}

#[test]
fn a_snapshot_keeps_the_checkpoint() {
    let runs = Runs { turn: Some(Turn::default()), ..Runs::default() }.into();
    let checkpoint = Checkpoint { runner: 7, ..Checkpoint::default() }.into();
    let running = ClusterMap { runs, checkpoint, ..map() };
    let bytes = encode_snapshot(&running, 5, &[]).unwrap();
    assert_eq!(decode_snapshot(&bytes).unwrap(), (running, 5, vec![]));
}

#[test]
fn a_snapshot_keeps_the_higher_limits_of_names() {
    for (allows_many_fields, allows_many_measurements) in
        [(true, false), (false, true), (true, true)]
    {
        let wide = ClusterMap { allows_many_fields, allows_many_measurements, ..map() };
        let bytes = encode_snapshot(&wide, 5, &[]).unwrap();
        assert_eq!(decode_snapshot(&bytes).unwrap(), (wide, 5, vec![]));
    }
}

#[test]
fn a_snapshot_keeps_the_marks_of_fields() {
    let state =
        Forgetting { round: MetaIndex(3), marked: vec![FieldId(1)], ..Forgetting::default() };
    let marked = ClusterMap { forgetting: state.into(), ..map() };
    let bytes = encode_snapshot(&marked, 6, &[]).unwrap();
    assert_eq!(decode_snapshot(&bytes).unwrap(), (marked, 6, vec![]));
}
