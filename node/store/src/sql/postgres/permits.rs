//! A semaphore whose number of permits can be lowered even while the permits are in use.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(super) struct ResizableSemaphore {
    semaphore: Arc<Semaphore>,
    max: usize,
    counts: Mutex<PermitCounts>,
}

struct PermitCounts {
    /// The current limit.
    allowed: usize,
    /// The number of permits above the limit. They are discarded as they become available.
    surplus: usize,
}

impl ResizableSemaphore {
    pub fn new(max: usize) -> Self {
        Self {
            semaphore: Arc::new(Semaphore::new(max)),
            max,
            counts: Mutex::new(PermitCounts {
                allowed: max,
                surplus: 0,
            }),
        }
    }

    /// Waits for a permit. Returns `None` if the semaphore is closed.
    pub async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        loop {
            let permit = self.semaphore.clone().acquire_owned().await.ok()?;
            let mut counts = self.counts.lock();
            if counts.surplus == 0 {
                return Some(permit);
            }
            counts.surplus -= 1;
            permit.forget();
        }
    }

    /// Lowers the limit. Returns whether the limit was at the maximum before and is now below it.
    pub fn lower_to(&self, allowed: usize) -> bool {
        let mut counts = self.counts.lock();
        let before = counts.allowed;
        counts.allowed = before.min(allowed);
        counts.surplus += before - counts.allowed;
        before == self.max && allowed < before
    }

    /// Raises the limit by one. Returns whether the limit is still below the maximum.
    pub fn raise(&self) -> bool {
        let mut counts = self.counts.lock();
        counts.allowed += 1;
        match counts.surplus {
            0 => self.semaphore.add_permits(1),
            _ => counts.surplus -= 1,
        }
        counts.allowed < self.max
    }

    pub fn close(&self) {
        self.semaphore.close();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn no_more_are_given_than_allowed_and_never_more_than_at_first() {
        let permits = ResizableSemaphore::new(4);
        let all = || std::iter::from_fn(|| permits.acquire().now_or_never()?).collect::<Vec<_>>();
        let held = all();
        assert_eq!(
            (held.len(), permits.lower_to(2), permits.lower_to(1)),
            (4, true, false)
        );

        assert!(permits.raise());
        drop(held);
        assert_eq!(all().len(), 2);
        assert_eq!(
            (permits.raise(), permits.raise(), all().len()),
            (true, false, 4)
        );
    }
}
