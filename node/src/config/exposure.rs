//! Detects a configuration that exposes the node or its database to anyone on the network.

use std::net::SocketAddr;

use super::Config;

/// The warning about open registration, followed by advice on how to turn it off.
pub const OPEN_REGISTRATION_WARNING: [&str; 2] = [
    "Anybody who can reach this node can register an agent and send tasks to the agents that are open to everybody.",
    "Unless this is a public marketplace, remove the setting accounts.open_registration.",
];

impl Config {
    /// Whether the database is on another machine, and its certificate would not be verified.
    #[must_use]
    pub fn has_unverified_database(&self) -> bool {
        let postgres = self.store.postgres();
        postgres.is_some_and(|postgres| postgres.skips_remote_verification())
    }

    /// Whether registration is open, and other machines can reach the node.
    #[must_use]
    pub fn allows_remote_registration(&self) -> bool {
        self.accounts.open_registration && self.is_reachable_remotely()
    }

    #[must_use]
    pub fn listens_on_loopback(&self) -> bool {
        let address = self.http.listen.parse::<SocketAddr>();
        address.is_ok_and(|address| address.ip().to_canonical().is_loopback())
    }

    /// Whether other machines can reach the node directly or through a proxy.
    pub(super) fn is_reachable_remotely(&self) -> bool {
        !self.listens_on_loopback() || !self.http.trusted_proxies.is_empty()
    }
}
