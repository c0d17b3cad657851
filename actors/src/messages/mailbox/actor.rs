//! The actor that delivers one agent's messages on this node. It runs the store calls that the
//! mailbox's state machine requests, and pushes the messages to the agent's connections.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::messages::mailbox::Step;
use muster_protocol::reports::analytics::Event;
use ractor::{Actor, ActorRef};

use super::{Mailboxes, RegistryGuard, Todo};
use crate::egress::Outlet;
use crate::messages::StatusNotifier;
use crate::ports::store::{Mail, StoreError};
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::ActorResult;

/// Approximate bytes per store read.
pub(super) const BYTES_AT_ONCE: usize = 1024 * 1024;
/// How long a mailbox waits when the store cannot be reached, in milliseconds.
const PAUSE_MS: u64 = 1_000;
/// In a cluster, how often the store is polled in case a hint was lost.
pub(super) const LOOK_EVERY_MS: u64 = 5_000;

type Timer = tokio::task::JoinHandle<Result<(), ractor::MessagingErr<Wake>>>;

pub(super) struct MailboxActor;

pub(super) struct State {
    life: RegistryGuard,
    /// The time and the task of the next scheduled wake-up. A wake-up that comes too early is
    /// harmless.
    timer: Option<(u64, Timer)>,
}

impl Drop for State {
    fn drop(&mut self) {
        if let Some((_, timer)) = self.timer.take() {
            timer.abort();
        }
    }
}

impl Actor for MailboxActor {
    type Msg = Wake;
    type State = State;
    type Arguments = RegistryGuard;

    async fn pre_start(&self, myself: ActorRef<Wake>, guard: RegistryGuard) -> ActorResult<State> {
        if !guard.registry.context.cluster.is_alone() {
            // Jitter, so that mailboxes do not all poll at once.
            let jitter_ms = u64::from(u16::from_be_bytes(
                guard.registry.context.environment.random(),
            )) % 1_000;
            myself.send_interval(Duration::from_millis(LOOK_EVERY_MS + jitter_ms), || {
                Wake::Tick
            });
        }

        let mut state = guard.live.inner.lock();
        state.actor = Some(myself);
        state.wake();
        drop(state);
        Ok(State {
            life: guard,
            timer: None,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        message: Wake,
        state: &mut State,
    ) -> ActorResult {
        match message {
            Wake::Work => state.life.live.inner.lock().woken = false,
            Wake::Tick => state.life.live.inner.lock().mailbox.news(),
        }
        if !state.work(&myself).await {
            myself.stop(None);
        }
        Ok(())
    }
}

impl State {
    /// Works until there is nothing to do. Returns `false` if no connections are left.
    async fn work(&mut self, myself: &ActorRef<Wake>) -> bool {
        loop {
            let environment = &self.life.registry.context.environment;
            let now_ms = environment.monotonic_ms();
            let entry = &self.life.live;
            let action = entry.inner.lock().todo(now_ms, entry.lag_bytes_max);
            match action {
                Todo::End => {
                    self.requeue().await;
                    if self.life.end_if_empty() {
                        return false;
                    }
                }
                Todo::CatchUp(seqs) => {
                    if !self.catch_up(&seqs).await {
                        self.wake_at(now_ms + PAUSE_MS, now_ms, myself);
                        return true;
                    }
                }
                Todo::WaitFor(full) => self.wait_for(&full),
                Todo::Step(Step::Wait(at_ms)) => {
                    if let Some(at_ms) = at_ms {
                        self.wake_at(at_ms, now_ms, myself);
                    }
                    return true;
                }
                Todo::Step(step) => {
                    if let Err(error) = self.step(step).await {
                        tracing::warn!(%error, agent = %self.life.live.agent, "cannot deliver an agent's messages");
                        self.life
                            .live
                            .inner
                            .lock()
                            .mailbox
                            .on_store_error(now_ms, PAUSE_MS);
                    }
                }
            }
        }
    }

    /// After the last connection has closed, requeues the pushed messages that the agent may never
    /// have received.
    async fn requeue(&self) {
        let registry = &self.life.registry;
        let entry = &self.life.live;
        let unconfirmed = {
            let mut state = entry.inner.lock();
            if state.seats.is_empty() {
                state.mailbox.unheard()
            } else {
                Vec::new()
            }
        };

        if unconfirmed.is_empty() {
            return;
        }

        self.count("requeued", unconfirmed.len());
        if let Err(error) = registry
            .context
            .store
            .requeue_mail(entry.agent, unconfirmed)
            .await
        {
            // The next connection still gets the messages. Only their retry counts are not reset.
            tracing::warn!(%error, agent = %entry.agent, "cannot requeue an agent's messages");
        }
    }

    fn wake_at(&mut self, at_ms: u64, now_ms: u64, myself: &ActorRef<Wake>) {
        match &self.timer {
            Some((until_ms, timer)) if *until_ms <= at_ms && !timer.is_finished() => return,
            Some((_, timer)) => timer.abort(),
            None => {}
        }
        let after = Duration::from_millis(at_ms.saturating_sub(now_ms).max(1));
        self.timer = Some((at_ms, myself.send_after(after, || Wake::Work)));
    }

    async fn step(&self, step: Step) -> Result<(), StoreError> {
        let registry = &self.life.registry;
        let entry = &self.life.live;
        let store = &registry.context.store;
        let environment = &registry.context.environment;
        let now = environment.now();
        match step {
            Step::Fetch {
                known: in_flight_seqs,
                room: capacity,
            } => {
                let (found, may_have_more) = store
                    .fetch_mail(entry.agent, in_flight_seqs, capacity, BYTES_AT_ONCE, now)
                    .await?;
                self.push(found, |state, counted, now_ms, jitter| {
                    state
                        .mailbox
                        .fetched(counted, may_have_more, now_ms, jitter)
                });
            }
            Step::Retry(requested) => {
                let found = store
                    .retry_mail(entry.agent, requested.clone(), now)
                    .await?;
                self.count("retried", found.len());
                self.push(found, |state, counted, now_ms, jitter| {
                    state.mailbox.retried(&requested, counted, now_ms, jitter)
                });
            }
            Step::Fail(seqs) => {
                let failed = store.fail_mail(entry.agent, seqs.clone(), now).await?;
                entry.inner.lock().mailbox.failed(&seqs);
                self.count("failed", failed.len());
                let dead = failed.iter().map(|outcome| Event::MessageDead(outcome.to));
                registry.analytics.record_all(dead);
                let mailboxes = Mailboxes(registry.clone());
                mailboxes.settled(failed.iter().map(|outcome| (outcome.to, outcome.id)));
                let context = registry.context.clone();
                let notifier = StatusNotifier { mailboxes, context };
                for outcome in &failed {
                    notifier.sender(outcome);
                }
            }
            Step::Wait(_) => {}
        }

        Ok(())
    }

    /// Reports the store's result to the state machine with `record_result`, and pushes the
    /// messages that it selects. Both happen under one lock, so that no message is settled in
    /// between.
    fn push(
        &self,
        found: Vec<Mail>,
        record_result: impl FnOnce(
            &mut super::Inner,
            &[muster_protocol::messages::mailbox::CountedPush],
            u64,
            &mut dyn FnMut() -> u8,
        ) -> Vec<usize>,
    ) {
        let context = &self.life.registry.context;
        let counted: Vec<_> = found.iter().map(Mail::counted).collect();
        let mut jitter = || u8::from_be_bytes(context.environment.random());
        let now_ms = context.environment.monotonic_ms();
        let full_connections = {
            let mut state = self.life.live.inner.lock();
            let pushed = record_result(&mut state, &counted, now_ms, &mut jitter);
            let mails: Vec<&Mail> = pushed
                .iter()
                .filter_map(|index| found.get(*index))
                .collect();
            self.count("pushed", mails.len());
            self.life.live.push(&mut state, &mails)
        };
        self.wait_for(&full_connections);
    }

    fn count(&self, what: &'static str, messages: usize) {
        let counters = &self.life.registry.context.metrics.agent_messages;
        counters
            .get_or_create(&[("what", what)])
            .inc_by(messages as u64);
    }

    /// Pushes in-flight messages to lagging connections. Returns `false` if the store read fails.
    async fn catch_up(&self, seqs: &[u64]) -> bool {
        let entry = &self.life.live;
        let result = self
            .life
            .registry
            .context
            .store
            .read_mail(entry.agent, seqs.to_vec(), BYTES_AT_ONCE)
            .await;
        let found = match result {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error, agent = %entry.agent, "cannot read an agent's messages");
                return false;
            }
        };

        let now_ms = self.life.registry.context.environment.monotonic_ms();
        let full_connections = entry.catch_up(&mut entry.inner.lock(), seqs, &found, now_ms);
        self.wait_for(&full_connections);
        true
    }

    fn wait_for(&self, full: &[Arc<Outlet>]) {
        for subscriber in full {
            self.life.live.wait_for(subscriber);
        }
    }
}
