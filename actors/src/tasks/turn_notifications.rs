//! Publishes notifications that a conversation, or an owner's list of conversations, has changed.

use muster_protocol::base::ids::ConversationId;
use muster_protocol::base::json::Json;
use muster_protocol::base::text::hex;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::conversations::view::TurnChange;

use crate::pubsub::PubSub;

pub const TURN_EVENT: &str = "conversation.turn";
pub const UPDATED_EVENT: &str = "conversation.updated";

pub fn conversation_topic(id: ConversationId) -> String {
    format!("conversation:{id}")
}

pub fn notify_turn(pubsub: &PubSub, change: &TurnChange) {
    pubsub.publish_with(&conversation_topic(change.conversation), TURN_EVENT, || {
        Json::from_value(change)
    });
}

pub fn notify_changed(pubsub: &PubSub, id: ConversationId, event: &'static str) {
    pubsub.publish_with(&conversation_topic(id), event, Json::empty_object);
}

pub fn list_topic(owner: &ConversationOwner) -> String {
    format!("conversations:{}", hex(&owner.id()))
}

pub fn notify_list_changed(pubsub: &PubSub, owner: &ConversationOwner) {
    pubsub.publish_with(
        &list_topic(owner),
        "conversations.changed",
        Json::empty_object,
    );
}
