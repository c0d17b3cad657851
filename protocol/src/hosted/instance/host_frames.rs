//! Applies the output of an instance's code: messages to clients, state updates, responses to
//! events, and requests to the server. The frames arrive here only after all earlier changes have
//! been stored.

use super::InstanceEffect;
use super::clients::InstanceClients;
use super::effects::InstanceEffects;
use super::queue::{InstanceEventQueue, InstanceEventSource, QueuedInstanceEvent};
use super::rejection::reject_event;
use super::run::HostedRun;
use crate::hosted::client;
use crate::hosted::event::{HostedBody, InstanceEvent};
use crate::hosted::frame::{
    EventOutput, HostRequest, InstanceFrame, MessageRecipients, ProfileUpdate, ToHost,
};
use crate::hosted::names::InstanceKey;
use crate::hosted::relay::{InstanceFailure, ResponsePart, ToEdge};
use crate::hosted::storage::HostRequestError;
use crate::limits::Limits;

/// The error that outside callers see. They must never see the exception that the agent's code
/// threw.
const GENERIC_ERROR: &str = "the agent failed";

/// Applies the host's frames to an instance. It borrows the fields of the instance that the frames
/// can change.
pub(super) struct HostFrameHandler<'a> {
    pub key: &'a InstanceKey,
    pub limits: &'a Limits,
    pub now_ms: u64,
    pub queue: &'a mut InstanceEventQueue,
    pub clients: &'a mut InstanceClients,
    pub run: &'a mut HostedRun,
    pub effects: &'a mut InstanceEffects,
}

impl HostFrameHandler<'_> {
    pub fn apply(&mut self, frame: InstanceFrame) {
        match frame {
            InstanceFrame::Connection(client_id, update) => self.update_profile(client_id, update),
            InstanceFrame::Send { to, body } => self.send_message(to, &body),
            InstanceFrame::State { value, from } if !self.run.is_deleted => {
                self.clients
                    .broadcast_state(&value, from, self.now_ms, self.effects);
                self.run.state = Some(value);
            }
            InstanceFrame::State { .. } | InstanceFrame::Pages { .. } => {}
            InstanceFrame::Close {
                client,
                code,
                reason,
                is_replaced,
            } => {
                if is_replaced {
                    self.dismiss_replaced(client, code, &reason);
                } else {
                    self.clients.close(client, code, &reason, self.effects);
                }
            }
            InstanceFrame::Part { event, output } => self.forward_partial_output(event, output),
            InstanceFrame::Done { event, result } => self.finish_event(event, result),
            InstanceFrame::Request(request_id, request) => self.handle_request(request_id, request),
            // These frames end the run, so the instance handles them itself.
            InstanceFrame::Idle | InstanceFrame::Stopped => {}
        }
    }

    /// Removes a client that has reconnected, without waiting for its old socket to close. That
    /// socket is usually dead, and a restarted instance must not be told about it again.
    fn dismiss_replaced(&mut self, client_id: u64, code: u16, reason: &str) {
        for (event_id, queued) in &self.run.in_flight {
            if queued.source.is_client(client_id)
                && matches!(queued.event, InstanceEvent::Call { .. })
            {
                self.run.cancel_event(*event_id, self.effects);
            }
        }

        if let Some(node) = self.clients.lost_node_of(client_id) {
            self.effects
                .push(InstanceEffect::DisconnectClient(node, client_id));
        }
        self.clients.dismiss(client_id, code, reason, self.effects);
    }

    fn send_message(&mut self, to: MessageRecipients, body: &HostedBody) {
        if body.as_text().is_some_and(client::crashes_clients) && !self.run.is_raw() {
            return;
        }

        match to {
            MessageRecipients::One(client_id) => {
                self.clients.write(&[client_id], body, self.effects)
            }
            MessageRecipients::All { except } => {
                self.clients.broadcast(&except, body, self.effects)
            }
        }
    }

    fn send_state(&mut self, client_id: u64) {
        let state = self.run.state.as_ref();
        self.clients
            .send_state([client_id], state, self.now_ms, self.effects);
    }

    fn handle_request(&mut self, request_id: u64, request: HostRequest) {
        let calls_max = self.limits.hosted_calls_max;
        let result = match request {
            HostRequest::Agent(call) if self.run.calls_in_progress < calls_max => {
                self.run.calls_in_progress += 1;
                return self
                    .effects
                    .push(InstanceEffect::Call(self.run.id(), request_id, call));
            }
            HostRequest::Agent(_) => Err(HostRequestError {
                message: format!(
                    "an agent can have at most {calls_max} calls to other agents in progress"
                ),
                is_retryable: true,
            }),
            // Store commands are normally sent to the store before they reach this point. A command
            // gets here only if the instance was deleted.
            HostRequest::Store(_) => Err("this agent was deleted".to_owned().into()),
            HostRequest::Sync => Ok(None),
            HostRequest::Invalid(reason) => Err(reason.into()),
        };

        self.run
            .send_frame(&ToHost::response(request_id, &result), self.effects);
    }

    /// Updates a client's profile. The first update means that the agent's code has accepted the
    /// client.
    fn update_profile(&mut self, client_id: u64, update: ProfileUpdate) {
        let (Some(client), Some(class)) = (self.clients.get_mut(client_id), self.run.class())
        else {
            return;
        };

        let profile = &mut client.profile;
        if let Some(tags) = update.tags {
            profile.tags = tags;
        }
        if update.state.is_some() {
            profile.state = update.state;
        }
        profile.readonly = update.readonly.unwrap_or(profile.readonly);
        profile.receives_sdk_frames = update.protocol.unwrap_or(profile.receives_sdk_frames);
        profile.redelivers_messages = class.redelivers_messages;
        profile.raw = class.raw;
        profile.closes_on_interruption = class.closes_clients_on_interruption;

        let is_first_update = !std::mem::replace(&mut profile.is_accepted, true);
        if is_first_update && profile.receives_sdk_frames && !profile.raw {
            let sends_identity = class.sends_identity;
            self.send_initial_frames(client_id, sends_identity);
        }
        self.clients.send_profile(client_id, self.effects);
    }

    /// Sends the frames that the client SDK expects at the start of a connection.
    fn send_initial_frames(&mut self, client_id: u64, sends_identity: bool) {
        if sends_identity {
            let identity =
                client::identity_frame(&self.key.class, &self.key.name, self.run.state.is_some());
            self.clients
                .write(&[client_id], &identity.into(), self.effects);
        }
        self.send_state(client_id);
        self.clients.write(
            &[client_id],
            &HostedBody::Text(client::EMPTY_MCP_FRAME.into()),
            self.effects,
        );
    }

    fn forward_partial_output(&mut self, event_id: u64, output: EventOutput) {
        let Some(queued) = self.run.in_flight.get(&event_id) else {
            return;
        };
        if self.run.streaming.len() < self.limits.hosted_connections_max {
            self.run.streaming.insert(event_id);
        }

        let parts = match (&queued.event, &queued.source) {
            (InstanceEvent::Call { id, .. }, InstanceEventSource::Client(client_id, _)) => {
                let chunk = client::call_result_frame(id, output.value.as_ref(), false);
                return self
                    .clients
                    .write(&[*client_id], &chunk.into(), self.effects);
            }
            (InstanceEvent::Request(_), _) => [
                output.head.map(ResponsePart::Head),
                output.body.map(ResponsePart::Body),
            ],
            (InstanceEvent::Task { .. }, _) => [output.value.map(ResponsePart::Chunk), None],
            _ => return,
        };
        for part in parts.into_iter().flatten() {
            self.effects.respond(&queued.source, part);
        }
    }

    fn finish_event(&mut self, event_id: u64, result: Result<EventOutput, String>) {
        self.run.streaming.remove(&event_id);
        if let Some(queued) = self.run.in_flight.remove(&event_id) {
            match queued.source {
                InstanceEventSource::Client(client_id, seq) => {
                    self.finish_client_event(client_id, seq, &queued, result)
                }
                _ => self.finish_request(&queued, result),
            }
        }

        if self.run.in_flight.is_empty() {
            // A B-tree keeps its root node after its last entry is removed, and that node is larger
            // than the rest of an idle instance. Clearing the tree frees the node.
            self.run.in_flight.clear();
            self.run.streaming.clear();
        }
    }

    fn finish_request(
        &mut self,
        queued: &QueuedInstanceEvent,
        result: Result<EventOutput, String>,
    ) {
        match result {
            Ok(EventOutput { value, head, body }) => {
                let parts = [
                    head.map(ResponsePart::Head),
                    body.map(ResponsePart::Body),
                    value.map(ResponsePart::Value),
                    Some(ResponsePart::End),
                ];
                for part in parts.into_iter().flatten() {
                    self.effects.respond(&queued.source, part);
                }
            }
            Err(error) => {
                let is_http_request = matches!(queued.event, InstanceEvent::Request(_));
                let message = if is_http_request {
                    GENERIC_ERROR.into()
                } else {
                    error.into()
                };
                reject_event(
                    queued,
                    InstanceFailure::Threw,
                    message,
                    self.clients,
                    self.effects,
                );
            }
        }
    }

    fn finish_client_event(
        &mut self,
        client_id: u64,
        seq: u64,
        queued: &QueuedInstanceEvent,
        result: Result<EventOutput, String>,
    ) {
        let mut reply = None;
        match (&queued.event, result) {
            (InstanceEvent::Connect(_), result) => {
                if result.is_err() {
                    self.clients
                        .close(client_id, 1011, GENERIC_ERROR, self.effects);
                }
                if let Some(client) = self.clients.get_mut(client_id) {
                    client.profile.is_connect_finished = true;
                }
                self.queue.restore_deferred(client_id);
            }
            (InstanceEvent::Closed(_), _) => return self.clients.remove(client_id, self.effects),
            (InstanceEvent::SetState(_), Ok(_)) => {
                self.clients
                    .record_write(client_id, queued.queued_at_ms, self.now_ms)
            }
            (InstanceEvent::SetState(_), Err(error)) => {
                let error = if error.is_empty() {
                    client::STATE_REJECTED
                } else {
                    &error
                };
                self.clients.write(
                    &[client_id],
                    &client::state_rejected_frame(error).into(),
                    self.effects,
                );
                // The current state is sent again, because the client would otherwise keep its
                // rejected state.
                self.send_state(client_id);
            }
            (InstanceEvent::Call { id, .. }, Ok(output)) => {
                reply = Some(client::call_result_frame(id, output.value.as_ref(), true))
            }
            (InstanceEvent::Call { id, .. }, Err(error)) => {
                reply = Some(client::call_error_frame(id, &error))
            }
            _ => {}
        }

        let ended = ToEdge::EventFinished(seq, reply.map(HostedBody::from));
        self.clients.notify_edge(client_id, ended, self.effects);
    }
}
