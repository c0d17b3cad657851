//! Recognises the events that end a task, so that such an event can be exempted from a rate limit.
//! [`crate::services::endings`] decides about the exemption.

use muster_protocol::base::json::parse_object;
use muster_protocol::queues::request::ClaimRef;
use muster_protocol::wire::topic::event;

use super::ClientPush;
use crate::services::endings::EndingTarget;
use crate::services::requests::conversation_to_stop;

/// What an event ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EndingEvent {
    /// The task of the topic `task:<id>`.
    JoinedTask,
    /// The task that the payload names, on the topic `agent:<id>`.
    NamedTask,
    /// The open turns of the conversation that the payload names, on the topic `agent:<id>`.
    NamedConversation,
}

impl EndingEvent {
    /// Returns `None` if the event ends no task on any topic.
    pub fn parse(event_name: &str) -> Option<Self> {
        Some(match event_name {
            event::COMPLETE | event::ERROR | event::CANCEL => Self::JoinedTask,
            event::TASK_COMPLETE | event::TASK_FAIL | event::TASK_CANCEL => Self::NamedTask,
            event::CONVERSATION_STOP => Self::NamedConversation,
            _ => return None,
        })
    }

    /// Returns the task or conversation that the event's payload names.
    pub(super) fn named_target(self, push: ClientPush<'_>) -> Option<EndingTarget> {
        let socket = push.socket;
        let payload = push.payload.json().ok()?.as_str();
        match self {
            Self::JoinedTask => None,
            Self::NamedTask => {
                let named: ClaimRef = parse_object(payload).ok()?;
                Some(EndingTarget::Task(named.task_id))
            }
            Self::NamedConversation => {
                conversation_to_stop(&socket.principal, payload, &socket.core.limits)
            }
        }
    }
}
