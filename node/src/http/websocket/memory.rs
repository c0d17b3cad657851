//! Reserves memory for a large incoming message from the quota of its tenant (the user or address
//! that sent it). Until the memory is granted, the connection is not read, so the rest of the
//! message stays in the kernel.

use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use muster_actors::runtime::shares::{Share, Shares};
use muster_protocol::limits::Tenant;

pub enum Reservation {
    Waiting(BoxFuture<'static, Share<Tenant>>),
    Held(Share<Tenant>),
}

impl Reservation {
    #[must_use]
    pub fn new(memory_pool: Shares<Tenant>, tenant: Tenant, bytes: usize) -> Self {
        Self::Waiting(Box::pin(
            async move { memory_pool.take(tenant, bytes).await },
        ))
    }

    pub fn poll_held(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Self::Waiting(acquiring) = self {
            *self = Self::Held(ready!(acquiring.as_mut().poll(context)));
        }
        Poll::Ready(())
    }

    #[must_use]
    pub fn into_share(self) -> Option<Share<Tenant>> {
        if let Self::Held(permit) = self {
            Some(permit)
        } else {
            None
        }
    }
}
