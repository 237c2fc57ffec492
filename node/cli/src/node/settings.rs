//! Reads files of settings. Durations have their unit in the name, `heartbeat_ms = 250`, or in the
//! value, `heartbeat = "250ms"`.
//!
//! Invariants: both forms mean the same. A duration that a setting cannot hold exactly is an error,
//! never rounded. Unknown names are an error. An error names its line.

use std::{fs, ops::Range, path::Path, time::Duration};

use quorate_gateway::GatewayConfig;
use quorate_node::NodeConfig;
use serde::{Serialize, de::DeserializeOwned};
use toml::{
    Deserializer, Spanned, Table, Value,
    de::{DeTable, DeValue},
};

use super::{hosted::HostedGatewayConfig, variables};
use crate::{
    fail::Fail,
    memory::{MemoryAllowance, MemorySetting, overlay},
};

/// The content of a node's configuration file: the settings of the node's library, and those of the
/// command.
#[derive(Clone, Debug)]
pub(crate) struct NodeFileSettings {
    pub(crate) node: NodeConfig,
    pub(crate) hosted: HostedGatewayConfig,
    pub(crate) memory: MemoryAllowance,
}

impl NodeFileSettings {
    /// The settings of an empty file.
    pub(super) fn derived(memory: MemoryAllowance, has_gateway: bool) -> Self {
        let hosted =
            HostedGatewayConfig { gateway: None, gateway_settings: memory.for_gateway(true) };
        Self { node: memory.for_node(has_gateway), hosted, memory }
    }

    /// All settings by name, as in the file.
    pub(super) fn table(&self) -> Result<Table, toml::ser::Error> {
        let mut all = Table::try_from(&self.node)?;
        all.extend(Table::try_from(&self.hosted)?);
        all.extend(Table::try_from(self.memory.setting)?);
        Ok(all)
    }
}

/// The table for the delivery of hints, and the name that it has in older files.
pub(super) const HINT_DELIVERY: &str = "hint_delivery";
pub(super) const RELEASED_NAME: &str = "drain";

/// The suffixes that give a setting its unit, and the length of each unit in ns.
pub(super) const UNITS: [(&str, u128); 3] =
    [("_ms", 1_000_000), ("_s", 1_000_000_000), ("_seconds", 1_000_000_000)];
/// The suffix of a rate, which ends like a duration but is none.
const RATE_SUFFIX: &str = "_per_s";

/// What is wrong with a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConfigFileProblem {
    /// The number of the line, counted from 1.
    line: usize,
    pub(super) message: String,
}

/// A range of the text, and its replacement.
type TextEdit = (Range<usize>, String);

/// Reads the file at this path, applies the variables of the environment, and parses the result
/// with `read`. Without a path, the file counts as empty.
pub(crate) fn open<T>(
    file: Option<&Path>,
    read: impl Fn(&str) -> Result<T, ConfigFileProblem>,
) -> Result<T, Fail> {
    let shown = file.unwrap_or(Path::new("")).display();
    let text = file.map(fs::read_to_string).transpose();
    let text = text
        .map_err(|error| Fail::failed(format!("cannot read {shown}: {error}")))?
        .unwrap_or_default();
    let settings = read(&text).map_err(|ConfigFileProblem { line, message }| match file {
        Some(_) => refusal(&format!("{shown} line {line}"), &message),
        None => Fail::usage(message),
    })?;
    if variables::all().is_empty() {
        return Ok(settings);
    }
    with_variables(&text, read)
}

/// The failure for a wrong setting at `place`, which is a line of a file or a variable.
pub(super) fn refusal(place: &str, message: &str) -> Fail {
    let fail = Fail::usage(format!("{place}: {message}"));

    // serde tells the kinds of its errors apart only by their text.
    if message.starts_with("unknown field") {
        fail.help("correct the name, or delete the setting if this version no longer has it")
    } else {
        fail
    }
}

/// Applies the variables of the environment to the text of a valid file, and parses the result with
/// `read`.
pub(crate) fn with_variables<T>(
    text: &str,
    read: impl Fn(&str) -> Result<T, ConfigFileProblem>,
) -> Result<T, Fail> {
    let read = |text: &str| read(text).map_err(|problem| problem.message);
    read(&variables::apply(text, &variables::all(), |text| read(text).map(drop))?)
        .map_err(Fail::usage)
}

/// Reads a node's file. `memory` and `has_gateway` say what the flags have set.
pub(crate) fn read(
    text: &str,
    memory: MemoryAllowance,
    has_gateway: bool,
) -> Result<NodeFileSettings, ConfigFileProblem> {
    let mut known = NodeFileSettings::derived(memory, true).table().unwrap_or_default();
    known.extend(known.get(HINT_DELIVERY).cloned().map(|table| (RELEASED_NAME.to_owned(), table)));
    let plain = with_units(text, &known)?;
    let mut node = DeTable::parse(&plain).map_err(|error| problem(&plain, &error))?;
    let memory = memory.or(take::<MemorySetting>(&plain, split_off(&mut node, &["memory"]))?);
    let hosted = split_off(&mut node, &HostedGatewayConfig::NAMES);
    let hosted =
        apply(&plain, hosted, &NodeFileSettings::derived(memory, true).hosted, Table::new())?;
    let derived = memory.for_node(has_gateway || hosted.gateway.is_some());
    Ok(NodeFileSettings { node: apply(&plain, node, &derived, Table::new())?, hosted, memory })
}

/// Reads the file of a gateway that runs by itself. `memory` and the settings of `query` come from
/// its flags.
pub(crate) fn read_gateway(
    text: &str,
    memory: MemoryAllowance,
    query: Table,
) -> Result<(GatewayConfig, MemoryAllowance), ConfigFileProblem> {
    let plain = with_units(text, &Table::try_from(GatewayConfig::default()).unwrap_or_default())?;
    let mut all = DeTable::parse(&plain).map_err(|error| problem(&plain, &error))?;
    let memory = memory.or(take::<MemorySetting>(&plain, split_off(&mut all, &["memory"]))?);
    Ok((apply(&plain, all, &memory.for_gateway(false), query)?, memory))
}

/// Moves the settings with these names into a table of their own.
fn split_off<'t>(table: &mut Spanned<DeTable<'t>>, names: &[&str]) -> Spanned<DeTable<'t>> {
    let mut taken = DeTable::new();
    taken.extend(names.iter().filter_map(|name| table.get_mut().remove_entry(*name)));
    Spanned::new(table.span(), taken)
}

/// Overrides derived settings with those of a table, and those with the settings of `query`.
fn apply<T: Serialize + DeserializeOwned>(
    text: &str,
    table: Spanned<DeTable<'_>>,
    derived: &T,
    query: Table,
) -> Result<T, ConfigFileProblem> {
    // Only the table as it is written knows the lines of errors.
    take::<T>(text, table.clone())?;
    let mut written: Table = take(text, table)?;
    if let Some(delivery) = written.remove(RELEASED_NAME) {
        written.insert(HINT_DELIVERY.to_owned(), delivery);
    }
    if !query.is_empty()
        && let Value::Table(all) = written.entry("query").or_insert(Table::new().into())
    {
        all.extend(query);
    }
    overlay(derived, written).map_err(|message| ConfigFileProblem { line: 1, message })
}

fn take<T: DeserializeOwned>(
    text: &str,
    table: Spanned<DeTable<'_>>,
) -> Result<T, ConfigFileProblem> {
    T::deserialize(Deserializer::from(table)).map_err(|error| problem(text, &error))
}

/// Rewrites the text so that every duration has its unit in the name of its setting.
fn with_units(text: &str, known: &Table) -> Result<String, ConfigFileProblem> {
    let table = DeTable::parse(text).map_err(|error| problem(text, &error))?;
    let mut edits = Vec::new();
    in_units(text, table.get_ref(), known, &mut edits)?;
    edits.sort_by_key(|(place, _)| place.start);
    let mut plain = text.to_owned();
    for (place, new) in edits.into_iter().rev() {
        plain.replace_range(place, &new);
    }
    Ok(plain)
}

/// Finds durations that have their unit in the value, and collects the edits that move the unit
/// into the name.
fn in_units(
    text: &str,
    written: &DeTable<'_>,
    known: &Table,
    edits: &mut Vec<TextEdit>,
) -> Result<(), ConfigFileProblem> {
    for (key, value) in written {
        let name: &str = key.get_ref();
        match (known.get(name), value.get_ref()) {
            (Some(Value::Table(known)), DeValue::Table(written)) => {
                in_units(text, written, known, edits)?;
            }
            (None, DeValue::String(time)) => {
                let full = |(end, _): &&(&str, u128)| known.contains_key(&format!("{name}{end}"));
                let Some((end, unit)) = UNITS.iter().find(full) else { continue };
                if format!("{name}{end}").ends_with(RATE_SUFFIX) {
                    continue;
                }

                let number = to_whole_units(time, *unit).map_err(|why| {
                    let line = line(text, value.span().start);
                    ConfigFileProblem { line, message: format!("{name} = {time:?}: {why}") }
                })?;
                edits.push((key.span(), format!("{name}{end}")));
                edits.push((value.span(), number.to_string()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Converts a duration to a whole number of units.
fn to_whole_units(time: &str, unit: u128) -> Result<u128, String> {
    let parsed: Duration = humantime::parse_duration(time)
        .map_err(|error| format!("{error}; write for example \"250ms\", \"5s\" or \"7days\""))?;
    if parsed.as_nanos().is_multiple_of(unit) {
        Ok(parsed.as_nanos() / unit)
    } else {
        let unit = if unit == 1_000_000 { "milliseconds" } else { "seconds" };
        Err(format!("it must be a whole number of {unit}"))
    }
}

fn problem(text: &str, error: &toml::de::Error) -> ConfigFileProblem {
    let line = error.span().map_or(1, |span| line(text, span.start));
    ConfigFileProblem { line, message: error.message().replace('\n', " ") }
}

fn line(text: &str, at: usize) -> usize {
    1 + text.get(..at).unwrap_or_default().matches('\n').count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<NodeFileSettings, ConfigFileProblem> {
        super::read(text, MemoryAllowance::default(), false)
    }

    #[test]
    fn the_delivery_of_hints_keeps_its_released_name() {
        let read = |text: &str| {
            super::read(text, MemoryAllowance::default(), false).map(|all| all.node.hint_delivery)
        };
        for table in ["drain", "hint_delivery"] {
            let config = read(&format!("[{table}]\nrate_limit = 5\ntimeout = \"2s\"")).unwrap();
            assert_eq!((config.rate_limit, config.timeout_ms), (5, 2_000));
        }
        assert!(read("drain.rate_limit = 5\nhint_delivery.rate_limit = 6").is_err());
    }

    #[test]
    fn the_error_for_an_unknown_setting_says_to_delete_it() {
        let refusal_of = |text: &str| {
            let Fail::Usage(why) = refusal("node.toml", &read(text).unwrap_err().message) else {
                panic!("{text}")
            };
            why.to_string()
        };

        for text in ["shard.aggregate_partials = 16384", "[meta]\nlag_threshold = 8192"] {
            assert!(refusal_of(text).contains("delete the setting"), "{text}");
        }
        assert!(!refusal_of("zone = 5").contains("delete the setting"));
    }

    #[test]
    fn times_are_read_with_their_unit_in_the_name_or_beside_the_number() {
        let text = "max_clock_skew = \"2m\"\nhandoff.max_age = \"7days\"\n[meta]\n  \"heartbeat\" = '300ms' # often\n";
        let with = read(text).unwrap().node;
        let text = "max_clock_skew_s = 120\nhandoff.max_age_seconds = 604800\n[meta]\nheartbeat_ms = 300\n";
        assert!(with.differences(&read(text).unwrap().node).is_empty());
        assert_eq!((with.meta.heartbeat_ms, with.max_clock_skew_s), (300, 120));
    }

    #[test]
    fn what_cannot_be_a_time_is_refused_with_its_line() {
        let wrong = |text: &str| read(text).unwrap_err();
        let short = wrong("zone = \"a\"\nclock_check = \"1500ms\"\n");
        assert_eq!(short.line, 2);
        assert!(short.message.contains("a whole number of seconds"), "{short:?}");
        let none = wrong("\n\n[drain]\ntimeout = \"soon\"");
        assert_eq!((none.line, none.message.contains("\"250ms\"")), (4, true), "{none:?}");
        let twice = wrong("[drain]\ntimeout = \"1s\"\ntimeout_ms = 5\n");
        assert!(twice.message.contains("duplicate"), "{twice:?}");
        // A rate is not a duration, and a bare number has no unit.
        for text in
            ["limits.peer_requests_per = \"3s\"", "meta.heartbeat = 250", "drain.tiemout = \"1s\""]
        {
            assert!(wrong(text).message.contains("unknown field"), "{text}");
        }
    }

    #[test]
    fn the_gateway_has_its_settings_beside_the_node_s() {
        let text =
            "zone = \"a\"\ngateway = \"127.0.0.1:8086\"\n[gateway_settings]\ntimeout = \"2s\"\n";
        let both = read(text).unwrap();
        assert_eq!(both.node.zone.as_deref(), Some("a"));
        assert_eq!(both.hosted.gateway.unwrap().port(), 8086);
        assert_eq!(both.hosted.gateway_settings.timeout_ms, 2_000);
        let wrong = read("zone = \"a\"\n[gateway_settings]\n\ntimeuot_ms = 5\n").unwrap_err();
        assert_eq!((wrong.line, wrong.message.contains("timeuot_ms")), (4, true), "{wrong:?}");
        let read_alone = |text| read_gateway(text, MemoryAllowance::default(), Table::new());
        let (alone, _) = read_alone("timeout = \"2s\"\nopen = true\n").unwrap();
        assert_eq!((alone.timeout_ms, alone.open), (2_000, true));
        assert!(read_alone("zone = \"a\"").unwrap_err().message.contains("zone"));
    }
}
