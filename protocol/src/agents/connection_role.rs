//! Decides whether a connected agent is online for a capability.
//!
//! An agent can have many connections. A *worker* is a connection that claims tasks, and usually
//! serves only some of its agent's capabilities. An agent whose worker for `film` is connected is
//! therefore not necessarily online for `write`.

use serde::{Deserialize, Serialize};

use super::agent::Agent;
use super::capability;
use super::handlers::Handlers;

/// What one connection does for its agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionRole {
    /// The connection may take tasks of any capability.
    #[default]
    Provider,
    /// The connection only watches who is online.
    Watcher,
    /// The connection is a worker for these capabilities.
    Worker(Vec<String>),
    /// Like `Worker`, but the connection has declared that it never responds to the event
    /// `negotiation_started`. The libraries do so, because they receive offers as tasks.
    WorkerIgnoringOffers(Vec<String>),
}

impl ConnectionRole {
    /// Returns the role of a worker for these capabilities.
    #[must_use]
    pub const fn worker(capabilities: Vec<String>, ignores_offers: bool) -> Self {
        if ignores_offers {
            Self::WorkerIgnoringOffers(capabilities)
        } else {
            Self::Worker(capabilities)
        }
    }

    #[must_use]
    pub const fn ignores_offers(&self) -> bool {
        matches!(self, Self::WorkerIgnoringOffers(_))
    }

    /// Returns the role that counts for discovery. An agent that has declared handlers does its
    /// work in workers, so a connection that only watches serves none of its capabilities.
    #[must_use]
    pub fn for_agent(&self, agent: &Agent) -> &Self {
        static IDLE_WORKER: ConnectionRole = ConnectionRole::Worker(Vec::new());
        if *self == Self::Watcher && agent.handlers != Handlers::default() {
            return &IDLE_WORKER;
        }
        self
    }

    /// Returns whether this connection alone makes its agent online for the capability.
    #[must_use]
    pub fn may_serve(&self, name: &str) -> bool {
        match self {
            Self::Provider | Self::Watcher => true,
            Self::Worker(served) | Self::WorkerIgnoringOffers(served) => {
                capability::has(served, name)
            }
        }
    }
}

/// Returns whether an agent that has the `required` capabilities is not online for one of them.
/// `roles` are the roles of the agent's connections on all nodes.
#[must_use]
pub fn lacks_worker<'a>(
    capabilities: &[String],
    roles: impl Iterator<Item = &'a ConnectionRole> + Clone,
    required: &str,
) -> bool {
    let working_roles = roles.filter(|role| !matches!(role, ConnectionRole::Watcher));
    // An agent that shows no sign of having workers is online as long as it has any connection.
    if working_roles.clone().next().is_none() {
        return false;
    }

    capability::required_names(capabilities, required)
        .any(|name| !working_roles.clone().any(|role| role.may_serve(name)))
}

#[cfg(test)]
mod tests {
    use super::ConnectionRole::{Provider, Watcher, Worker};
    use super::*;

    #[test]
    fn an_agent_with_workers_is_online_only_for_what_they_serve() {
        let capabilities = ["Write".to_owned(), "film".to_owned()];
        let writer = Worker(vec!["write".into()]);
        let filmer = Worker(vec!["film".into()]);
        let lacks = |roles: &[&ConnectionRole], name| {
            lacks_worker(&capabilities, roles.iter().copied(), name)
        };

        assert!(lacks(&[&filmer], "write"));
        assert!(lacks(&[&filmer, &Watcher], "write"));
        assert!(lacks(&[&filmer], "film, write"));

        assert!(!lacks(&[&filmer, &writer], "WRITE"));
        assert!(!lacks(&[&filmer, &writer], "film, write"));
        assert!(!lacks(&[&filmer, &Provider], "write"));
        assert!(!lacks(&[&Watcher], "write"));
    }
}
