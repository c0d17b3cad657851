//! Runs the timers of hosted agents when they are due. Every node polls the store for due timers,
//! and the node that finds a timer takes a lease on it. The node renews the lease while the timer's
//! method runs. If the node dies, the lease expires and another node runs the timer.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_protocol::hosted::INTERRUPTIONS_MAX;
use muster_protocol::hosted::event::{InstanceEvent, TimerAttempt};
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::relay::{InstanceFailure, InstanceRequest};
use muster_store::StoreResult;
use muster_store::types::DueTimer;
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::Notify;

use super::classes::AgentClasses;
use super::offers::HostOffers;
use super::requests::InstanceRequests;
use super::store_errors::retry_until_stored;
use crate::context::Context;

/// Duration of a timer's lease.
const LEASE_MS: i64 = 10_000;
/// Interval of lease renewals.
const RENEW_INTERVAL_MS: u64 = 3_000;
/// The approximate limit on one user's running timers on this node. It keeps a user's hung timers
/// from blocking other users.
const RUNNING_PER_OWNER_MAX: usize = 1_000;
const LEASES_PER_POLL: usize = 100;
/// The retry delay for a timer whose agent could not be reached.
const UNREACHABLE_RETRY_MS: i64 = 1_000;

/// Timers that this node runs.
pub struct HostedTimers {
    context: Arc<Context>,
    offers: Arc<HostOffers>,
    classes: Arc<AgentClasses>,
    requests: Arc<InstanceRequests>,
    running: Mutex<HashMap<(InstanceKey, u64), DueTimer>>,
    renewed_at_ms: AtomicU64,
    last_number: AtomicU64,
    wake: Notify,
}

impl HostedTimers {
    pub(super) fn new(
        context: Arc<Context>,
        offers: Arc<HostOffers>,
        classes: Arc<AgentClasses>,
        requests: Arc<InstanceRequests>,
    ) -> Self {
        Self {
            context,
            offers,
            classes,
            requests,
            running: Mutex::default(),
            renewed_at_ms: AtomicU64::new(0),
            last_number: AtomicU64::new(0),
            wake: Notify::new(),
        }
    }

    pub(super) fn is_running_any(&self) -> bool {
        !self.running.lock().is_empty()
    }

    /// Triggers an early poll.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Returns an increasing number, which orders timers that are due at the same time.
    pub(super) fn next_number(&self) -> u64 {
        let now = self.context.environment.now().unix_ms_unsigned() * 1_000;
        let next = |last: u64| Some(now.max(last + 1));
        let last = self
            .last_number
            .try_update(Ordering::AcqRel, Ordering::Acquire, next)
            .unwrap_or_default();
        now.max(last + 1)
    }

    /// Waits until a timer has been set or has finished running. The caller should then poll,
    /// because a timer may have become due.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }

    /// Renews the leases of running timers, and starts due ones unless the node takes no new work.
    pub async fn poll(self: &Arc<Self>, takes_no_work: bool) -> StoreResult<()> {
        let now = self.context.environment.now();
        let lease_end = now.plus_ms(LEASE_MS);
        let now_ms = self.context.environment.monotonic_ms();
        if now_ms >= self.renewed_at_ms.load(Ordering::Relaxed) + RENEW_INTERVAL_MS {
            self.renewed_at_ms.store(now_ms, Ordering::Relaxed);
            let running: Vec<_> = self.running.lock().values().cloned().collect();
            if !running.is_empty() {
                self.context
                    .store
                    .extend_timer_leases(running, lease_end)
                    .await?;
            }
        }

        let classes = self.runnable_classes().await?;
        if classes.is_empty() || takes_no_work {
            return Ok(());
        }

        let leased = self
            .context
            .store
            .lease_timers(classes, now, lease_end, LEASES_PER_POLL)
            .await?;
        if leased.len() == LEASES_PER_POLL {
            self.wake();
        }

        for due_timer in leased {
            let timer_key = (due_timer.key.clone(), due_timer.number);
            let previous = self
                .running
                .lock()
                .insert(timer_key.clone(), due_timer.clone());
            // During a store outage, the lease of a running timer can expire, and this node may
            // then lease the same timer again. Do not start the timer a second time.
            if previous.as_ref() == Some(&due_timer) {
                continue;
            }

            let timers = self.clone();
            muster_platform::spawn(async move {
                timers.run(&due_timer).await;
                let mut running = timers.running.lock();
                if running.get(&timer_key) == Some(&due_timer) {
                    running.remove(&timer_key);
                }
                // The instance's next timer may be due.
                timers.wake();
            });
        }

        Ok(())
    }

    /// Returns the classes that have a host on which an instance may start.
    pub(super) fn hosted_classes(&self) -> BTreeSet<SmolStr> {
        self.offers
            .all()
            .into_iter()
            .filter(|offer| offer.accepts_instances)
            .flat_map(|offer| offer.classes)
            .map(|class| class.class)
            .collect()
    }

    /// Returns the classes whose timers may start. A class qualifies if it has a host, and if its
    /// owner is below the limit of running timers on this node.
    async fn runnable_classes(&self) -> StoreResult<Vec<SmolStr>> {
        let classes = self.hosted_classes();
        if self.running.lock().len() < RUNNING_PER_OWNER_MAX {
            return Ok(classes.into_iter().collect());
        }

        let mut counts: HashMap<SmolStr, usize> =
            classes.iter().map(|class| (class.clone(), 0)).collect();
        for (key, _) in self.running.lock().keys() {
            *counts.entry(key.class.clone()).or_default() += 1;
        }

        let mut owners = HashMap::new();
        let mut by_owner = HashMap::<_, usize>::new();
        for (class, count) in counts {
            let owner = self.classes.get(&class).await?.map(|class| class.owner);
            *by_owner.entry(owner).or_default() += count;
            owners.insert(class, owner);
        }

        Ok(classes
            .into_iter()
            .filter(|class| by_owner[&owners[class]] < RUNNING_PER_OWNER_MAX)
            .collect())
    }

    /// Runs a timer with retries, and then deletes it or schedules its next occurrence.
    async fn run(&self, due_timer: &DueTimer) {
        let DueTimer { key, timer, .. } = due_timer;
        let next_occurrence = || timer.clone().next_run(self.context.environment.now());
        let mut attempt = 1;
        let mut interruptions = 0;

        loop {
            let firing = TimerAttempt {
                timer: timer.clone(),
                attempt,
                next_at: next_occurrence().map(|next| next.at),
            };
            let request = InstanceRequest {
                event: InstanceEvent::Timer(Box::new(firing)),
                props: None,
                is_redelivery: interruptions > 0,
            };

            match self.requests.send(key, request).await.wait_for_end().await {
                Err(InstanceFailure::Threw) if attempt < timer.attempts => {
                    tokio::time::sleep(Duration::from_millis(timer.pause_after_ms(attempt))).await;
                    attempt += 1;
                }
                Ok(()) | Err(InstanceFailure::Threw | InstanceFailure::TooLarge) => break,
                Err(InstanceFailure::Interrupted) if interruptions + 1 < INTERRUPTIONS_MAX => {
                    interruptions += 1
                }
                Err(InstanceFailure::Interrupted) => {
                    tracing::warn!(class = %key.class, "a hosted agent's timer callback was interrupted too \
                        many times; skipping this run");
                    break;
                }
                Err(
                    InstanceFailure::Moved | InstanceFailure::NotRun | InstanceFailure::StartFailed,
                ) => {
                    let later = self.context.environment.now().plus_ms(UNREACHABLE_RETRY_MS);
                    // If this fails, the lease expires by itself.
                    let _ = self
                        .context
                        .store
                        .extend_timer_leases(vec![due_timer.clone()], later)
                        .await;
                    return;
                }
            }

            // The timer may have been cancelled or replaced meanwhile.
            let stored = self
                .context
                .store
                .timers(key.clone(), Some(timer.id.clone()), 0, 1)
                .await;
            if stored.is_ok_and(|stored| stored.first() != Some(timer)) {
                return;
            }
        }

        retry_until_stored(|| {
            self.context
                .store
                .end_timer(due_timer.clone(), next_occurrence())
        })
        .await;
    }
}
