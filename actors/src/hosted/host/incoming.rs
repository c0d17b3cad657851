//! Passes a host's frames on to instances, tunnels and called agents.

use std::sync::Arc;

use muster_protocol::hosted::frame::{FromHost, HostRequest, InstanceFrame, ToHost};
use muster_protocol::hosted::instance::Input;
use muster_protocol::hosted::relay::HostNews;
use muster_protocol::hosted::storage::Problem;

use super::{Host, State};
use crate::hosted::host_connection::Line;
use crate::runtime::span;

impl Host {
    /// Handles a frame from the host. Frames on a replaced connection are not counted, so the host
    /// resends them.
    pub fn handle_frame(
        self: &Arc<Self>,
        line: &Line,
        frame: FromHost,
        text: &str,
    ) -> Result<(), &'static str> {
        let mut state = self.state.lock();
        if !state.is_on(line) {
            return Ok(());
        }

        if !matches!(frame, FromHost::Ack(_)) && state.link.receive(text.len()) {
            state.acknowledge();
        }

        match frame {
            FromHost::Hello(_) => return Err("a host must send the `hello` frame only once"),
            FromHost::Ack(got) if state.link.acknowledged(got) => {}
            FromHost::Ack(_) => {
                return Err("the host acknowledged more frames than the server sent");
            }
            FromHost::Of(number, frame) => self.forward(&mut state, line, number, frame, text),
            FromHost::Ask(question, asked) => self.answer(&mut state, question, asked),
            FromHost::Tunnel(number, frame) => {
                drop(state);
                let tunnels = self.tunnels.as_ref().ok_or(
                    "code on this host cannot open connections to other agents, because some nodes run an \
                     older release. Upgrade every node",
                )?;
                return tunnels.handle_frame(number, frame, &self.classes);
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

    fn forward(
        self: &Arc<Self>,
        state: &mut State,
        line: &Line,
        number: u64,
        frame: InstanceFrame,
        text: &str,
    ) {
        let Some(start) = state.starts.get_mut(&number) else {
            return;
        };

        let streams_max = self.hosts.relay.context.limits.hosted_connections_max;
        let frees_slot = match frame {
            InstanceFrame::Part { event, .. } => {
                start.streaming.len() < streams_max && start.streaming.insert(event)
            }
            InstanceFrame::Done {
                event: event @ 1.., ..
            } => !start.streaming.remove(&event),
            _ => false,
        };

        if frees_slot && start.events > 0 {
            start.events -= 1;
            state.events -= 1;
        }

        start.pending_bytes += text.len();
        state.pending_bytes += text.len();
        if start.owner == *self.hosts.relay.context.cluster.me() {
            return self
                .hosts
                .instances
                .notify(&start.key, Input::InstanceFrame(number, frame, text.len()));
        }

        let owner = start.owner.clone();
        if !self.notify_owner(state, number, HostNews::Said(text.to_owned())) {
            // The frame may just have been too large for the link, but nothing after a gap may be
            // applied.
            self.notify_owner(state, number, HostNews::Lost);
        } else if self.hosts.relay.is_congested(&owner) {
            state.is_congested = true;
            let host = self.clone();
            let cleared = move || host.state.lock().is_congested = false;
            self.hosts.relay.wake_when_clear(owner, &line.sink, cleared);
        }
    }

    /// Handles a request from code outside any instance.
    fn answer(self: &Arc<Self>, state: &mut State, question: u64, asked: HostRequest) {
        let most = self.hosts.relay.context.limits.hosted_calls_max;
        let problem = match asked {
            HostRequest::Agent(call) if state.calls < most => {
                state.calls += 1;
                let place = state.call_order.next_place();
                let host = self.clone();
                span::spawn(async move {
                    let answer = host
                        .hosts
                        .calls
                        .call(&host.identity.owners(), *call, place)
                        .await;
                    let mut state = host.state.lock();
                    state.calls -= 1;
                    state.link.send(ToHost::answer(question, &answer).text());
                    host.advance(state);
                });
                return;
            }
            HostRequest::Agent(_) => Problem {
                why: format!(
                    "a host can make at most {most} concurrent calls to agents. Retry when a call has finished"
                ),
                retry: true,
            },
            HostRequest::Store(_) | HostRequest::Sync => {
                "this request is allowed only from inside an agent instance"
                    .to_owned()
                    .into()
            }
            HostRequest::Wrongly(why) => why.into(),
        };
        state
            .link
            .send(ToHost::answer(question, &Err(problem)).text());
    }
}
