//! The actor that delivers one agent's messages on this node. It runs the store calls that the
//! mailbox's state machine requests, and pushes the messages to the agent's connections.
//!
//! A message's `seq` is its number in the recipient's queue.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::messages::mailbox::MailboxStep;
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_store::StoreError;
use muster_store::types::QueuedMessage;
use ractor::{Actor, ActorRef};

use super::{MailboxAction, MailboxGuard, Mailboxes};
use crate::egress::SubscriberHandle;
use crate::messages::StatusNotifier;
use crate::runtime::inbox::Wake;
use crate::runtime::supervisor::ActorResult;

/// The approximate maximum number of message bytes that one store read returns.
pub(super) const READ_BYTES_MAX: usize = 1024 * 1024;
/// How long a mailbox waits when the store cannot be reached, in milliseconds.
const STORE_ERROR_PAUSE_MS: u64 = 1_000;
/// In a cluster, how often the store is polled in case a hint was lost.
pub(super) const POLL_INTERVAL_MS: u64 = 5_000;

type WakeTimer = tokio::task::JoinHandle<Result<(), ractor::MessagingErr<Wake>>>;

pub(super) struct MailboxActor;

pub(super) struct MailboxActorState {
    guard: MailboxGuard,
    /// The time of the next scheduled wake-up, and the tokio task that sends it. A wake-up that
    /// comes too early is harmless.
    timer: Option<(u64, WakeTimer)>,
}

impl Drop for MailboxActorState {
    fn drop(&mut self) {
        if let Some((_, timer)) = self.timer.take() {
            timer.abort();
        }
    }
}

impl Actor for MailboxActor {
    type Msg = Wake;
    type State = MailboxActorState;
    type Arguments = MailboxGuard;

    async fn pre_start(
        &self,
        myself: ActorRef<Wake>,
        guard: MailboxGuard,
    ) -> ActorResult<MailboxActorState> {
        if !guard.registry.context.cluster.is_alone() {
            // Jitter, so that mailboxes do not all poll at once.
            let jitter_ms = u64::from(u16::from_be_bytes(
                guard.registry.context.environment.random(),
            )) % 1_000;
            myself.send_interval(Duration::from_millis(POLL_INTERVAL_MS + jitter_ms), || {
                Wake::Tick
            });
        }

        let mut state = guard.entry.state.lock();
        state.actor = Some(myself);
        state.wake();
        drop(state);
        Ok(MailboxActorState { guard, timer: None })
    }

    async fn handle(
        &self,
        myself: ActorRef<Wake>,
        message: Wake,
        state: &mut MailboxActorState,
    ) -> ActorResult {
        match message {
            Wake::Work => state.guard.entry.state.lock().is_wake_pending = false,
            Wake::Tick => state.guard.entry.state.lock().mailbox.mark_new_messages(),
        }
        if !state.run_until_idle(&myself).await {
            myself.stop(None);
        }
        Ok(())
    }
}

impl MailboxActorState {
    /// Works until there is nothing to do. Returns `false` if no connections are left.
    async fn run_until_idle(&mut self, myself: &ActorRef<Wake>) -> bool {
        loop {
            let environment = &self.guard.registry.context.environment;
            let now_ms = environment.monotonic_ms();
            let entry = &self.guard.entry;
            let action = entry.state.lock().next_action(now_ms, entry.lag_bytes_max);
            match action {
                MailboxAction::End => {
                    self.requeue().await;
                    if self.guard.end_if_empty() {
                        return false;
                    }
                }
                MailboxAction::CatchUp(seqs) => {
                    if !self.catch_up(&seqs).await {
                        self.wake_at(now_ms + STORE_ERROR_PAUSE_MS, now_ms, myself);
                        return true;
                    }
                }
                MailboxAction::WaitForDrain(full) => self.resume_when_drained(&full),
                MailboxAction::Step(MailboxStep::Wait(at_ms)) => {
                    if let Some(at_ms) = at_ms {
                        self.wake_at(at_ms, now_ms, myself);
                    }
                    return true;
                }
                MailboxAction::Step(step) => {
                    if let Err(error) = self.run_step(step).await {
                        tracing::warn!(%error, agent = %self.guard.entry.agent, "cannot deliver an agent's messages");
                        self.guard
                            .entry
                            .state
                            .lock()
                            .mailbox
                            .on_store_error(now_ms, STORE_ERROR_PAUSE_MS);
                    }
                }
            }
        }
    }

    /// After the last connection has closed, requeues the pushed messages that the agent may never
    /// have received.
    async fn requeue(&self) {
        let registry = &self.guard.registry;
        let entry = &self.guard.entry;
        let unconfirmed = {
            let mut state = entry.state.lock();
            if state.connections.is_empty() {
                state.mailbox.take_unconfirmed()
            } else {
                Vec::new()
            }
        };

        if unconfirmed.is_empty() {
            return;
        }

        self.count_in_metrics("requeued", unconfirmed.len());
        if let Err(error) = registry
            .context
            .store
            .requeue_mail(entry.agent, unconfirmed)
            .await
        {
            // The failure is harmless, because the next connection still receives the messages. The
            // only effect is that their retry counts are not reset.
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

    async fn run_step(&self, step: MailboxStep) -> Result<(), StoreError> {
        let registry = &self.guard.registry;
        let entry = &self.guard.entry;
        let store = &registry.context.store;
        let environment = &registry.context.environment;
        let now = environment.now();
        match step {
            MailboxStep::Fetch {
                in_flight_seqs,
                capacity,
            } => {
                let (found, may_have_more) = store
                    .fetch_mail(entry.agent, in_flight_seqs, capacity, READ_BYTES_MAX, now)
                    .await?;
                self.push(found, |state, counted, now_ms, jitter| {
                    state
                        .mailbox
                        .on_fetched(counted, may_have_more, now_ms, jitter)
                });
            }
            MailboxStep::Retry(requested) => {
                let found = store
                    .retry_mail(entry.agent, requested.clone(), now)
                    .await?;
                self.count_in_metrics("retried", found.len());
                self.push(found, |state, counted, now_ms, jitter| {
                    state
                        .mailbox
                        .on_retried(&requested, counted, now_ms, jitter)
                });
            }
            // These messages have used up their retries without an acknowledgement, so mark them as
            // failed.
            MailboxStep::Fail(seqs) => {
                let failed = store.fail_mail(entry.agent, seqs.clone(), now).await?;
                entry.state.lock().mailbox.on_failed(&seqs);
                self.count_in_metrics("failed", failed.len());
                let dead = failed
                    .iter()
                    .map(|outcome| AnalyticsEvent::MessageDead(outcome.to));
                registry.analytics.record_all(dead);
                let mailboxes = Mailboxes(registry.clone());
                mailboxes.notify_settled(failed.iter().map(|outcome| (outcome.to, outcome.id)));
                let context = registry.context.clone();
                let notifier = StatusNotifier { mailboxes, context };
                for outcome in &failed {
                    notifier.notify_sender(outcome);
                }
            }
            MailboxStep::Wait(_) => {}
        }

        Ok(())
    }

    /// Pushes messages that were just read from the store. The callback `record_result` gives the
    /// messages to the state machine, and returns the indexes of those to push. The callback and
    /// the push run under one lock, so that no message can be acknowledged in between.
    fn push(
        &self,
        found: Vec<QueuedMessage>,
        record_result: impl FnOnce(
            &mut super::MailboxState,
            &[muster_protocol::messages::mailbox::CountedPush],
            u64,
            &mut dyn FnMut() -> u8,
        ) -> Vec<usize>,
    ) {
        let context = &self.guard.registry.context;
        let counted: Vec<_> = found.iter().map(QueuedMessage::delivery_state).collect();
        let mut jitter = || u8::from_be_bytes(context.environment.random());
        let now_ms = context.environment.monotonic_ms();
        let full_connections = {
            let mut state = self.guard.entry.state.lock();
            let pushed = record_result(&mut state, &counted, now_ms, &mut jitter);
            let mails: Vec<&QueuedMessage> = pushed
                .iter()
                .filter_map(|index| found.get(*index))
                .collect();
            self.count_in_metrics("pushed", mails.len());
            self.guard.entry.push(&mut state, &mails)
        };
        self.resume_when_drained(&full_connections);
    }

    fn count_in_metrics(&self, what: &'static str, messages: usize) {
        let counters = &self.guard.registry.context.metrics.agent_messages;
        counters
            .get_or_create(&[("what", what)])
            .inc_by(messages as u64);
    }

    /// Pushes in-flight messages to lagging connections. Returns `false` if the store read fails.
    async fn catch_up(&self, seqs: &[u64]) -> bool {
        let entry = &self.guard.entry;
        let result = self
            .guard
            .registry
            .context
            .store
            .read_mail(entry.agent, seqs.to_vec(), READ_BYTES_MAX)
            .await;
        let found = match result {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error, agent = %entry.agent, "cannot read an agent's messages");
                return false;
            }
        };

        let now_ms = self.guard.registry.context.environment.monotonic_ms();
        let full_connections = entry.catch_up(&mut entry.state.lock(), seqs, &found, now_ms);
        self.resume_when_drained(&full_connections);
        true
    }

    fn resume_when_drained(&self, full: &[Arc<SubscriberHandle>]) {
        for subscriber in full {
            self.guard.entry.resume_when_drained(subscriber);
        }
    }
}
