//! Routes cluster events to the services that handle them.
//!
//! Terms used here:
//!
//! * `Up` and `Down` mean that a node has joined or left. `Reset` means that messages to or from a
//!   node may have been lost.
//! * An *interest* message tells other nodes which pubsub topics a node subscribes to.
//! * A *hint* tells other nodes about new work or new messages, so that they need not wait for
//!   their next poll.
//! * `rooms` holds the realtime channels, and `polls` handles the long-poll requests that nodes
//!   forward to each other.

use std::borrow::Cow;
use std::sync::Weak;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::NodeMessage;

use super::Actors;
use crate::hosted::relay::HostedMessageReceiver as _;
use crate::ports::cluster::{ClusterEvent, ClusterEventReceiver};

pub(super) struct ClusterEventRouter(pub Weak<Actors>);

impl ClusterEventReceiver for ClusterEventRouter {
    fn receive(&self, event: ClusterEvent) {
        let Some(actors) = self.0.upgrade() else {
            return;
        };

        match event {
            ClusterEvent::Message(node, message) => actors.route_message(node, *message),
            ClusterEvent::Up(node) => {
                actors.core.presence.node_up(node.clone());
                actors.realtime.gaps.node_up(&node);
                actors.resync_node(&node);
            }
            ClusterEvent::Reset(node) => {
                actors.core.presence.node_reset(node.clone());
                actors.realtime.gaps.schedule();
                actors.hosted.node_lost(&node);
                actors.resync_node(&node);
            }
            ClusterEvent::Lost(node) => actors.realtime.gaps.node_lost(node),
            ClusterEvent::Down(node) => {
                actors.core.presence.node_down(node.clone());
                actors.core.cluster_usage.node_down(&node);
                actors.core.pubsub.node_down(&node);
                actors.core.streams.node_changed(&node);
                actors.resync_long_polls(&node);
                actors.realtime.rooms.handle_lost_messages();
                actors.core.queues.hints.handle_lost_hints();
                actors.hosted.node_lost(&node);
            }
        }
    }
}

impl Actors {
    /// Routes a message from another node to its service.
    fn route_message(&self, node: NodeKey, message: NodeMessage) {
        match message {
            NodeMessage::Interest(interest) => self.core.pubsub.handle_interest(&node, &interest),
            NodeMessage::InterestAck { token } => {
                self.core
                    .pubsub
                    .handle_interest_acknowledgement(&node, token);
            }
            NodeMessage::Publish {
                topic,
                event,
                payload,
            } => {
                self.core.pubsub.handle_remote_publication(
                    topic,
                    Cow::Owned(event.into()),
                    payload,
                );
            }
            NodeMessage::Notice(notice) => self.core.agent_notifications.receive(notice),
            NodeMessage::Usage(usage) => {
                self.core
                    .cluster_usage
                    .receive(&node, usage, self.core.environment.monotonic_ms())
            }
            NodeMessage::Stream(message) => self.core.streams.on_peer_message(node, message),
            NodeMessage::Mail(mail) => self.core.mailboxes.on_hint(mail),
            NodeMessage::Presence(message) => self.core.presence.receive_from_node(node, message),
            NodeMessage::Hosted(relayed) => self.hosted.receive(&node, *relayed),
            NodeMessage::Poll(forwarded) => {
                if let Some(polls) = self.core.polls.get() {
                    polls.receive(node, forwarded);
                }
            }
        }
    }

    fn resync_long_polls(&self, node: &NodeKey) {
        if let Some(polls) = self.core.polls.get() {
            polls.handle_lost_messages(node);
        }
    }

    /// Resynchronizes with a node that has just joined, or whose messages may have been lost.
    fn resync_node(&self, node: &NodeKey) {
        self.core.pubsub.node_up(node);
        self.core.streams.node_changed(node);
        self.core.task_channels.resync_all();
        self.realtime.rooms.handle_lost_messages();
        self.core.queues.hints.handle_lost_hints();
        self.core.agent_notifications.resync();
        self.core.mailboxes.on_hints_lost();
        self.core.cluster_usage.node_up();
        self.hosted.node_up(node);
        self.resync_long_polls(node);
    }
}
