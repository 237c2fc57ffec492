//! Protects a secret that the command prints.

use std::io::stdout;

use rustix::fs::{FileType, Mode, fchmod, fstat};

/// Keeps other users from reading the file that standard output is redirected to, which the shell
/// has created for everybody. The secret is printed even if the mode cannot be changed.
pub(crate) fn make_output_private() {
    if fstat(stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_file()) {
        let _ = fchmod(stdout(), Mode::RUSR | Mode::WUSR);
    }
}
