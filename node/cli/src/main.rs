//! The command `quorate`. All of it is in the library, so that tests can run the same code.

use std::process::ExitCode;

// Linking this crate installs the global allocator.
use quorate_cli_allocator as _;

fn main() -> ExitCode {
    quorate::main()
}
