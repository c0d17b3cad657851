//! Implements the [`Cluster`] trait, through which the `actors` crate sends messages to other
//! nodes.
//!
//! Each other node has a link actor, which sends the queued messages and the heartbeats.

use std::sync::Arc;

use bytes::Bytes;
use muster_actors::ports::cluster::{Cluster, ClusterEventReceiver};
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::membership::ClusterMembership;
use muster_protocol::cluster::{ClusterMembers, NodeMessage};
use tokio::sync::watch;

use super::ClusterNodes;

impl Cluster for ClusterNodes {
    fn me(&self) -> &NodeKey {
        &self.me
    }

    fn members(&self) -> watch::Receiver<Arc<ClusterMembers>> {
        self.members.subscribe()
    }

    fn send(&self, to: &NodeKey, message: NodeMessage) -> bool {
        self.send_each(std::slice::from_ref(to), message) == 0
    }

    /// Returns the number of nodes for which the message could not be queued.
    fn send_each(&self, to: &[NodeKey], message: NodeMessage) -> usize {
        if to.is_empty() {
            return 0;
        }

        let bytes = match message.encode() {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) => {
                tracing::error!(%error, "cannot encode a message for other nodes, so the message was not sent");
                return to.len();
            }
        };
        to.iter()
            .filter(|node| !self.send_encoded(node, bytes.clone()))
            .count()
    }

    fn backlog(&self, to: &NodeKey) -> usize {
        self.find_peer(&to.name).map_or(0, |peer| peer.backlog())
    }

    fn start(&self, receiver: Arc<dyn ClusterEventReceiver>) {
        if self.receiver.set(receiver).is_ok()
            && let (Some(on_start), Some(this)) = (self.on_start.lock().take(), self.this.upgrade())
        {
            on_start(this);
        }
    }

    /// Marks this node as shutting down, and tells the other nodes at once.
    fn drain(&self) {
        self.update_membership(ClusterMembership::drain);
        self.send_heartbeats();
    }
}
