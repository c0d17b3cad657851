//! Sends a published message to the three kinds of recipients: the channel's ordinary subscribers,
//! the subscribers of wildcard patterns, and groups.

use std::sync::Arc;

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;

use super::MESSAGE_EVENT;
use super::groups::GroupRouter;
use super::patterns::PatternRouter;
use super::rooms::channel_topic;
use crate::pubsub::PubSub;

pub(super) struct Fanout {
    pub pubsub: Arc<PubSub>,
    pub patterns: Arc<PatternRouter>,
    pub groups: GroupRouter,
}

impl Fanout {
    /// Sends `message` to all recipients. Pattern subscribers need a version of the message that
    /// includes the channel's name. `encode_with_channel` builds that version, and is called only
    /// if the app may have pattern subscribers.
    pub fn send(
        &self,
        app: AppId,
        channel: &str,
        has_groups: bool,
        message: Json,
        encode_with_channel: impl FnOnce() -> Json,
    ) {
        self.patterns.publish(app, encode_with_channel);

        let topic = channel_topic(app, channel);
        if has_groups {
            self.groups.publish(&topic, &message);
        }
        self.pubsub.publish(&topic, MESSAGE_EVENT, message);
    }
}
