//! Gives what the cluster says to the part of the node that it concerns.

use std::borrow::Cow;
use std::sync::Weak;

use muster_protocol::cluster::{Message, NodeKey};

use super::Core;
use crate::cluster::{Event, Receiver};

pub(super) struct Dispatcher(pub Weak<Core>);

impl Receiver for Dispatcher {
    fn receive(&self, event: Event) {
        let Some(core) = self.0.upgrade() else { return };
        match event {
            Event::Message(node, message) => core.hear(node, *message),
            Event::Up(node) => {
                core.presence.node_up(node.clone());
                core.tell_anew(&node);
            }
            Event::Reset(node) => {
                core.presence.node_reset(node.clone());
                core.hosted.node_lost(&node);
                core.tell_anew(&node);
            }
            Event::Down(node) => {
                core.presence.node_down(node.clone());
                core.usage.node_down(&node);
                core.pubsub.node_down(&node);
                core.streams.node_changed(&node);
                core.polls_missed(&node);
                core.realtime.missed();
                core.tasks.queues.missed();
                core.hosted.node_lost(&node);
            }
        }
    }
}

impl Core {
    /// Another node says something.
    fn hear(&self, node: NodeKey, message: Message) {
        match message {
            Message::Interest(interest) => self.pubsub.node_wants(&node, &interest),
            Message::InterestNoted { token } => self.pubsub.node_noted(&node, token),
            Message::Publish { topic, event, payload } => {
                self.pubsub.publish_here(topic, Cow::Owned(event.into()), payload);
            }
            Message::Notice(notice) => self.notices.receive(notice),
            Message::Usage(usage) => self.usage.receive(&node, usage, self.environment.monotonic_ms()),
            Message::Stream(message) => self.streams.hear(node, message),
            Message::Mail(mail) => self.mailboxes.hear(mail),
            Message::Presence(message) => self.presence.node_said(node, message),
            Message::Hosted(relayed) => self.hosted.hear(&node, *relayed),
            Message::Poll(passed) => {
                if let Some(polls) = self.polls.get() {
                    polls.hear(node, passed);
                }
            }
        }
    }

    fn polls_missed(&self, node: &NodeKey) {
        if let Some(polls) = self.polls.get() {
            polls.missed(node);
        }
    }

    /// Another node has come up, or it and this one may have missed something of each other.
    fn tell_anew(&self, node: &NodeKey) {
        self.pubsub.node_up(node);
        self.streams.node_changed(node);
        self.task_channels.missed();
        self.realtime.missed();
        self.tasks.queues.missed();
        self.notices.missed();
        self.mailboxes.missed();
        self.usage.node_up();
        self.hosted.node_up(node);
        self.polls_missed(node);
    }
}
