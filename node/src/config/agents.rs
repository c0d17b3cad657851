//! Settings of hosted agents.

use serde::{Deserialize, Serialize};

/// `[agents]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AgentsConfig {
    /// Who can connect a host to this node from another machine. A host is a process that runs the
    /// code of hosted agents. Each host authenticates with an agent key. With `owned`, the key must
    /// be for an agent that belongs to a user. With `everybody`, any agent key works. Take care
    /// with `everybody` if `accounts.open_registration` is `true`: anyone could then claim class
    /// names and serve HTTP responses from this node's address. The node and `muster doctor` warn
    /// about that combination.
    pub hosts: WhoHosts,
    /// Whether a class that has no [access rule](hosted-agents.md#who-may-connect) is open to anyone.
    /// By default, the node rejects the host of such a class. `muster dev` turns this setting on.
    pub public_by_default: bool,
}

/// See [`AgentsConfig::hosts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WhoHosts {
    /// Only agents that belong to a user.
    #[default]
    Owned,
    /// All agents, including those without an owner.
    Everybody,
}
