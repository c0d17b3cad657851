//! Lists a node's connections for the console.
//!
//! The *console* is Muster's web interface. `app` and `peer` identify a client of the realtime
//! channels.

use std::net::IpAddr;
use std::sync::Weak;

use muster_protocol::base::ids::{AgentId, AppId, ConnectionId, UserId};
use muster_protocol::base::time::Timestamp;

use super::{ClientConnection, ConnectionRegistry};

/// Protocol-specific details of a connection.
#[derive(Clone, Default)]
pub struct ConnectionDescription {
    pub protocol: &'static str,
    pub app: Option<AppId>,
    pub peer: Option<String>,
    pub topics: Vec<String>,
    pub queued_bytes: usize,
}

impl ConnectionDescription {
    #[must_use]
    pub fn new(protocol: &'static str) -> Self {
        Self {
            protocol,
            ..Self::default()
        }
    }
}

pub struct ListedConnection {
    pub id: ConnectionId,
    pub agent: Option<AgentId>,
    pub user: Option<UserId>,
    pub address: Option<IpAddr>,
    pub connected_at: Timestamp,
    pub connection: Weak<dyn ClientConnection>,
}

impl ConnectionRegistry {
    /// Returns the connections whose agent and user match `predicate`, in no particular order.
    pub fn list(
        &self,
        predicate: impl Fn(Option<AgentId>, Option<UserId>) -> bool,
    ) -> Vec<ListedConnection> {
        let table = self.table.lock();
        let listed = table.entries.iter().filter_map(|(_, entry)| {
            // The operator can open a connection to read on behalf of an agent. That connection is
            // still the operator's, so it is not listed as belonging to the agent or to the agent's
            // owner.
            let (agent, user) = if entry.is_operator {
                (None, None)
            } else {
                (entry.agent, entry.user)
            };
            predicate(agent, user).then(|| ListedConnection {
                id: self.id(entry.number, entry.connected_at),
                agent,
                user,
                address: entry.address,
                connected_at: entry.connected_at,
                connection: entry.connection.clone(),
            })
        });
        listed.collect()
    }

    /// Builds a connection's public id. The id begins with the connection time, so that ids from
    /// different nodes sort by age.
    fn id(&self, number: u64, connected_at: Timestamp) -> ConnectionId {
        let mut id = [0; 16];
        id[..6].copy_from_slice(&connected_at.unix_ms().to_be_bytes()[2..]);
        id[6..10].copy_from_slice(&self.process_tag);
        id[10..].copy_from_slice(&number.to_be_bytes()[2..]);
        ConnectionId::from_bytes(id)
    }
}
