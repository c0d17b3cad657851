//! Reports to the sender of an event that the instance could not handle the event.

use std::borrow::Cow;

use smol_str::SmolStr;

use super::clients::InstanceClients;
use super::effects::InstanceEffects;
use super::queue::{InstanceEventSource, QueuedInstanceEvent};
use crate::hosted::client::{self, AgentClientFrame};
use crate::hosted::event::{HostedBody, InstanceEvent};
use crate::hosted::relay::{InstanceFailure, ResponsePart, ToEdge};

/// Returns the id of the call, if the event is a client's call of a method.
pub(super) fn client_call_id(event: &InstanceEvent) -> Option<SmolStr> {
    match event {
        InstanceEvent::Call { id, .. } => Some(id.clone()),
        // Searching for `"rpc"` is an optimisation. A message without it cannot be a call, and need
        // not be parsed.
        InstanceEvent::Message(HostedBody::Text(text)) if text.contains("\"rpc\"") => {
            match client::parse_frame(text)? {
                AgentClientFrame::Call { id, .. } => Some(id),
                AgentClientFrame::SetState { .. } | AgentClientFrame::Resume { .. } => None,
            }
        }
        _ => None,
    }
}

/// Fails an event. A request or a method call gets an error response. A client's other events have
/// no response, so the client's socket is closed instead.
pub(super) fn reject_event(
    queued: &QueuedInstanceEvent,
    failure: InstanceFailure,
    message: Cow<'static, str>,
    clients: &mut InstanceClients,
    effects: &mut InstanceEffects,
) {
    let InstanceEventSource::Client(client_id, seq) = queued.source else {
        return effects.respond(&queued.source, ResponsePart::Failed(failure, message));
    };

    if let Some(call_id) = client_call_id(&queued.event)
        && !clients.is_raw(client_id)
    {
        let reply = client::call_error_frame(&call_id, &message).into();
        return clients.notify_edge(client_id, ToEdge::EventFinished(seq, Some(reply)), effects);
    }

    // The WebSocket close codes mean: 1009 message too big, 1011 internal error, 1012 service
    // restart, 1013 try again later.
    let (close_code, reason) = match failure {
        InstanceFailure::TooLarge => (1009, &*message),
        InstanceFailure::StartFailed | InstanceFailure::Threw => (1011, &*message),
        InstanceFailure::Interrupted => (1012, client::MESSAGE_LOST),
        InstanceFailure::Moved | InstanceFailure::NotRun => (1013, &*message),
    };

    match queued.event {
        // `dismiss` also forgets the client, so that the agent's code gets no close event for it.
        InstanceEvent::Connect(_) | InstanceEvent::Closed(_) => {
            clients.dismiss(client_id, close_code, reason, effects)
        }
        _ => clients.close(client_id, close_code, reason, effects),
    }
}
