//! Methods whose time has come. Every node looks for them, and one takes each: for a while, which it makes longer as long as the
//! method runs, so that another takes it when that node is gone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_protocol::hosted::event::{Event, Firing};
use muster_protocol::hosted::relay::{Failure, Inquiry};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Hosted;
use super::jobs::insist;
use crate::store::{DueTimer, StoreResult};

/// How often it is looked for what is due; sooner when something was set or has run.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long one is taken for.
const TAKEN_MS: i64 = 10_000;
/// How often that is made longer.
const KEEP_EVERY_MS: u64 = 3_000;
/// Timers that this node runs at once.
const RUNNING_MAX: usize = 1_000;
/// Pause before one is tried again whose agent could not be reached.
const UNREACHED_MS: i64 = 1_000;

/// Timers that this node runs.
#[derive(Default)]
pub(super) struct Timers {
    running: Mutex<Vec<DueTimer>>,
    kept_at_ms: AtomicU64,
    numbers: AtomicU64,
    look: Notify,
}

impl Timers {
    pub fn is_running_any(&self) -> bool {
        !self.running.lock().is_empty()
    }

    /// Something may be due.
    pub fn look(&self) {
        self.look.notify_one();
    }
}

impl Hosted {
    /// The place of a new timer among those of its time: the later, the higher.
    pub(super) fn next_timer_number(&self) -> u64 {
        let now = self.environment.now().unix_ms_unsigned() * 1_000;
        let next = |last: u64| Some(now.max(last + 1));
        let (seen, order) = (Ordering::AcqRel, Ordering::Acquire);
        let last = self.timers.numbers.fetch_update(seen, order, next).unwrap_or_default();
        now.max(last + 1)
    }

    /// Waits until timers may be due.
    pub async fn wait_for_timers(&self) {
        let _late = tokio::time::timeout(LOOK_EVERY, self.timers.look.notified()).await;
    }

    /// Keeps the timers that run here, and begins those that are due unless the node is going away.
    ///
    /// # Errors
    /// The store is away.
    pub async fn run_timers(self: &Arc<Self>, is_draining: bool) -> StoreResult<()> {
        let now = self.environment.now();
        let until = now.plus_ms(TAKEN_MS);
        let now_ms = self.environment.monotonic_ms();
        if now_ms >= self.timers.kept_at_ms.load(Ordering::Relaxed) + KEEP_EVERY_MS {
            self.timers.kept_at_ms.store(now_ms, Ordering::Relaxed);
            let running = self.timers.running.lock().clone();
            if !running.is_empty() {
                self.store.keep_timers(running, until).await?;
            }
        }
        let offers = self.hosts.offers().into_iter().filter(|offer| offer.is_open);
        let classes: BTreeSet<_> = offers.flat_map(|offer| offer.classes).map(|class| class.class).collect();
        let room = RUNNING_MAX.saturating_sub(self.timers.running.lock().len());
        if classes.is_empty() || room == 0 || is_draining {
            return Ok(());
        }
        for due in self.store.take_timers(classes.into_iter().collect(), now, until, room).await? {
            let mut running = self.timers.running.lock();
            // Its time ran out while the store was away.
            if running.contains(&due) {
                continue;
            }
            running.push(due.clone());
            let hosted = self.clone();
            tokio::spawn(async move {
                hosted.run_timer(&due).await;
                hosted.timers.running.lock().retain(|running| *running != due);
                // The next of its instance may be due.
                hosted.timers.look();
            });
        }
        Ok(())
    }

    async fn run_timer(self: &Arc<Self>, due: &DueTimer) {
        let DueTimer { key, timer, .. } = due;
        let next = || timer.clone().after_run(self.environment.now());
        let (mut attempt, mut again) = (1, false);
        loop {
            let firing = Firing { timer: timer.clone(), attempt, next_at: next().map(|next| next.at) };
            let inquiry = Inquiry { event: Event::Timer(Box::new(firing)), props: None, again };
            match self.ask(key, inquiry).await.ended().await {
                Err(Failure::Threw) if attempt < timer.attempts => {
                    tokio::time::sleep(Duration::from_millis(timer.pause_after_ms(attempt))).await;
                    attempt += 1;
                }
                Ok(()) | Err(Failure::Threw | Failure::TooLarge) => break,
                Err(Failure::Interrupted) => again = true,
                Err(Failure::Moved | Failure::NotRun | Failure::NoStart) => {
                    let later = self.environment.now().plus_ms(UNREACHED_MS);
                    // If the store is away, it is free again by itself.
                    let _kept = self.store.keep_timers(vec![due.clone()], later).await;
                    return;
                }
            }
            // It may have been cancelled or replaced meanwhile.
            if self
                .store
                .timers(key.clone(), Some(timer.id.clone()), 0, 1)
                .await
                .is_ok_and(|now| now.first() != Some(timer))
            {
                return;
            }
        }
        insist(|| self.store.end_timer(due.clone(), next())).await;
    }
}
