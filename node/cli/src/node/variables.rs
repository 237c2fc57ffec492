//! Settings from the environment: `QUORATE__HANDOFF__MAX_BYTES` sets `handoff.max_bytes`.
//!
//! Invariants: a variable overrides the file, however each spells the setting. Every variable with
//! the prefix must be a setting, and an error names the variable. The prefix has two underscores,
//! so no other variable is taken for a setting.

use std::{collections::BTreeMap, env};

use serde_json::json;
use toml::{Table, Value};

use super::settings::{HINT_DELIVERY, RELEASED_NAME, UNITS, refusal};
use crate::fail::Fail;

const PREFIX: &str = "QUORATE__";

/// The variables of this process that are settings. An empty one counts as unset.
pub(super) fn all() -> Vec<(String, String)> {
    let text = |raw: std::ffi::OsString| raw.to_string_lossy().into_owned();
    let all = env::vars_os().map(|(name, value)| (text(name), text(value)));
    all.filter(|(name, value)| name.starts_with(PREFIX) && !value.is_empty()).collect()
}

/// The text of a valid file, with the variables applied. `check` says why a text is no valid file.
pub(super) fn apply(
    file: &str,
    variables: &[(String, String)],
    check: impl Fn(&str) -> Result<(), String>,
) -> Result<String, Fail> {
    let mut lines = BTreeMap::new();
    flatten("", file.parse().map_err(Fail::usage)?, &mut lines);
    for (variable, value) in variables {
        let name = variable.trim_start_matches(PREFIX).to_lowercase().replace("__", ".");
        // A value needs no quotes, so its meaning depends on the setting: TOML, text, or a list of
        // texts.
        let texts: Vec<_> = value.split(',').map(str::trim).collect();
        let toml =
            format!("value = {value}").parse::<Table>().ok().filter(|table| table.len() == 1);
        let meanings =
            toml.map(|table| json!(table["value"])).into_iter().chain([json!(value), json!(texts)]);
        let mut errors = Vec::new();
        let mut is_valid = |value: &serde_json::Value| {
            check(&line(&name, value)).map_err(|why| errors.push(why)).is_ok()
        };
        let Some(value) = meanings.into_iter().find(|value| is_valid(value)) else {
            return Err(refusal(variable, &errors[0]));
        };
        insert(&name, &value, &mut lines);
    }
    Ok(lines.into_values().collect())
}

/// The values of settings are written the same way in JSON and in TOML.
fn line(name: &str, value: &serde_json::Value) -> String {
    format!("{name} = {value}\n")
}

/// Adds the line of a setting, in the place of one that spells the same setting in another way.
fn insert(name: &str, value: &serde_json::Value, lines: &mut BTreeMap<String, String>) {
    let renamed = name.strip_prefix(RELEASED_NAME).filter(|rest| rest.starts_with('.'));
    let name = renamed.map_or_else(|| name.to_owned(), |rest| format!("{HINT_DELIVERY}{rest}"));
    let stem = UNITS.iter().find_map(|(unit, _)| name.strip_suffix(unit)).unwrap_or(&name);
    lines.insert(stem.to_owned(), line(&name, value));
}

fn flatten(prefix: &str, table: Table, lines: &mut BTreeMap<String, String>) {
    for (name, value) in table {
        match value {
            Value::Table(table) => flatten(&format!("{prefix}{name}."), table, lines),
            value => insert(&format!("{prefix}{name}"), &json!(value), lines),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        memory::MemoryAllowance,
        node::settings::{NodeFileSettings, read},
    };

    fn settings(file: &str, variables: &[(String, String)]) -> Result<NodeFileSettings, Fail> {
        let read = |text: &str| {
            read(text, MemoryAllowance::default(), true).map_err(|problem| problem.message)
        };
        Ok(read(&apply(file, variables, |text| read(text).map(drop))?).unwrap())
    }

    fn named(variables: &[(&str, &str)]) -> Vec<(String, String)> {
        variables
            .iter()
            .map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn every_setting_can_come_from_a_variable() {
        let expected = NodeFileSettings::derived(MemoryAllowance::default(), true);
        let mut lines = BTreeMap::new();
        flatten("", expected.table().unwrap(), &mut lines);
        let variables: Vec<_> = lines
            .values()
            .map(|line| {
                let (name, value) = line.trim().split_once(" = ").unwrap();
                (format!("{PREFIX}{}", name.to_uppercase().replace('.', "__")), value.to_owned())
            })
            .collect();
        assert!(variables.len() > 190, "{}", variables.len());
        assert_eq!(settings("", &variables).unwrap().table().unwrap(), expected.table().unwrap());
    }

    #[test]
    fn variables_override_the_file_and_need_no_quotes() {
        let file = "future_limit_s = 5\nmeta.heartbeat_ms = 100\n[drain]\nrate_limit = 1\ntimeout = \"2s\"\n";
        let variables = named(&[
            ("META__HEARTBEAT", "300ms"),
            ("HINT_DELIVERY__RATE_LIMIT", "7"),
            ("ZONE", "1"),
            ("GATEWAY_SETTINGS__ALLOWED_HOSTS", "a.lan, b.lan"),
        ]);
        let NodeFileSettings { node, hosted, .. } = settings(file, &variables).unwrap();
        assert_eq!(
            (node.future_limit_s, node.meta.heartbeat_ms, node.zone.as_deref()),
            (5, 300, Some("1"))
        );
        assert_eq!((node.hint_delivery.rate_limit, node.hint_delivery.timeout_ms), (7, 2_000));
        assert_eq!(hosted.gateway_settings.allowed_hosts, ["a.lan", "b.lan"]);
        for (name, value) in
            [("MEMROY", "1GiB"), ("MEMORY", "much"), ("FUTURE_LIMIT_S", "1\nzone = 'a'")]
        {
            let Err(Fail::Usage(why)) = settings("", &named(&[(name, value)])) else {
                panic!("{name}")
            };
            let why = why.to_string();
            assert!(why.starts_with(&format!("QUORATE__{name}: ")), "{why}");
        }
    }
}
