//! `quorate node --print-config` and `quorate gateway --print-config`: every setting with its meaning and value, as a
//! file for `--config`.
//!
//! Invariant: names and values come from the configuration itself, and the text from the comments of its types.
//! A test compares both with each other and with `node/node.toml`.

use std::fmt::Write as _;

use quorate_gateway::{GATEWAY_SOURCE, GatewayConfig, LIMITS_SOURCE};
use quorate_node::tools::{SETTINGS, TABLES};
use toml::{Table, Value};

use super::{
    hosted::{self, Hosted},
    settings::Settings,
};
use crate::{
    fail::Fail,
    memory::{self, Memory},
};

const HEAD: &str = "\
# Settings of a Quorate node, for 'quorate node --config FILE'.
#
# Each line such as '#zone = \"a\"' shows a setting with its default, or with an example if it has
# none. To change a setting, remove its '#' and edit the value. Unknown names are an error. Flags
# on the command line override this file.
#
# A duration may have its unit in the name or in the value: meta.heartbeat_ms = 250 is the same as
# meta.heartbeat = \"250ms\".
#
# A default that is derived from 'memory' is shown for the present value of that setting. It is
# smaller for a node that shares its memory with a gateway.
#
# On SIGHUP a running node reads this file again. Changes of the drain settings take effect at
# once, all others after a restart.
";

const GATEWAY_HEAD: &str = "\
# Settings of a Quorate gateway, for 'quorate gateway --config FILE'.
#
# Each line such as '#database = \"metrics\"' shows a setting with its default, or with an example if
# it has none. To change a setting, remove its '#' and edit the value. Unknown names are an error.
# Flags on the command line override this file.
#
# A duration may have its unit in the name or in the value: timeout_ms = 4000 is the same as
# timeout = \"4s\".
";

/// The settings that operators change, in this order.
const COMMON: [&str; 23] = [
    "data",
    "listen",
    "advertise",
    "members",
    "cluster_file",
    "memory",
    "http",
    "gateway",
    "gateway_settings.tls_cert",
    "gateway_settings.tls_key",
    "gateway_settings.plain",
    "gateway_settings.open",
    "gateway_settings.database",
    "gateway_settings.create_databases",
    "zone",
    "durability",
    "low_space_bytes",
    "handoff.max_bytes",
    "handoff.max_total_bytes",
    "handoff.max_age_seconds",
    "drain.rate_limit",
    "shard.max_series_per_database",
    "certificates.warn_before",
];

/// The heading above all others.
const RARE: &str = "

# ---------------------------------------------------------------------------------------------
# Rarely changed. The defaults suit clusters of any size.
# ---------------------------------------------------------------------------------------------
";

/// Columns of a line of text.
const WIDTH: usize = 96;

/// Examples for settings without a default.
const EXAMPLES: [(&str, &str); 10] = [
    ("memory", "\"1280MiB\""),
    ("advertise", "\"n1.example.org:7100\""),
    ("members", "\"10.0.0.2:7100,10.0.0.3:7100\""),
    ("cluster_file", "\"/var/lib/quorate-cluster/cluster.json\""),
    ("http", "\"127.0.0.1:7180\""),
    ("gateway", "\"127.0.0.1:8086\""),
    ("zone", "\"a\""),
    ("gateway_settings.tls_cert", "\"/etc/quorate/https/fullchain.pem\""),
    ("gateway_settings.tls_key", "\"/etc/quorate/https/privkey.pem\""),
    ("gateway_settings.database", "\"metrics\""),
];

/// The file for a gateway that runs by itself.
pub(crate) fn print_gateway(config: &GatewayConfig, memory: Memory) -> Result<String, Fail> {
    let table = |config: &GatewayConfig| Table::try_from(config).map_err(Fail::failed);
    let (values, defaults) = (table(config)?, table(&memory.for_gateway(false))?);
    let mut out = GATEWAY_HEAD.to_owned();
    let set = Table::try_from(memory.setting).map_err(Fail::failed)?;
    for (name, docs) in fields(memory::SOURCE, "MemorySetting") {
        setting(&mut out, name, &docs, set.get(name), None);
    }
    for (name, docs) in sections().iter().flat_map(|(_, all)| all) {
        if let Some(name) = name.strip_prefix("gateway_settings.") {
            setting(&mut out, name, docs, at(&values, name), at(&defaults, name));
        }
    }
    Ok(out)
}

/// The file for a node: what differs from the defaults is set, the rest is said.
pub(super) fn print(settings: &Settings) -> Result<String, Fail> {
    let table = |settings: &Settings| settings.table().map_err(Fail::failed);
    let derived = Settings::derived(settings.memory, settings.hosted.gateway.is_some());
    let (values, mut defaults) = (table(settings)?, table(&derived)?);
    defaults.remove("memory");
    let mut out = HEAD.to_owned();
    let sections = sections();
    let show = |out: &mut String, name: &str, docs: &str| {
        setting(out, name, docs, at(&values, name), at(&defaults, name));
    };
    for common in COMMON {
        let found = sections.iter().flat_map(|(_, all)| all).find(|(name, _)| name == common);
        found.iter().for_each(|(name, docs)| show(&mut out, name, docs));
    }
    out.push_str(RARE);
    for (about, all) in &sections {
        if !about.is_empty() {
            out.push_str("\n\n");
            text(&mut out, about);
        }
        let rare = all.iter().filter(|(name, _)| !COMMON.contains(&name.as_str()));
        rare.for_each(|(name, docs)| show(&mut out, name, docs));
    }
    Ok(out)
}

/// The value of a setting or a table, by its name with dots.
fn at<'t>(all: &'t Table, name: &str) -> Option<&'t Value> {
    match name.split_once('.') {
        Some((table, inner)) => at(all.get(table)?.as_table()?, inner),
        None => all.get(name),
    }
}

/// All settings by their full names with their meanings, room by room, and what each room is about.
fn sections() -> Vec<(String, Vec<(String, String)>)> {
    let is_table = |name: &str| tables().any(|(table, ..)| table == name);
    let top = top().into_iter().filter(|(name, _)| !is_table(name));
    let mut sections =
        vec![(String::new(), top.map(|(name, docs)| (name.to_owned(), docs)).collect())];
    sections.extend(tables().map(|(table, kind, source)| {
        let about = docs_before(source, &format!("pub struct {kind} {{"));
        let full = |(name, docs): (&str, String)| (format!("{table}.{name}"), docs);
        let all = fields(source, kind).into_iter().map(full).filter(|(name, _)| !is_table(name));
        (format!("{table}: {}", about.trim()), all.collect())
    }));
    sections
}

/// What stands before the tables, tables included: the node's, and what the command adds.
fn top() -> Vec<(&'static str, String)> {
    let (kind, source) = SETTINGS;
    let memory = fields(memory::SOURCE, "MemorySetting");
    [fields(source, kind), memory, fields(hosted::SOURCE, "Hosted")].concat()
}

/// The tables: name, type, and the source that it stands in.
fn tables() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    TABLES.into_iter().chain([
        (Hosted::NAMES[1], "GatewayConfig", GATEWAY_SOURCE),
        ("gateway_settings.query", "Limits", LIMITS_SOURCE),
    ])
}

fn setting(
    out: &mut String,
    name: &str,
    docs: &str,
    value: Option<&Value>,
    default: Option<&Value>,
) {
    out.push('\n');
    text(out, docs);
    let set = if value == default { "#" } else { "" };
    let is_it = |of: &str| of == name || of.strip_prefix("gateway_settings.") == Some(name);
    let example = || EXAMPLES.iter().find(|(of, _)| is_it(of)).map_or("", |(_, value)| value);
    let value = value.map_or_else(|| example().to_owned(), literal);
    let _ = writeln!(out, "{set}{name} = {value}");
}

/// A value as TOML has it. Settings are numbers, words, switches and lists.
fn literal(value: &Value) -> String {
    match value {
        Value::String(text) => {
            let mut quoted = String::from("\"");
            for sign in text.chars() {
                match sign {
                    '"' | '\\' => quoted.extend(['\\', sign]),
                    sign if sign.is_control() => {
                        let _ = write!(quoted, "\\u{:04x}", u32::from(sign));
                    }
                    sign => quoted.push(sign),
                }
            }
            quoted + "\""
        }
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => format!("{number:?}"),
        Value::Boolean(switch) => switch.to_string(),
        Value::Array(list) => {
            format!("[{}]", list.iter().map(literal).collect::<Vec<_>>().join(", "))
        }
        Value::Datetime(_) | Value::Table(_) => String::new(),
    }
}

/// Words as comments.
fn text(out: &mut String, docs: &str) {
    let mut column = usize::MAX / 2;
    for word in docs.split_whitespace() {
        if column + word.len() >= WIDTH {
            out.push_str(if column > WIDTH * 2 { "#" } else { "\n#" });
            column = 1;
        }
        out.push(' ');
        out.push_str(word);
        column += 1 + word.len();
    }
    if !docs.is_empty() {
        out.push('\n');
    }
}

/// The public fields of a type, with what stands before them.
fn fields<'a>(source: &'a str, kind: &str) -> Vec<(&'a str, String)> {
    let begin = format!(" struct {kind} {{\n");
    let Some((_, body)) = source.split_once(&begin) else { return Vec::new() };
    let body = body.split("\n}\n").next().unwrap_or_default();
    let (mut fields, mut docs) = (Vec::new(), String::new());
    for line in body.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            docs.push_str(text);
        } else if let Some(field) =
            line.strip_prefix("pub ").or_else(|| line.strip_prefix("pub(crate) "))
        {
            let name = field.split(':').next().unwrap_or_default();
            fields.push((name, plain(&std::mem::take(&mut docs))));
        }
    }
    fields
}

/// What stands before a line, attributes left out.
fn docs_before(source: &str, line: &str) -> String {
    let before = source.split(line).next().unwrap_or_default();
    let mut lines: Vec<&str> = before
        .lines()
        .rev()
        .skip_while(|line| line.starts_with("#["))
        .map_while(|line| line.strip_prefix("///"))
        .collect();
    lines.reverse();
    plain(&lines.concat())
}

/// Text without the marks that documentation has.
fn plain(docs: &str) -> String {
    docs.replace(['`', '['], "").replace(']', "").replace("crate::", "").replace("Self::", "")
}

#[cfg(test)]
mod tests;
