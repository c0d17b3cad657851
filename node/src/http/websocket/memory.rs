//! Reserves memory for a large incoming message from the quota of its tenant (the user or address
//! that sent it). Until the memory is granted, the connection is not read, so the rest of the
//! message stays in the kernel.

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
