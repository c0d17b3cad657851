//! The topic `task:<id>`, on which a task's client and provider stream input and output to each
//! other. It is independent of `task_stream:<id>`, except that both report the end of the task.
//!
//! Clients push without waiting for replies, so an event that ends the input, the output or the
//! task first waits until the earlier chunks are stored. `error` and `cancel` are relayed to the
//! other side. In addition, both sides receive `task_failed` or `task_cancelled`.

use std::collections::VecDeque;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::{Json, read_object};
use muster_protocol::limits::rate_limiter::TokenBucket;
use muster_protocol::streams::piece::HighSurrogate;
use muster_protocol::tasks::channel::payloads::{
    JoinRequest, read_checkpoint, read_chunk, read_closing, read_error, read_progress, read_reason,
    read_result,
};
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::channel::{Direction, Side};
use muster_protocol::tasks::lifecycle::event::Act;
use muster_protocol::tasks::outcome::Closing;
use muster_protocol::tasks::record::Ending;
use muster_protocol::wire::topic::event;
use serde::Deserialize;
use serde_json::json;

use super::{Answer, Push};
use crate::phoenix::socket::{OwnedPayload, Socket};
use crate::tasks::channel::Joined;

pub struct TaskChannel {
    joined: Joined,
    /// The rate limit for this join's chunks.
    chunks: TokenBucket,
    /// The sequence numbers of recent chunks that ended in the first half of a UTF-16 surrogate
    /// pair, each with that half. The next chunk completes the character.
    halves: VecDeque<(u64, HighSurrogate)>,
    /// The last attempt for which the queue has been notified that output has started.
    output_of: u32,
}

/// The fields that identify a worker's claim. Any event from a worker may include them.
#[derive(Deserialize)]
struct Claimed {
    attempt: Option<u32>,
    resume: Option<bool>,
}

/// The number of unpaired surrogates to remember. This matches the number of chunks that a client
/// may resend.
const HALVES_MAX: usize = 32;

impl TaskChannel {
    pub(super) async fn join(push: Push<'_>, task_id: TaskId) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet: subscriber,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let request = match payload {
            OwnedPayload::Json(json) | OwnedPayload::Cut(json, _) => {
                JoinRequest::parse(json.as_str())?
            }
            OwnedPayload::Binary(_) => JoinRequest::default(),
        };

        let chunk_rate_limit = TokenBucket::new(
            socket.principal.tenant.stream_chunks(&core.limits).value,
            core.environment.monotonic_ms(),
        );
        let joined = core
            .task_channels
            .join(
                socket.principal.acting_agent()?,
                socket.life(),
                subscriber,
                task_id,
                request,
                reference,
            )
            .await;

        if joined
            .as_ref()
            .is_err_and(|refusal| refusal.code == ErrorCode::TaskNotActive)
        {
            return Err(core.tasks.endings.end_damaged(task_id).await);
        }

        Ok(Self {
            joined: joined?,
            chunks: chunk_rate_limit,
            halves: VecDeque::new(),
            output_of: 0,
        })
    }

    pub(super) async fn push(
        &mut self,
        push: Push<'_>,
        event_name: &str,
    ) -> Result<Answer, Refusal> {
        let Push { socket, .. } = push;
        let result = self.handle(push, event_name).await;
        if let Err(refusal) = &result
            && self.joined.claim.is_some()
        {
            socket
                .core
                .queues
                .calls
                .note_refusal(&socket.principal, self.joined.task, refusal);
        }
        result
    }

    async fn handle(&mut self, push: Push<'_>, event_name: &str) -> Result<Answer, Refusal> {
        let Push {
            socket, payload, ..
        } = push;
        let is_worker_event = [
            event::OUTPUT_STREAM,
            event::OUTPUT_COMPLETE,
            event::PROGRESS,
            event::CHECKPOINT,
        ]
        .contains(&event_name);

        if is_worker_event && self.joined.claim.is_some() {
            Box::pin(self.renew(socket, event_name, payload)).await?;
        }

        match event_name {
            event::INPUT_STREAM => self.chunk(push, Direction::Input).await,
            event::OUTPUT_STREAM => self.chunk(push, Direction::Output).await,
            event::INPUT_COMPLETE => {
                self.complete_stream(socket, Direction::Input, payload)
                    .await
            }
            event::OUTPUT_COMPLETE => {
                self.complete_stream(socket, Direction::Output, payload)
                    .await
            }
            event::PROGRESS => {
                self.control(socket, Side::Provider)?;
                let progress = read_progress(payload.json()?.as_str(), &socket.core.limits)?;
                socket
                    .core
                    .task_channels
                    .progress(&self.joined, progress)
                    .await?;
                Ok(Answer::Now(Json::empty_object()))
            }
            event::CHECKPOINT => {
                self.control(socket, Side::Provider)?;
                let checkpoint = read_checkpoint(payload.json()?.as_str(), &socket.core.limits)?;
                let is_new = socket
                    .core
                    .task_channels
                    .checkpoint(&self.joined, checkpoint)
                    .await?;
                Ok(Answer::Now(or_duplicate(!is_new)))
            }
            event::COMPLETE => {
                self.control(socket, Side::Provider)?;
                let outcome = read_result(payload.json()?.as_str())?;
                self.finish(socket, outcome, Side::Provider, payload)
                    .await
                    .map(|(reply, _)| reply)
            }
            event::ERROR => {
                self.control(socket, Side::Provider)?;
                let outcome = read_error(payload.json()?.as_str())?;
                let error = outcome.document.clone();
                let (reply, has_ended) = self
                    .finish(socket, outcome, Side::Provider, payload)
                    .await?;
                if has_ended {
                    socket.core.task_channels.relay(
                        self.joined.task,
                        Side::Client,
                        event::ERROR,
                        error,
                    );
                }

                Ok(reply)
            }
            event::CANCEL => {
                self.control(socket, Side::Client)?;
                let reason = read_reason(payload.json()?.as_str())?;
                let (reply, _) = self
                    .finish(
                        socket,
                        Ending::cancelled(reason.as_deref()),
                        Side::Client,
                        payload,
                    )
                    .await?;

                let cancellation = Json::of(&json!({ "reason": reason }));
                socket.core.task_channels.relay(
                    self.joined.task,
                    Side::Provider,
                    event::CANCEL,
                    cancellation,
                );
                Ok(reply)
            }
            _ => Err(ErrorCode::UnknownEvent.into()),
        }
    }

    /// Renews the worker's claim on the task. If the event names no attempt, the attempt that had
    /// the claim when the client joined is used.
    async fn renew(
        &mut self,
        socket: &Socket,
        event_name: &str,
        payload: &OwnedPayload,
    ) -> Result<(), Refusal> {
        self.joined.require(Side::Provider)?;
        let queues = &socket.core.queues;
        let &Joined {
            task, agent, claim, ..
        } = &self.joined;
        let fields: Claimed = read_object(payload.json()?.as_str())?;
        let attempt = queues
            .calls
            .renew(agent.into(), task, fields.attempt.or(claim.flatten()))
            .await?;

        if event_name == event::OUTPUT_STREAM && self.output_of != attempt {
            socket.core.task_channels.settle(task).await;
            let action = Act::Output {
                resume: fields.resume == Some(true),
            };
            queues
                .calls
                .call(agent.into(), task, Some(attempt), action)
                .await?;
            self.output_of = attempt;
            self.halves.clear();
        }

        Ok(())
    }

    /// Rate-limits and authorises an event that is not a chunk. Such events count against the rate
    /// limit for joins.
    fn control(&self, socket: &Socket, side: Side) -> Result<(), Refusal> {
        socket.take_signed_event()?;
        self.joined.require(side)
    }

    async fn chunk(&mut self, push: Push<'_>, direction: Direction) -> Result<Answer, Refusal> {
        let Push {
            socket,
            outlet: subscriber,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let tenant = socket.principal.tenant;
        let agent = self.joined.agent;
        let stream_limit = tenant.stream_chunks(&core.limits);
        let agent_limit = tenant.agent_chunks(&core.limits);
        let agent_buckets = core.streams.agent_buckets();
        let stream_bucket = &mut self.chunks;

        socket
            .throttle(|now_ms| {
                agent_buckets
                    .wait_ms(agent, agent_limit.value, now_ms)
                    .max(stream_bucket.wait_ms(stream_limit.value, 1, now_ms))
            })
            .await;

        let now_ms = core.environment.monotonic_ms();
        agent_buckets
            .take_at(agent, agent_limit.value, now_ms)
            .map_err(|wait_ms| agent_limit.exceeded(wait_ms))?;
        stream_bucket
            .take(stream_limit.value, 1, now_ms)
            .map_err(|wait_ms| stream_limit.exceeded(wait_ms))?;
        self.joined.require(direction.sender())?;

        let incoming = read_chunk(payload.as_sent()?, &core.limits)?;
        // Each agent sends in only one direction, so the sequence number is enough to find the
        // previous chunk.
        let mut previous_surrogate = self
            .halves
            .iter()
            .find(|(seq, _)| seq + 1 == incoming.seq)
            .map(|(_, surrogate)| *surrogate);
        if previous_surrogate.is_none() && incoming.begins_with_half() {
            // The high surrogate may have arrived on another connection.
            previous_surrogate = core
                .task_channels
                .half_before(&self.joined, direction, incoming.seq)
                .await?;
        }

        let chunk = incoming.behind(previous_surrogate);
        if let Some(surrogate) = chunk.half() {
            self.halves.truncate(HALVES_MAX - 1);
            self.halves.push_front((chunk.seq, surrogate));
        }

        core.task_channels
            .put(&self.joined, direction, chunk, subscriber, reference)
            .await?;
        Ok(Answer::Later)
    }

    async fn complete_stream(
        &self,
        socket: &Socket,
        direction: Direction,
        payload: &OwnedPayload,
    ) -> Result<Answer, Refusal> {
        self.control(socket, direction.sender())?;
        let closing = read_closing(payload.json()?.as_str())?;
        let is_duplicate = socket
            .core
            .task_channels
            .complete_stream(&self.joined, direction, closing)
            .await?;
        Ok(Answer::Now(or_duplicate(is_duplicate)))
    }

    /// Ends the task once the earlier chunks are stored. Returns the reply and whether the task has
    /// really ended, because a queued task that fails may be retried instead.
    async fn finish(
        &self,
        socket: &Socket,
        outcome: Ending,
        side: Side,
        payload: &OwnedPayload,
    ) -> Result<(Answer, bool), Refusal> {
        let Joined {
            task, agent, claim, ..
        } = self.joined;
        let requested: Closing = if claim.is_some() {
            read_object(payload.json()?.as_str())?
        } else {
            Closing::default()
        };

        let closing = Closing {
            attempt: requested.attempt.or(claim.flatten()),
            ..requested
        };
        socket.core.task_channels.settle(task).await;
        let provider = (side == Side::Provider).then_some(agent);
        let task = socket
            .core
            .tasks
            .endings
            .close(task, outcome, Some(agent), provider, closing)
            .await?;

        Ok((
            Answer::Now(task_payload(&task, side)),
            task.status.is_final(),
        ))
    }
}

fn or_duplicate(is_duplicate: bool) -> Json {
    if is_duplicate {
        Json::of(&json!({ "duplicate": true }))
    } else {
        Json::empty_object()
    }
}
