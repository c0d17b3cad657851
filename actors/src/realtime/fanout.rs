//! Sends an accepted message to all three kinds of recipients: the pattern subscribers, the groups
//! and the ordinary subscribers of its channel.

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
    /// Pattern subscribers need the channel's name inside the message. `encode_with_channel` is
    /// called only if there may be such a subscriber.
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
