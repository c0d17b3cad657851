//! A join is one connection's subscription to one topic. It handles the join request, the client's
//! pushes and the leave request, in order.
//!
//! A join is idle, busy or ended. When a caller passes a message to an idle join, the message's
//! handler is polled once on the caller's own task. A real actor ([`super::actor`]) is started only
//! if the handler has to wait, usually for the store. That actor also handles any further messages
//! until none is left.
//!
//! Whoever runs the handler takes ownership of the channel's state, so no lock is held while a
//! handler runs. A panic is caught either by the caller or by the actor's supervisor. In both
//! cases, the client receives `phx_error`.
//!
//! Starting actors only on demand saves memory. With permanent actors, even a socket with one join
//! would need two of them, at 8 to 10 KiB each. Without them, an idle socket uses less than 1.5 KiB
//! in total (`scripts/bench idle`). In addition, a message that does not have to wait needs no
//! switch between tasks.
//!
//! If a client joins the same topic twice in a row, both requests get a reply, because the new join
//! waits for the reply of the old join.
//!
//! The join's *channel* is the topic-specific state.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use muster_protocol::base::error_code::Refusal;
use muster_protocol::wire::phoenix::Ref;
use muster_protocol::wire::phoenix::encode::ReplyStatus;
use muster_protocol::wire::topic::{NOT_JOINED, Topic};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::oneshot;

use super::join_cost::JoinCost;
use super::{InFlightPermit, OwnedPayload, PhoenixSocket};
use crate::egress::SubscriberHandle;
use crate::metric_definitions::Metrics;
use crate::phoenix::channels::{ClientPush, JoinedChannel, PushReply};
use crate::presence::online::OnlineHold;

pub(super) enum JoinMessage {
    Join {
        topic: Topic,
        payload: OwnedPayload,
        /// The `ref` that the reply must echo.
        reference: Ref,
        /// The older join of the same topic that this join replaces. The receiver resolves when the
        /// older join has sent its reply.
        replaced_join: Option<(Arc<JoinActor>, oneshot::Receiver<()>)>,
        /// Keeps the agent online while this join replaces an older one. Without it, the agent
        /// would briefly appear offline between the end of the old join and the reply to this one.
        online_hold: Option<OnlineHold>,
        cost: JoinCost,
        /// Counts towards the socket's in-flight limit.
        permit: InFlightPermit,
    },
    /// The client pushes an event.
    Push {
        event: SmolStr,
        /// Set if the push is over the socket's rate limit. The push then runs only if it is the
        /// first ending of a task.
        rate_refusal: Option<Box<Refusal>>,
        payload: OwnedPayload,
        reference: Ref,
        permit: InFlightPermit,
    },
    Leave {
        /// `join_ref` and `ref`, which the reply must echo.
        refs: (Ref, Ref),
        permit: InFlightPermit,
    },
}

/// The future that handles one message. It resolves to the channel's state if the topic is still
/// joined.
pub(super) type HandlerFuture = Pin<Box<dyn Future<Output = Option<JoinedChannel>> + Send>>;

pub(super) struct JoinActor {
    pub subscriber: Arc<SubscriberHandle>,
    state: Mutex<JoinActorState>,
    metrics: Arc<Metrics>,
}

struct JoinActorState {
    phase: JoinActorPhase,
    /// The messages that arrived while a handler was running, or `None` if there are none. The
    /// length is bounded, because each message holds one of the socket's in-flight permits.
    #[allow(
        clippy::box_collection,
        reason = "idle joins are many, and this is a quarter of the size"
    )]
    queue: Option<Box<VecDeque<JoinMessage>>>,
    /// Whether to end once the queue is empty.
    should_end: bool,
}

enum JoinActorPhase {
    /// No handler is running. The channel is `None` until the join request has succeeded.
    Idle(Option<JoinedChannel>),
    /// A handler is running, and owns the channel.
    Busy,
    Ended,
}

impl JoinActor {
    /// Creates an idle join that has not handled its join request yet.
    pub fn new(subscriber: Arc<SubscriberHandle>, metrics: Arc<Metrics>) -> Arc<Self> {
        metrics.joins.inc();
        let state = JoinActorState {
            phase: JoinActorPhase::Idle(None),
            queue: None,
            should_end: false,
        };

        Arc::new(Self {
            subscriber,
            state: Mutex::new(state),
            metrics,
        })
    }

    /// Handles or queues a message. Returns `false` if the join has ended.
    pub fn send(self: &Arc<Self>, socket: &Arc<PhoenixSocket>, message: JoinMessage) -> bool {
        let channel = {
            let mut state = self.state.lock();
            match std::mem::replace(&mut state.phase, JoinActorPhase::Busy) {
                JoinActorPhase::Idle(channel) => channel,
                JoinActorPhase::Busy => {
                    state.queue.get_or_insert_default().push_back(message);
                    return true;
                }
                JoinActorPhase::Ended => {
                    state.phase = JoinActorPhase::Ended;
                    return false;
                }
            }
        };

        let mut handler = self.handle(socket, channel, message);
        loop {
            let mut context = Context::from_waker(Waker::noop());
            match catch_unwind(AssertUnwindSafe(|| handler.as_mut().poll(&mut context))) {
                Ok(Poll::Ready(channel)) => match self.handle_next(socket, channel) {
                    Some(next) => handler = next,
                    None => return true,
                },
                Ok(Poll::Pending) => {
                    socket.continue_in_actor(self, handler);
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

    /// Returns the handler for the next queued message. If the queue is empty, the join becomes
    /// idle or ends.
    pub fn handle_next(
        self: &Arc<Self>,
        socket: &Arc<PhoenixSocket>,
        channel: Option<JoinedChannel>,
    ) -> Option<HandlerFuture> {
        let mut state = self.state.lock();
        if let Some(message) = state.queue.as_mut().and_then(|queue| queue.pop_front()) {
            drop(state);
            return Some(self.handle(socket, channel, message));
        }

        state.queue = None;
        if state.should_end {
            state.phase = JoinActorPhase::Ended;
            // The channel is dropped after the lock is released.
            drop(state);
            drop(channel);
        } else {
            state.phase = JoinActorPhase::Idle(channel);
        }

        None
    }

    /// Ends the join once its queued messages are handled.
    pub fn end(&self) {
        let mut state = self.state.lock();
        state.should_end = true;
        if matches!(state.phase, JoinActorPhase::Idle(_)) {
            let idle_phase = std::mem::replace(&mut state.phase, JoinActorPhase::Ended);
            drop(state);
            drop(idle_phase);
        }
    }

    /// Ends the join at once and returns its unhandled messages.
    pub fn crash(&self) -> VecDeque<JoinMessage> {
        let mut state = self.state.lock();
        let phase = std::mem::replace(&mut state.phase, JoinActorPhase::Ended);
        let queue = state.queue.take().map(|queue| *queue).unwrap_or_default();
        drop(state);
        drop(phase);
        queue
    }

    fn handle(
        self: &Arc<Self>,
        socket: &Arc<PhoenixSocket>,
        channel: Option<JoinedChannel>,
        message: JoinMessage,
    ) -> HandlerFuture {
        let this = self.clone();
        let socket = socket.clone();
        match message {
            JoinMessage::Join {
                topic,
                payload,
                reference,
                replaced_join,
                online_hold,
                cost,
                permit,
            } => {
                Box::pin(async move {
                    let _held_until_reply = (permit, online_hold);
                    if let Some((old_join, replied)) = replaced_join {
                        // An error means that the old join has crashed, so there is nothing left to
                        // wait for.
                        let _ = replied.await;
                        super::end_join(&old_join);
                    }
                    this.join(&socket, topic, &payload, &reference, &cost).await
                })
            }
            JoinMessage::Push {
                event,
                rate_refusal,
                payload,
                reference,
                permit,
            } => Box::pin(async move {
                let _held_until_reply = permit;
                let mut channel = channel;
                this.push(
                    &socket,
                    channel.as_mut(),
                    &event,
                    payload,
                    &reference,
                    rate_refusal,
                )
                .await;
                channel
            }),
            JoinMessage::Leave { refs, permit } => Box::pin(async move {
                let _held_until_reply = permit;
                // The join request may still be unanswered, because a task stream sends its reply
                // after the join handler has returned. Wait for that reply, so that the client
                // receives it before the reply to the leave.
                if let Some(replied) = this.subscriber.when_join_replied() {
                    let _ = replied.await;
                }
                let (join_ref, reference) = &refs;
                this.leave(&socket, channel, join_ref, reference);
                None
            }),
        }
    }

    async fn join(
        &self,
        socket: &Arc<PhoenixSocket>,
        topic: Topic,
        payload: &OwnedPayload,
        reference: &Ref,
        cost: &JoinCost,
    ) -> Option<JoinedChannel> {
        let joined = match socket.charge_task_join(cost).await {
            Ok(()) => {
                let push = ClientPush {
                    socket,
                    subscriber: &self.subscriber,
                    payload,
                    reference,
                };
                let joined = JoinedChannel::join(push, topic).await;
                socket.record_join_outcome(cost, self.subscriber.topic(), joined.is_ok());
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
                socket.remove_join(self.subscriber.id());
                self.subscriber.refuse(reference, &refusal.response());
                self.end();
                None
            }
        }
    }

    async fn push(
        &self,
        socket: &Arc<PhoenixSocket>,
        channel: Option<&mut JoinedChannel>,
        event: &str,
        payload: OwnedPayload,
        reference: &Ref,
        rate_refusal: Option<Box<Refusal>>,
    ) {
        let subscriber = &self.subscriber;
        let Some(channel) = channel else {
            // The topic is not joined, because the join was rejected or the client has left.
            let response = super::unmatched_topic_error(NOT_JOINED).response();
            socket.reply(
                (&Ref::NULL, reference),
                Some(subscriber.topic_for_client()),
                ReplyStatus::Error,
                &response,
            );
            return;
        };

        let push = ClientPush {
            socket,
            subscriber,
            payload: &payload,
            reference,
        };
        let is_over_limit = rate_refusal.is_some();
        if let Some(refusal) = rate_refusal {
            let target = channel.ending_target(push, event);
            if !Box::pin(socket.is_first_ending(target)).await {
                subscriber.reply(reference, ReplyStatus::Error, &refusal.response());
                return;
            }
        }

        // An event that is over the limit gets this far only if the event is exempt.
        match channel.push(push, event, is_over_limit).await {
            Ok(PushReply::Now(response)) => {
                subscriber.reply(reference, ReplyStatus::Ok, &response);
            }
            Ok(PushReply::Later) => {}
            Err(refusal) => {
                subscriber.reply(reference, ReplyStatus::Error, &refusal.response());
            }
        }
    }

    fn leave(
        &self,
        socket: &PhoenixSocket,
        channel: Option<JoinedChannel>,
        join_ref: &Ref,
        reference: &Ref,
    ) {
        socket.remove_join(self.subscriber.id());
        // Normally, `subscriber.leave` sends the reply. If the join was rejected or has already
        // ended, the subscriber cannot reply, so the socket replies instead.
        if channel.is_none() || !self.subscriber.leave(reference) {
            socket.reply_to_leave(
                (join_ref, reference),
                Some(self.subscriber.topic_for_client()),
            );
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
