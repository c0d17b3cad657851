//! Reports to the sender of an event that the instance could not handle the event.

use std::borrow::Cow;

use smol_str::SmolStr;

use super::clients::InstanceClients;
use super::effects::InstanceEffects;
use super::queue::{Source, Waiting};
use crate::hosted::client::{self, ClientFrame};
use crate::hosted::event::{Body, Event};
use crate::hosted::relay::{Failure, Part, ToEdge};

/// Returns the id of the call, if the event is a client's call of a method.
pub(super) fn client_call_id(event: &Event) -> Option<SmolStr> {
    match event {
        Event::Call { id, .. } => Some(id.clone()),
        // The text search only avoids parsing messages that cannot be calls.
        Event::Message(Body::Text(text)) if text.contains("\"rpc\"") => match client::read(text)? {
            ClientFrame::Call { id, .. } => Some(id),
            ClientFrame::Write { .. } | ClientFrame::Resume { .. } => None,
        },
        _ => None,
    }
}

/// Fails an event. A request or a method call gets an error response. A client's other events have
/// no response, so the client's socket is closed instead.
pub(super) fn reject_event(
    queued: &Waiting,
    failure: Failure,
    message: Cow<'static, str>,
    clients: &mut InstanceClients,
    effects: &mut InstanceEffects,
) {
    let Source::Client(client_id, seq) = queued.source else {
        return effects.respond(&queued.source, Part::Failed(failure, message));
    };

    if let Some(call_id) = client_call_id(&queued.event)
        && !clients.is_raw(client_id)
    {
        let reply = client::failure(&call_id, &message).into();
        return clients.notify_edge(client_id, ToEdge::Ended(seq, Some(reply)), effects);
    }

    let (close_code, reason) = match failure {
        Failure::TooLarge => (1009, &*message),
        Failure::NoStart | Failure::Threw => (1011, &*message),
        Failure::Interrupted => (1012, client::MESSAGE_LOST),
        Failure::Moved | Failure::NotRun => (1013, &*message),
    };

    match queued.event {
        Event::Connect(_) | Event::Closed(_) => {
            clients.dismiss(client_id, close_code, reason, effects)
        }
        _ => clients.close(client_id, close_code, reason, effects),
    }
}
