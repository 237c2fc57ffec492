//! `quorate version`: prints the version.
//!
//! Invariant: clap renders the text, so it always equals that of `--version`.

use clap::Command;

use crate::{fail::Fail, output::Output};

pub(crate) fn run(root: &Command) -> Result<(), Fail> {
    let mut out = Output::new();
    out.bytes(root.render_version().as_bytes())?;
    out.flush()
}
