//! Tests of all forms of the status, with invented clusters.

use std::{collections::BTreeMap, sync::Arc};

use quorate_protocol::{
    id::{GroupId, MetaIndex, NodeId, ShardId},
    map::{ClusterMap, Database, Group, MoveReason, MoveStep, Node, NodeState, Policy, Shard},
    message::{
        Lacking, MemoryUse, MovePlan, NodeForecast, NodeStatus, Notice, PlannedMove, QueueStatus,
        RaftRole, ShardState,
    },
};
use quorate_status::{Replicas, Snapshot, Survey, describe};
use serde_json::Value;

use super::{
    JSON_KEYS_HELP,
    overview::{ScreenSize, overview},
};
use crate::table::WIDTH;

const DAY: i64 = 86_400_000_000_000;
const NOW: i64 = 1_700_000_000_000_000_000;

fn node(id: u64) -> Node {
    Node {
        id: NodeId(id),
        name: format!("storage-{id}"),
        addr: format!("192.168.100.{id}:7100"),
        zone: Some("rack-12".to_owned()),
        state: NodeState::Active,
        instance: 0,
    }
}

fn answer(id: u64, role: RaftRole, queues: Vec<QueueStatus>) -> NodeStatus {
    NodeStatus {
        node: NodeId(id),
        role,
        leader: Some(NodeId(1)),
        meta_index: MetaIndex(40),
        poisoned: false,
        fresh_bytes: 1,
        journal_bytes: 2,
        queues,
        version: "0.1.0".to_owned(),
        sync_interval_ms: 50,
        log_index: 1_000,
        applied_index: 1_000 - id + 1,
        certificate_expires_s: 1_800_000_000 + 86_400 * id,
    }
}

/// Five nodes with 40 shards of three owners; node five is down and node four has a damaged shard.
fn example() -> Snapshot {
    let shard = |n: u64| Shard {
        id: ShardId(n),
        owners: (0..3).map(|step| NodeId(1 + (n + step) % 5)).collect(),
        ..serde_json::from_str(r#"{"id":0,"epoch":1,"owners":[]}"#).unwrap()
    };
    let group = |n: u64| Group {
        id: GroupId(n),
        start: NOW + n as i64 * DAY,
        end: NOW + (n as i64 + 1) * DAY,
        shards: vec![shard(2 * n), shard(2 * n + 1)],
        truncation: None,
    };

    let policy = Policy {
        id: Default::default(),
        name: "ninety_days".to_owned(),
        duration: 0,
        group_duration: DAY as u64,
        replication: 3,
        groups: (0..20).map(|id| group(id).into()).collect(),
        deleted: Vec::new(),
    };
    let database = Database {
        id: Default::default(),
        name: "telemetry".to_owned(),
        default_policy: Default::default(),
        policies: vec![policy.into()],
        measurements: Vec::new(),
    };

    let map = ClusterMap {
        name: "production-east".to_owned(),
        nodes: (1..=5).map(node).collect(),
        databases: vec![database.into()],
        ..ClusterMap::default()
    };

    let queue = |target| QueueStatus {
        target: NodeId(target),
        accepted: 3_000_000,
        pending: 1_000_000,
        delivered: 2_000_000,
        bytes: 5 << 30,
        oldest_ns: NOW as u64,
        ..QueueStatus::default()
    };
    let nodes = BTreeMap::from([
        (NodeId(1), Some(answer(1, RaftRole::Leader, vec![queue(5)]))),
        (NodeId(2), Some(answer(2, RaftRole::Follower, vec![queue(5), queue(4)]))),
        (NodeId(3), Some(answer(3, RaftRole::Candidate, Vec::new()))),
        (NodeId(4), Some(answer(4, RaftRole::Learner, Vec::new()))),
        (NodeId(5), None),
    ]);

    let damaged = ShardState {
        shard: ShardId(2),
        series: 1,
        runs: 1,
        bytes: 1,
        fresh_bytes: 0,
        damaged: true,
        poisoned: false,
    };
    let lacks = |shard, owner, hints, marks| Lacking {
        shard: ShardId(shard),
        owner: NodeId(owner),
        hints,
        marks,
    };

    let mut replicas = Replicas::default();
    replicas.add(NodeId(1), Vec::new(), &[lacks(0, 5, 1_000_000, 0)]);
    replicas.add(NodeId(2), Vec::new(), &[lacks(5, 1, 1, 0), lacks(0, 5, 3, 0)]);
    replicas.add(NodeId(3), Vec::new(), &[lacks(5, 1, 2_000, 2)]);
    replicas.add(NodeId(4), vec![damaged], &[]);

    let why = "node 5 at 192.168.100.5:7100 does not answer the handshake; is it running?";
    let reasons = BTreeMap::from([(NodeId(5), why.to_owned())]);
    let asked = Some(NodeId(2));
    let survey = Survey { map: Arc::new(map), nodes, asked, reasons, ..Survey::default() };
    Snapshot { survey, replicas, moves: None }
}

/// The text that a pipe gets.
fn report(status: &Snapshot) -> String {
    screen(status, None, WIDTH).join("\n") + "\n"
}

/// That text without its line breaks and alignment.
fn report_words(status: &Snapshot) -> String {
    report(status).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn a_pipe_gets_every_node_shard_and_queue() {
    let text = report(&example());
    assert_eq!(text.lines().filter(|line| line.starts_with("  shard ")).count(), 25, "{text}");
    for part in [
        "cluster 'production-east', leader storage-1: ",
        " 2  storage-2  192.168.100.2:7100  rack-12  up     follower     1  0.1.0\n",
        " 5  storage-5  192.168.100.5:7100  rack-12  down\n",
        "  error: storage-5 is down: node 5 at 192.168.100.5:7100 does not answer",
        "telemetry  ninety_days      20      40       120       94      25          1\n",
        "  shard 2 (telemetry.ninety_days): storage-4 damaged, storage-5 down\n",
        "storage-2  storage-4  1,000,000            0  5.0 GiB  2023-11-14T22:13:20Z\n",
        "hints: 3,000,000 pending, 6,000,000 delivered of 9,000,000 accepted, on nodes that are up\n",
        "a power cut can lose the last 50 ms on storage-1, ",
        "certificates: one expires on 2027-01-16T08:00:00Z (node storage-1)\n",
    ] {
        assert!(text.contains(part), "{part:?} not in\n{text}");
    }
    assert!(
        JSON_KEYS_HELP.lines().chain(super::EXAMPLES.lines()).all(|line| line.len() <= WIDTH + 10)
    );
}

#[test]
fn nothing_is_said_of_all_nodes_while_one_is_down() {
    let mut status = example();
    let memory = MemoryUse { used: 1, limit: 2 };
    status.survey.memory.extend([(NodeId(1), memory), (NodeId(2), memory)]);
    let claims = |status: &Snapshot| {
        let text = report(status);
        ["the next one expires", "never expire", "no node uses"].map(|claim| text.contains(claim))
    };

    for (expires_s, of_all) in
        [(1_800_000_000, [true, false, true]), (u64::MAX, [false, true, true])]
    {
        status.survey.nodes.insert(NodeId(5), Some(answer(5, RaftRole::Follower, Vec::new())));
        for node in status.survey.nodes.values_mut().flatten() {
            node.certificate_expires_s = expires_s;
        }
        assert_eq!(claims(&status), of_all);

        status.survey.nodes.insert(NodeId(5), None);
        assert_eq!(claims(&status), [false; 3]);
    }
}

#[test]
fn a_replica_that_lacks_something_is_not_sound_and_the_cluster_is_healthy() {
    let mut status = example();
    // One group, of shards 4 and 5, and node five is back.
    let map = Arc::make_mut(&mut status.survey.map);
    let policy = map.databases[0].policies[0].id;
    map.policy_mut(policy).unwrap().groups.retain(|group| group.id == GroupId(2));
    status.replicas.add(NodeId(5), Vec::new(), &[]);
    let text = report(&status);
    for part in [
        "telemetry  ninety_days       1       2         6        4       2          0\n",
        "  shard 4 (telemetry.ninety_days): storage-5 behind by up to 1,000,003 other hints\n",
        "  shard 5 (telemetry.ninety_days): storage-1 behind by 2,001 hints, 2 marks\n",
    ] {
        assert!(text.contains(part), "{part:?} not in\n{text}");
    }
    let object = describe(&status);
    let replica = |shard: usize, place: usize| object["shards"][shard]["replicas"][place].clone();
    for (shard, place, node, expected) in
        [(0, 0, 5, (true, 0, 0)), (0, 1, 1, (false, 0, 0)), (1, 0, 1, (true, 2_001, 2))]
    {
        let found = replica(shard, place);
        assert_eq!((&found["node"], &found["state"]), (&node.into(), &"empty".into()));
        let (behind, hints, marks) = expected;
        assert_eq!(found["behind"], behind, "{found}");
        assert_eq!((&found["hints"], &found["marks"]), (&hints.into(), &marks.into()));
    }
    assert!(status.complaints().iter().all(|what| !what.contains("shard")), "healthy all the same");
}

#[test]
fn what_somebody_must_act_on_is_told_whole_and_so_are_missing_copies() {
    let mut status = example();
    let notice = |kind: &str, stops| Notice {
        kind: kind.to_owned(),
        detail: format!(
            "{kind}: this is told to its end, however long it is: type 'quorate {kind}'"
        ),
        stops,
    };
    let notices = &mut status.survey.notices;
    notices.insert(NodeId(1), vec![notice("clock", false), notice("copies", false)]);
    notices.insert(NodeId(2), vec![notice("clock", false), notice("certificate", true)]);
    status.survey.joining.extend(["storage-5", "storage-6"].map(str::to_owned));

    // One owner of each shard has left.
    let map = Arc::make_mut(&mut status.survey.map);
    let policy = map.databases[0].policies[0].id;
    for group in &mut map.policy_mut(policy).unwrap().groups {
        for shard in &mut Arc::make_mut(group).shards {
            shard.owners.truncate(2);
        }
    }

    let words = report_words(&status);
    for part in [
        // Also those that are missing.
        "telemetry ninety_days 20 40 120",
        "storage-1, storage-2: clock: this is told to its end, however long it is: type 'quorate clock'",
        "storage-2: certificate: ",
        "storage-6 is still joining",
        "fewer copies than the policy wants for 40 shards (telemetry)",
        "'quorate rp alter telemetry ninety_days --replication 3 --existing' adds them",
    ] {
        assert!(words.contains(part), "{part:?} not in\n{words}");
    }
    assert!(!words.contains("quorate copies"), "{words}");

    let complaints = status.complaints();
    let told = |part: &str| complaints.iter().any(|what| what.contains(part));
    assert!(told("storage-6 is still joining") && told("storage-2: certificate"), "{complaints:?}");
    assert!(!told("storage-5 is still") && !told("clock") && !told("copies"), "{complaints:?}");

    let object = describe(&status);
    assert_eq!(object["nodes"][1]["notices"][1]["stops"], true);
    assert_eq!(object["nodes"][2]["notices"], Value::Null);
    assert_eq!(
        (&object["shards"][0]["wanted"], &object["joining"][1]),
        (&3.into(), &"storage-6".into())
    );
}

#[test]
fn what_is_missing_is_told_in_full() {
    let missing = example().complaints();
    assert_eq!(
        missing,
        [
            "node storage-3 sees no leader",
            "node storage-5 is down",
            "shard 2 on node storage-4 is damaged"
        ]
    );
    let missing = example().survey.undrained();
    assert_eq!(missing[0], "node storage-5 is down");
    assert_eq!(missing[1], "storage-1 has 1,000,000 hints for storage-5");
    assert_eq!(missing.len(), 4);
}

/// The lines of the overview.
fn screen(status: &Snapshot, lines: Option<usize>, columns: usize) -> Vec<String> {
    overview(status, ScreenSize { lines, columns }).into_iter().map(|(_, line)| line).collect()
}

/// Replaces the databases by 200 with one shard each. Only the last one has a replica on node 5.
fn with_200_databases(mut status: Snapshot) -> Snapshot {
    let map = Arc::make_mut(&mut status.survey.map);
    let model = map.databases.remove(0);
    for number in 1..=200 {
        let mut database = Database { name: format!("db{number:03}"), ..(*model).clone() };
        let policy = Arc::make_mut(&mut database.policies[0]);
        policy.groups.truncate(1);
        let shards = &mut Arc::make_mut(&mut policy.groups[0]).shards;
        shards.truncate(1);
        shards[0].id = ShardId(100 + number);
        shards[0].owners = [1, 2, if number == 200 { 5 } else { 3 }].map(NodeId).into();
        map.databases.push(database.into());
    }
    status
}

#[test]
fn problems_come_first_and_200_databases_fit_on_one_screen() {
    let status = with_200_databases(example());
    let lines = screen(&status, Some(24), 80);
    let text = lines.join("\n");
    assert_eq!(lines.len(), 24, "{text}");
    assert_eq!(lines[0], "cluster 'production-east', leader storage-1: 2 problems");
    assert_eq!(lines[2], "  error: storage-3 sees no leader");
    assert!(lines[3].starts_with("  error: storage-5 is down: node 5 at"), "{text}");
    let after =
        |header: &str| &lines[1 + lines.iter().position(|line| line.contains(header)).unwrap()];
    assert!(after("address").contains("storage-5") && after("policy").starts_with("db200"));
    for part in [
        " more policies\n",
        "4 of 5 nodes up; 200 databases, 200 shards; 599 of 600 replicas in sync\n",
        "'quorate status --all' shows everything",
    ] {
        assert!(text.contains(part), "{part:?} not in\n{text}");
    }
    let all = screen(&status, None, 80);
    assert_eq!(all.iter().filter(|line| line.starts_with("db")).count(), 200);
    assert!(all.iter().all(|line| !line.contains("--all") && !line.starts_with("  and ")));
}

#[test]
fn many_problems_fit_on_any_screen_and_the_worst_is_first() {
    let mut status = with_200_databases(example());
    // Only node 1 reports replicas, so no shard has a quorum.
    status.replicas = Replicas::default();
    status.replicas.add(NodeId(1), Vec::new(), &[]);
    let notice = |number| Notice {
        kind: "disk".to_owned(),
        detail: format!("notice {number} \x1b[2J{}", "has many words ".repeat(8)),
        stops: number == 29,
    };
    status.survey.notices.insert(NodeId(2), (0..30).map(notice).collect());
    for (height, width) in [(3, 80), (8, 40), (21, 80), (21, 60), (50, 200), (150, 80)] {
        let lines = screen(&status, Some(height), width);
        let text = lines.join("\n");
        assert!(lines.len() <= height && !text.contains('\x1b'), "{text}");
        assert!(lines.iter().all(|line| line.chars().count() <= width), "{text}");
        assert!(lines[2].starts_with("  error: no quorum for 200 shards"), "{text}");
    }
    let text = screen(&status, Some(21), 80).join("\n");
    assert!(text.contains("33 problems") && text.contains(" more problems\n"), "{text}");
    assert!(text.contains("(db001, db002, db003 and 197 more)"), "{text}");
    assert!(text.contains("error: storage-2: notice 29"), "{text}");
}

#[test]
fn the_overview_names_damaged_and_lagging_replicas_and_otherwise_says_healthy() {
    let mut status = example();
    let text = screen(&status, None, 200).join("\n");
    for part in [
        "error: storage-4 has damaged replicas of 1 shard (telemetry)",
        "warning: storage-1 is behind in 1 shard (telemetry)",
    ] {
        assert!(text.contains(part), "{part:?} not in\n{text}");
    }
    status.replicas = Replicas::default();
    for id in 1..=5 {
        let role = if id == 1 { RaftRole::Leader } else { RaftRole::Follower };
        status.survey.nodes.insert(NodeId(id), Some(answer(id, role, Vec::new())));
        status.replicas.add(NodeId(id), Vec::new(), &[]);
    }
    let lines = screen(&status, Some(21), 80);
    assert_eq!(lines[0], "cluster 'production-east', leader storage-1: healthy");
    assert!(lines.iter().all(|line| !line.contains("--all")), "{lines:?}");
    for start in ["hints: none; ", "a power cut can lose the last 50 ms on storage-1, "] {
        assert!(lines.iter().any(|line| line.starts_with(start)), "{lines:?}");
    }

    for (kind, verdict, label) in
        [("versions_ahead", ": healthy", "note"), ("clock", ": 1 problem", "warning")]
    {
        let notice = Notice { kind: kind.to_owned(), detail: "words".to_owned(), stops: false };
        status.survey.notices.insert(NodeId(2), vec![notice]);
        let lines = screen(&status, Some(21), 80);
        let shown: Vec<_> = lines.iter().filter(|line| line.contains("words")).cloned().collect();
        assert_eq!(shown, [format!("  {label}: storage-2: words")]);
        assert!(lines[0].ends_with(verdict) && report(&status).contains("words"), "{lines:?}");
        assert_eq!(describe(&status)["nodes"][1]["notices"][0]["information"], label == "note");
    }
}

/// Collects the keys of an object and of all objects within it.
fn keys(value: &Value, into: &mut Vec<String>) {
    match value {
        Value::Object(object) => {
            for (key, value) in object {
                into.push(key.clone());
                keys(value, into);
            }
        }
        Value::Array(all) => {
            for value in all {
                keys(value, into);
            }
        }
        _ => {}
    }
}

#[test]
fn every_key_of_the_json_is_explained() {
    let object = describe(&example());
    let mut all = Vec::new();
    keys(&object, &mut all);
    let words: Vec<&str> =
        JSON_KEYS_HELP.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
    for key in all {
        assert!(words.contains(&&key[..]), "{key} is not in the help");
    }
    assert_eq!(object["nodes"][1]["lag"], 1);
    assert_eq!(object["nodes"][4]["lag"], Value::Null);
    assert_eq!(object["shards"][2]["replicas"][1]["state"], "damaged");
    assert_eq!(
        (&object["shards"][2]["sound"], &object["shards"][2]["quorum"]),
        (&1.into(), &false.into())
    );
    assert_eq!(object["queues"][2]["target"], 4);
}

#[test]
fn moves_are_shown_with_what_they_wait_for_and_a_rebalance_is_suggested_when_it_would_help() {
    let mut status = example();
    let shard = status.survey.map.shards().next().unwrap().shard.clone();
    let from = shard.owners[0];
    let to = (1..).map(NodeId).find(|node| !shard.owners.contains(node)).unwrap();
    let bytes = 2 << 30;
    let state = ShardState {
        shard: shard.id,
        series: 1,
        runs: 1,
        bytes,
        fresh_bytes: 0,
        damaged: false,
        poisoned: false,
    };
    status.replicas.add(from, vec![state], &[]);

    let mut with_gap = |gib: u64| {
        let free = Some(100 << 30);
        let node = |node, bytes| NodeForecast {
            node,
            bytes,
            bytes_after: bytes,
            free_bytes: free,
            free_bytes_after: free,
        };
        let nodes = vec![node(from, gib << 30), node(to, 0)];
        status.moves = Some(MovePlan { nodes, ..MovePlan::default() });
        report(&status).contains("a rebalance would help")
    };
    assert_eq!([with_gap(3), with_gap(4)], [false, true], "the shard has 2 GiB");

    let plan = status.moves.as_mut().unwrap();
    plan.count = 1;
    plan.moves.push(PlannedMove {
        shard: shard.id,
        from: Some(from),
        to: Some(to),
        reason: MoveReason::Balance,
        step: Some(MoveStep::Filling),
        bytes,
        copied_bytes: 0,
        waits_for: Some("its disk is full".to_owned()),
    });

    let text = report(&status);
    assert!(text.contains("moves: 1 move ") && text.contains("waits: its disk is full"), "{text}");
    assert!(!text.contains("would help"), "{text}");
}

#[test]
fn an_unfinished_upgrade_names_the_nodes_that_are_left() {
    let mut status = example();
    assert_eq!(status.survey.unfinished_upgrade(), None);
    status.survey.minors =
        [(1, 10), (2, 9), (3, 10), (4, 10)].map(|(id, minor)| (NodeId(id), minor)).into();
    let text = report_words(&status);
    assert!(text.contains("protocol: 1.9 (storage-2), 1.10 (storage-1, "), "{text}");
    assert!(
        text.contains("the upgrade is unfinished") && text.contains("upgrade storage-2 id name"),
        "{text}"
    );
    status.survey.minors.clear();
    status.survey.nodes.get_mut(&NodeId(2)).unwrap().as_mut().unwrap().version =
        "0.1.10".to_owned();
    assert!(
        status.survey.unfinished_upgrade().unwrap().ends_with("storage-1, storage-3, storage-4")
    );
}

#[test]
fn a_command_is_shown_whole_or_not_at_all() {
    let command = format!("'quorate delete home --series \"a  b\" --rp {} --to 5'", "p".repeat(70));
    let mut status = example();
    let notice =
        Notice { kind: "disk".to_owned(), detail: format!("run {command} now"), stops: true };
    status.survey.notices.insert(NodeId(2), vec![notice]);
    assert!(report(&status).contains(&command));
    for columns in [40, 80, 120] {
        assert!(screen(&status, Some(200), columns).join("\n").contains(&command));
        for height in 1..30 {
            let lines = screen(&status, Some(height), columns);
            let rows = lines.iter().map(|line| line.chars().count().div_ceil(columns).max(1));
            let text = lines.join("\n");
            assert!(rows.sum::<usize>() <= height, "{text}");
            assert_eq!(text.contains("quorate delete"), text.contains(&command), "{text}");
        }
    }
}

#[test]
fn a_policy_with_two_copies_is_a_note_on_three_nodes_and_no_problem() {
    let mut status = example();
    let problems = quorate_status::problems(&status);
    let map = Arc::make_mut(&mut status.survey.map);
    let database = Arc::make_mut(&mut map.databases[0]);
    Arc::make_mut(&mut database.policies[0]).replication = 2;

    let advice = "'quorate rp alter telemetry ninety_days --replication 3 --existing'";
    assert!(report(&status).contains(advice), "{}", report(&status));
    assert!(describe(&status)["notes"][0].as_str().unwrap().contains(advice));
    assert_eq!(quorate_status::problems(&status), problems);

    Arc::make_mut(&mut status.survey.map).nodes.truncate(2);
    assert!(status.information().is_empty());
}
