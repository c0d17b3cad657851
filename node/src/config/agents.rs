//! Settings of hosted agents.

use serde::{Deserialize, Serialize};

/// `[agents]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AgentsConfig {
    /// Which agents can connect from another machine as a host, which is a process that runs the code of hosted agents.
    /// Use `owned` for only the agents that belong to a user, or `everybody` for all agents. If registration is open,
    /// `everybody` lets anyone claim class names and serve HTTP responses from this node's address.
    pub hosts: WhoHosts,
}

/// See [`AgentsConfig::hosts`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WhoHosts {
    /// Agents of a user.
    #[default]
    Owned,
    /// Agents without an owner, too.
    Everybody,
}
