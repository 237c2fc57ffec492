//! What is printed is complete, and is read back as it was.

use std::collections::BTreeSet;

use super::{super::settings, *};

fn read(text: &str) -> Result<NodeFileSettings, settings::ConfigFileProblem> {
    settings::read(text, MemoryAllowance::default(), false)
}

fn read_gateway(text: &str) -> GatewayConfig {
    settings::read_gateway(text, MemoryAllowance::default(), Table::new()).unwrap().0
}

/// The settings of a machine with 2 GiB or more.
fn defaults() -> NodeFileSettings {
    NodeFileSettings::derived(MemoryAllowance::default(), false)
}

/// The full names of the settings in a table.
fn names(table: &Table) -> BTreeSet<String> {
    let names = |(name, value): (&String, &Value)| match value.as_table() {
        Some(table) => names(table).iter().map(|inner| format!("{name}.{inner}")).collect(),
        None => vec![name.clone()],
    };
    table.iter().flat_map(names).collect()
}

#[test]
fn every_setting_has_a_meaning_and_nothing_else_is_printed() {
    let mut expected = names(&defaults().table().unwrap());
    // Those that are none by default are not in the table.
    for (name, _) in EXAMPLES {
        assert!(expected.insert(name.to_owned()), "{name} has a default");
    }
    for (name, meaning) in sections().into_iter().flat_map(|section| section.settings) {
        assert!(meaning.len() > 10, "{name} says nothing");
        assert!(expected.remove(&name), "{name} is no setting");
    }
    assert_eq!(expected, BTreeSet::new());
}

/// The file with everything set that it says.
fn spelt_out(file: &str) -> String {
    let set = |line: &str| {
        let name = line.strip_prefix('#').filter(|rest| !rest.starts_with([' ', '\n']));
        name.unwrap_or(line).to_owned() + "\n"
    };
    file.lines().map(set).collect()
}

/// Removes the examples of the listeners' settings, which must all be there.
fn take_listeners(config: &mut GatewayConfig) {
    for addr in [&mut config.udp, &mut config.graphite, &mut config.collectd] {
        assert!(addr.take().is_some());
    }
    for name in [
        &mut config.udp_database,
        &mut config.udp_retention_policy,
        &mut config.graphite_retention_policy,
        &mut config.collectd_retention_policy,
    ] {
        assert!(name.take().is_some());
    }
}

/// Whether two files say the same.
fn same(one: &NodeFileSettings, other: &NodeFileSettings) -> bool {
    one.node.differences(&other.node).is_empty()
        && one.node.hint_delivery == other.node.hint_delivery
        && one.hosted == other.hosted
}

#[test]
fn what_is_printed_is_what_is_read() {
    let default = defaults();
    let printed = print(&default, true).unwrap();
    for name in COMMON_SETTINGS {
        let found = printed.matches(&format!("\n#{name} = ")).count();
        assert_eq!(found, 1, "{name}");
    }
    assert!(same(&read(&printed).unwrap(), &default));
    let NodeFileSettings { mut node, mut hosted, memory } = read(&spelt_out(&printed)).unwrap();
    assert_eq!(node.http.take().unwrap().port(), 7180);
    node.advertise = None;
    node.zone = None;
    node.members = None;
    node.cluster_file = None;
    assert_eq!(hosted.gateway.take().unwrap().port(), 8086);
    let gateway = &mut hosted.gateway_settings;
    assert_eq!(gateway.database.take().as_deref(), Some("metrics"));
    take_listeners(gateway);
    assert!(gateway.tls_cert.take().is_some() && gateway.tls_key.take().is_some());
    assert!(same(&NodeFileSettings { node, hosted, memory }, &default));

    let mut other = defaults();
    other.node.zone = Some("a \"b\" \\".to_owned());
    other.node.data = "/var/lib/quorate".into();
    other.node.limits.queries = 7;
    other.node.transport.max_mtu = 1_300;
    other.node.hint_delivery.rate_limit += 1;
    other.hosted.gateway_settings.open = true;
    other.hosted.gateway_settings.allowed_hosts = vec!["a".to_owned(), "b.example".to_owned()];
    let short = print(&other, false).unwrap();
    assert!(same(&read(&short).unwrap(), &other), "{short}");
    assert!(
        !short.contains("limits.peer_queries") && short.contains("\n#durability = "),
        "{short}"
    );
    let printed = print(&other, true).unwrap();
    assert!(same(&read(&printed).unwrap(), &other), "{printed}");
    assert!(printed.contains("\nlimits.queries = 7\n"), "{printed}");
    assert!(printed.contains("\n#limits.peer_queries = 32\n"));
}

#[test]
fn the_file_of_a_gateway_is_read_back() {
    let mut config =
        GatewayConfig { timeout_ms: 5, ..MemoryAllowance::default().for_gateway(false) };
    assert_eq!(
        read_gateway(&print_gateway(&config, MemoryAllowance::default(), false).unwrap()),
        config
    );
    let printed = print_gateway(&config, MemoryAllowance::default(), true).unwrap();
    assert!(printed.contains("\ntimeout_ms = 5\n"), "{printed}");
    assert_eq!(read_gateway(&printed), config);
    config.database = Some("metrics".to_owned());
    let mut spelt = read_gateway(&spelt_out(&printed));
    config.tls_cert.clone_from(&spelt.tls_cert);
    config.tls_key.clone_from(&spelt.tls_key);
    take_listeners(&mut spelt);
    assert!(config.tls_cert.is_some() && config.tls_key.is_some());
    assert_eq!(spelt, config);
}

/// Its links are written from the root of the repository, where the check of links looks for them.
const PAGE_HEAD: &str = "\
# All settings

This page lists every setting of a node's configuration file. [Settings and tuning](docs/operating/tuning.md) says how to use the file, and
which settings are worth changing. A gateway that runs by itself takes `memory` and the `gateway_settings`, without that prefix.

[Memory](docs/operating/memory.md) gives the sizes of the budgets that are derived from `memory`.
`quorate node --print-config --all` shows each of them for your machine.

<!-- This page is generated from the comments of the settings. See CONTRIBUTING.md. -->
";

/// A meaning without the words that only repeat the column of defaults. A default with a unit or a
/// remark stays.
fn without_default(meaning: &str, default: &str) -> String {
    let bare = |text: &str| text.chars().filter(|sign| sign.is_alphanumeric()).collect::<String>();
    let meaning =
        meaning.replace(" Default: derived from `memory`.", "").replace(" None by default.", "");
    for marker in [". Default ", "; default "] {
        let Some((before, rest)) = meaning.split_once(marker) else { continue };
        let (said, after) = rest.split_once(". ").unwrap_or((rest, ""));
        if bare(said) == bare(default) {
            return format!("{before}. {after}").trim_end().to_owned();
        }
    }
    meaning
}

/// The table of these settings, each of which is a full name and a meaning.
fn page_table(settings: &[&(String, String)], defaults: &Table) -> String {
    let mut table = "\n| setting | default | meaning |\n|---|---|---|\n".to_owned();
    for (name, meaning) in settings {
        let default = value_at(defaults, name).map(|value| format!("`{value}`"));
        // The page on memory has these sizes, together with the machine that they are for.
        let is_derived = meaning.contains("derived from `memory`");
        let default = if is_derived { Some("derived".to_owned()) } else { default };
        let default = default.unwrap_or_default();
        let meaning = without_default(meaning, &default).replace('|', r"\|");
        table += &format!("| `{name}` | {default} | {meaning} |\n");
    }
    table
}

/// The manual's page of all settings: the common ones, and then the others by table.
fn page() -> String {
    let defaults = defaults().table().unwrap();
    let sections = sections();
    let mut page = PAGE_HEAD.replace("docs/", "../");

    let all: Vec<_> = sections.iter().flat_map(|section| &section.settings).collect();
    let common =
        COMMON_SETTINGS.map(|wanted| *all.iter().find(|(name, _)| name == wanted).unwrap());
    page += "\n## Common settings\n\nMost clusters need no others.\n";
    page += &page_table(&common, &defaults);

    for section in &sections {
        let (common, rare): (Vec<&_>, Vec<&_>) =
            section.settings.iter().partition(|(name, _)| COMMON_SETTINGS.contains(&name.as_str()));

        page += &match section.table {
            "" => "\n## General\n".to_owned(),
            table => format!("\n## `{table}`\n\n{}\n", section.about),
        };
        // Other pages link to a table's heading, so its readers must learn what stands elsewhere.
        if !section.table.is_empty() && !common.is_empty() {
            let names: Vec<_> = common.iter().map(|(name, _)| format!("`{name}`")).collect();
            let names = names.join(", ");
            page += &format!("\nThe [common settings](#common-settings) include {names}.\n");
        }
        page += &page_table(&rare, &defaults);
    }
    page
}

#[test]
fn the_page_begins_with_the_common_settings_and_has_each_setting_once() {
    let page = page();
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    let mut listed: Vec<&str> = rows.map(|(name, _)| name).collect();
    assert_eq!(listed[..COMMON_SETTINGS.len()], COMMON_SETTINGS);

    let settings = sections().into_iter().flat_map(|section| section.settings);
    let mut all: Vec<String> = settings.map(|(name, _)| name).collect();
    listed.sort_unstable();
    all.sort_unstable();
    assert_eq!(listed, all);
}

#[test]
fn the_generated_files_are_up_to_date() {
    let sample = print(&defaults(), false).unwrap();
    for (name, text) in [("node/node.toml", sample), ("docs/reference/settings.md", page())] {
        let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name);
        if std::env::var_os("QUORATE_UPDATE").is_some() {
            std::fs::write(&file, &text).unwrap();
        }
        let there = std::fs::read_to_string(&file).unwrap_or_default();
        assert!(there == text, "{name} is out of date: run this test with QUORATE_UPDATE=1");
    }
}
