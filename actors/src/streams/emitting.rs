//! The entry point for new chunks of a task's output. It checks the rate limits, the sender's
//! permission and the chunk's format, and then queues the chunk for the stream.
//!
//! The rate limit of a stream is counted separately on each node that receives its chunks.
//!
//! The principal's `tenant` determines the caller's rate limits.

use std::sync::Arc;

use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::files::split_references::PartialReference;
use muster_protocol::join_rules;
use muster_protocol::limits::rate_limiter::TokenBucket;
use muster_protocol::step_records::writes::StepWrites;
use muster_protocol::streams::chunk::ChunkPart;
use muster_protocol::streams::chunk::{ChunkClaim, NewChunk};
use muster_protocol::streams::part::PartKind;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::tasks::record::claim_kind::ClaimKind;

use super::ack::ChunkAck;
use super::command::{ChunkSender, StreamCommand, UnclaimedChunk};
use super::registry::StreamRegistry;
use super::{StreamHandle, StreamService};
use crate::files::attaching::attach_output;
use crate::files::holding::hold_for_worker;
use crate::runtime::inbox::PushError;

impl StreamService {
    /// Appends a chunk to a task's stream on behalf of the task's provider. WebSocket, REST and MCP
    /// requests all use this function. The result is sent through `ack`. `key` is used if the chunk
    /// has no idempotency key of its own.
    pub async fn emit(
        &self,
        principal: &Principal,
        task: TaskId,
        chunk: ChunkRequest,
        key: Option<&str>,
        ack: ChunkAck,
    ) {
        self.emit_as_worker(principal, None, task, chunk, key, ack)
            .await;
    }

    /// Like [`Self::emit`]. `worker` identifies the connection if it is a queue worker.
    pub(crate) async fn emit_as_worker(
        &self,
        principal: &Principal,
        worker: Option<u64>,
        task: TaskId,
        chunk: ChunkRequest,
        key: Option<&str>,
        ack: ChunkAck,
    ) {
        let resume = chunk.resume == Some(true);
        let (handle, chunk, agent) = match self
            .validate_chunk(principal, worker, task, chunk, key)
            .await
        {
            Ok(admitted) => admitted,
            Err(refusal) => {
                self.registry.count_refused_chunk(&refusal);
                return ack.refuse(&refusal);
            }
        };
        let sender = ChunkSender { agent, worker };
        let bytes = chunk.output_bytes()
            + chunk
                .checkpoint()
                .map_or(0, |checkpoint| checkpoint.state.as_bytes().len())
            + chunk.steps().map_or(0, |writes| writes.bytes());
        if bytes <= self.registry.context.limits.chunk_content_bytes_max {
            let command = chunk_command(sender, chunk, resume, ack);
            return self.enqueue(handle, command).await;
        }

        // The stream's inbox limits the number of chunks, but not their size. To bound memory, do
        // not return until this large chunk is acknowledged. That keeps the producer from queueing
        // another one.
        let (inner_ack, stored) = ChunkAck::for_request(ack.received_at_ms);
        let command = chunk_command(sender, chunk, resume, inner_ack);
        self.enqueue(handle, command).await;
        match stored
            .await
            .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))
        {
            Ok(seq) => ack.ok(seq),
            Err(refusal) => ack.refuse(&refusal),
        }
    }

    /// Queues a command that carries a chunk.
    pub(super) async fn enqueue(&self, mut handle: Arc<StreamHandle>, mut command: StreamCommand) {
        let task = handle.task;
        loop {
            command = match handle.queue_chunk(command) {
                Ok(()) => return,
                Err(PushError::Full(rejected)) => {
                    return self.refuse_chunk(rejected, &ErrorCode::Overloaded.into());
                }
                Err(PushError::Closed(rejected)) => rejected,
            };

            // The stream was unloaded meanwhile: reopen it.
            self.registry.forget(&handle);
            handle = match Box::pin(self.open(task)).await {
                Ok(handle) => handle,
                Err(refusal) => return self.refuse_chunk(command, &refusal),
            };
        }
    }

    fn refuse_chunk(&self, command: StreamCommand, refusal: &Refusal) {
        self.registry.count_refused_chunk(refusal);
        command.refuse(refusal);
    }

    /// Returns how many milliseconds the agent must wait before the rate limits allow another
    /// chunk, or 0 if it need not wait. Both the agent and the stream have a rate limit.
    #[must_use]
    pub fn chunk_wait_ms(&self, principal: &Principal, task: TaskId, now_ms: u64) -> u64 {
        let limits = &self.registry.context.limits;
        let tenant = principal.tenant;
        let agent_wait_ms = |agent| {
            self.registry.agent_buckets.wait_ms(
                agent,
                tenant.agent_chunk_rate(limits).value,
                now_ms,
            )
        };

        let rate = tenant.stream_chunk_rate(limits).value;
        let stream_wait_ms = self
            .live_handle(task)
            .and_then(|handle| Some(handle.rate_limit.lock().as_mut()?.wait_ms(rate, 1, now_ms)));
        principal
            .agent
            .map(agent_wait_ms)
            .max(stream_wait_ms)
            .unwrap_or(0)
    }

    /// Validates a chunk. The cheapest checks come first: the agent's rate limit, then its
    /// permission, then the format. The chunk gets no claim if the task has not begun.
    async fn validate_chunk(
        &self,
        principal: &Principal,
        worker: Option<u64>,
        task: TaskId,
        chunk: ChunkRequest,
        key: Option<&str>,
    ) -> Result<(Arc<StreamHandle>, NewChunk, AgentId), Refusal> {
        let registry = &self.registry;
        let now_ms = registry.context.environment.monotonic_ms();
        if let Some(agent) = principal.agent {
            let limit = principal.tenant.agent_chunk_rate(&registry.context.limits);
            registry
                .agent_buckets
                .take_with_rate(agent, limit.value, now_ms)
                .map_err(|wait_ms| limit.exceeded(wait_ms))?;
        }

        let (loaded_handle, parties) = match self.live_handle(task) {
            Some(handle) => {
                let parties = *handle.parties.read();
                (Some(handle), Some(parties))
            }
            // This function boxes the futures that it rarely needs. That keeps the function's own
            // future small for ordinary chunks.
            None => (None, Box::pin(self.parties(task)).await?),
        };
        // The queue checks the sender of a chunk that renews a claim.
        if parties.is_none_or(|parties| parties.claim != ClaimKind::Renewable) {
            join_rules::may_emit(principal, parties.as_ref())?;
        }
        let parties = parties.ok_or(ErrorCode::Unauthorized)?;

        // A task accepts chunks only from the worker that has claimed it. `resume` means that this
        // attempt continues the output of the earlier attempt.
        let resume = chunk.resume == Some(true);
        let attempt = match (parties.claim, chunk.attempt) {
            (ClaimKind::NotBegun, None) => None,
            (ClaimKind::Unlimited(current), named)
                if named.is_none_or(|named| named == current) =>
            {
                Some(current)
            }
            (_, named) => {
                Some(Box::pin(self.renew_worker_claim(principal, worker, task, named)).await?)
            }
        };

        let record_rejection = |refusal: &Refusal| {
            if let Some(queues) = registry.queues() {
                queues.chunk_refused(principal, task, refusal);
            }
        };
        let mut chunk = chunk
            .into_chunk(key, &registry.context.limits)
            .inspect_err(record_rejection)?;

        // A `part` is typed output, such as a tool call or a file, as opposed to plain text.
        if let Some(typed) = &chunk.part
            && PartKind::from_encoded(typed.part.as_bytes()) == Some(PartKind::File)
        {
            attach_output(
                &registry.context,
                principal.acting_agent()?,
                task,
                &typed.part,
            )
            .await?;
        }

        if let Some(writes) = chunk.steps() {
            Box::pin(registry.context.admit_step_records(task, writes)).await?;
        }

        if let Some(typed) = &chunk.part {
            let files = files_in_part(typed);
            hold_for_worker(&registry.context, principal.acting_agent()?, task, files).await?;
        }

        let handle = match loaded_handle {
            Some(handle) => handle,
            None => Box::pin(self.open(task)).await?,
        };
        let limit = principal.tenant.stream_chunk_rate(&registry.context.limits);
        let taken = handle
            .rate_limit
            .lock()
            .get_or_insert(TokenBucket::new(limit.value, now_ms))
            .take(limit.value, 1, now_ms);
        taken.map_err(|wait_ms| limit.exceeded(wait_ms))?;

        let worker_agent = principal.acting_agent()?;
        let files = files_in_text(&chunk);
        if !files.is_empty() {
            let holding = hold_for_worker(&registry.context, worker_agent, task, files);
            Box::pin(holding).await?;
        }

        if let Some(attempt) = attempt {
            let claim = ChunkClaim {
                attempt,
                resume,
                is_last: false,
            };
            chunk = chunk.with_task_claim(claim, parties.has_plain_chunk_keys);
        }
        Ok((handle, chunk, worker_agent))
    }

    /// Renews the worker's claim on a task, and returns the number of the claim's attempt.
    async fn renew_worker_claim(
        &self,
        principal: &Principal,
        worker: Option<u64>,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        principal.require(Scope::Write)?;
        let agent = principal.agent.ok_or(ErrorCode::Unauthorized)?;
        let sender = ChunkSender { agent, worker };
        self.registry.renew_claim(sender, task, attempt).await
    }
}

impl StreamRegistry {
    /// Renews the sender's claim, and returns the number of the claim's attempt. A named provider
    /// that has not begun the task gets its claim this way.
    pub(super) async fn renew_claim(
        &self,
        sender: ChunkSender,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        let queues = self.queues().ok_or(ErrorCode::Unauthorized)?;
        queues
            .renew_claim(sender.agent, sender.worker, task, attempt)
            .await
            .map_err(|refusal| match refusal.code {
                ErrorCode::NotFound | ErrorCode::Forbidden => ErrorCode::Unauthorized.into(),
                _ => refusal,
            })
    }

    pub(super) fn count_refused_chunk(&self, refusal: &Refusal) {
        let reason = [("reason", refusal.code.reason())];
        let metrics = &self.context.metrics;
        metrics.chunks_refused.get_or_create(&reason).inc();
    }
}

/// Returns the command for a valid chunk. A chunk without a claim begins the task, unless it is
/// empty.
fn chunk_command(
    sender: ChunkSender,
    chunk: NewChunk,
    resume: bool,
    ack: ChunkAck,
) -> StreamCommand {
    if chunk.claim.is_some() || chunk.is_empty() {
        let by = sender.agent;
        return StreamCommand::Emit { by, chunk, ack };
    }

    StreamCommand::Begin(Box::new(UnclaimedChunk {
        sender,
        chunk,
        resume,
        ack,
    }))
}

/// Returns the files that a chunk's text or metadata mentions. A reference that began in an earlier
/// chunk is found later, by the node that appends the chunks.
fn files_in_text(chunk: &NewChunk) -> MentionedFiles {
    let mut files = MentionedFiles::default();
    for text in [chunk.content.text.as_bytes(), chunk.metadata.as_bytes()] {
        PartialReference::default().scan_chunk(text, &mut files);
    }
    files
}

/// Returns the files that a part mentions, or the data that is stored with the part.
fn files_in_part(typed: &ChunkPart) -> MentionedFiles {
    let steps = typed.steps.iter().flat_map(StepWrites::documents);
    let checkpoint = typed.checkpoint.iter().map(|checkpoint| &checkpoint.state);
    MentionedFiles::in_documents(steps.chain(checkpoint).chain([&typed.part]))
}
