//! Behaviour of the whole store, against a naive model of it.

mod budgets;
mod busy;
mod cardinality;
#[cfg(target_os = "linux")]
mod cold;
mod crash;
mod damage;
mod dense;
mod drops;
mod emptying;
mod faults;
mod forget;
mod formats;
mod fresh;
mod idle;
mod images;
mod ingest;
mod integrity;
mod late_damage;
mod life;
mod list;
mod list_union;
mod many;
mod model;
pub(super) mod naive;
mod oversized;
mod overwrites;
mod purge;
mod race;
mod readers;
mod refusals;
mod reset;
mod reuse;
mod room;
pub(super) mod rules;
mod select;
mod series_cache;
mod short_ranges;
mod skew;
mod slices;
mod small_merges;
pub(super) mod support;
mod transfer;
mod uneven;
mod uneven_reads;
mod unread;
mod unreadable;
mod usage;
mod vectors;
mod waits;
mod window_cache;

use quorate_test_support::allocator::Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;
