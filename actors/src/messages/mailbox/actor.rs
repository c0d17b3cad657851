//! The actor of one mailbox: runs its store operations, and pushes and retries messages.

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
    /// The next scheduled wake-up. A stale, earlier one is harmless.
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

    async fn pre_start(&self, myself: ActorRef<Wake>, life: RegistryGuard) -> ActorResult<State> {
        if !life.registry.context.cluster.is_alone() {
            // Jitter, so that mailboxes do not all poll at once.
            let more_ms = u64::from(u16::from_be_bytes(
                life.registry.context.environment.random(),
            )) % 1_000;
            myself.send_interval(Duration::from_millis(LOOK_EVERY_MS + more_ms), || {
                Wake::Tick
            });
        }

        let mut inner = life.live.inner.lock();
        inner.actor = Some(myself);
        inner.wake();
        drop(inner);
        Ok(State { life, timer: None })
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
    /// Runs until idle. Returns `false` if no joins are left.
    async fn work(&mut self, myself: &ActorRef<Wake>) -> bool {
        loop {
            let environment = &self.life.registry.context.environment;
            let now_ms = environment.monotonic_ms();
            let live = &self.life.live;
            let todo = live.inner.lock().todo(now_ms, live.lag_bytes_max);
            match todo {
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

    /// After the last join has left, requeues pushed messages that it cannot have received.
    async fn requeue(&self) {
        let registry = &self.life.registry;
        let live = &self.life.live;
        let unheard = {
            let mut inner = live.inner.lock();
            if inner.seats.is_empty() {
                inner.mailbox.unheard()
            } else {
                Vec::new()
            }
        };

        if unheard.is_empty() {
            return;
        }

        self.count("requeued", unheard.len());
        if let Err(error) = registry
            .context
            .store
            .requeue_mail(live.agent, unheard)
            .await
        {
            // The next join still gets them; only their retry counts are not restored.
            tracing::warn!(%error, agent = %live.agent, "cannot requeue an agent's messages");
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
        let live = &self.life.live;
        let store = &registry.context.store;
        let environment = &registry.context.environment;
        let now = environment.now();
        match step {
            Step::Fetch { known, room } => {
                let (found, full) = store
                    .fetch_mail(live.agent, known, room, BYTES_AT_ONCE, now)
                    .await?;
                self.push(found, |inner, counted, now_ms, jitter| {
                    inner.mailbox.fetched(counted, full, now_ms, jitter)
                });
            }
            Step::Retry(asked) => {
                let found = store.retry_mail(live.agent, asked.clone(), now).await?;
                self.count("retried", found.len());
                self.push(found, |inner, counted, now_ms, jitter| {
                    inner.mailbox.retried(&asked, counted, now_ms, jitter)
                });
            }
            Step::Fail(seqs) => {
                let failed = store.fail_mail(live.agent, seqs.clone(), now).await?;
                live.inner.lock().mailbox.failed(&seqs);
                self.count("failed", failed.len());
                let dead = failed.iter().map(|outcome| Event::MessageDead(outcome.to));
                registry.analytics.record_all(dead);
                let mailboxes = Mailboxes(registry.clone());
                mailboxes.settled(failed.iter().map(|outcome| (outcome.to, outcome.id)));
                let context = registry.context.clone();
                let telling = StatusNotifier { mailboxes, context };
                failed.iter().for_each(|outcome| telling.sender(outcome));
            }
            Step::Wait(_) => {}
        }

        Ok(())
    }

    /// Records the pushes that the store has counted and sends them, under one lock.
    fn push(
        &self,
        found: Vec<Mail>,
        note: impl FnOnce(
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
        let full = {
            let mut inner = self.life.live.inner.lock();
            let pushed = note(&mut inner, &counted, now_ms, &mut jitter);
            let mails: Vec<&Mail> = pushed.iter().filter_map(|at| found.get(*at)).collect();
            self.count("pushed", mails.len());
            self.life.live.push(&mut inner, &mails)
        };
        self.wait_for(&full);
    }

    fn count(&self, what: &'static str, messages: usize) {
        let counters = &self.life.registry.context.metrics.agent_messages;
        counters
            .get_or_create(&[("what", what)])
            .inc_by(messages as u64);
    }

    /// Pushes in-flight messages to lagging connections. Returns `false` if the store read fails.
    async fn catch_up(&self, seqs: &[u64]) -> bool {
        let live = &self.life.live;
        let read = self
            .life
            .registry
            .context
            .store
            .read_mail(live.agent, seqs.to_vec(), BYTES_AT_ONCE)
            .await;
        let found = match read {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(%error, agent = %live.agent, "cannot read an agent's messages");
                return false;
            }
        };

        let now_ms = self.life.registry.context.environment.monotonic_ms();
        let full = live.catch_up(&mut live.inner.lock(), seqs, &found, now_ms);
        self.wait_for(&full);
        true
    }

    fn wait_for(&self, full: &[Arc<Outlet>]) {
        full.iter()
            .for_each(|outlet| self.life.live.wait_for(outlet));
    }
}
