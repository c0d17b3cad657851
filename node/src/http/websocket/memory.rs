//! Reserves memory for a large incoming message, from its tenant's share. Until there is room the
//! rest of the message stays in the kernel.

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
    pub fn new(shares: Shares<Tenant>, tenant: Tenant, bytes: usize) -> Self {
        Self::Waiting(Box::pin(async move { shares.take(tenant, bytes).await }))
    }

    pub fn poll_held(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if let Self::Waiting(waiting) = self {
            *self = Self::Held(ready!(waiting.as_mut().poll(context)));
        }
        Poll::Ready(())
    }

    #[must_use]
    pub fn into_share(self) -> Option<Share<Tenant>> {
        if let Self::Held(share) = self {
            Some(share)
        } else {
            None
        }
    }
}
