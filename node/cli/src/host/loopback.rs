//! Recognises a cluster that only its own host can reach.
//!
//! Invariant: no invitation for another host names only loopback addresses, because that host would
//! dial itself.

use super::addresses::AdvertisedAddress;
use crate::{fail::Fail, tell_with_help};

/// How a cluster gets an address that others reach.
const ADVICE: [&str; 3] = [
    "give the node an address that other hosts reach, and then invite again",
    "for a container, start one on the same volume with the command 'container --advertise HOST'",
    "on a host, set advertise and listen in its node.toml and restart the node",
];

/// Describes the problem if all of these addresses of members are loopback addresses.
fn problem(members: &[String]) -> Option<String> {
    let is_loopback = |address: &String| {
        AdvertisedAddress::parse(address).is_ok_and(|advertised| advertised.is_loopback())
    };
    let first = members.first().filter(|_| members.iter().all(is_loopback))?;
    Some(format!(
        "the cluster has only the loopback address {first}, which no other host or container \
         reaches"
    ))
}

/// Refuses to invite a node on another host into such a cluster. A client may be meant for this
/// host, so it gets a warning.
pub(super) fn check(members: &[String], node: Option<&AdvertisedAddress>) -> Result<(), Fail> {
    match (problem(members), node) {
        (Some(problem), Some(node)) if !node.is_here() => {
            return Err(ADVICE.into_iter().fold(Fail::failed(problem), Fail::help));
        }
        (Some(problem), None) => {
            let warning =
                format!("warning: this invitation works only on this host, because {problem}");
            tell_with_help(&warning, &ADVICE);
        }
        _ => {}
    }
    Ok(())
}
