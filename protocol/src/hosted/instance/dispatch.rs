//! Queues an instance's events, then dispatches them to the host or rejects them.

use std::borrow::Cow;

use super::queue::{Source, Waiting};
use super::{Effect, Instance, Phase, Reread};
use crate::base::json::Json;
use crate::base::node_key::NodeKey;
use crate::hosted::client::{self, ClientFrame};
use crate::hosted::event::{Body, Event};
use crate::hosted::frame::{self, Access, ToHost};
use crate::hosted::relay::{Failure, HostOrder, Part, Relayed, ToEdge, Visit};
use crate::hosted::sizes::Sizes;
use crate::hosted::timer::Timer;
use crate::wire::websocket::CloseCode;

/// Space reserved for a frame's envelope between nodes.
const ENVELOPE_BYTES: usize = 1_024;
/// Bounded because every chunk of a reply repeats the id.
const CALL_ID_BYTES_MAX: usize = 256;

/// The call id, if the event is a client's RPC.
fn call_in(event: &Event) -> Option<smol_str::SmolStr> {
    match event {
        Event::Call { id, .. } => Some(id.clone()),
        Event::Message(Body::Text(text)) if text.contains("\"rpc\"") => match client::read(text)? {
            ClientFrame::Call { id, .. } => Some(id),
            ClientFrame::Write { .. } | ClientFrame::Resume { .. } => None,
        },
        _ => None,
    }
}

impl Instance {
    pub(super) fn visited(&mut self, node: NodeKey, visit: Visit) {
        match visit {
            Visit::Join(number, profile) => self.join(node, number, *profile),
            Visit::Event(number, _) if !self.clients.contains_key(&number) => {}
            Visit::Event(number, numbered) if matches!(numbered.event, Event::Closed(_)) => {
                self.leave(number, numbered)
            }
            Visit::Event(number, numbered) => {
                self.enqueue(
                    Source::Client(number, numbered.seq),
                    numbered.event,
                    None,
                    numbered.again,
                );
                if self.is_full() && self.paused.insert(number) {
                    self.tell_edge(number, ToEdge::Pause(true));
                }
            }
            Visit::Ask(number, inquiry) if inquiry.event == Event::Deleted && self.is_owner => {
                self.dismiss_deleted();
                self.abandon_start();
                self.respond(&Source::Asker(node, number), Part::End);
            }
            Visit::Ask(number, _) if self.is_full() => {
                let refusal = Part::Failed(
                    Failure::NotRun,
                    "too many messages are queued for this agent".into(),
                );
                self.respond(&Source::Asker(node, number), refusal);
            }
            Visit::Ask(number, inquiry) => {
                self.enqueue(
                    Source::Asker(node, number),
                    inquiry.event,
                    inquiry.props,
                    inquiry.again,
                );
            }
            Visit::Taken(number, bytes) => {
                let asker = Source::Asker(node, number);
                if let Some((&n, _)) = self.run.sent.iter().find(|(_, sent)| sent.source == asker) {
                    self.tell(&ToHost::Taken {
                        i: self.start(),
                        n,
                        bytes,
                    });
                }
            }
            Visit::GivenUp(number) => {
                let asker = Source::Asker(node, number);
                self.give_up(|source| *source == asker);
            }
        }
    }

    pub(super) fn enqueue(
        &mut self,
        source: Source,
        event: Event,
        props: Option<Json>,
        again: bool,
    ) {
        let waits_ms = match (&source, &event) {
            (Source::Client(number, _), _) => {
                let is_raw = self
                    .clients
                    .get(number)
                    .is_some_and(|client| client.profile.raw);
                (!is_raw && call_in(&event).is_some()).then_some(self.limits.hosted_call_wait_ms)
            }
            (_, Event::Request(_) | Event::Timer(_)) => Some(self.limits.hosted_request_wait_ms),
            _ => Some(self.limits.hosted_call_wait_ms),
        };

        let expires_ms = waits_ms.map(|waits_ms| self.now_ms.saturating_add(waits_ms));
        self.queue.push(Waiting {
            source,
            event,
            props,
            at_ms: self.now_ms,
            expires_ms,
            again,
            interruptions: 0,
        });
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.reaches(
            self.limits.hosted_queue_events_max,
            self.limits.hosted_queue_bytes_max,
        )
    }

    pub(super) fn resume_clients(&mut self) {
        let events = self.limits.hosted_queue_events_max;
        let bytes = self.limits.hosted_queue_bytes_max;
        if !self.queue.reaches(events.div_ceil(2), bytes.div_ceil(2)) {
            for number in std::mem::take(&mut self.paused) {
                self.tell_edge(number, ToEdge::Pause(false));
            }
        }
    }

    /// Cancels the events whose callers have stopped waiting.
    pub(super) fn give_up(&mut self, which: impl Fn(&Source) -> bool) {
        self.queue.extract(|waiting| which(&waiting.source));
        let mut running = Vec::new();
        for (n, sent) in self
            .run
            .sent
            .iter_mut()
            .filter(|(_, sent)| which(&sent.source))
        {
            sent.source = Source::Nobody;
            running.push(*n);
        }

        running
            .into_iter()
            .for_each(|n| self.tell(&ToHost::Cancel { i: self.start(), n }));
    }

    /// Dispatches queued events up to the host's capacity.
    pub(super) fn dispatch(&mut self) {
        let may = self.run.phase == Phase::Awake
            && !self.run.is_host_full
            && self.doubt == Reread::None
            && self.run.held.bytes() < self.limits.hosted_queue_bytes_max
            && !self.is_holding_back();

        // A handler waiting for another agent frees its slot, since that agent may call back.
        let most = self
            .limits
            .hosted_events_per_instance_max
            .saturating_add(self.run.calls + self.run.streaming.len());

        while may && self.run.sent.len() < most {
            let Some(waiting) = self.queue.pop() else {
                return;
            };

            match waiting.source {
                Source::Client(number, seq) => self.send_of_client(number, seq, waiting),
                _ if waiting.event == Event::Wake => self.respond(&waiting.source, Part::End),
                _ if matches!(&waiting.event, Event::Request(asked) if asked.is_anonymous())
                    && self.needs_credential() =>
                {
                    // The accepting node did not yet know that a credential is required; on the
                    // retry it will.
                    self.refuse(&waiting, Failure::NotRun, client::NEEDS_CREDENTIAL.into());
                }
                // The store holds the next one back, unless the running one has replaced or
                // cancelled itself.
                _ if matches!(waiting.event, Event::Timer(_)) && self.running_timer().is_some() => {
                    self.refuse(
                        &waiting,
                        Failure::NotRun,
                        "this timer must wait, because another timer is still running".into(),
                    )
                }
                _ => self.send(waiting),
            }
        }
    }

    pub(super) fn running_timer(&self) -> Option<&Timer> {
        self.run.sent.values().find_map(|sent| {
            if let Event::Timer(firing) = &sent.event {
                Some(&firing.timer)
            } else {
                None
            }
        })
    }

    pub(super) fn needs_credential(&self) -> bool {
        self.class_is(|class| class.access == Access::Credential)
    }

    fn send_of_client(&mut self, number: u64, seq: u64, mut waiting: Waiting) {
        let is_raw = self.class_is(|class| class.raw);
        let needs_credential = self.needs_credential();
        let Some(client) = self.clients.get_mut(&number) else {
            return;
        };

        match &waiting.event {
            Event::Connect(_) if needs_credential && client.profile.caller.is_none() => {
                return self.dismiss(
                    number,
                    CloseCode::Restart.number(),
                    client::NEEDS_CREDENTIAL,
                );
            }
            Event::Connect(_) => client.is_announced = true,
            _ if !client.profile.is_inside => return self.queue.set_aside(number, waiting),
            Event::Closed(_) => {}
            // In particular, drop messages that a client sent before `onConnect` rejected it.
            _ if client.is_closed => return,
            Event::Message(Body::Text(text)) if !is_raw => match client::read(text) {
                Some(ClientFrame::Write { value, prefixed }) => {
                    waiting.event = Event::Write(value);
                    if prefixed && !std::mem::replace(&mut client.profile.prefixed, true) {
                        self.share_profile(number);
                    }
                }
                Some(ClientFrame::Call { id, .. }) if id.len() > CALL_ID_BYTES_MAX => {
                    return self.close(number, 1009, "a call id must be at most 256 bytes");
                }
                Some(ClientFrame::Call { id, method, args }) => {
                    waiting.event = Event::Call { id, method, args }
                }
                Some(ClientFrame::Resume { probe }) => {
                    let reply = client::nothing_to_resume(probe.as_deref());
                    return self.tell_edge(number, ToEdge::Ended(seq, Some(reply.into())));
                }
                None => {}
            },
            _ => {}
        }

        self.send(waiting);
    }

    fn send(&mut self, waiting: Waiting) {
        let client = match waiting.source {
            Source::Client(number, _) => self
                .clients
                .get(&number)
                .map(|client| (number, &client.profile)),
            _ => None,
        };

        self.run.numbers += 1;
        let frame = frame::event(
            self.start(),
            self.run.numbers,
            client,
            &waiting.event,
            waiting.again,
        );

        let most = Sizes::of(&self.limits).frame_bytes_max();
        if frame.as_bytes().len() + ENVELOPE_BYTES > most {
            let problem = format!(
                "the data sent to the hosted agent is too large. As JSON, it exceeds the limit of {most} bytes"
            );
            return self.refuse(&waiting, Failure::TooLarge, problem.into());
        }

        self.order(HostOrder::Event(frame));
        if let (Source::Client(number, _), Event::Call { .. }) = (&waiting.source, &waiting.event)
            && self
                .clients
                .get(number)
                .is_some_and(|client| client.has_left)
        {
            // Run the event for its side effects, but cancel the output: an unread stream would
            // never end.
            self.tell(&ToHost::Cancel {
                i: self.start(),
                n: self.run.numbers,
            });
        }

        self.run.sent.insert(self.run.numbers, waiting);
    }

    pub(super) fn refuse_expired(&mut self) {
        let now_ms = self.now_ms;
        if self.queue.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }

        let why = if self.is_seeking {
            "No host is available for this agent, so the request did not run. Retry later"
        } else {
            "The request timed out in the agent's queue and did not run. Retry later"
        };

        for waiting in self
            .queue
            .extract(|waiting| waiting.expires_ms.is_some_and(|at| now_ms >= at))
        {
            self.refuse(&waiting, Failure::NotRun, why.into());
        }
    }

    /// Fails an event. On a raw socket, closing is the only way to signal that.
    pub(super) fn refuse(&mut self, waiting: &Waiting, failure: Failure, why: Cow<'static, str>) {
        let Source::Client(number, seq) = waiting.source else {
            return self.respond(&waiting.source, Part::Failed(failure, why));
        };

        let is_raw = self
            .clients
            .get(&number)
            .is_some_and(|client| client.profile.raw);
        if let Some(id) = call_in(&waiting.event).filter(|_| !is_raw) {
            return self.tell_edge(
                number,
                ToEdge::Ended(seq, Some(client::failure(&id, &why).into())),
            );
        }

        let (code, why) = match failure {
            Failure::TooLarge => (1009, &*why),
            Failure::NoStart | Failure::Threw => (1011, &*why),
            Failure::Interrupted => (1012, client::MESSAGE_LOST),
            Failure::Moved | Failure::NotRun => (1013, &*why),
        };

        match waiting.event {
            Event::Connect(_) | Event::Closed(_) => self.dismiss(number, code, why),
            _ => self.close(number, code, why),
        }
    }

    pub(super) fn respond(&mut self, source: &Source, part: Part) {
        if let Source::Asker(node, number) = source {
            self.out
                .push(Effect::Send(node.clone(), Relayed::Respond(*number, part)));
        }
    }
}
