//! The flags that `quorate node` and `quorate gateway` share.

use std::path::PathBuf;

use clap::Args;

use crate::memory::MemorySize;

/// The flags for the configuration file, for memory and for stopping.
#[derive(Args, Debug)]
pub(crate) struct ServingFlags {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Memory that the process may allocate, such as 256MiB [default: 5/8 of the cgroup's limit, or
    /// else 5/8 of the machine's memory and at most 1280MiB]
    #[arg(long, value_name = "SIZE")]
    pub(crate) memory: Option<MemorySize>,
    /// Print the common settings with their meanings as a configuration file, and exit
    #[arg(long)]
    pub(crate) print_config: bool,
    /// With --print-config, print the rarely changed settings too
    #[arg(long, requires = "print_config")]
    pub(crate) all: bool,
    /// Stop when standard input is closed, so that this process never outlives its parent
    #[arg(long, hide = true)]
    pub(crate) exit_with_stdin: bool,
}
