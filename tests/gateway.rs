//! The gateway as its users have it: real nodes, a gateway in a process of its own, plain sockets.
//!
//! Invariant: nothing here takes a short way into the gateway. What is sent are bytes of HTTP, and what was stored is read
//! back from every node through the client library.

mod access;
mod bounds;
mod cases;
mod contract;
mod encoded;
mod hangups;
mod http;
mod losses;
mod process;
mod refused;
mod remote;
mod senders;
mod strangers;
