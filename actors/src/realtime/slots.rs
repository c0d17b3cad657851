//! Group members that limit how many messages they hold at once. Their messages go through a work
//! queue, so they are stored, and redelivered to another member when one is lost.

use std::sync::Arc;
use std::time::Duration;

use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::idempotency::id_of;
use muster_protocol::base::ids::AgentId;
use muster_protocol::realtime::frame::{Message, add_delivery};
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::Delivery;
use muster_protocol::tasks::lifecycle::event::{Act, Event};
use muster_protocol::tasks::lifecycle::job::{Job, Subject};
use muster_protocol::tasks::record::terms::Lane;
use muster_protocol::wire::websocket::encoder;

use super::peer::Peer;
use super::subscribing::SubscribeRequest;
use crate::egress::{Class, Outcome};
use crate::queues::{Answered, Caller, WorkSource, WorkerEvent, WorkerHandle};
use crate::runtime::reply::Reply;
use crate::runtime::span;

/// How often an idle member marks its group as in use.
const STILL_HERE: Duration = Duration::from_secs(60);
/// Free answers to deliveries that the connection does not hold, such as those made before it
/// reconnected.
const LATE_ANSWERS_MAX: u16 = 1_000;
const LOOK_FOR_ROOM: Duration = Duration::from_secs(1);

/// A member's registration as a worker on its group's queue.
pub(super) struct Slots {
    worker: WorkerHandle,
    lane: Lane,
}

impl Slots {
    pub fn set(&self, slots: usize) {
        self.worker
            .set_slots(slots, WorkSource::of_group(self.lane));
    }

    pub fn caller(&self) -> (Caller, Lane) {
        (self.worker.caller(), self.lane)
    }
}

impl Peer {
    /// The peer's worker id in claims. It is stable, so the peer can acknowledge after
    /// reconnecting.
    fn as_worker(&self) -> AgentId {
        AgentId::from_bytes(id_of(&[self.app().as_bytes(), self.grant.peer.as_bytes()]))
    }

    /// Registers with the group's queue if the subscription asks for slots. Starts with zero slots.
    pub(super) async fn open_slots(
        self: &Arc<Self>,
        asked: &SubscribeRequest,
    ) -> Result<Option<Slots>, Problem> {
        let Some(group) = asked
            .options
            .group
            .clone()
            .filter(|_| asked.options.slots.is_some())
        else {
            return Ok(None);
        };

        let queues = &self.realtime.queues;
        let lane = queues
            .groups
            .use_group(self.app(), &asked.channel, &group)
            .await?;
        let (worker, mut events) = queues.workers.register(self.as_worker());
        let peer = self.clone();
        let asked = asked.clone();
        span::spawn(async move {
            loop {
                match tokio::time::timeout(STILL_HERE, events.recv()).await {
                    Ok(Some(WorkerEvent::Assigned(job))) => peer.deliver(&asked, &job).await,
                    Ok(None) => return,
                    Ok(Some(WorkerEvent::Revoked(..))) | Err(_) => {}
                }

                let _next_time = peer
                    .realtime
                    .queues
                    .groups
                    .use_group(peer.app(), &asked.channel, &group)
                    .await;
            }
        });
        Ok(Some(Slots { worker, lane }))
    }

    async fn deliver(&self, asked: &SubscribeRequest, job: &Job) {
        let Subject::Message(message) = &job.subject else {
            return;
        };
        let Some(message) = Message::read(message) else {
            return;
        };

        let mut frame = Vec::new();
        message.write_frame(&mut frame, &asked.label, asked.with_metadata);
        add_delivery(
            &mut frame,
            Delivery {
                id: job.id,
                attempt: job.work.attempt,
            },
        );

        let frame = [encoder::text(&frame)];
        while self.sink.write(Class::Stream, &frame) == Outcome::Full && self.is_there() {
            let _still_full = tokio::time::timeout(LOOK_FOR_ROOM, self.sink.drained()).await;
        }
        self.realtime.context.metrics.delivered.inc();
    }

    /// The subscription of this connection that holds a delivery. Renews its claim.
    fn holder(
        &self,
        callers: &[(Caller, Lane)],
        Delivery { id, attempt }: Delivery,
    ) -> Option<Caller> {
        let mut callers = callers.iter().map(|(caller, _)| *caller);
        callers.find(|caller| {
            self.realtime
                .queues
                .calls
                .renew_in_memory(*caller, id, None)
                == Some(attempt)
        })
    }

    /// Whether an answer is exempt from the connection's rate, because the server chose how many
    /// deliveries to make.
    pub(super) fn is_free_answer(&self, delivery: Delivery) -> bool {
        let callers = self.channels.lock().callers();
        if self.holder(&callers, delivery).is_some() {
            return true;
        }
        let mut channels = self.channels.lock();
        channels.late_answers = channels.late_answers.saturating_add(1);
        channels.late_answers <= LATE_ANSWERS_MAX
    }

    /// Applies a member's action, such as an ack or a renewal, to a delivered message.
    pub(super) fn settle(self: &Arc<Self>, delivery: Delivery, act: Act, request: Option<&str>) {
        let Delivery { id, attempt } = delivery;
        let callers = self.channels.lock().callers();
        let holder = self.holder(&callers, delivery);
        if holder.is_some() && !act.ends_claim() {
            return self.acknowledge(request);
        }

        let event = Event::Call(
            holder.unwrap_or_else(|| self.as_worker().into()).into(),
            Some(attempt),
            act,
        );
        let peer = self.clone();
        let request = request.map(Box::<str>::from);
        let reply = Reply::<Answered>::new(move |answer| match answer {
            Ok((job, _)) => {
                // The renewed claim belonged to a previous connection; move it to this one.
                if let Some((caller, _)) = callers
                    .iter()
                    .find(|(_, lane)| *lane == job.lane && job.work.held().is_some())
                {
                    let hold = Event::Call((*caller).into(), Some(attempt), Act::Hold);
                    peer.realtime
                        .queues
                        .calls
                        .submit_now(id, hold, Reply::NOBODY);
                }

                peer.acknowledge(request.as_deref());
            }
            Err(Refusal { code, .. }) if code.retryable() => {
                peer.refuse(Problem::BackendError, request.as_deref())
            }
            Err(_) => peer.refuse(Problem::ClaimLost, request.as_deref()),
        });
        self.realtime.queues.calls.submit_now(id, event, reply);
    }
}
