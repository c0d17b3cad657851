//! The interface to the other nodes of a cluster. A node without a cluster uses [`SingleNode`].
//!
//! With every transport, messages to a node normally arrive exactly once and in order. If any may
//! have been lost, the sending node and the receiving node both get [`ClusterEvent::Reset`]. The
//! events from one node are delivered one at a time, and the code that handles them must never
//! block.

use std::sync::Arc;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::polls::ForwardedPoll;
use muster_protocol::cluster::{ClusterMember, ClusterMembers, NodeMessage};
use tokio::sync::watch;

#[derive(Clone, Debug)]
pub enum ClusterEvent {
    /// A node is up. If the node has restarted, [`ClusterEvent::Down`] for its previous process is
    /// delivered first.
    Up(NodeKey),
    /// A node has left, timed out or restarted.
    Down(NodeKey),
    /// Follows [`Self::Down`] if the node did not announce that it was leaving. Its last messages
    /// may have been lost, and it may still be running.
    Lost(NodeKey),
    /// Messages to and from this node may have been lost. The node is still up.
    Reset(NodeKey),
    Message(NodeKey, Box<NodeMessage>),
}

/// Handles the long-poll requests that nodes forward to each other. The HTTP layer implements this
/// trait.
pub trait ForwardedPollHandler: Send + Sync + 'static {
    /// Handles a long-poll request that another node has forwarded, or a later message about that
    /// request.
    fn receive(&self, node: NodeKey, forwarded: ForwardedPoll);

    /// Called when requests that were forwarded to or from `node` may have been lost.
    fn handle_lost_messages(&self, node: &NodeKey);
}

pub trait ClusterEventReceiver: Send + Sync + 'static {
    /// Handles an event from the cluster. This must not block.
    fn receive(&self, event: ClusterEvent);
}

pub trait Cluster: Send + Sync + 'static {
    fn me(&self) -> &NodeKey;

    /// Returns whether this node runs without a cluster, so that there will never be other nodes.
    fn is_alone(&self) -> bool {
        false
    }

    /// Returns a watch channel with the list of live nodes. A node is added to the list before its
    /// [`ClusterEvent::Up`] is delivered, and stays in the list until its [`ClusterEvent::Down`].
    fn members(&self) -> watch::Receiver<Arc<ClusterMembers>>;

    /// Returns whether this node may own streams, hosted agents and periodic jobs.
    fn can_work(&self) -> bool {
        let members = self.members();
        members.borrow().can_work(self.me())
    }

    /// Queues a message for a node. Returns `false` if the node is down, or if its backlog is full.
    /// A full backlog also causes a [`ClusterEvent::Reset`].
    fn send(&self, to: &NodeKey, message: NodeMessage) -> bool;

    /// Sends one message to several nodes. Returns the number of failed sends.
    fn send_each(&self, to: &[NodeKey], message: NodeMessage) -> usize {
        to.iter()
            .filter(|node| !self.send(node, message.clone()))
            .count()
    }

    /// Returns the number of bytes that are queued or in flight to a node.
    fn backlog(&self, _to: &NodeKey) -> usize {
        0
    }

    /// Returns the other nodes that are up.
    fn others(&self) -> Vec<NodeKey> {
        let members = self.members();
        let members = members.borrow();
        members
            .nodes
            .iter()
            .map(|member| &member.key)
            .filter(|key| *key != self.me())
            .cloned()
            .collect()
    }

    /// Starts delivering events to `receiver`. Called once.
    fn start(&self, receiver: Arc<dyn ClusterEventReceiver>);

    /// Announces that this node is shutting down, and will not become the owner of any more streams
    /// or hosted agents.
    fn drain(&self);
}

pub struct SingleNode {
    me: NodeKey,
    members: watch::Sender<Arc<ClusterMembers>>,
}

impl SingleNode {
    #[must_use]
    pub fn new(me: NodeKey) -> Self {
        let nodes = vec![ClusterMember {
            key: me.clone(),
            draining: false,
            suspect: false,
            is_reached_by_all: true,
            can_work: true,
        }];

        Self {
            me,
            members: watch::Sender::new(Arc::new(ClusterMembers {
                nodes,
                isolated: false,
            })),
        }
    }
}

impl Cluster for SingleNode {
    fn me(&self) -> &NodeKey {
        &self.me
    }

    fn is_alone(&self) -> bool {
        true
    }

    fn members(&self) -> watch::Receiver<Arc<ClusterMembers>> {
        self.members.subscribe()
    }

    fn send(&self, _to: &NodeKey, _message: NodeMessage) -> bool {
        false
    }

    fn start(&self, _receiver: Arc<dyn ClusterEventReceiver>) {}

    fn drain(&self) {}
}
