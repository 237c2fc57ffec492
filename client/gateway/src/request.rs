//! A request as the endpoints see it. `destination` finds its database and its policy.
//!
//! Invariant: a request cannot be printed, because its headers and parameters contain passwords.

pub(crate) mod destination;

use std::net::SocketAddr;

use hyper::{HeaderMap, Method};
use quorate_client::admin::Access;
use tokio::time::Instant;

use crate::{
    access::{CallerIdentity, audit::RequestAuthor},
    config::GatewayConfig,
    http::{
        body::RequestBody, memory_budget::MemoryBudget, parameters::RequestParameters,
        refusal::HttpRefusal, timeouts::PhaseTracker,
    },
    store::WriteDestination,
};

/// A request whose caller has been admitted and whose body has been read.
pub(crate) struct AdmittedRequest {
    pub(crate) headers: HeaderMap,
    pub(crate) method: Method,
    /// The parameters of the URL, and of the body if it is a form.
    pub(crate) parameters: RequestParameters,
    pub(crate) body: RequestBody,
    pub(crate) memory_budget: MemoryBudget,
    pub(crate) caller: CallerIdentity,
    pub(crate) peer: SocketAddr,
    /// The phase of the request's connection, which decides its timeout.
    pub(crate) phase_tracker: PhaseTracker,
    /// The time by which the request must be answered, unless it is a query.
    pub(crate) deadline: Instant,
}

impl AdmittedRequest {
    /// The database, the policy and the level of a Prometheus or OTLP request that needs this
    /// right.
    pub(crate) fn metrics_destination(
        &self,
        config: &GatewayConfig,
        needed: Access,
    ) -> Result<WriteDestination, HttpRefusal> {
        destination::of_metrics(config, &self.parameters, &self.headers, &self.caller, needed)
    }

    /// The sender, for the audit log.
    pub(crate) fn author(&self) -> RequestAuthor {
        RequestAuthor { caller: self.caller.clone(), address: self.peer }
    }
}
