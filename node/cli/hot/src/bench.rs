//! The loops that `quorate bench` measures.

pub mod drive;
pub mod flow;
pub mod memory;
pub mod samples;
pub mod submit;
pub mod verify;
