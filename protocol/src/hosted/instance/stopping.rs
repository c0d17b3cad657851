//! Stops an instance, gracefully or after a failure, and hands it over to another node.

use std::collections::BTreeMap;

use super::queue::{Source, Waiting};
use super::{Effect, Instance, Phase, Reread, storing};
use crate::hosted::event::Event;
use crate::hosted::frame::{InstanceFrame, StopReason, ToHost};
use crate::hosted::relay::{Failure, HostOrder, Part, Relayed, ToEdge};
use crate::hosted::{INTERRUPTIONS_MAX, client};

/// How long new events are held back so that short handlers can drain. Dispatch then resumes: one
/// long stream must not block all other events, including the message that would cancel it.
const HOLD_BACK_MS: u64 = 1_000;
/// How long to wait for the instance to become idle.
const QUIET_WITHIN_MS: u64 = 30_000;
/// How long running handlers may take after that.
const STOP_MS: u64 = 10_000;
/// Extra time for the host to confirm the stop.
const STOP_GRACE_MS: u64 = 5_000;

impl Instance {
    /// How long an instance takes at most to leave a node or a host.
    pub const LEAVES_WITHIN_MS: u64 = QUIET_WITHIN_MS + STOP_MS + STOP_GRACE_MS;

    pub(super) fn is_holding_back(&self) -> bool {
        self.run
            .leaving_since_ms
            .is_some_and(|since| self.now_ms < since + HOLD_BACK_MS)
    }

    pub(super) fn stop_due_ms(&self) -> Option<u64> {
        match self.run.phase {
            Phase::Stopping(until) => Some(until),
            Phase::Starting | Phase::Awake => {
                let waits_ms = if self.is_holding_back() {
                    HOLD_BACK_MS
                } else {
                    QUIET_WITHIN_MS
                };
                self.run.leaving_since_ms.map(|since| since + waits_ms)
            }
            Phase::Claiming | Phase::Lost => None,
        }
    }

    pub(super) fn stop_if_due(&mut self) {
        let is_leaving = self.run.is_host_draining || !self.is_owner;
        match self.run.phase {
            Phase::Stopping(until) if self.now_ms >= until => self.host_lost(),
            Phase::Claiming if is_leaving => self.end_start(),
            Phase::Starting | Phase::Awake if is_leaving => {
                let since = *self.run.leaving_since_ms.get_or_insert(self.now_ms);
                let is_quiet = self.run.phase == Phase::Awake && self.run.sent.is_empty();
                if is_quiet || self.now_ms >= since + QUIET_WITHIN_MS {
                    self.stop(if self.is_owner {
                        StopReason::Drain
                    } else {
                        StopReason::Moved
                    });
                }
            }
            _ => self.run.leaving_since_ms = None,
        }
    }

    pub(super) fn stop(&mut self, why: StopReason) {
        self.run.phase = Phase::Stopping(self.now_ms + STOP_MS + STOP_GRACE_MS);
        self.tell(&ToHost::Stop {
            i: self.start(),
            why,
            ms: STOP_MS,
        });
    }

    /// Handles the loss of the host. Frames already received still apply.
    pub(super) fn host_lost(&mut self) {
        // The host may still be running: it may be slow, or its node's message was lost.
        self.tell(&ToHost::Stop {
            i: self.start(),
            why: StopReason::Moved,
            ms: 0,
        });

        if self.run.held.is_empty() {
            return self.lose_start();
        }

        self.run.phase = Phase::Lost;
        self.run.held.push(InstanceFrame::Stopped, 0);
    }

    /// Discards the host's pending frames. The stored state may now differ from the clients'.
    pub(super) fn abandon_start(&mut self) {
        self.tell(&ToHost::Stop {
            i: self.start(),
            why: StopReason::Moved,
            ms: 0,
        });
        self.lose_start();
        self.doubt = Reread::Raised;
    }

    /// Ends a start that the host has not ended itself.
    pub(super) fn lose_start(&mut self) {
        if self.run.phase != Phase::Claiming && self.class_is(|class| class.reset) {
            let open = self
                .clients
                .iter()
                .filter(|(_, client)| client.profile.is_greeted && !client.is_closed);
            for number in open.map(|(number, _)| *number).collect::<Vec<_>>() {
                self.close(number, 1012, client::MESSAGE_LOST);
            }
        }
        self.end_start();
    }

    /// Unfinished events on the host count as interrupted: their handlers may have partly run.
    pub(super) fn end_start(&mut self) {
        self.order(HostOrder::Leave);
        let Some(placement) = self.placement.take() else {
            return;
        };

        let run = std::mem::take(&mut self.run);
        if run.phase != Phase::Claiming {
            self.shown = storing::hash(run.state.as_ref());
            self.cleanup_epoch = (run.state.is_none() && !run.is_deleted).then_some(run.epoch);
        }

        for sent in run.sent.into_values().rev() {
            let is_recurring = match sent.event {
                Event::Connect(_) | Event::Write(_) | Event::Closed(_) => true,
                Event::Message(_) => placement.class.again,
                _ => false,
            };
            match sent.source {
                Source::Client(number, _) if !self.clients.contains_key(&number) => {}
                Source::Client(number, _) if is_recurring => {
                    self.queue.bring_back(number);
                    let interruptions = sent.interruptions + 1;
                    if interruptions < INTERRUPTIONS_MAX {
                        self.queue.push_first(Waiting {
                            again: true,
                            interruptions,
                            ..sent
                        });
                    } else {
                        self.refuse(
                            &sent,
                            Failure::Threw,
                            "the agent was interrupted repeatedly while it was handling this request".into(),
                        );
                    }
                }
                _ => self.refuse(&sent, Failure::Interrupted, client::RESTARTED.into()),
            }
        }
    }

    /// Redirects clients and callers to the new owner. Edges resend their clients' unfinished
    /// events there.
    pub(super) fn hand_over(&mut self) {
        let mut begun: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for waiting in self.queue.extract(|_| true) {
            match waiting.source {
                Source::Client(number, seq) => begun
                    .entry(number)
                    .or_default()
                    .extend(waiting.again.then_some(seq)),
                source => self.respond(
                    &source,
                    Part::Failed(Failure::Moved, "the agent is moving to another node".into()),
                ),
            }
        }

        for (number, client) in std::mem::take(&mut self.clients) {
            let moved = ToEdge::Moved(begun.remove(&number).unwrap_or_default());
            self.out
                .push(Effect::Send(client.node, Relayed::Client(number, moved)));
        }

        self.stale.clear();
        self.absent.clear();
        self.mixed_up.clear();
        self.doubt = Reread::None;
        self.retry_at_ms = 0;
    }

    /// Shuts down after an internal error and turns away all later clients and callers.
    #[must_use]
    pub fn fail(&mut self) -> Vec<Effect> {
        self.abandon_start();
        self.dismiss_all(1011, "internal server error");
        self.take(super::Input::Owned(false), self.now_ms)
    }
}
