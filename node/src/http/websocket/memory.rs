//! Reserves memory for a large incoming message. The memory counts against the quota of the
//! sender's tenant. The connection is not read until the memory is granted, so the rest of the
//! message waits in the kernel.

use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use muster_actors::runtime::fair_semaphore::{FairPermit, FairSemaphore};
use muster_protocol::limits::Tenant;

pub enum MemoryReservation {
    Pending(BoxFuture<'static, FairPermit<Tenant>>),
    Granted(FairPermit<Tenant>),
}

impl MemoryReservation {
    #[must_use]
    pub fn new(memory_pool: FairSemaphore<Tenant>, tenant: Tenant, bytes: usize) -> Self {
        Self::Pending(Box::pin(
            async move { memory_pool.acquire(tenant, bytes).await },
        ))
    }

    pub fn poll_granted(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Self::Pending(acquiring) = self {
            *self = Self::Granted(ready!(acquiring.as_mut().poll(context)));
        }
        Poll::Ready(())
    }

    #[must_use]
    pub fn into_permit(self) -> Option<FairPermit<Tenant>> {
        if let Self::Granted(permit) = self {
            Some(permit)
        } else {
            None
        }
    }
}
