//! Moves an instance's events into its queue, and from the queue to the host. Events that cannot be
//! handled are rejected.
//!
//! `effects` collects the messages that the caller must send.

use std::borrow::Cow;
use std::collections::BTreeMap;

use smol_str::SmolStr;

use super::InstanceEffect;
use super::clients::InstanceClients;
use super::effects::InstanceEffects;
use super::queue::{InstanceEventQueue, InstanceEventSource, QueuedInstanceEvent};
use super::rejection::{client_call_id, reject_event};
use super::run::{HostedRun, HostedRunPhase};
use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::hosted::INTERRUPTIONS_MAX;
use crate::hosted::client::{self, AgentClientFrame};
use crate::hosted::event::{HostedBody, InstanceEvent};
use crate::hosted::frame::{self, ToHost};
use crate::hosted::relay::{
    HostCommand, InstanceFailure, InstanceRequest, ResponsePart, SequencedEvent, ToEdge,
};
use crate::hosted::sizes::HostedSizeLimits;
use crate::limits::Limits;
use crate::wire::websocket::CloseCode;

/// The space that is reserved for wrapping a frame in a message between nodes.
const ENVELOPE_BYTES: usize = 1_024;
/// The id of a call is limited in size, because every chunk of the response repeats it.
const CALL_ID_BYTES_MAX: usize = 256;
/// How long the messages of a client that has left wait for the instance to start. No socket holds
/// them any more, so without a limit they would stay in memory for as long as there is no host.
const DEPARTED_WAIT_MS: u64 = 300_000;

/// Queues, sends and rejects an instance's events. It borrows the fields of the instance that are
/// needed for this.
pub(super) struct InstanceEventDispatcher<'a> {
    pub limits: &'a Limits,
    pub now_ms: u64,
    pub queue: &'a mut InstanceEventQueue,
    pub clients: &'a mut InstanceClients,
    pub run: &'a mut HostedRun,
    pub effects: &'a mut InstanceEffects,
}

impl InstanceEventDispatcher<'_> {
    fn is_queue_full(&self) -> bool {
        self.queue.has_reached(
            self.limits.hosted_queue_events_max,
            self.limits.hosted_queue_bytes_max,
        )
    }

    fn enqueue(
        &mut self,
        source: InstanceEventSource,
        event: InstanceEvent,
        props: Option<Json>,
        is_redelivery: bool,
    ) {
        // An event has a timeout only if its sender is waiting for a response.
        let timeout_ms = match (&source, &event) {
            (InstanceEventSource::Client(client_id, _), _) => {
                let is_call = !self.clients.is_raw(*client_id) && client_call_id(&event).is_some();
                is_call.then_some(self.limits.hosted_call_wait_ms)
            }
            (_, InstanceEvent::Request(_) | InstanceEvent::Timer(_)) => {
                Some(self.limits.hosted_request_wait_ms)
            }
            _ => Some(self.limits.hosted_call_wait_ms),
        };

        self.queue.push(QueuedInstanceEvent {
            source,
            event,
            props,
            queued_at_ms: self.now_ms,
            expires_ms: timeout_ms.map(|timeout_ms| self.now_ms.saturating_add(timeout_ms)),
            is_redelivery,
            interruptions: 0,
        });
    }

    /// Queues a client's event, and pauses the client if the queue is now full.
    pub fn accept_client_event(&mut self, client_id: u64, event: SequencedEvent) {
        self.enqueue(
            InstanceEventSource::Client(client_id, event.seq),
            event.event,
            None,
            event.is_redelivery,
        );
        if self.is_queue_full() {
            self.clients.pause(client_id, self.effects);
        }
    }

    /// Queues the close event of a client that has disconnected. `is_start_blocked` means that the
    /// instance is waiting for a host or for a retry.
    pub fn accept_disconnect(
        &mut self,
        client_id: u64,
        close_event: SequencedEvent,
        is_start_blocked: bool,
    ) {
        let Some(client) = self
            .clients
            .get_mut(client_id)
            .filter(|client| !client.has_left)
        else {
            return;
        };
        client.has_left = true;
        let is_announced = client.is_announced;
        let connection_id = client.profile.id.clone();

        // Messages that a client sent just before it disconnected are still delivered. But clients
        // that have left cannot be paused, so new ones must not add to a full queue.
        if !is_announced && self.is_queue_full() {
            return self.forget_client(client_id);
        }
        if !is_announced && is_start_blocked {
            if !self.queue.has_message_from(client_id) {
                return self.forget_client(client_id);
            }

            let expires_ms = self.now_ms.saturating_add(DEPARTED_WAIT_MS);
            self.queue.expire_connect_at(client_id, expires_ms);
            self.clients
                .departed
                .insert(client_id, connection_id.clone());
        }

        for (event_id, queued) in &self.run.in_flight {
            if queued.source.is_client(client_id)
                && matches!(queued.event, InstanceEvent::Call { .. })
            {
                self.run.cancel_event(*event_id, self.effects);
            }
        }

        let source = InstanceEventSource::Client(client_id, close_event.seq);
        self.enqueue(source, close_event.event, None, close_event.is_redelivery);
        self.resume_newcomers(&connection_id);
    }

    /// Removes a client that has left, together with its events. The agent's code is not told.
    fn forget_client(&mut self, client_id: u64) {
        let dropped = self
            .queue
            .extract(|queued| queued.source.is_client(client_id));
        if dropped.iter().any(QueuedInstanceEvent::is_client_message) {
            self.effects.push(InstanceEffect::ReportDroppedMessages);
        }
        self.clients.remove(client_id, self.effects);
    }

    /// Tries again to connect the clients that wait for the holder of this connection id.
    pub fn resume_newcomers(&mut self, connection_id: &SmolStr) {
        for client_id in self.clients.newcomers_with(connection_id) {
            self.queue.restore_deferred(client_id);
        }
    }

    /// Turns away the clients that want the connection id of a client that has answered a ping.
    pub fn accept_pong(&mut self, holder: u64) {
        let Some(client) = self.clients.get(holder) else {
            return;
        };
        let connection_id = client.profile.id.clone();
        self.clients.connection_ids.record_pong(holder);

        for client_id in self.clients.newcomers_with(&connection_id) {
            // The events of a client that is gone are dropped when they reach the front of the queue.
            self.queue.restore_deferred(client_id);
            self.clients.dismiss(
                client_id,
                CloseCode::Replaced.number(),
                "another client is connected with this connection id",
                self.effects,
            );
        }
    }

    /// Queues a request from a caller without a socket, or rejects it if the queue is full.
    pub fn accept_request(&mut self, node: NodeKey, request_id: u64, request: InstanceRequest) {
        let source = InstanceEventSource::Request(node, request_id);
        if self.is_queue_full() {
            let error = ResponsePart::Failed(
                InstanceFailure::NotRun,
                "too many messages are queued for this agent".into(),
            );
            return self.effects.respond(&source, error);
        }

        self.enqueue(source, request.event, request.props, request.is_redelivery);
    }

    /// Tells the host that the caller has read more of a streamed response.
    pub fn forward_read_progress(&mut self, source: &InstanceEventSource, bytes: usize) {
        let in_flight = self
            .run
            .in_flight
            .iter()
            .find(|(_, queued)| queued.source == *source);
        if let Some((&event_id, _)) = in_flight {
            let frame = ToHost::ReadProgress {
                run_id: self.run.id(),
                event_id,
                bytes,
            };
            self.run.send_frame(&frame, self.effects);
        }
    }

    /// Cancels the events whose callers have stopped waiting.
    pub fn cancel(&mut self, is_abandoned: impl Fn(&InstanceEventSource) -> bool) {
        self.queue.extract(|queued| is_abandoned(&queued.source));

        let mut running_event_ids = Vec::new();
        for (event_id, queued) in &mut self.run.in_flight {
            if is_abandoned(&queued.source) {
                queued.source = InstanceEventSource::Abandoned;
                running_event_ids.push(*event_id);
            }
        }

        for event_id in running_event_ids {
            self.run.cancel_event(event_id, self.effects);
        }
    }

    /// Resumes the paused clients once the queue is less than half full.
    pub fn resume_clients(&mut self) {
        let half_events = self.limits.hosted_queue_events_max.div_ceil(2);
        let half_bytes = self.limits.hosted_queue_bytes_max.div_ceil(2);
        if !self.queue.has_reached(half_events, half_bytes) {
            self.clients.resume_all(self.effects);
        }
    }

    /// Sends queued events to the host, as far as its capacity allows.
    pub fn dispatch(&mut self) {
        // Send events only if the instance has started, the host has room, few of the host's frames
        // are waiting for the store, and the instance is not about to move.
        let is_ready = self.run.phase == HostedRunPhase::Running
            && !self.run.is_host_full
            && self.run.unapplied.bytes() < self.limits.hosted_queue_bytes_max
            && !self.run.is_holding_back(self.now_ms);
        if !is_ready {
            return;
        }

        // Two kinds of work do not count against the limit on events in progress. One is a call to
        // another agent, because that agent may call this instance before it responds. The other is
        // a streaming response, which can last for hours.
        let uncounted = self.run.calls_in_progress + self.run.streaming.len();
        let in_flight_max = self
            .limits
            .hosted_events_per_instance_max
            .saturating_add(uncounted);

        while self.run.in_flight.len() < in_flight_max {
            // Each client's events go to the front of the queue, so this keeps the clients' order.
            for client_id in self.clients.departed.take_released().into_iter().rev() {
                self.queue.restore_deferred(client_id);
            }

            let Some(queued) = self.queue.pop() else {
                return;
            };
            match queued.source {
                InstanceEventSource::Client(client_id, seq) => {
                    self.dispatch_client_event(client_id, seq, queued)
                }
                _ => self.dispatch_request(queued),
            }
        }
    }

    fn dispatch_request(&mut self, queued: QueuedInstanceEvent) {
        match &queued.event {
            InstanceEvent::Wake => self.effects.respond(&queued.source, ResponsePart::End),
            // The class requires a credential, but the node that accepted this request did not know
            // that yet, and so did not check for one. Reject the request. When the caller retries,
            // that node will check the caller's credential.
            InstanceEvent::Request(request)
                if request.is_anonymous() && self.run.needs_credential() =>
            {
                self.reject(
                    &queued,
                    InstanceFailure::NotRun,
                    client::NEEDS_CREDENTIAL.into(),
                );
            }
            // An instance runs one timer at a time, so reject a timer that fires while another is
            // running. That can happen if the running timer has replaced or cancelled itself.
            InstanceEvent::Timer(_) if self.run.running_timer().is_some() => {
                let message = "this timer must wait, because another timer is still running";
                self.reject(&queued, InstanceFailure::NotRun, message.into());
            }
            InstanceEvent::Task { host, .. } if !self.run.is_on_host(host) => {
                let message = "the task was claimed for another host";
                self.reject(&queued, InstanceFailure::NotRun, message.into());
            }
            _ => self.send_to_host(queued),
        }
    }

    fn dispatch_client_event(&mut self, client_id: u64, seq: u64, mut queued: QueuedInstanceEvent) {
        // The host of a Cloudflare project never replaces a connection.
        let may_replace = queued.is_connect()
            && self
                .run
                .class()
                .is_some_and(|class| !class.closes_clients_on_interruption);
        if may_replace && self.clients.wait_for_departed(client_id) {
            return self.queue.defer(client_id, queued);
        }
        if may_replace
            && self
                .clients
                .ping_id_holders(client_id, self.now_ms, self.effects)
        {
            return self.queue.defer(client_id, queued);
        }

        let is_raw = self.run.is_raw();
        let needs_credential = self.run.needs_credential();
        let Some(client) = self.clients.get_mut(client_id) else {
            return;
        };

        match &queued.event {
            InstanceEvent::Connect(_) if needs_credential && client.profile.caller.is_none() => {
                let code = CloseCode::Restart.number();
                return self.clients.dismiss(
                    client_id,
                    code,
                    client::NEEDS_CREDENTIAL,
                    self.effects,
                );
            }
            InstanceEvent::Connect(_) => client.is_announced = true,
            // A client's other events wait until the agent's `onConnect` handler has finished.
            _ if !client.profile.is_connect_finished => return self.queue.defer(client_id, queued),
            InstanceEvent::Closed(_) => {}
            // The events of a closed client are dropped. This includes the messages that a client
            // sent before `onConnect` rejected it.
            _ if client.is_closed => return,
            InstanceEvent::Message(HostedBody::Text(text)) if !is_raw => {
                match client::parse_frame(text) {
                    Some(AgentClientFrame::SetState { value, prefixed }) => {
                        queued.event = InstanceEvent::SetState(value);
                        if prefixed && !client.profile.uses_prefixed_state {
                            client.profile.uses_prefixed_state = true;
                            self.clients.send_profile(client_id, self.effects);
                        }
                    }
                    Some(AgentClientFrame::Call { id, .. }) if id.len() > CALL_ID_BYTES_MAX => {
                        return self.clients.close(
                            client_id,
                            1009,
                            "a call id must be at most 256 bytes",
                            self.effects,
                        );
                    }
                    Some(AgentClientFrame::Call { id, method, args }) => {
                        queued.event = InstanceEvent::Call { id, method, args }
                    }
                    Some(AgentClientFrame::Resume { probe }) => {
                        let reply = client::nothing_to_resume_frame(probe.as_deref());
                        let ended = ToEdge::EventFinished(seq, Some(reply.into()));
                        return self.clients.notify_edge(client_id, ended, self.effects);
                    }
                    None => {}
                }
            }
            _ => {}
        }

        self.send_to_host(queued);
    }

    fn send_to_host(&mut self, queued: QueuedInstanceEvent) {
        let client = match queued.source {
            InstanceEventSource::Client(client_id, _) => self
                .clients
                .get(client_id)
                .map(|client| (client_id, client)),
            _ => None,
        };
        let profile = client.map(|(client_id, client)| (client_id, &client.profile));
        let has_client_left = client.is_some_and(|(_, client)| client.has_left);

        self.run.last_event_id += 1;
        let event_id = self.run.last_event_id;
        let frame = frame::encode_event(
            self.run.id(),
            event_id,
            profile,
            &queued.event,
            queued.is_redelivery,
        );

        let bytes_max = HostedSizeLimits::from_limits(self.limits).frame_bytes_max();
        if frame.as_bytes().len() + ENVELOPE_BYTES > bytes_max {
            let message = format!(
                "the data sent to the hosted agent is too large. As JSON, it exceeds the limit of {bytes_max} bytes"
            );
            return self.reject(&queued, InstanceFailure::TooLarge, message.into());
        }

        self.run
            .send_command(HostCommand::Event(frame), self.effects);
        if has_client_left && matches!(queued.event, InstanceEvent::Call { .. }) {
            // The client has left, but the call still runs for its side effects. Its output is
            // cancelled, because a stream that nobody reads would never end.
            self.run.cancel_event(event_id, self.effects);
        }
        self.run.in_flight.insert(event_id, queued);
    }

    fn reject(
        &mut self,
        queued: &QueuedInstanceEvent,
        failure: InstanceFailure,
        message: Cow<'static, str>,
    ) {
        reject_event(queued, failure, message, self.clients, self.effects);
    }

    /// Rejects the queued events that match `predicate`.
    pub fn reject_queued(
        &mut self,
        predicate: impl Fn(&QueuedInstanceEvent) -> bool,
        failure: InstanceFailure,
        message: &'static str,
    ) {
        let rejected = self.queue.extract(predicate);
        // A client that has left cannot be told about the rejection.
        let is_lost = |queued: &QueuedInstanceEvent| {
            queued.is_client_message() && self.has_sender_left(queued)
        };
        if rejected.iter().any(is_lost) {
            self.effects.push(InstanceEffect::ReportDroppedMessages);
        }

        for queued in rejected {
            self.reject(&queued, failure, message.into());
        }
    }

    fn has_sender_left(&self, queued: &QueuedInstanceEvent) -> bool {
        let InstanceEventSource::Client(client_id, _) = queued.source else {
            return false;
        };
        self.clients
            .get(client_id)
            .is_some_and(|client| client.has_left)
    }

    pub fn reject_expired(&mut self, is_waiting_for_host: bool) {
        let now_ms = self.now_ms;
        if self.queue.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }

        let message = if is_waiting_for_host {
            "No host is available for this agent, so the request did not run. Retry later"
        } else {
            "The request timed out in the agent's queue and did not run. Retry later"
        };
        let is_expired =
            |queued: &QueuedInstanceEvent| queued.expires_ms.is_some_and(|at_ms| now_ms >= at_ms);

        // A `connect` event expires only if its client has left.
        let expired_connects = self
            .queue
            .extract(|queued| queued.is_connect() && is_expired(queued));
        for queued in expired_connects {
            if let InstanceEventSource::Client(client_id, _) = queued.source {
                self.forget_client(client_id);
            }
        }

        self.reject_queued(is_expired, InstanceFailure::NotRun, message);
    }

    /// Cleans up after the instance was deleted. Its clients are disconnected, and the queued
    /// client events and timers are rejected. Other requests stay queued, and will create the
    /// instance again.
    pub fn clear_after_deletion(&mut self) {
        const REASON: &str = "the agent was deleted";
        self.clients.dismiss_all(1001, REASON, self.effects);

        let is_obsolete = |queued: &QueuedInstanceEvent| {
            matches!(queued.source, InstanceEventSource::Client(..))
                || matches!(queued.event, InstanceEvent::Timer(_))
        };
        self.reject_queued(is_obsolete, InstanceFailure::NotRun, REASON);
    }

    /// Handles the events that were on the host when its run ended. Their handlers may have partly
    /// run, so only the events that are safe to repeat are queued again.
    pub fn retry_or_reject(
        &mut self,
        interrupted: BTreeMap<u64, QueuedInstanceEvent>,
        redelivers_messages: bool,
    ) {
        // Each event is pushed to the front of the queue. Iterating in reverse therefore preserves
        // their order.
        for queued in interrupted.into_values().rev() {
            let is_repeatable = match queued.event {
                InstanceEvent::Connect(_)
                | InstanceEvent::SetState(_)
                | InstanceEvent::Closed(_) => true,
                InstanceEvent::Message(_) => redelivers_messages,
                _ => false,
            };

            match queued.source {
                InstanceEventSource::Client(client_id, _) if !self.clients.contains(client_id) => {}
                InstanceEventSource::Client(client_id, _) if is_repeatable => {
                    self.queue.restore_deferred(client_id);
                    let interruptions = queued.interruptions + 1;
                    if interruptions < INTERRUPTIONS_MAX {
                        self.queue.push_front(QueuedInstanceEvent {
                            is_redelivery: true,
                            interruptions,
                            ..queued
                        });
                    } else {
                        let message = "the agent was interrupted repeatedly while it was handling this request";
                        self.reject(&queued, InstanceFailure::Threw, message.into());
                    }
                }
                _ => self.reject(
                    &queued,
                    InstanceFailure::Interrupted,
                    client::CALL_INTERRUPTED.into(),
                ),
            }
        }
    }

    /// Redirects all clients and callers to the node that now owns the instance. The clients' nodes
    /// resend their unfinished events there.
    pub fn hand_over(&mut self) {
        let mut interrupted_seqs: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for queued in self.queue.extract(|_| true) {
            match queued.source {
                InstanceEventSource::Client(client_id, seq) => {
                    if queued.is_redelivery {
                        interrupted_seqs.entry(client_id).or_default().push(seq);
                    }
                }
                source => {
                    let error = ResponsePart::Failed(
                        InstanceFailure::Moved,
                        "the agent is moving to another node".into(),
                    );
                    self.effects.respond(&source, error);
                }
            }
        }

        self.clients.hand_over(interrupted_seqs, self.effects);
    }
}
