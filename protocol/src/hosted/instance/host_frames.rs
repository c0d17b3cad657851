//! Applies a host's frames once all earlier changes are stored.

use super::queue::{Source, Waiting};
use super::{Effect, Instance, Phase};
use crate::hosted::client;
use crate::hosted::event::{Body, Event};
use crate::hosted::frame::{
    Decision, EventOutput, HostRequest, InstanceFrame, StopReason, To, ToHost,
};
use crate::hosted::relay::{Failure, Part, ToEdge};
use crate::hosted::storage::Problem;

/// The error shown to outside callers, who must never see the exception.
const FAILED: &str = "the agent failed";

impl Instance {
    pub(super) fn act(&mut self, spoken: InstanceFrame) {
        match spoken {
            InstanceFrame::Connection(number, decision) => self.decide(number, decision),
            InstanceFrame::Send {
                body: Body::Text(text),
                ..
            } if client::crashes_clients(&text) && !self.class_is(|class| class.raw) => {}
            InstanceFrame::Send {
                to: To::One(number),
                body,
            } => self.write(&[number], &body),
            InstanceFrame::Send {
                to: To::All { except },
                body,
            } => {
                let greeted = self
                    .clients
                    .iter()
                    .filter(|(_, client)| client.profile.is_greeted);
                let to: Vec<u64> = greeted
                    .map(|(number, _)| *number)
                    .filter(|number| !except.contains(number))
                    .collect();
                self.write(&to, &body);
            }
            InstanceFrame::State { value, from } if !self.run.is_deleted => {
                self.run.state = Some(value.clone());
                let others: Vec<u64> = self
                    .clients
                    .keys()
                    .copied()
                    .filter(|number| Some(*number) != from)
                    .collect();
                self.show(others, Some(value));
            }
            InstanceFrame::State { .. } | InstanceFrame::Pages { .. } => {}
            InstanceFrame::Close {
                client,
                code,
                reason,
            } => self.close(client, code, &reason),
            InstanceFrame::Part { event, given } => self.pass_on(event, given),
            InstanceFrame::Done { event: 0, result } => self.started(result.is_ok()),
            InstanceFrame::Done { event, result } => {
                self.run.streaming.remove(&event);
                if let Some(sent) = self.run.sent.remove(&event) {
                    self.done(&sent, result);
                }
                if self.run.sent.is_empty() {
                    // An emptied B-tree keeps its root node, which is larger than the rest of an
                    // idle instance.
                    self.run.sent.clear();
                    self.run.streaming.clear();
                }
            }
            InstanceFrame::Idle => {
                if self.run.phase == Phase::Awake
                    && self.run.sent.is_empty()
                    && self.queue.is_empty()
                {
                    self.stop(StopReason::Idle);
                }
            }
            InstanceFrame::Stopped if self.run.phase == Phase::Lost => self.lose_start(),
            InstanceFrame::Stopped => self.end_start(),
            InstanceFrame::Ask(question, asked) => self.asked(question, asked),
        }
    }

    fn asked(&mut self, question: u64, asked: HostRequest) {
        let most = self.limits.hosted_calls_max;
        let problem = match asked {
            HostRequest::Agent(call) if self.run.calls < most => {
                self.run.calls += 1;
                return self.out.push(Effect::Call(self.start(), question, call));
            }
            HostRequest::Agent(_) => Problem {
                why: format!("an agent can have at most {most} calls to other agents in progress"),
                retry: true,
            },
            // Reached only after deletion; otherwise the command went to the store.
            HostRequest::Store(_) => "this agent was deleted".to_owned().into(),
            HostRequest::Sync => return self.tell(&ToHost::answer(question, &Ok(None))),
            HostRequest::Wrongly(why) => why.into(),
        };
        self.tell(&ToHost::answer(question, &Err(problem)));
    }

    fn decide(&mut self, number: u64, decision: Decision) {
        let (Some(client), Some(placement)) = (self.clients.get_mut(&number), &self.placement)
        else {
            return;
        };

        let profile = &mut client.profile;
        profile.tags = decision
            .tags
            .unwrap_or_else(|| std::mem::take(&mut profile.tags));
        profile.readonly = decision.readonly.unwrap_or(profile.readonly);
        profile.protocol = decision.protocol.unwrap_or(profile.protocol);
        profile.state = decision.state.or_else(|| profile.state.take());
        profile.again = placement.class.again;
        profile.raw = placement.class.raw;
        profile.reset = placement.class.reset;
        if !std::mem::replace(&mut profile.is_greeted, true) && profile.protocol && !profile.raw {
            if placement.class.identity {
                let identity =
                    client::identity(&self.key.class, &self.key.name, self.run.state.is_some());
                self.write(&[number], &identity.into());
            }
            self.show([number], self.run.state.clone());
            self.write(&[number], &Body::Text(client::MCP.into()));
        }

        self.share_profile(number);
    }

    /// Forwards an event's partial output.
    fn pass_on(&mut self, event: u64, given: EventOutput) {
        let Some(sent) = self.run.sent.get(&event) else {
            return;
        };

        if self.run.streaming.len() < self.limits.hosted_connections_max {
            self.run.streaming.insert(event);
        }

        let source = sent.source.clone();
        let parts = match (&sent.event, &source) {
            (Event::Call { id, .. }, Source::Client(number, _)) => {
                return self.write(
                    &[*number],
                    &client::result(id, given.value.as_ref(), false).into(),
                );
            }
            (Event::Request(_), _) => [given.head.map(Part::Head), given.body.map(Part::Body)],
            (Event::Task(_), _) => [given.value.map(Part::Chunk), None],
            _ => return,
        };

        parts
            .into_iter()
            .flatten()
            .for_each(|part| self.respond(&source, part));
    }

    fn done(&mut self, sent: &Waiting, result: Result<EventOutput, String>) {
        match (&sent.source, result) {
            (&Source::Client(number, seq), result) => {
                self.done_for_client(number, seq, sent, result)
            }
            (source, Ok(EventOutput { value, head, body })) => {
                let parts = [
                    head.map(Part::Head),
                    body.map(Part::Body),
                    value.map(Part::Value),
                    Some(Part::End),
                ];
                parts
                    .into_iter()
                    .flatten()
                    .for_each(|part| self.respond(source, part));
            }
            (_, Err(_)) if matches!(sent.event, Event::Request(_)) => {
                self.refuse(sent, Failure::Threw, FAILED.into())
            }
            (_, Err(error)) => self.refuse(sent, Failure::Threw, error.into()),
        }
    }

    fn done_for_client(
        &mut self,
        number: u64,
        seq: u64,
        sent: &Waiting,
        result: Result<EventOutput, String>,
    ) {
        let mut reply = None;
        match (&sent.event, result) {
            (Event::Connect(_), result) => {
                if result.is_err() {
                    self.close(number, 1011, FAILED);
                }
                if let Some(client) = self.clients.get_mut(&number) {
                    client.profile.is_inside = true;
                }
                self.queue.bring_back(number);
            }
            (Event::Closed(_), _) => return self.forget(number),
            (Event::Write(_), Ok(_)) => self.wrote(number, sent.at_ms),
            (Event::Write(_), Err(error)) => {
                let error = if error.is_empty() {
                    client::REJECTED
                } else {
                    &error
                };
                self.write(&[number], &client::state_refused(error).into());
                // Resend the state, or the client keeps its own rejected write.
                self.show([number], self.run.state.clone());
            }
            (Event::Call { id, .. }, Ok(given)) => {
                reply = Some(client::result(id, given.value.as_ref(), true))
            }
            (Event::Call { id, .. }, Err(error)) => reply = Some(client::failure(id, &error)),
            _ => {}
        }

        self.tell_edge(number, ToEdge::Ended(seq, reply.map(Body::from)));
    }
}
