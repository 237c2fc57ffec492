//! Takes the commands that Compose files give to InfluxDB's image, such as `influxd -config FILE`,
//! for `quorate container`.
//!
//! Invariant: only a command that would start InfluxDB's server starts the node.

use std::{env, ffi::OsString, path::Path};

use crate::fail::Fail;

/// The flags of InfluxDB's server, each of which takes a path.
const SERVER_FLAGS: [&str; 4] = ["config", "pidfile", "cpuprofile", "memprofile"];
/// Its other commands, and those that do their work here.
const COMMAND_EQUIVALENTS: [(&str, &str); 5] = [
    ("backup", "backup"),
    ("restore", "restore"),
    ("config", "node --print-config"),
    ("version", "--version"),
    ("help", "container --help"),
];

/// The command line of this process, in Quorate's words.
pub(crate) fn command_line() -> Result<Vec<OsString>, Fail> {
    translate(env::args_os().collect())
}

/// The name of the server's flag in a word such as `-config` or `--config=FILE`.
fn flag(word: &OsString) -> Option<&str> {
    let word = word.to_str()?.strip_prefix('-')?.trim_start_matches('-');
    let name = word.split_once('=').map_or(word, |(name, _)| name);
    SERVER_FLAGS.contains(&name).then_some(name)
}

fn translate(line: Vec<OsString>) -> Result<Vec<OsString>, Fail> {
    let is_server = |word: &OsString| Path::new(word).ends_with("influxd");
    let start = match &line[..] {
        [program, ..] if is_server(program) => 1,
        [_, first, ..] if is_server(first) => 2,
        [_, first, ..] if flag(first).is_some() && first != "--config" => 1,
        _ => return Ok(line),
    };
    let mut words = line.into_iter().skip(start).peekable();
    let first = words.peek();
    if let Some((theirs, ours)) =
        COMMAND_EQUIVALENTS.iter().find(|(command, _)| first.is_some_and(|word| word == command))
    {
        return Err(Fail::usage(format!("there is no 'influxd {theirs}'"))
            .help(format!("use 'quorate {ours}'")));
    }
    words.next_if(|word| word == "run");
    let mut line = vec!["quorate".into(), "container".into()];
    while let Some(word) = words.next() {
        let Some(name) = flag(&word) else {
            line.push(word);
            continue;
        };
        let attached =
            word.to_str().and_then(|word| word.split_once('=')).map(|(_, path)| path.into());
        let path = attached.or_else(|| words.next()).unwrap_or_default();
        if name != "config" {
            line.push(format!("--ignored=-{name}").into());
        } else if !path.is_empty() {
            let mut option = OsString::from("--influxdb-config=");
            option.push(path);
            line.push(option);
        }
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_commands_of_the_server_start_the_node() {
        let read = |line: &str| {
            let words = translate(line.split(' ').map(OsString::from).collect()).ok()?;
            words.join(" ".as_ref()).into_string().ok()
        };
        for (line, flags) in [
            ("quorate influxd", ""),
            ("/usr/bin/influxd run", ""),
            (
                "quorate -config /etc/influxdb/influxdb.conf",
                " --influxdb-config=/etc/influxdb/influxdb.conf",
            ),
            ("influxd --config=a=b -config=", " --influxdb-config=a=b"),
            ("quorate /usr/bin/influxd run --pidfile=p --dir d", " --ignored=-pidfile --dir d"),
        ] {
            assert_eq!(read(line).unwrap(), format!("quorate container{flags}"));
        }
        for line in ["quorate", "quorate node --config influxd", "quorate --config f"] {
            assert_eq!(read(line).unwrap(), line);
        }
        assert_eq!(read("quorate influxd backup -portable /backup"), None);
    }
}
