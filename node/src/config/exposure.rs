//! Detects a configuration in which anyone on the network can register an agent.

use std::net::SocketAddr;

use super::Config;

/// The warning about open registration, followed by advice on how to turn it off.
pub const OPEN_REGISTRATION_WARNING: [&str; 2] = [
    "Anybody who can reach this node can register an agent and send tasks to your agents.",
    "Set accounts.open_registration = false to prevent this.",
];

impl Config {
    /// Whether registration is open, and other machines can reach the node directly or through a
    /// proxy.
    #[must_use]
    pub fn allows_remote_registration(&self) -> bool {
        let is_on_loopback = self
            .http
            .listen
            .parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().to_canonical().is_loopback());
        self.accounts.open_registration && !(is_on_loopback && self.http.trusted_proxies.is_empty())
    }
}
