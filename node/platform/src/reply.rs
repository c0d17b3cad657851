//! Reply handles, which guarantee that a request always gets a result. If a handle is dropped
//! without a reply, for example because its actor crashes or the node stops, the handle sends an
//! error. The requested operation may still have taken effect in that case.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::realtime::problem::Problem;
use tokio::sync::oneshot;

/// The receiver of a request's result.
pub trait Requester: Sized {
    type Value;
    type Error: From<ReplyDropped>;

    fn receive(self, result: Result<Self::Value, Self::Error>);
}

/// The error that a reply handle sends if it is dropped without a reply.
pub struct ReplyDropped;

impl From<ReplyDropped> for Refusal {
    fn from(_: ReplyDropped) -> Self {
        ErrorCode::Internal.into()
    }
}

impl From<ReplyDropped> for Problem {
    fn from(_: ReplyDropped) -> Self {
        Self::InternalError
    }
}

/// A reply handle, which delivers exactly one result to its requester.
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

    /// Discards the handle without sending an error. Use this if the requester gets its result in
    /// another way.
    pub fn cancel(mut self) {
        self.0 = None;
    }
}

impl<R: Requester> Drop for ReplyTo<R> {
    fn drop(&mut self) {
        if let Some(requester) = self.0.take() {
            requester.receive(Err(ReplyDropped.into()));
        }
    }
}

type ReplyCallback<T, E> = Box<dyn FnOnce(Result<T, E>) + Send>;

impl<T, E: From<ReplyDropped>> Requester for ReplyCallback<T, E> {
    type Value = T;
    type Error = E;

    fn receive(self, result: Result<T, E>) {
        self(result);
    }
}

/// The most common reply handle, which passes the result to a callback.
pub type Reply<T, E = Refusal> = ReplyTo<ReplyCallback<T, E>>;

impl<T: Send + 'static, E: From<ReplyDropped> + Send + 'static> Reply<T, E> {
    pub fn new(callback: impl FnOnce(Result<T, E>) + Send + 'static) -> Self {
        Self::to(Box::new(callback))
    }

    /// Returns a reply handle, and a future that resolves to the result sent through the handle.
    pub fn channel() -> (Self, impl Future<Output = Result<T, E>> + Send) {
        let (sender, receiver) = oneshot::channel();
        let reply = Self::new(|result| drop(sender.send(result)));
        (reply, async {
            receiver.await.unwrap_or_else(|_| Err(ReplyDropped.into()))
        })
    }

    /// Attaches a permit, which is released just before the reply is sent.
    #[must_use]
    pub fn with_permit(self, permit: impl Send + 'static) -> Self {
        Self::new(move |result| {
            drop(permit);
            self.send(result);
        })
    }
}

impl<T: Send + 'static> Reply<T> {
    pub fn refuse_all(replies: Vec<Self>, refusal: &Refusal) {
        for reply in replies {
            reply.send(Err(refusal.clone()));
        }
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
        reply().with_permit(()).send(Ok(7));
        drop(reply().with_permit(()));
        reply().cancel();
        assert_eq!(
            Vec::from_iter(results.try_iter()),
            [Ok(7), Err(ErrorCode::Internal.into())]
        );
    }
}
