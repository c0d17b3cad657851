//! Starts an instance: from the first queued event until a host is ready for it.

use super::{Effect, Instance, Phase, Placement};
use crate::base::backoff::Backoff;
use crate::hosted::client;
use crate::hosted::frame::{self, ToHost};
use crate::hosted::relay::{Failure, HostOrder};
use crate::hosted::storage::{Claimed, Job};
use crate::wire::websocket::CloseCode;

/// Consecutive failed starts before queued events are rejected.
const FAILED_STARTS_MAX: u32 = 5;
/// The first delay between start attempts.
pub(super) const RETRY_MS: u64 = 1_000;
const BACKOFF: Backoff = Backoff {
    first_ms: RETRY_MS,
    max_ms: 30_000,
};

impl Instance {
    pub(super) fn start_if_needed(&mut self) {
        if self.queue.is_empty() && std::mem::take(&mut self.is_seeking) {
            self.out.push(Effect::StopWaiting);
        }

        if self.placement.is_some() || self.is_busy {
            return;
        }

        if let Some(epoch) = self.cleanup_epoch.take() {
            self.ask_store(Job::Tidy(epoch));
        } else if !self.queue.is_empty() && !self.is_seeking && self.now_ms >= self.retry_at_ms {
            self.is_seeking = true;
            self.out.push(Effect::FindHost);
        }
    }

    pub(super) fn placed(&mut self, placement: Box<Placement>) {
        self.is_seeking = false;
        self.placement = Some(placement);
        self.order(HostOrder::Place(self.key.clone()));
        self.ask_store(Job::Claim);
    }

    pub(super) fn claimed(&mut self, claimed: Claimed) {
        let Claimed {
            epoch,
            state,
            pages,
            has_timers,
        } = claimed;

        if self.placement.is_none() {
            self.cleanup_epoch = state.is_none().then_some(epoch);
            return;
        }

        self.apply_class();
        self.show_stored(state.clone());
        let i = self.start();
        let inside = self
            .clients
            .iter()
            .filter(|(_, client)| client.profile.is_inside);
        let inside: Vec<_> = inside
            .map(|(number, client)| (*number, &client.profile))
            .collect();
        let start = ToHost::Start {
            i,
            class: &self.key.class,
            name: &self.key.name,
            epoch,
            state: state.as_ref(),
            props: self.queue.props(),
            connections: inside.len(),
            pages: pages.put.len(),
            timers: has_timers,
        };

        let frames = [
            vec![start.text()],
            frame::connections(i, inside),
            frame::pages(i, &pages),
        ];
        frames
            .into_iter()
            .flatten()
            .for_each(|frame| self.order(HostOrder::Tell(frame)));

        self.run.phase = Phase::Starting;
        self.run.epoch = epoch;
        self.run.state = state;
    }

    /// Clients outlast deployments, and this host may have newer code than the one that let them
    /// in.
    fn apply_class(&mut self) {
        let manner = (
            self.class_is(|class| class.again),
            self.class_is(|class| class.raw),
        );
        let needs_credential = self.needs_credential();
        for number in self.clients.keys().copied().collect::<Vec<_>>() {
            let Some(profile) = self
                .clients
                .get_mut(&number)
                .map(|client| &mut client.profile)
            else {
                continue;
            };

            if needs_credential && profile.caller.is_none() {
                // The client may have a credential that was never checked, so let it reconnect.
                self.close(
                    number,
                    CloseCode::Restart.number(),
                    client::NEEDS_CREDENTIAL,
                );
            } else if (profile.again, profile.raw) != manner {
                (profile.again, profile.raw) = manner;
                self.share_profile(number);
            }
        }
    }

    /// Handles the result of a start. Failures are retried with backoff.
    pub(super) fn started(&mut self, is_well: bool) {
        if is_well {
            self.failed_starts = 0;
            if self.run.phase == Phase::Starting {
                self.run.phase = Phase::Awake;
            }
            return;
        }

        self.end_start();
        self.retry_at_ms = self.now_ms + BACKOFF.delay_ms(self.failed_starts);
        self.failed_starts = self.failed_starts.saturating_add(1);
        if self.failed_starts >= FAILED_STARTS_MAX {
            self.refuse_all(Failure::NoStart, "the agent could not be started");
        }
    }

    pub(super) fn refuse_all(&mut self, failure: Failure, why: &'static str) {
        for waiting in self.queue.extract(|_| true) {
            self.refuse(&waiting, failure, why.into());
        }
    }
}
