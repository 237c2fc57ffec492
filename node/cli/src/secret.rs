//! Reads secrets from the environment, or from the files that it names.
//!
//! Invariant: no error has any part of a secret.

use std::{env, ffi::OsString, fs};

use quorate_protocol::text;

use crate::fail::Fail;

/// An empty variable counts as unset.
fn get(name: &str) -> Option<OsString> {
    env::var_os(name).filter(|value| !value.is_empty())
}

/// Whether `NAME` or `NAME_FILE` is set. This reads no file.
pub(crate) fn is_set(name: &str) -> bool {
    get(name).is_some() || get(&format!("{name}_FILE")).is_some()
}

/// The value of the variable `NAME`, or the content of the file `NAME_FILE`, without the line
/// breaks at its end.
pub(crate) fn from_env(name: &str) -> Result<Option<String>, Fail> {
    let mut bytes = match (get(name), get(&format!("{name}_FILE"))) {
        (None, None) => return Ok(None),
        (Some(_), Some(_)) => {
            return Err(Fail::usage(format!("both {name} and {name}_FILE are set"))
                .help("unset one of the two"));
        }
        (Some(value), None) => value.into_encoded_bytes(),
        (None, Some(file)) => {
            let unreadable = |error| {
                Fail::failed(format!("cannot read {name}_FILE {}: {error}", file.display()))
            };
            text::clean(&fs::read(&file).map_err(unreadable)?).into_owned()
        }
    };
    while bytes.pop_if(|byte| b"\r\n".contains(byte)).is_some() {}
    String::from_utf8(bytes).map(Some).map_err(|_| Fail::usage(format!("{name} is not UTF-8")))
}
