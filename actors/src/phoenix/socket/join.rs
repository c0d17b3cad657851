//! The actor of one joined topic: it joins, handles pushes in order, and leaves.
//!
//! A join is asleep (its channel parked here), awake or ended. A message wakes it and its handler
//! is polled once, inline. Only a handler that must wait, usually for the store, gets a task and a
//! mailbox ([`super::actor`]), which take further messages in order until none is left. Whoever
//! wakes the join has the channel until then, and no lock is held while a handler runs. A panic is
//! caught inline or by supervision; the client sees `phx_error` either way.
//!
//! A resident actor costs 8 to 10 KiB, and a joined socket would need two. Asleep, it takes under
//! 1.5 KiB in all (`scripts/bench idle`), and a message that need not wait costs no hop between
//! tasks.
//!
//! Consecutive joins of one topic are each answered: the new one waits for the old one's reply.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::Status;
use muster_protocol::wire::topic::{NOT_JOINED, Topic};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::join_cost::JoinCost;
use super::{InFlight, OwnedPayload, Socket};
use crate::egress::Outlet;
use crate::metric_definitions::Metrics;
use crate::phoenix::channels::{Answer, Channel, Push};
use crate::presence::online::OnlineHold;

pub(super) enum JoinMessage {
    Join {
        topic: Topic,
        payload: OwnedPayload,
        /// What the reply must echo.
        reference: Ref,
        /// The join of the same topic that is replaced, and a signal that the replaced join has
        /// been answered.
        before: Option<(Arc<JoinActor>, oneshot::Receiver<()>)>,
        /// Keeps the agent online from the end of the replaced join until this one is answered.
        online: Option<OnlineHold>,
        cost: JoinCost,
        /// Counts towards the socket's in-flight limit.
        permit: InFlight,
    },
    /// The client pushes an event.
    Push {
        event: SmolStr,
        payload: OwnedPayload,
        reference: Ref,
        permit: InFlight,
    },
    Leave {
        /// `join_ref` and `ref`, which the reply must echo.
        refs: (Ref, Ref),
        permit: InFlight,
    },
}

/// The handling of one message. Resolves to the channel if it is still joined.
pub(super) type Handling = Pin<Box<dyn Future<Output = Option<Channel>> + Send>>;

pub(super) struct JoinActor {
    pub outlet: Arc<Outlet>,
    inner: Mutex<Inner>,
    metrics: Arc<Metrics>,
}

struct Inner {
    phase: Phase,
    /// Bounded by the socket's in-flight permits, one of which each message holds. `None` while it
    /// is empty.
    #[allow(
        clippy::box_collection,
        reason = "idle joins are many, and this is a quarter of the size"
    )]
    queue: Option<Box<VecDeque<JoinMessage>>>,
    /// Whether to end once the queue is empty.
    ending: bool,
}

enum Phase {
    Asleep(Option<Channel>),
    Awake,
    Ended,
}

impl JoinActor {
    /// Asleep, and not joined yet.
    pub fn new(outlet: Arc<Outlet>, metrics: Arc<Metrics>) -> Arc<Self> {
        metrics.joins.inc();
        let inner = Inner {
            phase: Phase::Asleep(None),
            queue: None,
            ending: false,
        };

        Arc::new(Self {
            outlet,
            inner: Mutex::new(inner),
            metrics,
        })
    }

    /// Handles or queues a message. Returns `false` if the join has ended.
    pub fn tell(self: &Arc<Self>, socket: &Arc<Socket>, message: JoinMessage) -> bool {
        let channel = {
            let mut inner = self.inner.lock();
            match std::mem::replace(&mut inner.phase, Phase::Awake) {
                Phase::Asleep(channel) => channel,
                Phase::Awake => {
                    inner.queue.get_or_insert_default().push_back(message);
                    return true;
                }
                Phase::Ended => {
                    inner.phase = Phase::Ended;
                    return false;
                }
            }
        };

        let mut handling = self.handle(socket, channel, message);
        loop {
            let mut context = Context::from_waker(Waker::noop());
            match catch_unwind(AssertUnwindSafe(|| handling.as_mut().poll(&mut context))) {
                Ok(Poll::Ready(channel)) => match self.handle_next(socket, channel) {
                    Some(next) => handling = next,
                    None => return true,
                },
                Ok(Poll::Pending) => {
                    socket.stay_awake(self, handling);
                    return true;
                }
                Err(_panicked) => {
                    self.metrics
                        .crashes
                        .get_or_create(&[("kind", "join")])
                        .inc();
                    tracing::error!("a channel crashed");
                    socket.join_crashed(self);
                    return true;
                }
            }
        }
    }

    /// Returns the handler for the next queued message; without one, the join sleeps or ends.
    pub fn handle_next(
        self: &Arc<Self>,
        socket: &Arc<Socket>,
        channel: Option<Channel>,
    ) -> Option<Handling> {
        let mut inner = self.inner.lock();
        if let Some(message) = inner.queue.as_mut().and_then(|queue| queue.pop_front()) {
            drop(inner);
            return Some(self.handle(socket, channel, message));
        }

        inner.queue = None;
        if inner.ending {
            inner.phase = Phase::Ended;
            // Drop the channel outside the lock.
            drop(inner);
            drop(channel);
        } else {
            inner.phase = Phase::Asleep(channel);
        }

        None
    }

    /// Ends the join once its queued messages are handled.
    pub fn end(&self) {
        let mut inner = self.inner.lock();
        inner.ending = true;
        if matches!(inner.phase, Phase::Asleep(_)) {
            let asleep = std::mem::replace(&mut inner.phase, Phase::Ended);
            drop(inner);
            drop(asleep);
        }
    }

    /// Ends the join at once and returns its unhandled messages.
    pub fn crash(&self) -> VecDeque<JoinMessage> {
        let mut inner = self.inner.lock();
        let phase = std::mem::replace(&mut inner.phase, Phase::Ended);
        let queue = inner.queue.take().map(|queue| *queue).unwrap_or_default();
        drop(inner);
        drop(phase);
        queue
    }

    fn handle(
        self: &Arc<Self>,
        socket: &Arc<Socket>,
        channel: Option<Channel>,
        message: JoinMessage,
    ) -> Handling {
        let this = self.clone();
        let socket = socket.clone();
        match message {
            JoinMessage::Join {
                topic,
                payload,
                reference,
                before,
                online,
                cost,
                permit,
            } => {
                Box::pin(async move {
                    let _until_answered = (permit, online);
                    if let Some((old, answered)) = before {
                        // An error means that the old join crashed.
                        let _answered = answered.await;
                        super::end_join(&old);
                    }
                    this.join(&socket, topic, &payload, &reference, &cost).await
                })
            }
            JoinMessage::Push {
                event,
                payload,
                reference,
                permit,
            } => Box::pin(async move {
                let _until_answered = permit;
                let mut channel = channel;
                this.push(&socket, channel.as_mut(), &event, payload, &reference)
                    .await;
                channel
            }),
            JoinMessage::Leave { refs, permit } => Box::pin(async move {
                let _until_answered = permit;
                // A stream replies to joins asynchronously; the leave waits for that reply.
                if let Some(answered) = this.outlet.when_answered() {
                    let _answered = answered.await;
                }
                let (join_ref, reference) = &refs;
                this.leave(&socket, channel, join_ref, reference);
                None
            }),
        }
    }

    async fn join(
        &self,
        socket: &Arc<Socket>,
        topic: Topic,
        payload: &OwnedPayload,
        reference: &Ref,
        cost: &JoinCost,
    ) -> Option<Channel> {
        let joined = match socket.pay(cost).await {
            Ok(()) => {
                let joined = Channel::join(
                    Push {
                        socket,
                        outlet: &self.outlet,
                        payload,
                        reference,
                    },
                    topic,
                )
                .await;
                socket.settle(cost, self.outlet.topic(), joined.is_ok());
                joined
            }
            Err(refusal) => Err(refusal),
        };

        let outcome = if joined.is_ok() { "ok" } else { "refused" };
        self.metrics
            .joins_total
            .get_or_create(&[("outcome", outcome)])
            .inc();
        match joined {
            Ok(channel) => Some(channel),
            Err(refusal) => {
                socket.forget(self.outlet.id());
                self.outlet.refuse(reference, &refusal.response());
                self.end();
                None
            }
        }
    }

    async fn push(
        &self,
        socket: &Arc<Socket>,
        channel: Option<&mut Channel>,
        event: &str,
        payload: OwnedPayload,
        reference: &Ref,
    ) {
        let outlet = &self.outlet;
        let Some(channel) = channel else {
            // The push followed a rejected join or a leave.
            let response = super::not_there(NOT_JOINED).response();
            socket.reply(
                (&Ref::NULL, reference),
                Some(outlet.name()),
                Status::Error,
                &response,
            );
            return;
        };

        match channel
            .push(
                Push {
                    socket,
                    outlet,
                    payload: &payload,
                    reference,
                },
                event,
            )
            .await
        {
            Ok(Answer::Now(response)) => {
                outlet.reply(reference, Status::Ok, &response);
            }
            Ok(Answer::Later) => {}
            Err(refusal) => {
                outlet.reply(reference, Status::Error, &refusal.response());
            }
        }
    }

    fn leave(&self, socket: &Socket, channel: Option<Channel>, join_ref: &Ref, reference: &Ref) {
        socket.forget(self.outlet.id());
        // Reply directly if this follows a rejected join or another leave, or the join has been
        // closed.
        if channel.is_none() || !self.outlet.leave(reference) {
            socket.answer_leave((join_ref, reference), Some(self.outlet.name()));
        }
        drop(channel);
        self.end();
    }
}

impl Drop for JoinActor {
    fn drop(&mut self) {
        self.metrics.joins.dec();
    }
}
