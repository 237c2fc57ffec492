//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! Installs the global allocator of the command `quorate` in every program that links this crate.
//!
//! The functions that each allocation calls are compiled in the crate that names the allocator.
//! That cannot be the command, which a release build does not optimise. Nor can it be a crate that
//! the command's library uses, because programs that link that library choose their own allocator.

use quorate_cli_hot::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;
