//! The default follows the machine, the budgets fit into the setting, and named budgets raise the
//! total.

use super::*;
use crate::node::settings::{NodeFileSettings, read, read_gateway};

const MIB: u64 = 1 << 20;

fn settings(text: &str) -> NodeFileSettings {
    read(text, MemoryAllowance::default(), true).unwrap()
}

/// The limit in MiB of a node with a gateway and this file.
fn limit(text: &str) -> u64 {
    let NodeFileSettings { node, hosted, memory } = settings(text);
    memory.divide(Some(&node), Some(&hosted.gateway_settings)).0 / MIB
}

#[test]
fn the_default_is_a_share_of_the_cgroup_or_of_the_machine() {
    let default = |mib: u64, is_cgroup| {
        let machine = Some(Machine { bytes: mib * MIB, is_cgroup });
        MemoryAllowance { machine, ..MemoryAllowance::default() }.bytes() / MIB
    };
    assert_eq!([2_048, 8_192, 512, 64].map(|mib| default(mib, true)), [1_280, 5_120, 320, 128]);
    assert_eq!([65_536, 2_048, 1_024].map(|mib| default(mib, false)), [1_280, 1_280, 640]);
}

#[test]
fn the_derived_budgets_fit_into_every_size() {
    for mib in (128..4_096).step_by(61).chain((12..=30).map(|power| 1 << power)) {
        let memory =
            MemoryAllowance::default().or(MemorySetting { memory: Some(MemorySize(mib * MIB)) });
        for (has_node, has_gateway) in [(true, true), (true, false), (false, true)] {
            let node = has_node.then(|| memory.for_node(has_gateway));
            let gateway = has_gateway.then(|| memory.for_gateway(has_node));
            let (limit, parts) = memory.divide(node.as_ref(), gateway.as_ref());
            assert_eq!(limit, mib * MIB);
            let sum: u64 = parts.iter().map(|part| part.bytes).sum();
            assert!(sum <= memory.bytes_for_budgets(), "{mib} MiB: {parts:?}");
        }
    }
}

#[test]
fn a_named_budget_keeps_its_value_and_raises_the_total() {
    assert_eq!((limit(""), limit("memory = \"256MiB\"")), (1_280, 256));
    let derived = settings("memory = \"256MiB\"").hosted.gateway_settings.query.total_memory_bytes;
    let with = |name: &str, bytes: u64| {
        format!("memory = \"256MiB\"\ngateway_settings.query.{name} = {bytes}")
    };
    assert_eq!(limit(&with("total_memory_bytes", derived + 100 * MIB)), 356);
    assert_eq!(limit(&with("memory_bytes", 300 * MIB)), (656 * MIB - derived) / MIB);
    let less = with("total_memory_bytes", MIB);
    assert_eq!(limit(&less), 256);
    assert_eq!(settings(&less).hosted.gateway_settings.query.total_memory_bytes, MIB);
}

#[test]
fn a_flag_wins_over_the_file_and_a_wrong_size_is_refused_with_its_line() {
    let flag = MemoryAllowance::default().or(MemorySetting { memory: "1.5 GiB".parse().ok() });
    assert_eq!(read("memory = \"256MiB\"", flag, false).unwrap().memory.bytes(), 1_536 * MIB);
    let alone =
        read_gateway("memory = 268435456", MemoryAllowance::default(), Table::new()).unwrap();
    assert_eq!((alone.1.bytes(), &alone.0), (256 * MIB, &alone.1.for_gateway(false)));
    for wrong in ["256", "\"64MiB\"", "\"much\"", "-1", "true"] {
        let problem = read(&format!("\nmemory = {wrong}"), flag, false).unwrap_err();
        assert!(format!("{problem:?}").contains("line: 2"), "{problem:?}");
    }
    assert!("256".parse::<MemorySize>().unwrap_err().contains("at least 128 MiB"));
}
