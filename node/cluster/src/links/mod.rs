//! The links to the other nodes. A link is the reliable, ordered message channel to one node, and
//! is run by its own actor. This module also opens the connections that links use, and reports the
//! status of the cluster. `link` explains a link's session, epoch and carrier.

pub(crate) mod active_connections;
pub(crate) mod connections;
pub(crate) mod gossip;
pub(crate) mod handshake;
pub(crate) mod link;
pub mod metric_definitions;
pub mod nodes;
pub(crate) mod peer;
pub mod status;
pub(crate) mod supervisor;
