//! Finds `influxdb.conf`, and reads it as the variables that it stands for.
//!
//! Invariant: no error quotes the file, because it may have a secret.

use std::{
    env, fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use quorate_protocol::text;
use rustix::process::geteuid;
use toml::{Table, Value};

use super::{
    InfluxSetting, SettingsLayer,
    keys::{PREFIX, REPEATED_SECTIONS},
};

/// The variable that names the file.
pub(in crate::host::container) const PATH_VARIABLE: &str = "INFLUXDB_CONFIG_PATH";
/// InfluxDB's image has a file with its defaults here, so a service may name it without mounting
/// it.
const USUAL_PATH: &str = "/etc/influxdb/influxdb.conf";

/// The file that InfluxDB would read. `flag` is the value of its `-config`.
pub(in crate::host::container) fn path(flag: Option<&Path>) -> PathBuf {
    let of_variable = env::var_os(PATH_VARIABLE).filter(|path| !path.is_empty());
    let named = flag.map(Path::to_owned).or(of_variable.map(PathBuf::from));
    named.unwrap_or_else(|| USUAL_PATH.into())
}

/// Returns `None` if the usual file is not mounted. An error has its remedy.
pub(in crate::host::container) fn read(path: &Path) -> Result<Option<SettingsLayer>, String> {
    let shown = path.display();
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound && path == Path::new(USUAL_PATH) => {
            return Ok(None);
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let user = geteuid().as_raw();
            return Err(format!(
                "the user {user} may not read {shown}; let that user read it, for example with 'chown {user} FILE' \
                 outside the container"
            ));
        }
        Err(error) => {
            return Err(format!(
                "cannot read {shown}: {error}; mount InfluxDB's configuration there, or an empty file to do without it"
            ));
        }
    };

    let text = String::from_utf8_lossy(&text::clean(&bytes)).into_owned();
    parse(&text).map(Some).map_err(|why| format!("cannot parse {shown}: {why}; correct that line"))
}

pub(in crate::host::container) fn parse(text: &str) -> Result<SettingsLayer, String> {
    let table = text.parse::<Table>().map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let line = 1 + before.matches('\n').count();
        format!("line {line}: {}", error.message().replace('\n', " "))
    })?;

    let mut layer = SettingsLayer::default();
    for (name, value) in table {
        let is_repeated = REPEATED_SECTIONS.contains(&name.to_lowercase().as_str());
        match value {
            Value::Array(sections) if is_repeated => add_sections(&mut layer, &name, sections),
            // Early versions had only one section of each kind.
            section @ Value::Table(_) if is_repeated => {
                add_sections(&mut layer, &name, vec![section]);
            }
            Value::Table(keys) => add_keys(&mut layer, &name, &format!("[{name}]"), keys),
            value => add(&mut layer, &escaped(&name), &name, value),
        }
    }
    Ok(layer)
}

fn add_sections(layer: &mut SettingsLayer, kind: &str, sections: Vec<Value>) {
    let is_single = sections.len() == 1;
    for (number, section) in sections.into_iter().enumerate() {
        let Value::Table(keys) = section else { continue };
        let name = format!("{kind}_{number}");
        let label = if is_single {
            format!("[[{kind}]]")
        } else {
            format!("[[{kind}]] (number {})", number + 1)
        };

        // This key marks that the section exists, also if it is empty.
        add(layer, &format!("{name}_enabled"), &format!("{label} enabled"), false.into());
        add_keys(layer, &name, &label, keys);
    }
}

fn add_keys(layer: &mut SettingsLayer, section: &str, label: &str, keys: Table) {
    for (key, value) in keys {
        add(layer, &format!("{section}_{}", escaped(&key)), &format!("{label} {key}"), value);
    }
}

/// InfluxDB ignores a key such as `auth_enabled`, so it must not stand for the variable of
/// `auth-enabled`.
fn escaped(key: &str) -> String {
    key.replace('_', "__")
}

fn add(layer: &mut SettingsLayer, name: &str, label: &str, value: Value) {
    let value = match value {
        Value::Table(keys) => return add_keys(layer, name, label, keys),
        Value::Array(items) => {
            for (number, item) in items.into_iter().enumerate() {
                add(layer, &format!("{name}_{number}"), label, item);
            }
            return;
        }
        Value::String(text) => text,
        Value::Integer(number) => number.to_string(),
        Value::Float(number) => number.to_string(),
        Value::Boolean(switch) => switch.to_string(),
        Value::Datetime(time) => time.to_string(),
    };

    let variable = format!("{PREFIX}{}", name.to_uppercase().replace('-', "_"));
    layer
        .settings
        .insert(variable, InfluxSetting { label: label.to_owned(), value, is_from_file: true });
}
