//! The command `quorate`. All of it is in the library, so that tests can run the same code.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: quorate::Allocator = quorate::Allocator;

fn main() -> ExitCode {
    quorate::main()
}
