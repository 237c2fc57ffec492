//! What is printed is complete, and is read back as it was.

use std::collections::BTreeSet;

use super::{super::settings, *};

fn read(text: &str) -> Result<Settings, settings::Problem> {
    settings::read(text, Memory::default(), false)
}

fn read_gateway(text: &str) -> GatewayConfig {
    settings::read_gateway(text, Memory::default(), Table::new()).unwrap().0
}

/// The settings of a machine with 2 GiB or more.
fn defaults() -> Settings {
    Settings::derived(Memory::default(), false)
}

fn keys(table: &Table) -> BTreeSet<&str> {
    table.keys().map(String::as_str).collect()
}

#[test]
fn every_setting_has_a_meaning_and_nothing_else_is_printed() {
    let all = defaults().table().unwrap();
    // Those that are none by default are not in the table.
    let absent = |table: &str| -> BTreeSet<&str> {
        let of = |(name, _): &(&'static str, _)| name.rsplit_once('.').unwrap_or(("", name));
        let examples = EXAMPLES.iter().map(of);
        examples.filter(|(of, _)| *of == table).map(|(_, name)| name).collect()
    };
    let same = |table: &str, fields: Vec<(&str, String)>, values: &Table| {
        for (name, docs) in &fields {
            assert!(docs.len() > 10, "{table}.{name} says nothing");
        }
        let names: BTreeSet<&str> = fields.iter().map(|(name, _)| *name).collect();
        let (absent, present) = (absent(table), keys(values));
        assert!(absent.is_disjoint(&present), "{table}: {absent:?}");
        assert_eq!(names, absent.union(&present).copied().collect(), "{table}");
    };
    same("", top(), &all);
    for (table, kind, source) in tables() {
        same(table, fields(source, kind), at(&all, table).unwrap().as_table().unwrap());
    }
    let found = all.values().filter(|value| value.is_table()).count();
    assert_eq!(found, tables().filter(|(name, ..)| !name.contains('.')).count());
}

/// The file with everything set that it says.
fn spelt_out(file: &str) -> String {
    let set = |line: &str| {
        let name = line.strip_prefix('#').filter(|rest| !rest.starts_with([' ', '\n']));
        name.unwrap_or(line).to_owned() + "\n"
    };
    file.lines().map(set).collect()
}

/// Whether two files say the same.
fn same(one: &Settings, other: &Settings) -> bool {
    one.node.differences(&other.node).is_empty()
        && one.node.drain == other.node.drain
        && one.hosted == other.hosted
}

#[test]
fn what_is_printed_is_what_is_read() {
    let default = defaults();
    let printed = print(&default).unwrap();
    for name in COMMON {
        let found = printed.matches(&format!("\n#{name} = ")).count();
        assert_eq!(found, 1, "{name}");
    }
    assert!(same(&read(&printed).unwrap(), &default));
    let Settings { mut node, mut hosted, memory } = read(&spelt_out(&printed)).unwrap();
    assert_eq!(node.http.take().unwrap().port(), 7180);
    (node.advertise, node.zone, node.members, node.cluster_file) = (None, None, None, None);
    assert_eq!(hosted.gateway.take().unwrap().port(), 8086);
    let gateway = &mut hosted.gateway_settings;
    assert_eq!(gateway.database.take().as_deref(), Some("metrics"));
    assert!(gateway.tls_cert.take().is_some() && gateway.tls_key.take().is_some());
    assert!(same(&Settings { node, hosted, memory }, &default));

    let mut other = defaults();
    (other.node.zone, other.node.data) = (Some("a \"b\" \\".to_owned()), "/var/lib/quorate".into());
    (other.node.limits.queries, other.node.transport.max_mtu) = (7, 1_300);
    other.node.drain.rate_limit += 1;
    other.hosted.gateway_settings.open = true;
    other.hosted.gateway_settings.allowed_hosts = vec!["a".to_owned(), "b.example".to_owned()];
    let printed = print(&other).unwrap();
    assert!(same(&read(&printed).unwrap(), &other), "{printed}");
    assert!(printed.contains("\nlimits.queries = 7\n"), "{printed}");
    assert!(printed.contains("\n#limits.peer_queries = 32\n"));
}

#[test]
fn the_file_of_a_gateway_is_read_back() {
    let mut config = GatewayConfig { timeout_ms: 5, ..Memory::default().for_gateway(false) };
    let printed = print_gateway(&config, Memory::default()).unwrap();
    assert!(printed.contains("\ntimeout_ms = 5\n"), "{printed}");
    assert_eq!(read_gateway(&printed), config);
    config.database = Some("metrics".to_owned());
    let spelt = read_gateway(&spelt_out(&printed));
    config.tls_cert.clone_from(&spelt.tls_cert);
    config.tls_key.clone_from(&spelt.tls_key);
    assert!(config.tls_cert.is_some() && config.tls_key.is_some());
    assert_eq!(spelt, config);
}

#[test]
fn the_file_in_the_repository_is_what_is_printed() {
    let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../node.toml");
    let printed = print(&defaults()).unwrap();
    if std::env::var_os("QUORATE_UPDATE").is_some() {
        std::fs::write(&file, &printed).unwrap();
    }
    let there = std::fs::read_to_string(&file).unwrap_or_default();
    assert!(
        there == printed,
        "node/node.toml is out of date: 'quorate node --print-config' makes it"
    );
}
