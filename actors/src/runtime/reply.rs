//! Replies that are sent on every path. One that is dropped, as when its actor crashes or the node
//! stops, sends an error. The operation may have happened all the same.

use std::sync::Arc;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::Status;
use tokio::sync::oneshot;

use crate::egress::Outlet;
use crate::ports::store::StoreError;

/// A party that waits for a result.
pub trait Requester: Sized {
    type Value;
    type Error: From<Unanswered>;

    fn receive(self, result: Result<Self::Value, Self::Error>);
}

/// The error of a reply that was dropped.
pub struct Unanswered;

impl From<Unanswered> for Refusal {
    fn from(_: Unanswered) -> Self {
        ErrorCode::Internal.into()
    }
}

impl From<Unanswered> for StoreError {
    fn from(_: Unanswered) -> Self {
        Self::Unavailable("closed".into())
    }
}

/// Gives its requester exactly one result.
pub struct ReplyTo<R: Requester>(Option<R>);

impl<R: Requester> ReplyTo<R> {
    pub const NOBODY: Self = Self(None);

    pub const fn to(requester: R) -> Self {
        Self(Some(requester))
    }

    pub const fn requester(&self) -> Option<&R> {
        self.0.as_ref()
    }

    pub fn send(mut self, result: Result<R::Value, R::Error>) {
        if let Some(requester) = self.0.take() {
            requester.receive(result);
        }
    }

    /// Drops the requester, which is answered in another way.
    pub fn cancel(mut self) {
        self.0 = None;
    }
}

impl<R: Requester> Drop for ReplyTo<R> {
    fn drop(&mut self) {
        if let Some(requester) = self.0.take() {
            requester.receive(Err(Unanswered.into()));
        }
    }
}

type Callback<T, E> = Box<dyn FnOnce(Result<T, E>) + Send>;

impl<T, E: From<Unanswered>> Requester for Callback<T, E> {
    type Value = T;
    type Error = E;

    fn receive(self, result: Result<T, E>) {
        self(result);
    }
}

/// The usual reply, which calls a function.
pub type Reply<T, E = Refusal> = ReplyTo<Callback<T, E>>;

impl<T: Send + 'static, E: From<Unanswered> + Send + 'static> Reply<T, E> {
    pub fn new(then: impl FnOnce(Result<T, E>) + Send + 'static) -> Self {
        Self::to(Box::new(then))
    }

    /// A reply, and the future of its result.
    pub fn channel() -> (Self, impl Future<Output = Result<T, E>> + Send) {
        let (sender, receiver) = oneshot::channel();
        let reply = Self::new(|result| drop(sender.send(result)));
        (reply, async {
            receiver.await.unwrap_or_else(|_| Err(Unanswered.into()))
        })
    }

    /// Keeps a share or permit until just before the reply is sent.
    #[must_use]
    pub fn holding(self, share: impl Send + 'static) -> Self {
        Self::new(move |result| {
            drop(share);
            self.send(result);
        })
    }
}

impl<T: Send + 'static> Reply<T> {
    pub fn refuse_all(replies: Vec<Self>, refusal: &Refusal) {
        replies
            .into_iter()
            .for_each(|reply| reply.send(Err(refusal.clone())));
    }

    /// The reply to a push on a channel. The replies of one transaction share few writes.
    pub fn to_push(
        outlet: Arc<Outlet>,
        reference: Ref,
        response: impl FnOnce(&T) -> Json + Send + 'static,
    ) -> Self {
        Self::new(move |result| {
            match result {
                Ok(value) => outlet.reply_soon(&reference, Status::Ok, &response(&value)),
                Err(refusal) => outlet.reply_soon(&reference, Status::Error, &refusal.response()),
            };
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_sent_once_even_if_it_is_dropped() {
        let (sender, results) = std::sync::mpsc::sync_channel(4);
        let reply = || {
            let sender = sender.clone();
            Reply::<u8>::new(move |result| sender.send(result).unwrap())
        };
        reply().holding(()).send(Ok(7));
        drop(reply().holding(()));
        reply().cancel();
        assert_eq!(
            Vec::from_iter(results.try_iter()),
            [Ok(7), Err(ErrorCode::Internal.into())]
        );
    }
}
