//! Delivers messages to groups whose members acknowledge each message. A member chooses this mode
//! by subscribing with `slots`, which is the number of messages that it can process at once.
//!
//! The group's messages go through a work queue, and each member is a worker on that queue. A
//! member *claims* a message when it receives it. The message stays stored until the member
//! acknowledges it, and goes to another member if the first member is lost.

use std::sync::Arc;
use std::time::Duration;

use muster_platform::reply::Reply;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::AgentId;
use muster_protocol::realtime::frame::{MessageEnvelope, add_delivery};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::GroupDeliveryId;
use muster_protocol::tasks::lifecycle::event::{JobEvent, WorkerAction};
use muster_protocol::tasks::lifecycle::job::{Job, JobSubject};
use muster_protocol::tasks::record::queue_record::Lane;
use muster_protocol::wire::websocket::encoder;
use smol_str::SmolStr;

use super::socket::{PeerHandle, PeerSocket};
use crate::egress::{WriteClass, WriteOutcome};
use crate::queues::{AppliedEvent, ClaimCaller, Queues, WorkSource, WorkerEvent, WorkerHandle};
use crate::runtime::span;

/// How often an idle member marks its group as in use, so that the group does not expire.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// How often a blocked delivery checks whether its connection is still open.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The parts of a subscription request that a group worker needs.
pub(super) struct GroupSubscription {
    pub channel: SmolStr,
    pub group: String,
    /// The channel name to use in frames.
    pub label: SmolStr,
    pub with_metadata: bool,
}

/// A member's registration as a worker on its group's queue. Dropping it unregisters the worker.
pub(super) struct GroupWorker {
    worker: WorkerHandle,
    /// The group's queue.
    lane: Lane,
}

impl GroupWorker {
    /// Registers a connection with a group's queue. It receives nothing until its slots are set.
    pub async fn register(
        queues: &Arc<Queues>,
        peer: &Arc<dyn PeerHandle>,
        subscription: GroupSubscription,
    ) -> Result<Self, Problem> {
        let app = peer.socket().app();
        let lane = queues
            .groups
            .use_group(app, &subscription.channel, &subscription.group)
            .await?;
        let (worker, mut events) = queues.workers.register(worker_id(peer.socket()));

        let queues = queues.clone();
        let peer = peer.clone();
        span::spawn(async move {
            loop {
                match tokio::time::timeout(KEEPALIVE_INTERVAL, events.recv()).await {
                    Ok(Some(WorkerEvent::Assigned(job))) => {
                        deliver(peer.socket(), &subscription, &job).await;
                    }
                    Ok(None) => return,
                    Ok(Some(WorkerEvent::Revoked(..))) | Err(_) => {}
                }

                // Mark the group as in use, so that it does not expire. If this fails, the next
                // iteration tries again.
                let _ = queues
                    .groups
                    .use_group(app, &subscription.channel, &subscription.group)
                    .await;
            }
        });
        Ok(Self { worker, lane })
    }

    pub fn set_slots(&self, slots: usize) {
        self.worker
            .set_slots(slots, WorkSource::for_consumer_group(self.lane));
    }

    pub fn identity(&self) -> GroupWorkerIdentity {
        GroupWorkerIdentity {
            caller: self.worker.caller(),
            lane: self.lane,
        }
    }
}

/// Returns the id under which a peer claims messages. It is the same for all of the peer's
/// connections, so the peer can acknowledge a message after reconnecting.
fn worker_id(socket: &PeerSocket) -> AgentId {
    AgentId::from_bytes(derive_id(&[
        socket.app().as_bytes(),
        socket.grant.peer.as_bytes(),
    ]))
}

async fn deliver(socket: &PeerSocket, subscription: &GroupSubscription, job: &Job) {
    let JobSubject::Message(message) = &job.subject else {
        return;
    };
    let Some(message) = MessageEnvelope::parse(message) else {
        return;
    };

    let mut frame = Vec::new();
    message.write_frame(&mut frame, &subscription.label, subscription.with_metadata);
    add_delivery(
        &mut frame,
        GroupDeliveryId {
            id: job.id,
            attempt: job.state.attempt,
        },
    );

    let frame = [encoder::text(&frame)];
    while socket.sink.write(WriteClass::Stream, &frame) == WriteOutcome::Full && socket.is_open() {
        let _ = tokio::time::timeout(WRITE_RETRY_INTERVAL, socket.sink.drained()).await;
    }
    socket.context.metrics.delivered.inc();
}

/// Identifies a [`GroupWorker`] in requests to its queue.
#[derive(Clone, Copy)]
pub(super) struct GroupWorkerIdentity {
    caller: ClaimCaller,
    lane: Lane,
}

/// Applies a connection's `done`, `release` and `renew` frames to the messages that it has claimed.
pub(super) struct DeliveryClaims<'a> {
    pub queues: &'a Arc<Queues>,
    /// The connection's group workers.
    pub workers: Vec<GroupWorkerIdentity>,
}

impl DeliveryClaims<'_> {
    /// Renews the claim on a delivered message, and returns the worker that holds the claim.
    /// Returns `None` if none of this connection's workers holds the claim.
    pub fn renew(&self, GroupDeliveryId { id, attempt }: GroupDeliveryId) -> Option<ClaimCaller> {
        self.workers
            .iter()
            .map(|worker| worker.caller)
            .find(|caller| self.queues.calls.renew_in_memory(*caller, id, None) == Some(attempt))
    }

    /// Completes, releases or renews a delivery, and replies to the request.
    pub fn apply(
        self,
        peer: Arc<dyn PeerHandle>,
        delivery: GroupDeliveryId,
        action: WorkerAction,
        request_id: Option<&str>,
    ) {
        let GroupDeliveryId { id, attempt } = delivery;
        // If this connection holds the claim, `renew` renews it in memory, so a `renew` frame needs
        // nothing more. Every other request goes to the queue, which stores its effect.
        let claim_owner = self.renew(delivery);
        if claim_owner.is_some() && !action.ends_claim() {
            return peer.socket().acknowledge(request_id);
        }

        let caller = claim_owner.unwrap_or_else(|| worker_id(peer.socket()).into());
        let event = JobEvent::WorkerCall(caller.into(), Some(attempt), action);

        let queues = self.queues.clone();
        let workers = self.workers;
        let request_id = request_id.map(Box::<str>::from);
        let reply = Reply::<AppliedEvent>::new(move |result| match result {
            Ok((job, _)) => {
                // If the message is still claimed, the request was a renewal. A renewal gets this
                // far only if the peer claimed the message on an earlier connection, so transfer
                // the claim to this connection.
                if job.state.active_claim().is_some()
                    && let Some(worker) = workers.iter().find(|worker| worker.lane == job.lane)
                {
                    let take_over = JobEvent::WorkerCall(
                        worker.caller.into(),
                        Some(attempt),
                        WorkerAction::Reattach,
                    );
                    queues.calls.try_submit(id, take_over, Reply::NOBODY);
                }

                peer.socket().acknowledge(request_id.as_deref());
            }
            Err(Refusal { code, .. }) if code.retryable() => peer
                .socket()
                .refuse(Problem::BackendError, request_id.as_deref()),
            Err(_) => peer
                .socket()
                .refuse(Problem::ClaimLost, request_id.as_deref()),
        });
        self.queues.calls.try_submit(id, event, reply);
    }
}
