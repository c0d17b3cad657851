//! Routes cluster events to the services that handle them.

use std::borrow::Cow;
use std::sync::Weak;

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::Message;

use super::Actors;
use crate::hosted::relay::Receiver as _;
use crate::ports::cluster::{Event, Receiver};

pub(super) struct Dispatcher(pub Weak<Actors>);

impl Receiver for Dispatcher {
    fn receive(&self, event: Event) {
        let Some(actors) = self.0.upgrade() else {
            return;
        };

        match event {
            Event::Message(node, message) => actors.hear(node, *message),
            Event::Up(node) => {
                actors.core.presence.node_up(node.clone());
                actors.resync_node(&node);
            }
            Event::Reset(node) => {
                actors.core.presence.node_reset(node.clone());
                actors.hosted.node_lost(&node);
                actors.resync_node(&node);
            }
            Event::Down(node) => {
                actors.core.presence.node_down(node.clone());
                actors.core.cluster_usage.node_down(&node);
                actors.core.pubsub.node_down(&node);
                actors.core.streams.node_changed(&node);
                actors.polls_missed(&node);
                actors.realtime.rooms.handle_loss();
                actors.core.queues.hints.missed();
                actors.hosted.node_lost(&node);
            }
        }
    }
}

impl Actors {
    /// Routes a message from another node to its service.
    fn hear(&self, node: NodeKey, message: Message) {
        match message {
            Message::Interest(interest) => self.core.pubsub.node_wants(&node, &interest),
            Message::InterestNoted {
                token,
                knows_wildcard,
            } => {
                self.core.pubsub.node_noted(&node, token, knows_wildcard);
            }
            Message::Publish {
                topic,
                event,
                payload,
            } => {
                self.core
                    .pubsub
                    .node_published(topic, Cow::Owned(event.into()), payload);
            }
            Message::Notice(notice) => self.core.notices.receive(notice),
            Message::Usage(usage) => {
                self.core
                    .cluster_usage
                    .receive(&node, usage, self.core.environment.monotonic_ms())
            }
            Message::Stream(message) => self.core.streams.hear(node, message),
            Message::Mail(mail) => self.core.mailboxes.hear(mail),
            Message::Presence(message) => self.core.presence.node_said(node, message),
            Message::Hosted(relayed) => self.hosted.receive(&node, *relayed),
            Message::Poll(forwarded) => {
                if let Some(polls) = self.core.polls.get() {
                    polls.hear(node, forwarded);
                }
            }
        }
    }

    fn polls_missed(&self, node: &NodeKey) {
        if let Some(polls) = self.core.polls.get() {
            polls.missed(node);
        }
    }

    /// Resynchronizes with a node that has just joined, or whose messages may have been lost.
    fn resync_node(&self, node: &NodeKey) {
        self.core.pubsub.node_up(node);
        self.core.streams.node_changed(node);
        self.core.task_channels.missed();
        self.realtime.rooms.handle_loss();
        self.core.queues.hints.missed();
        self.core.notices.missed();
        self.core.mailboxes.missed();
        self.core.cluster_usage.node_up();
        self.hosted.node_up(node);
        self.polls_missed(node);
    }
}
