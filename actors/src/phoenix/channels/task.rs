//! The topic `task:<id>`, on which the two sides of a task stream data to each other. The client
//! sends input, and the provider sends output. The topic is independent of `task_stream:<id>`,
//! except that both report the end of the task.
//!
//! A sender does not wait for a reply before its next push, so an event that ends the input, the
//! output or the task can arrive while earlier chunks are still being stored. Such an event waits
//! for those chunks. The events `error` and `cancel` are relayed to the other side. In addition,
//! both sides receive `task_failed` or `task_cancelled`.

use std::collections::VecDeque;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::{Json, parse_object};
use muster_protocol::limits::rate_limiter::TokenBucket;
use muster_protocol::streams::piece::HighSurrogate;
use muster_protocol::tasks::channel::payloads::{
    ChannelJoinRequest, parse_cancel_reason, parse_checkpoint, parse_chunk, parse_error,
    parse_progress, parse_result, parse_trailer,
};
use muster_protocol::tasks::channel::task_view::task_payload;
use muster_protocol::tasks::channel::{ChannelDirection, TaskSide};
use muster_protocol::tasks::finish_requests::FinishOptions;
use muster_protocol::tasks::lifecycle::event::WorkerAction;
use muster_protocol::tasks::record::{TaskOutcome, TaskStatus};
use muster_protocol::wire::topic::event;
use serde::Deserialize;
use serde_json::json;

use super::{ClientPush, PushReply};
use crate::phoenix::socket::{OwnedPayload, PhoenixSocket};
use crate::tasks::channel::JoinedTaskChannel;

pub struct TaskChannel {
    joined: JoinedTaskChannel,
    /// The rate limit for this join's chunks.
    chunk_rate_limit: TokenBucket,
    /// Recent chunks that ended in the middle of a UTF-16 surrogate pair. Each entry has the
    /// chunk's sequence number and the first half of the pair. The next chunk completes the
    /// character.
    unpaired_surrogates: VecDeque<(u64, HighSurrogate)>,
    /// A task may be run several times, and each run is called an *attempt*. The queue must be told
    /// once per attempt that output has started. This is the last attempt for which it was told.
    output_attempt: u32,
    /// Whether the claim was unlimited when that attempt's output started.
    had_unlimited_claim: bool,
}

/// The fields that identify a worker's claim, which is its exclusive right to run a task. Any event
/// from a worker may include them.
#[derive(Deserialize)]
struct ClaimFields {
    attempt: Option<u32>,
    resume: Option<bool>,
}

/// How many split surrogate pairs are remembered. A client may resend up to this many chunks, and
/// each resent chunk may need the first half of a pair from the chunk before it.
const UNPAIRED_SURROGATES_MAX: usize = 32;

impl TaskChannel {
    pub(super) async fn join(push: ClientPush<'_>, task_id: TaskId) -> Result<Self, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let request = match payload {
            OwnedPayload::Json(json) | OwnedPayload::Sanitised(json, _) => {
                ChannelJoinRequest::parse(json.as_str())?
            }
            OwnedPayload::Binary(_) => ChannelJoinRequest::default(),
        };

        let chunk_rate_limit = TokenBucket::new(
            socket
                .principal
                .tenant
                .stream_chunk_rate(&core.limits)
                .value,
            core.environment.monotonic_ms(),
        );
        let joined = core
            .task_channels
            .join(
                socket.principal.acting_agent()?,
                socket.liveness(),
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
            return Err(core.tasks.completion.cancel_corrupt_task(task_id).await);
        }

        Ok(Self {
            joined: joined?,
            chunk_rate_limit,
            unpaired_surrogates: VecDeque::new(),
            output_attempt: 0,
            had_unlimited_claim: false,
        })
    }

    pub(super) async fn push(
        &mut self,
        push: ClientPush<'_>,
        event_name: &str,
    ) -> Result<PushReply, Refusal> {
        let ClientPush { socket, .. } = push;
        let result = self.handle(push, event_name).await;
        if let Err(refusal) = &result {
            socket
                .core
                .queues
                .calls
                .record_rejection(&socket.principal, self.joined.task, refusal);
        }
        result
    }

    async fn handle(
        &mut self,
        push: ClientPush<'_>,
        event_name: &str,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket, payload, ..
        } = push;
        match event_name {
            event::INPUT_STREAM => self.handle_chunk(push, ChannelDirection::Input).await,
            event::OUTPUT_STREAM => self.handle_chunk(push, ChannelDirection::Output).await,
            event::INPUT_COMPLETE => {
                self.complete_stream(socket, ChannelDirection::Input, payload)
                    .await
            }
            event::OUTPUT_COMPLETE => {
                self.complete_stream(socket, ChannelDirection::Output, payload)
                    .await
            }
            event::PROGRESS => {
                self.joined.require_side(TaskSide::Provider)?;
                let progress = parse_progress(payload.json()?.as_str(), &socket.core.limits)?;
                self.begin_write(socket, event_name, payload).await?;
                socket
                    .core
                    .task_channels
                    .report_progress(&self.joined, progress)
                    .await?;
                Ok(PushReply::Now(Json::empty_object()))
            }
            // A checkpoint is state that the worker saves, so that a later attempt can continue
            // from it.
            event::CHECKPOINT => {
                self.joined.require_side(TaskSide::Provider)?;
                let checkpoint = parse_checkpoint(payload.json()?.as_str(), &socket.core.limits)?;
                self.begin_write(socket, event_name, payload).await?;
                let is_new = socket
                    .core
                    .task_channels
                    .save_checkpoint(&self.joined, checkpoint)
                    .await?;
                Ok(PushReply::Now(acknowledgement(!is_new)))
            }
            event::COMPLETE => {
                self.joined.require_side(TaskSide::Provider)?;
                let outcome = parse_result(payload.json()?.as_str())?;
                self.finish(socket, outcome, TaskSide::Provider, payload)
                    .await
                    .map(|(reply, _)| reply)
            }
            event::ERROR => {
                self.joined.require_side(TaskSide::Provider)?;
                let outcome = parse_error(payload.json()?.as_str())?;
                let mut error = outcome.document.clone();
                let (reply, has_ended) = self
                    .finish(socket, outcome, TaskSide::Provider, payload)
                    .await?;
                if has_ended {
                    // The client gets the error as it was sent, so a seller's traceback is removed.
                    let calls = &socket.core.queues.calls;
                    Box::pin(calls.split_error(self.joined.agent, self.joined.task, &mut error))
                        .await?;
                    socket.core.task_channels.relay(
                        self.joined.task,
                        TaskSide::Client,
                        event::ERROR,
                        error,
                    );
                }

                Ok(reply)
            }
            event::CANCEL => {
                self.joined.require_side(TaskSide::Client)?;
                let reason = parse_cancel_reason(payload.json()?.as_str())?;
                let (reply, _) = self
                    .finish(
                        socket,
                        TaskOutcome::cancelled(reason.as_deref()),
                        TaskSide::Client,
                        payload,
                    )
                    .await?;

                let cancellation = Json::from_value(&json!({ "reason": reason }));
                socket.core.task_channels.relay(
                    self.joined.task,
                    TaskSide::Provider,
                    event::CANCEL,
                    cancellation,
                );
                Ok(reply)
            }
            _ => Err(ErrorCode::UnknownEvent.into()),
        }
    }

    /// Renews the provider's claim before one of its events is stored. That also begins a pending
    /// task, so call this only for a valid event.
    async fn begin_write(
        &mut self,
        socket: &PhoenixSocket,
        event_name: &str,
        payload: &OwnedPayload,
    ) -> Result<(), Refusal> {
        match Box::pin(self.renew(socket, event_name, payload)).await {
            // The store rejects a new write to an ended task, but acknowledges a repeated one.
            Err(refusal) if is_about_ended_task(&refusal) => Ok(()),
            result => result,
        }
    }

    /// Renews the worker's claim on the task. If the event has no `attempt` field, this uses the
    /// attempt that was running when the worker joined the topic.
    async fn renew(
        &mut self,
        socket: &PhoenixSocket,
        event_name: &str,
        payload: &OwnedPayload,
    ) -> Result<(), Refusal> {
        let calls = &socket.core.queues.calls;
        let JoinedTaskChannel { task, agent, .. } = self.joined;
        let fields: ClaimFields = parse_object(payload.json()?.as_str())?;
        let requested = fields.attempt.or(self.joined.attempt);
        let attempt = if self.had_unlimited_claim {
            calls
                .renew_unless_unlimited(agent.into(), task, requested)
                .await?
        } else {
            calls.renew(agent.into(), task, requested).await?
        };

        if event_name == event::OUTPUT_STREAM && self.output_attempt != attempt {
            socket
                .core
                .task_channels
                .wait_for_pending_chunks(task)
                .await;
            let action = WorkerAction::Output {
                resume: fields.resume == Some(true),
            };
            let (job, _) = calls
                .call(agent.into(), task, Some(attempt), action)
                .await?;
            self.output_attempt = attempt;
            self.had_unlimited_claim = job
                .record()
                .is_some_and(|record| record.has_unlimited_claim);
            self.unpaired_surrogates.clear();
        }

        Ok(())
    }

    pub(super) fn task_id(&self) -> TaskId {
        self.joined.task
    }

    async fn handle_chunk(
        &mut self,
        push: ClientPush<'_>,
        direction: ChannelDirection,
    ) -> Result<PushReply, Refusal> {
        let ClientPush {
            socket,
            subscriber,
            payload,
            reference,
        } = push;
        let core = &socket.core;
        let tenant = socket.principal.tenant;
        let agent = self.joined.agent;
        let stream_limit = tenant.stream_chunk_rate(&core.limits);
        let agent_limit = tenant.agent_chunk_rate(&core.limits);
        let agent_buckets = core.streams.agent_buckets();
        let stream_bucket = &mut self.chunk_rate_limit;

        socket
            .throttle(|now_ms| {
                agent_buckets
                    .wait_ms(agent, agent_limit.value, now_ms)
                    .max(stream_bucket.wait_ms(stream_limit.value, 1, now_ms))
            })
            .await;

        let now_ms = core.environment.monotonic_ms();
        agent_buckets
            .take_with_rate(agent, agent_limit.value, now_ms)
            .map_err(|wait_ms| agent_limit.exceeded(wait_ms))?;
        stream_bucket
            .take(stream_limit.value, 1, now_ms)
            .map_err(|wait_ms| stream_limit.exceeded(wait_ms))?;
        self.joined.require_side(direction.sender())?;

        let incoming = parse_chunk(payload.original_text()?, &core.limits)?;
        if direction == ChannelDirection::Output {
            self.begin_write(socket, event::OUTPUT_STREAM, payload)
                .await?;
        }

        // `unpaired_surrogates` never mixes input and output chunks, because each agent sends in
        // only one direction. The sequence number is therefore enough to find the previous chunk.
        let mut previous_surrogate = self
            .unpaired_surrogates
            .iter()
            .find(|(seq, _)| seq + 1 == incoming.seq)
            .map(|(_, surrogate)| *surrogate);
        if previous_surrogate.is_none() && incoming.starts_with_low_surrogate() {
            // This chunk starts with the second half of a UTF-16 surrogate pair. The first half may
            // have arrived on another connection, so look it up in the task's stream.
            previous_surrogate = core
                .task_channels
                .high_surrogate_before(&self.joined, direction, incoming.seq)
                .await?;
        }

        let chunk = incoming.into_chunk_after(previous_surrogate);
        if let Some(surrogate) = chunk.trailing_surrogate() {
            self.unpaired_surrogates
                .truncate(UNPAIRED_SURROGATES_MAX - 1);
            self.unpaired_surrogates.push_front((chunk.seq, surrogate));
        }

        core.task_channels
            .put_chunk(&self.joined, direction, chunk, subscriber, reference)
            .await?;
        Ok(PushReply::Later)
    }

    async fn complete_stream(
        &mut self,
        socket: &PhoenixSocket,
        direction: ChannelDirection,
        payload: &OwnedPayload,
    ) -> Result<PushReply, Refusal> {
        self.joined.require_side(direction.sender())?;
        // The trailer has the checksum and the size of the complete stream.
        let trailer = parse_trailer(payload.json()?.as_str())?;
        if direction == ChannelDirection::Output {
            self.begin_write(socket, event::OUTPUT_COMPLETE, payload)
                .await?;
        }

        let is_duplicate = socket
            .core
            .task_channels
            .complete_stream(&self.joined, direction, trailer)
            .await?;
        Ok(PushReply::Now(acknowledgement(is_duplicate)))
    }

    /// Ends the task once the earlier chunks are stored. If the task fails, it may be retried instead
    /// of ending. This therefore returns both the reply and whether the task has really ended.
    async fn finish(
        &self,
        socket: &PhoenixSocket,
        outcome: TaskOutcome,
        side: TaskSide,
        payload: &OwnedPayload,
    ) -> Result<(PushReply, bool), Refusal> {
        let JoinedTaskChannel { task, agent, .. } = self.joined;
        let requested: FinishOptions = if side == TaskSide::Provider {
            parse_object(payload.json()?.as_str())?
        } else {
            FinishOptions::default()
        };

        let options = FinishOptions {
            attempt: requested.attempt.or(self.joined.attempt),
            ..requested
        };
        socket
            .core
            .task_channels
            .wait_for_pending_chunks(task)
            .await;
        let provider = (side == TaskSide::Provider).then_some(agent);
        let task = socket
            .core
            .tasks
            .completion
            .finish_attempt(task, outcome, Some(agent), provider, options)
            .await?;

        Ok((
            PushReply::Now(task_payload(&task, side)),
            task.status.is_final(),
        ))
    }
}

fn is_about_ended_task(refusal: &Refusal) -> bool {
    let status = refusal.status.and_then(TaskStatus::parse);
    refusal.code == ErrorCode::TaskNotActive && status.is_some_and(TaskStatus::is_final)
}

fn acknowledgement(is_duplicate: bool) -> Json {
    if is_duplicate {
        Json::from_value(&json!({ "duplicate": true }))
    } else {
        Json::empty_object()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_may_not_start_yet_has_not_ended() {
        let refusal_for =
            |status: TaskStatus| Refusal::wrong_status(ErrorCode::TaskNotActive, status.as_str());

        assert!(is_about_ended_task(&refusal_for(TaskStatus::Completed)));
        assert!(is_about_ended_task(&refusal_for(TaskStatus::Cancelled)));
        assert!(!is_about_ended_task(&refusal_for(TaskStatus::Pending)));
        assert!(!is_about_ended_task(&ErrorCode::ClaimLost.into()));
    }
}
