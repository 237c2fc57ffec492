//! What the command `quorate` uses of a node besides running it: the data directory of a stopped node, and the form
//! of reports. A benchmark uses the planner.
//!
//! Not for applications: it can change with any version.

pub mod copies;
mod files;
mod inventory;

pub use self::{
    files::{Files, Owner, Rule, final_name},
    inventory::Inventory,
};
pub use crate::{
    config::{SETTINGS, TABLES},
    data::{
        DataDir, DataError,
        place::{is_same_file, shared_store},
    },
    members::cluster_file::NAME as CLUSTER_FILE,
    planner::{Loads, Plan},
    service::{
        health::{Health, View},
        hints::info_of,
        query::verified,
    },
};
