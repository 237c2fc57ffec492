//! The `quorate` command under another name, because `cargo test` builds no other package's binary.

use std::process::ExitCode;

/// The allocator of the real command, because tests measure the memory of this one.
#[global_allocator]
static ALLOCATOR: quorate::Allocator = quorate::Allocator;

fn main() -> ExitCode {
    quorate::main()
}
