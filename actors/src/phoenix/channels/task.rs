//! `task:<id>`: the channel between a task's two agents. It is separate from `task_stream:<id>`;
//! they share only the end of the task.
//!
//! Ending a direction or the task waits for the chunks sent before, because clients push without
//! awaiting replies. `error` and `cancel` are relayed to the other side as sent, in addition to
//! `task_failed` and `task_cancelled`, which both sides get.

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
    /// Chunk rate limit of this join.
    chunks: TokenBucket,
    /// Recent chunks that ended in an unpaired high surrogate: their seq and that surrogate.
    halves: VecDeque<(u64, HighSurrogate)>,
    /// The last attempt whose output was reported to the queue.
    output_of: u32,
}

/// Claim fields that any worker event may carry.
#[derive(Deserialize)]
struct Claimed {
    attempt: Option<u32>,
    resume: Option<bool>,
}

/// Capacity of `halves`: as many chunks as a client may resend.
const HALVES_MAX: usize = 32;

impl TaskChannel {
    pub(super) async fn join(push: Push<'_>, task: TaskId) -> Result<Self, Refusal> {
        let Push {
            socket,
            outlet,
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

        let chunks = TokenBucket::new(
            socket.principal.tenant.stream_chunks(&core.limits).value,
            core.environment.monotonic_ms(),
        );
        let joined = core
            .task_channels
            .join(
                socket.principal.acting_agent()?,
                socket.life(),
                outlet,
                task,
                request,
                reference,
            )
            .await;

        if joined
            .as_ref()
            .is_err_and(|refusal| refusal.code == ErrorCode::TaskNotActive)
        {
            return Err(core.tasks.endings.end_damaged(task).await);
        }

        Ok(Self {
            joined: joined?,
            chunks,
            halves: VecDeque::new(),
            output_of: 0,
        })
    }

    pub(super) async fn push(&mut self, push: Push<'_>, name: &str) -> Result<Answer, Refusal> {
        let Push { socket, .. } = push;
        let answer = self.handle(push, name).await;
        if let (Err(refusal), Some(_)) = (&answer, self.joined.claim) {
            socket
                .core
                .queues
                .calls
                .note_refusal(&socket.principal, self.joined.task, refusal);
        }
        answer
    }

    async fn handle(&mut self, push: Push<'_>, name: &str) -> Result<Answer, Refusal> {
        let Push {
            socket, payload, ..
        } = push;
        let is_work = [
            event::OUTPUT_STREAM,
            event::OUTPUT_COMPLETE,
            event::PROGRESS,
            event::CHECKPOINT,
        ]
        .contains(&name);

        if is_work && self.joined.claim.is_some() {
            Box::pin(self.renew(socket, name, payload)).await?;
        }

        match name {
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
                let ending = read_result(payload.json()?.as_str())?;
                self.finish(socket, ending, Side::Provider, payload)
                    .await
                    .map(|(answer, _)| answer)
            }
            event::ERROR => {
                self.control(socket, Side::Provider)?;
                let ending = read_error(payload.json()?.as_str())?;
                let error = ending.document.clone();
                let (answer, has_ended) =
                    self.finish(socket, ending, Side::Provider, payload).await?;
                if has_ended {
                    socket.core.task_channels.relay(
                        self.joined.task,
                        Side::Client,
                        event::ERROR,
                        error,
                    );
                }

                Ok(answer)
            }
            event::CANCEL => {
                self.control(socket, Side::Client)?;
                let reason = read_reason(payload.json()?.as_str())?;
                let (answer, _) = self
                    .finish(
                        socket,
                        Ending::cancelled(reason.as_deref()),
                        Side::Client,
                        payload,
                    )
                    .await?;

                let told = Json::of(&json!({ "reason": reason }));
                socket.core.task_channels.relay(
                    self.joined.task,
                    Side::Provider,
                    event::CANCEL,
                    told,
                );
                Ok(answer)
            }
            _ => Err(ErrorCode::UnknownEvent.into()),
        }
    }

    /// Renews the worker's claim: the attempt named in the event, or else the one that held the
    /// task at join time.
    async fn renew(
        &mut self,
        socket: &Socket,
        name: &str,
        payload: &OwnedPayload,
    ) -> Result<(), Refusal> {
        self.joined.require(Side::Provider)?;
        let queues = &socket.core.queues;
        let &Joined {
            task, agent, claim, ..
        } = &self.joined;
        let said: Claimed = read_object(payload.json()?.as_str())?;
        let attempt = queues
            .calls
            .renew(agent.into(), task, said.attempt.or(claim.flatten()))
            .await?;
        if name == event::OUTPUT_STREAM && self.output_of != attempt {
            socket.core.task_channels.settle(task).await;
            queues
                .calls
                .call(
                    agent.into(),
                    task,
                    Some(attempt),
                    Act::Output {
                        resume: said.resume == Some(true),
                    },
                )
                .await?;
            self.output_of = attempt;
            self.halves.clear();
        }

        Ok(())
    }

    /// Authorises and rate-limits a non-chunk event. These share the join rate limit.
    fn control(&self, socket: &Socket, side: Side) -> Result<(), Refusal> {
        socket.take_signed_event()?;
        self.joined.require(side)
    }

    async fn chunk(&mut self, push: Push<'_>, direction: Direction) -> Result<Answer, Refusal> {
        let Push {
            socket,
            outlet,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let tenant = socket.principal.tenant;
        let agent = self.joined.agent;
        let of_stream = tenant.stream_chunks(&core.limits);
        let of_agent = tenant.agent_chunks(&core.limits);
        let buckets = core.streams.agent_buckets();
        let chunks = &mut self.chunks;
        socket
            .throttle(|now_ms| {
                buckets
                    .wait_ms(agent, of_agent.value, now_ms)
                    .max(chunks.wait_ms(of_stream.value, 1, now_ms))
            })
            .await;

        let now_ms = core.environment.monotonic_ms();
        buckets
            .take_at(agent, of_agent.value, now_ms)
            .map_err(|wait_ms| of_agent.exceeded(wait_ms))?;
        chunks
            .take(of_stream.value, 1, now_ms)
            .map_err(|wait_ms| of_stream.exceeded(wait_ms))?;
        self.joined.require(direction.sender())?;

        let sent = read_chunk(payload.as_sent()?, &core.limits)?;
        // An agent sends in one direction only.
        let mut before = self
            .halves
            .iter()
            .find(|(seq, _)| seq + 1 == sent.seq)
            .map(|(_, half)| *half);
        if before.is_none() && sent.begins_with_half() {
            // The high surrogate may have arrived on another connection.
            before = core
                .task_channels
                .half_before(&self.joined, direction, sent.seq)
                .await?;
        }

        let chunk = sent.behind(before);
        if let Some(half) = chunk.half() {
            self.halves.truncate(HALVES_MAX - 1);
            self.halves.push_front((chunk.seq, half));
        }

        core.task_channels
            .put(&self.joined, direction, chunk, outlet, reference)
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
        let known = socket
            .core
            .task_channels
            .complete_stream(&self.joined, direction, closing)
            .await?;
        Ok(Answer::Now(or_duplicate(known)))
    }

    /// Ends the task through the usual path once earlier chunks are stored. Also returns whether it
    /// has ended, since a queued task may be retried instead.
    async fn finish(
        &self,
        socket: &Socket,
        ending: Ending,
        side: Side,
        payload: &OwnedPayload,
    ) -> Result<(Answer, bool), Refusal> {
        let Joined {
            task, agent, claim, ..
        } = self.joined;
        let said: Closing = if claim.is_some() {
            read_object(payload.json()?.as_str())?
        } else {
            Closing::default()
        };

        let closing = Closing {
            attempt: said.attempt.or(claim.flatten()),
            ..said
        };
        socket.core.task_channels.settle(task).await;
        let provider = (side == Side::Provider).then_some(agent);
        let task = socket
            .core
            .tasks
            .endings
            .close(task, ending, Some(agent), provider, closing)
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
