//! Handles the differences of systems other than Linux, on which a node runs only for development.
//!
//! Invariant: on Linux, only [`raise_open_file_limit`] has an effect.

use std::sync::Once;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const IS_LINUX: bool = cfg!(target_os = "linux");

/// macOS refuses a soft limit above its `OPEN_MAX`, even if the hard limit is unlimited.
const PORTABLE_OPEN_FILES: u64 = 10_240;

/// Warns, once in a process, that this system is not fit for production.
pub(crate) fn warn_unless_linux() {
    static WARNING: Once = Once::new();
    if IS_LINUX {
        return;
    }

    WARNING.call_once(|| {
        tracing::warn!(
            help = "use it for development only, and Linux for production",
            "on this system, a power cut can lose acknowledged data, and the node keeps no \
             reserve for a full disk"
        );
    });
}

/// Raises this process's soft limit on open files as far as the system allows.
pub fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let highest =
        if IS_LINUX { maximum } else { Some(maximum.unwrap_or(u64::MAX).min(PORTABLE_OPEN_FILES)) };

    // `None` means unlimited.
    let is_higher = highest.unwrap_or(u64::MAX) > current.unwrap_or(u64::MAX);
    if is_higher
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: highest, maximum })
    {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

/// Prepares the process of an application's tests. A shell on macOS allows 256 open files, which is
/// too few for several clusters at once.
#[cfg(feature = "testing")]
pub(crate) fn prepare_test_process() {
    if !IS_LINUX {
        raise_open_file_limit();
    }
}
