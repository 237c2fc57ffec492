//! The parts of a node that the command `quorate` uses without running one: access to the data
//! directory of a stopped node, and the formats of reports. A benchmark uses the planner.
//!
//! This module is not for applications, and can change with any version.

pub mod copies;
mod files;
mod inventory;

pub use self::{
    files::{Files, Owner, Rule, final_name},
    inventory::Inventory,
};
pub use crate::{
    data::{
        DataDir, DataError,
        place::{is_same_file, shared_store},
    },
    members::{cluster_file::NAME as CLUSTER_FILE, duplicates::waiting::Obstacle},
    planner::{Loads, Plan},
    service::{
        health::{Health, View},
        hints::info_of,
        query::verified,
    },
};
