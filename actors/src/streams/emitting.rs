//! Admits a chunk to its stream: checks rate, permission and form.
//!
//! The per-stream rate is counted on the node where a chunk enters, separately on each node.

use std::sync::Arc;

use muster_protocol::agents::account::{Principal, Scope};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::cluster::feature::Feature;
use muster_protocol::join_rules;
use muster_protocol::limits::rate_limiter::TokenBucket;
use muster_protocol::streams::chunk::{ChunkClaim, NewChunk};
use muster_protocol::streams::part::PartKind;
use muster_protocol::tasks::chunk_request::ChunkRequest;

use super::ack::Ack;
use super::command::Command;
use super::{Handle, Streams};
use crate::files::holding::attach_output;
use crate::runtime::inbox::Refused;

impl Streams {
    /// Appends a chunk, as the task's provider: the one primitive behind channel, REST and MCP. The
    /// answer comes through `ack`; `key` stands in for a missing idempotency key.
    pub async fn emit(
        &self,
        principal: &Principal,
        task: TaskId,
        chunk: ChunkRequest,
        key: Option<&str>,
        ack: Ack,
    ) {
        self.emit_at(principal, None, task, chunk, key, ack).await;
    }

    /// Like [`Self::emit`]. `worker` identifies the connection if it is a queue worker.
    pub(crate) async fn emit_at(
        &self,
        principal: &Principal,
        worker: Option<u64>,
        task: TaskId,
        chunk: ChunkRequest,
        key: Option<&str>,
        ack: Ack,
    ) {
        let (handle, chunk, by) = match self.admit(principal, worker, task, chunk, key).await {
            Ok(admitted) => admitted,
            Err(refusal) => return self.refuse_chunk(ack, &refusal),
        };
        let bytes = chunk.output_bytes()
            + chunk
                .checkpoint()
                .map_or(0, |new| new.state.as_bytes().len())
            + chunk.steps().map_or(0, |writes| writes.bytes());
        if bytes <= self.registry.context.limits.chunk_content_bytes_max {
            return self.enqueue(handle, by, chunk, ack).await;
        }

        // A stream's inbox counts chunks and not bytes, so a producer waits for each large part.
        let (own, stored) = Ack::request(ack.received_at_ms);
        self.enqueue(handle, by, chunk, own).await;
        match stored
            .await
            .unwrap_or_else(|_| Err(ErrorCode::Internal.into()))
        {
            Ok(seq) => ack.ok(seq),
            Err(refusal) => ack.refuse(&refusal),
        }
    }

    pub(super) async fn enqueue(
        &self,
        mut handle: Arc<Handle>,
        by: AgentId,
        chunk: NewChunk,
        ack: Ack,
    ) {
        let task = handle.task;
        let mut command = Command::Emit { by, chunk, ack };
        loop {
            match handle.feed(command) {
                Err(Refused::Full(Command::Emit { ack, .. })) => {
                    return self.refuse_chunk(ack, &ErrorCode::Overloaded.into());
                }
                // The stream was unloaded meanwhile: reopen it.
                Err(Refused::Closed(Command::Emit { chunk, ack, .. })) => {
                    self.registry.forget(&handle);
                    handle = match Box::pin(self.open(task)).await {
                        Ok(handle) => handle,
                        Err(refusal) => return self.refuse_chunk(ack, &refusal),
                    };
                    command = Command::Emit { by, chunk, ack };
                }
                _ => return,
            }
        }
    }

    fn refuse_chunk(&self, ack: Ack, refusal: &Refusal) {
        let reason = [("reason", refusal.code.reason())];
        self.registry
            .context
            .metrics
            .chunks_refused
            .get_or_create(&reason)
            .inc();
        ack.refuse(refusal);
    }

    /// Milliseconds until the agent's and the stream's rate limits admit a chunk; 0 if they do now.
    #[must_use]
    pub fn chunk_wait_ms(&self, principal: &Principal, task: TaskId, now_ms: u64) -> u64 {
        let limits = &self.registry.context.limits;
        let tenant = principal.tenant;
        let of_agent = |agent| {
            self.registry
                .agent_buckets
                .wait_ms(agent, tenant.agent_chunks(limits).value, now_ms)
        };

        let rate = tenant.stream_chunks(limits).value;
        let of_stream = self
            .live_handle(task)
            .and_then(|handle| Some(handle.bucket.lock().as_mut()?.wait_ms(rate, 1, now_ms)));
        principal.agent.map(of_agent).max(of_stream).unwrap_or(0)
    }

    /// Checks the agent's rate, permission and validity, in that order: cheapest first.
    async fn admit(
        &self,
        principal: &Principal,
        worker: Option<u64>,
        task: TaskId,
        chunk: ChunkRequest,
        key: Option<&str>,
    ) -> Result<(Arc<Handle>, NewChunk, AgentId), Refusal> {
        let registry = &self.registry;
        let now_ms = registry.context.environment.monotonic_ms();
        if let Some(agent) = principal.agent {
            let limit = principal.tenant.agent_chunks(&registry.context.limits);
            registry
                .agent_buckets
                .take_at(agent, limit.value, now_ms)
                .map_err(|wait_ms| limit.exceeded(wait_ms))?;
        }

        let (live, parties) = match self.live_handle(task) {
            Some(handle) => {
                let parties = *handle.parties.read();
                (Some(handle), Some(parties))
            }
            // Boxed like all that is rare here, to keep the future of each chunk small.
            None => (None, Box::pin(self.parties(task)).await?),
        };
        let chunk = if parties.is_some_and(|parties| parties.is_queued) {
            let attempt = Box::pin(self.renew(principal, worker, task, chunk.attempt)).await?;
            let claim = ChunkClaim {
                attempt,
                resume: chunk.resume == Some(true),
                is_last: false,
            };

            let note = |refusal: &Refusal| {
                registry
                    .queues()
                    .into_iter()
                    .for_each(|queues| queues.chunk_refused(principal, task, refusal));
            };
            chunk
                .into_chunk(key, &registry.context.limits)
                .inspect_err(note)?
                .under(claim)
        } else {
            join_rules::may_emit(principal, parties.as_ref())?;
            chunk.into_chunk(key, &registry.context.limits)?
        };

        if let Some(typed) = &chunk.part {
            registry.context.upgrades.require(Feature::Waits).await?;
            if PartKind::of_encoded(typed.part.as_bytes()) == Some(PartKind::File) {
                attach_output(
                    &registry.context,
                    principal.acting_agent()?,
                    task,
                    &typed.part,
                )
                .await?;
            }
        }

        if let Some(writes) = chunk.steps() {
            Box::pin(registry.context.admit_steps(task, writes)).await?;
        }

        let handle = match live {
            Some(handle) => handle,
            None => Box::pin(self.open(task)).await?,
        };
        let limit = principal.tenant.stream_chunks(&registry.context.limits);
        let taken = handle
            .bucket
            .lock()
            .get_or_insert(TokenBucket::new(limit.value, now_ms))
            .take(limit.value, 1, now_ms);
        taken.map_err(|wait_ms| limit.exceeded(wait_ms))?;
        Ok((handle, chunk, principal.acting_agent()?))
    }

    /// Renews the claim that a chunk is sent under. Returns its attempt number.
    async fn renew(
        &self,
        principal: &Principal,
        worker: Option<u64>,
        task: TaskId,
        attempt: Option<u32>,
    ) -> Result<u32, Refusal> {
        principal.require(Scope::Write)?;
        let (queues, agent) = self
            .registry
            .queues()
            .zip(principal.agent)
            .ok_or(ErrorCode::Unauthorized)?;
        queues
            .renew_claim(agent, worker, task, attempt)
            .await
            .map_err(|refusal| match refusal.code {
                ErrorCode::NotFound | ErrorCode::Forbidden => ErrorCode::Unauthorized.into(),
                _ => refusal,
            })
    }
}
