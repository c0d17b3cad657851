//! Group commit: waiting requests share one transaction, in order of arrival, and are answered once it is durable. The
//! next batch accumulates meanwhile.

use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::Status;
use tokio::sync::{mpsc, oneshot};

use crate::egress::Outlet;

/// An operation on a whole batch.
#[async_trait]
pub(super) trait Work: Send + Sync + 'static {
    type Item: Send + 'static;
    type Answer: Send + 'static;

    /// An item's approximate size in bytes.
    fn weight(item: &Self::Item) -> usize;

    /// Processes a batch and returns one result per item, in order.
    async fn work(&self, items: Vec<Self::Item>) -> Vec<Result<Self::Answer, Refusal>>;
}

enum To<A> {
    Request(oneshot::Sender<Result<A, Refusal>>),
    Push { outlet: Arc<Outlet>, reference: Ref, response: fn(&A) -> Json },
    Nobody,
}

/// A caller awaiting its result. Dropping it unanswered sends an error.
pub struct Waiter<A>(To<A>);

impl<A> Waiter<A> {
    /// A waiter that sends its result to the returned receiver.
    #[must_use]
    pub fn request() -> (Self, oneshot::Receiver<Result<A, Refusal>>) {
        let (sender, receiver) = oneshot::channel();
        (Self(To::Request(sender)), receiver)
    }

    /// A waiter that replies to a channel push.
    #[must_use]
    pub fn push(outlet: Arc<Outlet>, reference: Ref, response: fn(&A) -> Json) -> Self {
        Self(To::Push { outlet, reference, response })
    }

    pub fn answer(mut self, answer: Result<A, Refusal>) {
        self.give(answer);
    }

    fn give(&mut self, answer: Result<A, Refusal>) {
        match std::mem::replace(&mut self.0, To::Nobody) {
            // A caller that gave up learns the result by retrying.
            To::Request(sender) => drop(sender.send(answer)),
            To::Push { outlet, reference, response } => {
                let (status, response) = match &answer {
                    Ok(answer) => (Status::Ok, response(answer)),
                    Err(refusal) => (Status::Error, refusal.response()),
                };
                // Coalesces one transaction's replies into few writes.
                outlet.reply_soon(&reference, status, &response);
            }
            To::Nobody => {}
        }
    }
}

impl<A> Drop for Waiter<A> {
    fn drop(&mut self) {
        self.give(Err(ErrorCode::Internal.into()));
    }
}

/// Approximate bytes per transaction; a single item may exceed it.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// The handle for submitting items to a batch.
pub(super) struct Batcher<W: Work> {
    waiting: mpsc::Sender<(W::Item, Waiter<W::Answer>)>,
}

impl<W: Work> Batcher<W> {
    /// `places` is the queue's capacity and `together` the maximum batch size. Runs until dropped.
    pub fn start(work: W, places: usize, together: usize) -> Self {
        let (waiting, mut items) = mpsc::channel(places.max(1));
        let work = Arc::new(work);
        tokio::spawn(async move {
            while let Some((item, waiter)) = items.recv().await {
                let (asked, waiters) = gather::<W>(item, waiter, &mut items, together);
                let work = work.clone();
                // Spawned so that a panic fails only this batch.
                let answers = tokio::spawn(async move { work.work(asked).await }).await;
                let mut answers = answers.unwrap_or_default().into_iter();
                for waiter in waiters {
                    waiter.answer(answers.next().unwrap_or_else(|| Err(ErrorCode::Internal.into())));
                }
            }
        });
        Self { waiting }
    }

    /// Enqueues an item. Waits only for queue capacity.
    pub async fn ask(&self, item: W::Item, waiter: Waiter<W::Answer>) {
        // If the send fails, dropping the waiter replies with an error.
        drop(self.waiting.send((item, waiter)).await);
    }
}

type Gathered<W> = (Vec<<W as Work>::Item>, Vec<Waiter<<W as Work>::Answer>>);

fn gather<W: Work>(
    item: W::Item,
    waiter: Waiter<W::Answer>,
    items: &mut mpsc::Receiver<(W::Item, Waiter<W::Answer>)>,
    together: usize,
) -> Gathered<W> {
    let mut bytes = W::weight(&item);
    let (mut asked, mut waiters) = (vec![item], vec![waiter]);
    while asked.len() < together && bytes < BYTES_MAX {
        let Ok((item, waiter)) = items.try_recv() else { break };
        bytes += W::weight(&item);
        asked.push(item);
        waiters.push(waiter);
    }
    (asked, waiters)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Counting;

    #[async_trait]
    impl Work for Counting {
        type Item = u32;
        type Answer = (u32, usize);

        fn weight(item: &u32) -> usize {
            if *item == 7 { BYTES_MAX } else { 1 }
        }

        async fn work(&self, items: Vec<u32>) -> Vec<Result<(u32, usize), Refusal>> {
            assert!(!items.contains(&13), "a batch that crashes");
            tokio::task::yield_now().await;
            items.iter().map(|item| Ok((*item, items.len()))).collect()
        }
    }

    async fn ask(gather: &Batcher<Counting>, items: &[u32]) -> Vec<Result<(u32, usize), Refusal>> {
        let mut receivers = Vec::new();
        for item in items {
            let (waiter, receiver) = Waiter::request();
            gather.ask(*item, waiter).await;
            receivers.push(receiver);
        }
        let mut answers = Vec::new();
        for receiver in receivers {
            answers.push(receiver.await.unwrap());
        }
        answers
    }

    #[tokio::test]
    async fn what_waits_goes_together_within_bounds_and_each_has_its_own_answer() {
        let gather = Batcher::start(Counting, 100, 4);
        let answers = ask(&gather, &[1, 2, 3, 4, 5, 6, 7, 8]).await;
        let items: Vec<_> = answers.iter().map(|answer| answer.as_ref().unwrap().0).collect();
        assert_eq!(items, [1, 2, 3, 4, 5, 6, 7, 8]);
        let sizes: Vec<_> = answers.iter().map(|answer| answer.as_ref().unwrap().1).collect();
        assert_eq!(sizes, [4, 4, 4, 4, 3, 3, 3, 1], "four at most, and nothing behind what is large");
    }

    #[tokio::test]
    async fn a_crash_is_answered_and_the_next_are_served() {
        let gather = Batcher::start(Counting, 100, 1);
        let answers = ask(&gather, &[13, 1]).await;
        assert_eq!(answers[0], Err(Refusal::new(ErrorCode::Internal)));
        assert_eq!(answers[1], Ok((1, 1)));
    }
}
