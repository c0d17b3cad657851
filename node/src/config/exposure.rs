//! Detects a configuration that exposes the node or its database to anyone on the network.

use std::net::SocketAddr;

use super::Config;

/// The warning about open registration, followed by advice on how to turn it off.
pub const OPEN_REGISTRATION_WARNING: [&str; 2] = [
    "Anybody who can reach this node can register an agent and send tasks to your agents.",
    "Set accounts.open_registration = false to prevent this.",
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

    /// Whether the main address serves the metrics, and other machines can reach that address.
    #[must_use]
    pub fn exposes_metrics(&self) -> bool {
        self.http.metrics_listen.is_none() && self.is_reachable_remotely()
    }

    /// Whether other machines can reach the node directly or through a proxy.
    pub(super) fn is_reachable_remotely(&self) -> bool {
        let is_on_loopback = self
            .http
            .listen
            .parse::<SocketAddr>()
            .is_ok_and(|address| address.ip().to_canonical().is_loopback());
        !is_on_loopback || !self.http.trusted_proxies.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_exposed_only_on_a_reachable_main_address() {
        let mut config = Config::default();
        assert!(!config.exposes_metrics());

        config.http.listen = "0.0.0.0:4000".into();
        assert!(config.exposes_metrics());

        config.http.metrics_listen = Some("127.0.0.1:9090".into());
        assert!(!config.exposes_metrics());
    }
}
