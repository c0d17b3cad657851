//! Appends new chunks to a stream, on the node that owns the stream. Each chunk gets the next
//! sequence number (`seq`) and is submitted to the store. A chunk with a known idempotency key is
//! acknowledged with its original seq instead.
//!
//! Terms used here:
//!
//! * `log` holds the stream's newest chunks in memory, and `fresh` those that were not yet
//!   submitted to the store.
//! * A *checkpoint* is state that a worker saves, so that a later attempt can continue from it.
//! * In a cluster, one node *owns* a stream and writes it, and the other nodes that use the stream
//!   are *followers*. The stream's *epoch* increases whenever its owner changes. The store rejects
//!   a write with an old epoch as `Fenced`.
//! * A task's *provider* is the agent that runs it. Only the provider may write chunks.

use std::collections::HashMap;

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::AgentId;
use muster_protocol::reports::analytics::AnalyticsEvent;
use muster_protocol::streams::chunk::NewChunk;
use muster_protocol::tasks::record::TaskAction;
use smol_str::SmolStr;

use super::State;
use crate::context::settings::Acknowledge;
use crate::ports::store::{CommitUrgency, StreamAppend, TaskSteps};
use crate::streams::ack::ChunkAck;
use crate::streams::command::StreamCommand;

/// The placeholder seq for an idempotency key whose lookup in the store failed.
const LOOKUP_FAILED: u64 = u64::MAX;
/// If a worker's chunks arrive at least this far apart, the worker is assumed to be waiting for its
/// model. Faster acknowledgements would not speed it up, so its chunks are committed with less
/// urgency.
const PACED_GAP_MS: u64 = 8;

impl State {
    /// Looks up the idempotency keys of these commands' chunks in the store, and returns the seq of
    /// each key that is found. This is needed only if older chunks have been evicted from memory.
    pub(super) async fn look_up_idempotency_keys(
        &self,
        commands: &[StreamCommand],
    ) -> HashMap<SmolStr, u64> {
        if !self.log.has_chunks_only_in_store() {
            return HashMap::new();
        }

        let keys: Vec<SmolStr> = commands
            .iter()
            .filter_map(|command| match command {
                StreamCommand::Emit { chunk, .. } => chunk.idempotency_key.clone(),
                _ => None,
            })
            .filter(|key| self.log.seq_of_key(key).is_none())
            .collect();
        if keys.is_empty() {
            return HashMap::new();
        }

        match self
            .registry
            .context
            .store
            .seqs_of_keys(self.task.id, &keys)
            .await
        {
            Ok(found) => found.into_iter().collect(),
            Err(error) => {
                // Without the lookup, accepting these chunks could create duplicates. Mark their
                // keys, so that the chunks are rejected and the producer retries.
                tracing::error!(%error, "cannot look up idempotency keys");
                keys.into_iter().map(|key| (key, LOOKUP_FAILED)).collect()
            }
        }
    }

    /// Appends one chunk to the log. This checks that the sender may write, detects a duplicate by
    /// its idempotency key, and assigns the next seq. [`Self::submit_new_chunks`] later passes the
    /// chunk to the store.
    pub(super) fn emit(
        &mut self,
        by: AgentId,
        mut chunk: NewChunk,
        ack: ChunkAck,
        stored_seqs: &HashMap<SmolStr, u64>,
    ) {
        // Some chunks need data from the store, which the actor loads before it calls this method.
        // If the data is still missing, the read has failed, so reject the chunk.
        if self.needs_preparation_for(&chunk) {
            return ack.refuse(&ErrorCode::StoreUnavailable.into());
        }

        // If the task comes from a queue, `claim` says which attempt (run of the task) sent the
        // chunk. A chunk with `is_last` has no content, and only asks to flush the stream. `resume`
        // means that this attempt continues the earlier attempt's output instead of discarding it.
        if let Some(claim) = &mut chunk.claim {
            if claim.is_last {
                return self.flush(by, *claim, ack);
            }
            if let Err(refusal) = self.check_claim(by, *claim) {
                return ack.refuse(&refusal);
            }
            claim.resume |= self.resuming == claim.attempt;
            self.resuming = if claim.resume { claim.attempt } else { 0 };
        } else if self.task.is_blocked() {
            return ack.refuse(&Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                self.task.status.as_str(),
            ));
        }

        let metrics = &self.registry.context.metrics;
        // The sender was authorised earlier, but the task may have been reassigned since.
        if by != self.task.provider {
            ack.refuse(&ErrorCode::Unauthorized.into());
            return;
        }

        let original_seq = |key: &SmolStr| {
            self.log
                .seq_of_key(key)
                .or_else(|| stored_seqs.get(key).copied())
        };
        match chunk.idempotency_key.as_ref().and_then(original_seq) {
            None => {}
            Some(LOOKUP_FAILED) => {
                ack.refuse(&ErrorCode::StoreUnavailable.into());
                return;
            }
            Some(seq) => {
                metrics.chunks_deduplicated.inc();
                self.acknowledge(ack, seq);
                return;
            }
        }

        // Check the limit on the output of a conversation turn, and that the task's status allows
        // output.
        match self
            .check_turn_size(&chunk)
            .and_then(|()| self.task.status.after(TaskAction::Emit))
        {
            // Models often begin and end a stream with empty content. Acknowledge an empty chunk
            // without appending it.
            Ok(_) if chunk.is_empty() => {
                self.acknowledge(ack, self.log.last_seq());
                return;
            }
            Ok(status) => {
                self.begins_task |= status != self.task.status;
                self.task.status = status;
            }
            Err(refusal) => {
                metrics
                    .chunks_refused
                    .get_or_create(&[("reason", refusal.code.reason())])
                    .inc();
                ack.refuse(&refusal);
                return;
            }
        }

        metrics.chunks.inc();
        self.collect_step_writes(by, &mut chunk);
        let chunk = self
            .log
            .append(chunk, self.registry.context.environment.now());
        let seq = chunk.seq;
        self.fresh.push(chunk);
        self.acknowledge(ack, seq);
    }

    /// Moves a chunk's checkpoint and step records into the writes for the next commit.
    fn collect_step_writes(&mut self, agent: AgentId, chunk: &mut NewChunk) {
        let Some(part) = chunk
            .part
            .as_mut()
            .filter(|part| part.checkpoint.is_some() || part.steps.is_some())
        else {
            return;
        };

        let saved = self.saved.get_or_insert_default();
        // The writes in `saved` may come from several attempts of the task. Keep the earliest
        // attempt number, so that the store rejects the writes if any of those attempts is
        // outdated.
        saved.attempt = saved.attempt.or(chunk.claim.map(|claim| claim.attempt));
        saved.checkpoint = part.checkpoint.take().or(saved.checkpoint.take());
        let task = self.task.id;
        let log_lines_max = self.registry.context.limits.log_lines_per_task_max;
        saved
            .steps
            .extend(part.steps.take().map(|writes| TaskSteps {
                task,
                agent,
                writes: writes.into(),
                log_lines_max,
            }));
    }

    /// Acknowledges a chunk. This happens immediately if the chunk is already committed, or if the
    /// settings allow acknowledging from memory. Otherwise, the acknowledgement waits for the
    /// commit.
    fn acknowledge(&mut self, ack: ChunkAck, seq: u64) {
        if seq <= self.log.durable_seq()
            || self.registry.settings.acknowledge == Acknowledge::Memory
        {
            ack.ok(seq);
        } else {
            self.acks.push((seq, ack));
        }
    }

    /// Returns how urgent it is to commit the chunks up to the seq `upto`. The result is
    /// `Unawaited` if nobody waits for the commit. It is `Paced` if the producer sends chunks
    /// slowly, so that a faster commit would not speed it up.
    fn urgency(&self, upto: u64) -> CommitUrgency {
        if !self.delivers_only_committed() && self.acks.iter().all(|(seq, _)| *seq > upto) {
            CommitUrgency::Unawaited
        } else if self
            .appended_at_ms
            .is_some_and(|at_ms| self.active_at_ms >= at_ms + PACED_GAP_MS)
        {
            CommitUrgency::Paced
        } else {
            CommitUrgency::Urgent
        }
    }

    /// Submits the new chunks to the store. If readers may see uncommitted chunks, the chunks are
    /// delivered to the readers first.
    pub(super) async fn submit_new_chunks(&mut self) {
        if self.fresh.is_empty() {
            return;
        }

        let new_chunks = std::mem::take(&mut self.fresh);
        if !self.delivers_only_committed() {
            self.deliver_chunks(&new_chunks);
        }

        self.registry
            .analytics
            .record(AnalyticsEvent::Chunks(&self.task, new_chunks.len() as u64));
        let now = self.registry.context.environment.now();
        if new_chunks[0].seq == 1 {
            self.registry
                .analytics
                .record(AnalyticsEvent::FirstChunk(&self.task, now));
        }

        let upto = new_chunks.last().map_or(0, |chunk| chunk.seq);
        let append = StreamAppend {
            task: self.task.id,
            epoch: self.epoch,
            chunks: new_chunks,
            begins_task: std::mem::take(&mut self.begins_task),
            step_data: self.saved.take(),
            urgency: self.urgency(upto),
            now,
        };

        self.registry
            .context
            .quotas
            .add(self.task.client_owner, append.weight());
        self.appends_pending += 1;
        self.appended_at_ms = Some(self.active_at_ms);

        let first_seq = append.chunks.first().map_or(0, |chunk| chunk.seq);
        // Split off the acknowledgements for workers that are connected to this node. The commit's
        // callback sends those directly. Acknowledgements for other nodes stay with the actor,
        // because the actor must send the chunks to those nodes first.
        let local_acks = self
            .acks
            .extract_if(.., |(seq, ack)| *seq >= first_seq && !ack.is_for_peer())
            .collect();
        let on_stored = self.commit_callback(upto, self.epoch, local_acks);
        self.registry
            .context
            .store
            .append_chunks(append, on_stored)
            .await;
        self.count_bytes();
    }
}
