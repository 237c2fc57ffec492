//! The shipped systemd unit allows every system call that a node makes.
//!
//! A forbidden call fails with `EPERM`, and a node may then only get slower. So a node works under
//! `strace`, and its calls are compared with the unit's filter.
//!
//! Invariant: the groups of calls, such as `@system-service`, are those of the installed systemd.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    process::Command,
};

use quorate_protocol::id::NodeId;
use quorate_tests::harness::{limit::real, observe::wait_until};
use rustix::process::{Pid, Signal, kill_process};

use crate::{
    gateway::http::{Request, ask},
    sick_node::network_threads::work_under_strace,
    storage::sync_order::strace,
};

const UNIT: &str = include_str!("../../node/deploy/quorate.service");
const TRACED: NodeId = NodeId(1);

/// The members of each group, which are calls or other groups.
type Groups<'a> = BTreeMap<&'a str, Vec<&'a str>>;

/// Parses the output of `systemd-analyze syscall-filter`.
fn groups(listing: &str) -> Groups<'_> {
    let mut groups = Groups::new();
    let mut group = "";
    for line in listing.lines() {
        if line.starts_with('@') {
            group = line.trim();
        } else {
            groups.entry(group).or_default().push(line.trim());
        }
    }
    groups
}

fn includes(groups: &Groups<'_>, name: &str, call: &str) -> bool {
    let mut members = groups.get(name).into_iter().flatten();
    name == call || members.any(|member| includes(groups, member, call))
}

/// The unit's first filter lists allowed calls, so the last line that names a call decides.
fn is_allowed(groups: &Groups<'_>, call: &str) -> bool {
    let names_call = |filter: &&str| {
        filter.trim_start_matches('~').split(' ').any(|name| includes(groups, name, call))
    };
    let mut filters = UNIT.lines().filter_map(|line| line.strip_prefix("SystemCallFilter="));
    filters.rfind(names_call).is_some_and(|filter| !filter.starts_with('~'))
}

/// The calls of a node from its start to its orderly stop.
async fn calls_of_a_node() -> BTreeSet<String> {
    let (mut cluster, trace) = work_under_strace("-e raw=all").await;

    // The backup has folded the shards, so this reads their files.
    let query = Request::new("POST /query?db=db&q=SELECT+*+FROM+cpu");
    wait_until("a query", async || {
        ask(cluster.gateway(TRACED), &query).await.unwrap().status == 200
    })
    .await;
    kill_process(Pid::from_raw(cluster.pid(TRACED)).unwrap(), Signal::HUP).unwrap();
    cluster.terminate(TRACED).await;

    let call = |line: &str| {
        let (name, _) = line.split_whitespace().nth(1)?.split_once('(')?;
        Some(name.to_owned())
    };
    fs::read_to_string(trace).unwrap().lines().filter_map(call).collect()
}

#[test]
#[ignore = "slow"]
fn the_unit_allows_every_system_call_of_a_node() {
    let Ok(listing) = Command::new("systemd-analyze").arg("syscall-filter").output() else {
        println!("SKIPPED: systemd-analyze is not installed");
        return;
    };
    if !strace() {
        return;
    }
    let listing = String::from_utf8(listing.stdout).unwrap();
    let groups = groups(&listing);
    assert!(!is_allowed(&groups, "mount") && !is_allowed(&groups, "setrlimit"));

    let calls = real(calls_of_a_node());
    for expected in ["fdatasync", "mincore", "exit_group"] {
        assert!(calls.contains(expected), "the trace lacks {expected}: {calls:?}");
    }
    let forbidden: Vec<_> = calls.iter().filter(|call| !is_allowed(&groups, call)).collect();
    assert!(forbidden.is_empty(), "the unit forbids {forbidden:?}");
}
