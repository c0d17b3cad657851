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

/// The server's limit on the parked tasks that one connection keeps.
const KEPT_MAX: usize = 5_000;

pub struct Slots {
    pub count: usize,
    /// The attempts that have a claim.
    pub attempts: watch::Sender<Vec<Arc<Attempt>>>,
    /// Limits the number of running handlers. The server may assign a new task while the previous
    /// task's handler is still exiting. The new handler then waits here until the previous handler
    /// releases its permit.
    free: Semaphore,
    /// The kept attempts, by task id.
    kept: Mutex<HashMap<String, Arc<Attempt>>>,
}

impl Slots {
    pub fn new(count: usize) -> Self {
        Self {
            count,
            attempts: watch::Sender::default(),
            free: Semaphore::new(count),
            kept: Mutex::default(),
        }
    }

    pub fn are_full(&self) -> bool {
        self.attempts.borrow().len() >= self.count
    }

    pub fn can_keep(&self) -> bool {
        self.kept.lock().len() + self.attempts.borrow().len() <= KEPT_MAX
    }

    pub fn kept_task_ids(&self) -> Vec<String> {
        self.kept.lock().keys().cloned().collect()
    }

    /// Returns the attempts at a task, whether they have a claim or are kept.
    pub fn attempts_at(&self, task_id: &str) -> Vec<Arc<Attempt>> {
        let attempts = self.attempts.borrow();
        let claimed = attempts.iter().filter(|attempt| attempt.id() == task_id);
        let kept = self.kept.lock().get(task_id).cloned();
        claimed.cloned().chain(kept).collect()
    }

    pub fn add(&self, attempt: &Arc<Attempt>) {
        self.remove(attempt);
        self.attempts
            .send_modify(|attempts| attempts.push(attempt.clone()));
    }

    pub fn remove(&self, attempt: &Arc<Attempt>) {
        let is_same = |other: &Arc<Attempt>| Arc::ptr_eq(other, attempt);
        self.attempts
            .send_modify(|attempts| attempts.retain(|other| !is_same(other)));

        let mut kept = self.kept.lock();
        if kept.get(attempt.id()).is_some_and(is_same) {
            kept.remove(attempt.id());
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
        self.kept.lock().insert(task_id, attempt.clone());
    }

    pub async fn acquire(&self) -> Option<SemaphorePermit<'_>> {
        self.free.acquire().await.ok()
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
        let slots = Slots::new(1);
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
