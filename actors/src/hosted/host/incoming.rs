//! Handles the frames that arrive from a host. A frame belongs to a running instance of an agent,
//! to a call to another agent, or to a tunnel.

use std::sync::Arc;

use muster_protocol::hosted::frame::{FromHost, HostRequest, InstanceFrame, ToHost};
use muster_protocol::hosted::instance::InstanceInput;
use muster_protocol::hosted::relay::HostUpdate;
use muster_protocol::hosted::storage::HostRequestError;

use super::{HostSession, HostSessionState};
use crate::hosted::host_socket::HostSocket;
use crate::runtime::span;

impl HostSession {
    /// Handles a frame from the host. If the host has already reconnected, a late frame from its
    /// old socket is ignored. The frame is not counted as received, so the host resends it on the
    /// new socket.
    pub fn handle_frame(
        self: &Arc<Self>,
        socket: &HostSocket,
        frame: FromHost,
        text: &str,
    ) -> Result<(), &'static str> {
        let mut state = self.state.lock();
        if !state.is_current_socket(socket) {
            return Ok(());
        }

        if !matches!(frame, FromHost::Ack(_)) && state.link.receive(text.len()) {
            state.acknowledge();
        }

        match frame {
            FromHost::Hello(_) => return Err("a host must send the `hello` frame only once"),
            FromHost::Ack(frames_received) if state.link.apply_ack(frames_received) => {}
            FromHost::Ack(_) => {
                return Err("the host acknowledged more frames than the server sent");
            }
            FromHost::Instance(run_id, frame) => {
                self.forward_to_owner(&mut state, socket, run_id, frame, text)
            }
            FromHost::Request(request_id, request) => {
                self.handle_request(&mut state, request_id, request)
            }
            FromHost::Tunnel(tunnel_id, frame) => {
                drop(state);
                return self.tunnels.handle_frame(tunnel_id, frame, &self.classes);
            }
            FromHost::Drain => {
                drop(state);
                self.drain(1000);
                return Ok(());
            }
        }

        self.advance(state);
        Ok(())
    }

    /// Forwards a frame to the node that owns the run's instance.
    fn forward_to_owner(
        self: &Arc<Self>,
        state: &mut HostSessionState,
        socket: &HostSocket,
        run_id: u64,
        frame: InstanceFrame,
        text: &str,
    ) {
        let Some(run) = state.runs.get_mut(&run_id) else {
            return;
        };

        // A host may have only a limited number of events in progress. An event stops counting
        // against that limit as soon as its response begins. Event 0, which starts the instance,
        // never counts.
        let streams_max = self.services.relay.context.limits.hosted_connections_max;
        let frees_slot = match frame {
            InstanceFrame::Part { event, .. } => {
                run.streaming_events.len() < streams_max && run.streaming_events.insert(event)
            }
            InstanceFrame::Done {
                event: event @ 1.., ..
            } => !run.streaming_events.remove(&event),
            _ => false,
        };

        if frees_slot && run.events_in_progress > 0 {
            run.events_in_progress -= 1;
            state.events_in_progress -= 1;
        }

        run.unprocessed_bytes += text.len();
        state.unprocessed_bytes += text.len();
        if run.owner == *self.services.relay.context.cluster.me() {
            return self.services.instances.notify(
                &run.key,
                InstanceInput::InstanceFrame(run_id, frame, text.len()),
            );
        }

        let owner = run.owner.clone();
        if !self.notify_owner(state, run_id, HostUpdate::Frame(text.to_owned())) {
            // The send failed. The link may still be healthy, because the frame may just have been
            // too large. The run must end even then, because the owner has missed this frame and
            // must not apply the later ones.
            self.notify_owner(state, run_id, HostUpdate::Lost);
        } else if self.services.relay.is_congested(&owner) {
            state.is_congested = true;
            let host = self.clone();
            let on_clear = move || host.state.lock().is_congested = false;
            self.services
                .relay
                .wake_when_uncongested(owner, &socket.sink, on_clear);
        }
    }

    /// Handles a request from code outside any instance.
    fn handle_request(
        self: &Arc<Self>,
        state: &mut HostSessionState,
        request_id: u64,
        request: HostRequest,
    ) {
        let calls_max = self.services.relay.context.limits.hosted_calls_max;
        let problem = match request {
            HostRequest::Agent(call) if state.calls_in_progress < calls_max => {
                state.calls_in_progress += 1;
                let ticket = state.call_order.next_ticket();
                let host = self.clone();
                span::spawn(async move {
                    let result = host
                        .services
                        .calls
                        .call(&host.identity.owners(), *call, ticket)
                        .await;
                    let mut state = host.state.lock();
                    state.calls_in_progress -= 1;
                    state
                        .link
                        .send(ToHost::response(request_id, &result).to_json());
                    host.advance(state);
                });
                return;
            }
            HostRequest::Agent(_) => HostRequestError {
                message: format!(
                    "a host can make at most {calls_max} concurrent calls to agents. Retry when a call has finished"
                ),
                is_retryable: true,
            },
            HostRequest::Store(_) | HostRequest::Sync => {
                "this request is allowed only from inside an agent instance"
                    .to_owned()
                    .into()
            }
            HostRequest::Invalid(reason) => reason.into(),
        };
        state
            .link
            .send(ToHost::response(request_id, &Err(problem)).to_json());
    }
}
