//! The flags that `quorate node` and `quorate gateway` share.

use std::path::PathBuf;

use clap::Args;

/// The flags for the configuration file and for stopping.
#[derive(Args, Debug)]
pub(crate) struct Serving {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Print all settings with their meaning as a configuration file, and exit
    #[arg(long)]
    pub(crate) print_config: bool,
    /// Stop when standard input is closed, so that this process never outlives its parent
    #[arg(long, hide = true)]
    pub(crate) exit_with_stdin: bool,
}
