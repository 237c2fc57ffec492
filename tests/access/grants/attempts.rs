//! Every request with which a client that is no admin can touch one database.
//!
//! Invariant: each op and each change that such a client may send has a case here. The cases are
//! evaluated in a constant, so a new op or change does not compile without one.

use std::sync::Arc;

use bytes::Bytes;
use quorate_certs::Role;
use quorate_client::transport::connection::Connection;
use quorate_node::session::{CHANGES, OPS, Rule, Who};
use quorate_protocol::{
    change::{Change, NewField},
    code::Code,
    frame::Message,
    growth::GrownGroup,
    id::{MetaIndex, ShardId, Version},
    map::ClusterMap,
    message::{
        CheckPassword, Digest, Follow, Gather, Grants, HintFate, Hints, List, ListDefinitions,
        ListDrops, ListMoves, ListUnion, Locate, Mark, Marks, Measure, MetaGet, MetaSync,
        MetaWatch, Ping, Probe, Propose, Question, ReadClock, ReadTimes, ReadVitals, Recheck,
        ReportLoss, Scan, Select, Shards, Status, Survey, Tokens, Write,
    },
    schema::FieldType,
    select::{Condition, Listed, Selection},
};
use quorate_tests::harness::{load::sample, raw};

use super::{ask, follow, other, shard};

/// The most bytes in an answer.
const LIMIT: u32 = 4_096;

/// A request that a grant must allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    Write,
    Hint,
    Mark,
    Scan,
    Digest,
    Recheck,
    Select,
    List,
    Follow,
    Gather,
    ListUnion,
    Locate,
    Measure,
    Groups,
    ForwardedGroups,
    GrownGroups,
    Fields,
    PolicyFields,
}

const fn is_for_limited_clients(rule: &Rule) -> bool {
    !matches!(rule.who, Who::Client(Role::Admin) | Who::Nodes | Who::Nobody)
}

const fn attempts_of_op(rule: &Rule) -> &'static [Attempt] {
    match rule.number {
        _ if !is_for_limited_clients(rule) => &[],
        Write::OP => &[Attempt::Write, Attempt::Hint],
        Mark::OP => &[Attempt::Mark],
        Scan::OP => &[Attempt::Scan],
        Digest::OP => &[Attempt::Digest],
        Recheck::OP => &[Attempt::Recheck],
        Select::OP => &[Attempt::Select],
        List::OP => &[Attempt::List],
        Follow::OP => &[Attempt::Follow],
        Gather::OP => &[Attempt::Gather],
        ListUnion::OP => &[Attempt::ListUnion],
        Locate::OP => &[Attempt::Locate],
        Measure::OP => &[Attempt::Measure],

        // Each change has its own attempts.
        Propose::OP => &[],

        // This op needs a grant for all databases, and is tried apart.
        Hints::OP => &[],

        // These ops neither read nor change points.
        Ping::OP | ReadClock::OP | ReadVitals::OP | ReadTimes::OP | ReportLoss::OP => &[],
        HintFate::OP | MetaGet::OP | MetaWatch::OP | MetaSync::OP | Grants::OP | Tokens::OP => &[],
        ListDrops::OP | ListDefinitions::OP | CheckPassword::OP | Shards::OP | Status::OP => &[],
        Marks::OP | Survey::OP | ListMoves::OP | Probe::OP => &[],

        _ => panic!("an op that clients may send needs a case"),
    }
}

const fn attempts_of_change(rule: &Rule) -> &'static [Attempt] {
    match rule.name.as_bytes() {
        _ if !is_for_limited_clients(rule) => &[],
        b"CreateGroups" => &[Attempt::Groups, Attempt::ForwardedGroups],
        b"CreateGrownGroups" => &[Attempt::GrownGroups],
        b"RegisterFields" => &[Attempt::Fields],
        b"RegisterPolicyFields" => &[Attempt::PolicyFields],
        _ => panic!("a change that clients may propose needs a case"),
    }
}

/// The attempts of each op, and then those of each change.
const ATTEMPTS: [&[Attempt]; OPS.len() + CHANGES.len()] = {
    let mut attempts: [&[Attempt]; OPS.len() + CHANGES.len()] = [&[]; OPS.len() + CHANGES.len()];

    let mut at = 0;
    while at < attempts.len() {
        attempts[at] = match at.checked_sub(OPS.len()) {
            None => attempts_of_op(&OPS[at]),
            Some(change) => attempts_of_change(&CHANGES[change]),
        };
        at += 1;
    }

    attempts
};

impl Attempt {
    pub(super) fn all() -> Vec<Self> {
        ATTEMPTS.concat()
    }

    /// Whether the request needs the right to write. All others need the right to read.
    pub(super) const fn writes(self) -> bool {
        match self {
            Self::Write | Self::Hint | Self::Mark => true,
            Self::Groups | Self::ForwardedGroups | Self::GrownGroups => true,
            Self::Fields | Self::PolicyFields => true,
            Self::Scan | Self::Digest | Self::Recheck | Self::Select => false,
            Self::List
            | Self::Follow
            | Self::Gather
            | Self::ListUnion
            | Self::Locate
            | Self::Measure => false,
        }
    }

    /// Sends the request for `database`, or for all of `listed` if it names several shards. Returns
    /// the code of its failure.
    pub(super) async fn make(
        self,
        connection: &Arc<Connection>,
        map: &ClusterMap,
        database: &str,
        listed: &[&str],
    ) -> Option<Code> {
        let node = connection.node();
        let meta_index = map.index;
        let none = Bytes::new();

        let shards: Vec<ShardId> = listed.iter().map(|name| shard(map, name)).collect();
        let with_epochs: Vec<_> = shards.iter().map(|shard| (*shard, None)).collect();
        let shard = shard(map, database);

        let (write, batch) = raw::encode(map, database, &[sample(0, 1)], Version(1 << 60));

        let place = map.database_named(database).unwrap();
        let policy = place.default_policy;
        let groups = Change::CreateGroups { policy, times: vec![0] };

        let field =
            NewField { measurement: "m".into(), field: "f".into(), kind: FieldType::Boolean };
        let fields = vec![field];

        match self {
            Self::Write => ask(connection, &write, batch).await,
            Self::Hint => {
                let hint = Write { store: false, hint_for: vec![other(node)], ..write };
                ask(connection, &hint, batch).await
            }
            Self::Mark => ask(connection, &Mark { shard, owner: node, from: 0, to: 1 }, none).await,

            Self::Scan => ask(connection, &scan(shard, meta_index), none).await,

            Self::Digest => {
                let up_to = Version(u64::MAX);
                let digest = Digest { shard, meta_index, from: 0, to: 1, bucket: 0, up_to };
                ask(connection, &digest, none).await
            }
            Self::Recheck => {
                ask(connection, &Recheck { shard, meta_index, from: 0, to: 1 }, none).await
            }

            Self::Select => ask(connection, &select(shard, meta_index), none).await,
            Self::List => ask(connection, &list(shard, meta_index), none).await,
            Self::Follow => follow(connection, meta_index, &shards).await,

            Self::Gather => {
                let question =
                    Question::Outline { measurement: None, from: 0, to: 1, digest: false };
                let gather = Gather { meta_index, shards: with_epochs, question, limit: LIMIT };
                ask(connection, &gather, none).await
            }
            Self::ListUnion | Self::Locate => {
                let List { measurement, condition, listed, after, limit, .. } =
                    list(shard, meta_index);

                let shards = with_epochs;
                let union =
                    ListUnion { meta_index, shards, measurement, condition, listed, after, limit };
                if matches!(self, Self::Locate) {
                    ask(connection, &Locate { union }, none).await
                } else {
                    ask(connection, &union, none).await
                }
            }
            Self::Measure => ask(connection, &Measure { meta_index, shards }, none).await,

            Self::Groups => propose(connection, meta_index, groups).await,
            Self::ForwardedGroups => {
                // A node that does not lead refuses to forward a change a second time.
                let request = Propose { deadline_ms: 5_000, forwarded: true, after: meta_index };
                let refusal = ask(connection, &request, groups.encode().unwrap()).await;
                refusal.filter(|code| *code != Code::NoLeader)
            }
            Self::GrownGroups => {
                let groups = vec![GrownGroup { time: 0, weeks_before: 0, weeks_after: 0 }];
                propose(connection, meta_index, Change::CreateGrownGroups { policy, groups }).await
            }

            Self::Fields => {
                let change = Change::RegisterFields { database: place.id, fields };
                propose(connection, meta_index, change).await
            }
            Self::PolicyFields => {
                let change = Change::RegisterPolicyFields { database: place.id, policy, fields };
                propose(connection, meta_index, change).await
            }
        }
    }
}

async fn propose(connection: &Arc<Connection>, after: MetaIndex, change: Change) -> Option<Code> {
    let request = Propose { deadline_ms: 5_000, forwarded: false, after };
    ask(connection, &request, change.encode().unwrap()).await
}

fn scan(shard: ShardId, meta_index: MetaIndex) -> Scan {
    Scan {
        shard,
        meta_index,
        measurement: None,
        tags: vec![],
        fields: vec![],
        from: i64::MIN,
        to: i64::MAX,
        after: None,
        limit: 10,
        rows: 10,
    }
}

fn select(shard: ShardId, meta_index: MetaIndex) -> Select {
    let selection = Selection::default();
    Select { shard, meta_index, selection, digest: None, after: None, limit: LIMIT }
}

fn list(shard: ShardId, meta_index: MetaIndex) -> List {
    List {
        shard,
        meta_index,
        measurement: None,
        condition: Condition::default(),
        listed: Listed::Series,
        after: None,
        limit: LIMIT,
    }
}
