//! Keeps one active connection to each remote node, and helps both ends agree on which connection
//! that is.
//!
//! Two nodes end up with two connections if they dial each other at the same time. The same happens
//! if one node redials before the other has noticed that the old connection is dead. In both cases,
//! the node whose name sorts first decides which connection to keep. It asks the other node whether
//! the old connection is still open at that end. If so, the old connection stays. Otherwise, the
//! new connection replaces it. This way, a late dial cannot displace a healthy connection, but a
//! half-open connection is replaced immediately.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use smol_str::SmolStr;

use crate::direct_transport::NodeConnection;

/// Time allowed for a replaced connection to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The connections to each remote node, by node name.
#[derive(Default)]
pub struct ActiveConnections(Mutex<HashMap<SmolStr, NodeConnectionSlot>>);

#[derive(Default)]
struct NodeConnectionSlot {
    current: Option<Arc<NodeConnection>>,
    /// The ids of the connections that are still in their handshake. The set stays small, because
    /// the numbers of concurrent handshakes and dials are limited.
    candidates: HashSet<u64>,
}

impl NodeConnectionSlot {
    fn is_empty(&self) -> bool {
        self.current.is_none() && self.candidates.is_empty()
    }
}

/// A guard for a connection that is in its handshake. If the guard is dropped before
/// [`Self::confirm`] is called, for example after a timeout, the connection is removed and closed.
pub struct HandshakeGuard<'a> {
    slots: &'a ActiveConnections,
    connection: Arc<NodeConnection>,
    is_confirmed: bool,
}

impl HandshakeGuard<'_> {
    /// Keeps the connection, because the handshake has made it the active connection.
    pub fn confirm(mut self) {
        self.is_confirmed = true;
    }
}

impl ActiveConnections {
    /// Registers a connection whose handshake is in progress.
    pub fn add_candidate(&self, connection: &Arc<NodeConnection>) -> HandshakeGuard<'_> {
        self.0
            .lock()
            .entry(connection.peer.name.clone())
            .or_default()
            .candidates
            .insert(connection.id);

        HandshakeGuard {
            slots: self,
            connection: connection.clone(),
            is_confirmed: false,
        }
    }

    /// Returns the active connection to a node.
    pub fn current(&self, name: &str) -> Option<Arc<NodeConnection>> {
        self.0
            .lock()
            .get(name)
            .and_then(|slot| slot.current.clone())
    }

    /// Returns whether a connection is active or still in its handshake.
    pub fn contains(&self, name: &str, id: u64) -> bool {
        let slots = self.0.lock();
        let Some(slot) = slots.get(name) else {
            return false;
        };
        let is_current = slot
            .current
            .as_ref()
            .is_some_and(|current| current.id == id && !current.close_request.is_cancelled());
        is_current || slot.candidates.contains(&id)
    }

    /// Makes `connection` the active connection to its remote node. If another connection to that
    /// node is already active, nothing changes, and the other connection is returned as the error.
    pub fn try_activate(
        &self,
        connection: &Arc<NodeConnection>,
    ) -> Result<(), Arc<NodeConnection>> {
        let mut slots = self.0.lock();
        let slot = slots.entry(connection.peer.name.clone()).or_default();
        match &slot.current {
            Some(current) => Err(current.clone()),
            None => {
                slot.current = Some(connection.clone());
                Ok(())
            }
        }
    }

    /// Closes the active connection, if any, and makes `connection` active instead. Returns `false`
    /// if the old connection does not close in time.
    pub async fn replace(&self, connection: &Arc<NodeConnection>) -> bool {
        while let Err(current) = self.try_activate(connection) {
            current.close_request.cancel();
            let closed = tokio::time::timeout(CLOSE_TIMEOUT, current.closed.cancelled()).await;
            if closed.is_err() {
                return false;
            }
            self.remove(&current);
        }

        true
    }

    /// Removes a closed connection.
    pub fn remove(&self, connection: &NodeConnection) {
        let mut slots = self.0.lock();
        if let Some(slot) = slots.get_mut(&connection.peer.name) {
            slot.current.take_if(|current| current.id == connection.id);
            if slot.is_empty() {
                slots.remove(&connection.peer.name);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.lock().values().all(|slot| slot.current.is_none())
    }

    pub fn close_all(&self) {
        for slot in self.0.lock().values() {
            if let Some(current) = &slot.current {
                current.close_request.cancel();
            }
        }
    }
}

impl Drop for HandshakeGuard<'_> {
    fn drop(&mut self) {
        let connection = &self.connection;
        let mut slots = self.slots.0.lock();
        if let Some(slot) = slots.get_mut(&connection.peer.name) {
            slot.candidates.remove(&connection.id);
            if !self.is_confirmed {
                slot.current
                    .take_if(|current| Arc::ptr_eq(current, connection));
            }
            if slot.is_empty() {
                slots.remove(&connection.peer.name);
            }
        }

        drop(slots);
        if !self.is_confirmed {
            connection.close_request.cancel();
            connection.closed.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_protocol::base::node_key::NodeKey;

    use super::*;

    fn connection(id: u64) -> Arc<NodeConnection> {
        NodeConnection::new(
            id,
            NodeKey {
                name: "b".into(),
                incarnation: 1,
            },
        )
    }

    #[tokio::test]
    async fn a_connection_that_was_given_up_while_it_was_agreed_on_keeps_no_other_out() {
        let slots = ActiveConnections::default();
        let first = connection(1);
        let second = connection(3);
        let candidate = slots.add_candidate(&first);
        assert!(slots.try_activate(&first).is_ok() && slots.try_activate(&second).is_err());

        // The other waits until nothing is left of the first, which is never opened.
        let given_up = async {
            tokio::task::yield_now().await;
            drop(candidate);
        };
        let (replaced, ()) = tokio::join!(slots.replace(&second), given_up);
        assert!(replaced && slots.contains("b", second.id) && !slots.contains("b", first.id));
        slots.remove(&second);

        let candidate = slots.add_candidate(&first);
        assert!(slots.try_activate(&first).is_ok());
        drop(candidate);
        assert!(slots.is_empty(), "nobody has to ask for it");
    }

    #[test]
    fn what_was_agreed_on_stays_until_nothing_is_left_of_it() {
        let slots = ActiveConnections::default();
        let first = connection(1);
        let second = connection(3);
        let candidate = slots.add_candidate(&first);
        assert!(slots.contains("b", first.id) && slots.is_empty());
        assert!(slots.try_activate(&first).is_ok());
        candidate.confirm();
        drop(slots.add_candidate(&second));
        assert!(
            slots.contains("b", first.id)
                && !first.close_request.is_cancelled()
                && second.close_request.is_cancelled()
        );
        slots.remove(&first);
        assert!(slots.is_empty() && slots.0.lock().is_empty());
    }
}
