//! Tracks the attempts of one consumer: those that have a claim and a slot, and those that are kept.
//!
//! Parking normally drops the handler, so a replay would start a waiting step from its first line.
//! Instead, the worker *keeps* such a task: the server parks it, but the handler stays in memory
//! without a slot. When the wait is over, the server gives the task back to this process, and the
//! handler continues under the new claim.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};

use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::state::Keeping;

/// The server's limit on the slots of one connection.
const SLOTS_MAX: usize = 100;
/// The server's limit on the parked tasks that one connection keeps.
const KEPT_MAX: usize = 5_000;

/// The attempts of one consumer.
#[derive(Default)]
struct Attempts {
    claimed: watch::Sender<Vec<Arc<Attempt>>>,
    /// The kept attempts, by task id.
    kept: Mutex<HashMap<String, Arc<Attempt>>>,
}

/// What the consumers of one handler share, because the server gives a kept task back to any of them.
struct Pool {
    consumers: Vec<Attempts>,
    /// Limits the number of running handlers. The server may assign a new task while the previous
    /// task's handler is still exiting. The new handler then waits here until the previous handler
    /// releases its permit.
    free: Semaphore,
}

pub struct Slots {
    pub count: usize,
    /// The attempts that have a claim.
    pub attempts: watch::Sender<Vec<Arc<Attempt>>>,
    pool: Arc<Pool>,
    /// This consumer's position in the pool.
    index: usize,
}

impl Slots {
    /// Divides a handler's slots among as many consumers as they need.
    pub fn divide(total: usize) -> Vec<Self> {
        let consumer_count = total.div_ceil(SLOTS_MAX);
        let pool = Arc::new(Pool {
            consumers: (0..consumer_count).map(|_| Attempts::default()).collect(),
            free: Semaphore::new(total),
        });

        let slots_at = |index: usize| Self {
            count: SLOTS_MAX.min(total - index * SLOTS_MAX),
            attempts: pool.consumers[index].claimed.clone(),
            pool: pool.clone(),
            index,
        };
        (0..consumer_count).map(slots_at).collect()
    }

    fn kept(&self) -> &Mutex<HashMap<String, Arc<Attempt>>> {
        &self.pool.consumers[self.index].kept
    }

    pub fn are_full(&self) -> bool {
        self.attempts.borrow().len() >= self.count
    }

    pub fn can_keep(&self) -> bool {
        self.kept().lock().len() + self.attempts.borrow().len() <= KEPT_MAX
    }

    pub fn kept_task_ids(&self) -> Vec<String> {
        self.kept().lock().keys().cloned().collect()
    }

    /// Returns the handler's attempts at a task, whether they have a claim or are kept.
    pub fn attempts_at(&self, task_id: &str) -> Vec<Arc<Attempt>> {
        let mut found = Vec::new();
        for Attempts { claimed, kept } in &self.pool.consumers {
            let claimed = claimed.borrow();
            found.extend(
                claimed
                    .iter()
                    .filter(|attempt| attempt.id() == task_id)
                    .cloned(),
            );
            found.extend(kept.lock().get(task_id).cloned());
        }
        found
    }

    pub fn add(&self, attempt: &Arc<Attempt>) {
        self.remove(attempt);
        self.attempts
            .send_modify(|attempts| attempts.push(attempt.clone()));
    }

    /// Removes an attempt from whichever of the handler's consumers has it.
    pub fn remove(&self, attempt: &Arc<Attempt>) {
        let is_same = |other: &Arc<Attempt>| Arc::ptr_eq(other, attempt);
        for Attempts { claimed, kept } in &self.pool.consumers {
            claimed.send_modify(|attempts| attempts.retain(|other| !is_same(other)));

            let mut kept = kept.lock();
            if kept.get(attempt.id()).is_some_and(is_same) {
                kept.remove(attempt.id());
            }
        }
    }

    /// Call this when the server has parked the attempt's task.
    pub fn keep(&self, attempt: &Arc<Attempt>) {
        // The next claim can arrive before the server's reply to the release.
        if attempt.state.lock().keeping != Keeping::Releasing {
            return;
        }

        attempt.change(|state| state.keeping = Keeping::Kept);
        self.remove(attempt);
        let task_id = attempt.id().to_owned();
        self.kept().lock().insert(task_id, attempt.clone());
    }

    pub async fn acquire(&self) -> Option<SemaphorePermit<'_>> {
        self.pool.free.acquire().await.ok()
    }

    /// Gives a handler's permit back whenever its task is kept, and gets one for each new claim.
    pub async fn follow<'a>(
        &'a self,
        attempt: &Attempt,
        permit: &mut Option<SemaphorePermit<'a>>,
    ) -> ! {
        loop {
            attempt
                .until_keeping(&[Keeping::Kept, Keeping::Claimed])
                .await;
            *permit = None;
            attempt.until_keeping(&[Keeping::Claimed]).await;
            *permit = self.acquire().await;
            attempt.change(|state| state.keeping = Keeping::Admitted);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;
    use crate::worker::attempt::interruptions::tests::new_attempt;

    #[tokio::test]
    async fn a_kept_attempt_gives_its_slot_back_and_needs_one_to_continue() {
        let slots = Slots::divide(1).remove(0);
        let attempt = Arc::new(new_attempt());
        let keeping = || attempt.state.lock().keeping;
        slots.add(&attempt);
        let mut permit = slots.acquire().await;
        let mut following = pin!(slots.follow(&attempt, &mut permit));
        let mut poll = || following.as_mut().now_or_never().is_none();

        attempt.change(|state| state.keeping = Keeping::Releasing);
        slots.keep(&attempt);
        poll();
        assert!(!slots.are_full() && slots.kept_task_ids() == ["t"]);
        let other_permit = slots.acquire().now_or_never().unwrap();

        attempt.change(|state| state.keeping = Keeping::Claimed);
        slots.add(&attempt);
        poll();
        assert!(keeping() == Keeping::Claimed && slots.kept_task_ids().is_empty());
        drop(other_permit);
        poll();
        assert!(keeping() == Keeping::Admitted);
    }
}
