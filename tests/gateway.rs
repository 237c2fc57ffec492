//! The gateway as its users have it: plain sockets, and mostly real nodes and a gateway in a
//! process of its own.
//!
//! Invariant: nothing here takes a short way into the gateway. What is sent are bytes of HTTP, and
//! what was stored is read back from every node through the client library.

mod access;
mod additions_model;
mod additions_recipes;
mod backfill_command;
mod bounds;
mod cases;
mod continuous;
mod continuous_agreement;
mod continuous_clocks;
mod continuous_collisions;
mod continuous_correction;
mod continuous_faults;
mod continuous_functions;
mod continuous_jumps;
mod continuous_retention;
mod continuous_sparse;
mod continuous_zones;
mod contract;
mod converted_integers;
mod csv_round_trip;
mod definitions;
mod destinations;
mod distance;
mod downsampling;
mod downsampling_model;
pub(crate) mod encoded;
mod evidence;
mod failed_into;
mod finished_windows;
mod hangups;
mod history;
pub(crate) mod http;
mod imported_passwords;
mod incomplete_sources;
mod influxql;
mod late_points;
mod later_lines;
mod later_versions;
mod listeners;
mod logins;
mod losses;
mod mappings;
mod message_pack;
mod otlp;
mod own_results;
mod owners;
mod policies;
pub(crate) mod process;
mod queries;
mod refusal_notices;
mod refused;
mod remote;
mod remote_read;
mod revoked_admins;
mod rights;
mod senders;
mod stored_text;
mod strangers;
mod subscriptions;
mod turns;
mod unconfirmed_logins;
mod unencoded_urls;
mod users;
