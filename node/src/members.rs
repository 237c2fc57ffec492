//! Who belongs to the cluster, where everybody is, and which cluster this node belongs to.
//!
//! `contact` and `addresses` keep members in touch, `joiners` come; `rivals` are two processes of one node, `past`
//! finds folders that were put back from an old copy, `new_id` has them go on, `older` finds a cluster that was founded
//! twice. Out of a lost majority: `recovery` says which node goes on, `succession` brings the others after it, `adopt`
//! what only they knew, and `disowned` refuses a recovery from an old copy. `catch_up` brings lost metadata back, and
//! `cluster_file` outlives the data directory. Started by [`crate::tasks`] and [`crate::start`].

pub(crate) mod addresses;
pub(crate) mod adopt;
pub(crate) mod catch_up;
pub(crate) mod cluster_file;
pub(crate) mod contact;
pub(crate) mod disowned;
pub(crate) mod joiners;
pub(crate) mod new_id;
pub(crate) mod older;
pub(crate) mod past;
pub(crate) mod recovery;
pub(crate) mod rivals;
pub(crate) mod succession;
