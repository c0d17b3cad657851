//! Appends new chunks to a stream's log, on the node that owns the stream. Each chunk gets the next
//! sequence number (`seq`). A chunk with a known idempotency key is acknowledged with its original
//! seq instead.
//!
//! Terms used here:
//!
//! * The `log` holds the stream's newest chunks in memory.
//! * Only the task's provider may write chunks.
//! * A `ChunkClaim` says which attempt sent a chunk. Its `is_last` flag marks a flush request,
//!   which has no content. Its `resume` flag means that the attempt continues the output of the
//!   earlier attempt instead of discarding it.

use std::collections::{BTreeSet, HashMap};

use muster_platform::group_commit::CommitUrgency;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::json::Json;
use muster_protocol::files::split_references::StreamReferences;
use muster_protocol::limit;
use muster_protocol::streams::chunk::{Chunk, ChunkClaim, ChunkPart, NewChunk, ServerPart};
use muster_protocol::streams::log::StreamLog;
use muster_protocol::streams::part::{PartKind, StreamPart};
use muster_protocol::tasks::record::TaskAction;
use muster_store::StoreResult;
use muster_store::types::{StepData, TaskSteps};
use smol_str::SmolStr;

use super::LoadedStream;
use super::cached_task::CachedTask;
use super::io::StreamIo;
use crate::context::Context;
use crate::context::settings::Acknowledge;
use crate::files::holding::hold_in_background;
use crate::streams::ack::{AckBatch, ChunkAck};
use crate::streams::command::StreamCommand;

/// The placeholder seq for an idempotency key whose lookup in the store failed.
const LOOKUP_FAILED: u64 = u64::MAX;
/// If a worker's chunks arrive at least this far apart, the worker is assumed to be waiting for its
/// model. Faster acknowledgements would not speed it up, so its chunks are committed with less
/// urgency.
const PACED_GAP_MS: u64 = 8;
/// A pause of this length counts as silence. The libraries park a parent only after its streamed
/// child has been silent for five seconds, so this must be shorter.
const SILENCE_MS: u64 = 3_000;

/// The chunks that new chunks repeat, and that are no longer in memory.
#[derive(Default)]
pub struct StoredOriginals {
    seqs_by_key: HashMap<SmolStr, u64>,
    chunks_by_seq: HashMap<u64, Chunk>,
}

impl StoredOriginals {
    async fn read(context: &Context, task: TaskId, keys: &[SmolStr]) -> StoreResult<Self> {
        let store = &context.store;
        let found = store.seqs_of_keys(task, keys).await?;
        let mut unread: BTreeSet<u64> = found.iter().map(|(_, seq)| *seq).collect();
        let mut chunks_by_seq = HashMap::new();

        // A sender resends chunks in order, so one read usually finds all of them.
        while let (Some(&first), Some(&last)) = (unread.first(), unread.last()) {
            let bytes_max = context.limits.stream_read_bytes_max;
            let after = first.saturating_sub(1);
            for chunk in store.read_chunks(task, after, last, bytes_max).await? {
                if unread.remove(&chunk.seq) {
                    chunks_by_seq.insert(chunk.seq, chunk);
                }
            }
            unread.remove(&first);
        }

        Ok(Self {
            seqs_by_key: found.into_iter().collect(),
            chunks_by_seq,
        })
    }
}

/// What the next append will write.
#[derive(Default)]
pub(super) struct UnsubmittedWrites {
    pub chunks: Vec<Chunk>,
    /// The checkpoint and the step records to commit together with the chunks.
    pub step_data: Option<Box<StepData>>,
}

/// The chunks that are on their way to the store, and the producers that wait for them.
#[derive(Default)]
pub(super) struct ChunkWriter {
    unsubmitted: UnsubmittedWrites,
    /// The acknowledgements that are waiting for a commit, each with its chunk's seq.
    acks: Vec<(u64, ChunkAck)>,
    /// The latest attempt that asked to continue the earlier output, or 0 if none has.
    resuming_attempt: u32,
    appended_at_ms: Option<u64>,
    /// The unfinished references to files with which the stream ends.
    references: StreamReferences,
    /// Whether the store had lost chunks, and the task's queue had not been told yet. This is the
    /// result of the last check.
    has_unreported_loss: bool,
    /// Whether a flush request has arrived. The task may then end at any moment.
    has_handled_flush: bool,
}

impl ChunkWriter {
    pub fn new(has_unreported_loss: bool) -> Self {
        Self {
            has_unreported_loss,
            ..Self::default()
        }
    }

    /// Returns whether the store has lost chunks, and the task's queue has not been told yet. Until
    /// then, the worker that wrote the chunks may still be running the task. Its next chunks would
    /// leave a hole in the output, so they must be rejected.
    pub fn awaits_loss_report(&mut self, io: &StreamIo) -> bool {
        if self.has_unreported_loss {
            self.has_unreported_loss = io.registry.has_unreported_loss(io.handle.task);
        }
        self.has_unreported_loss
    }

    /// Returns whether the stream can move to another node. A new attempt's request to continue the
    /// earlier output exists only in this node's memory until that attempt has written a chunk.
    pub fn can_move(&self, log: &StreamLog) -> bool {
        self.resuming_attempt <= log.attempt()
    }

    pub fn take_unsubmitted(&mut self) -> Option<UnsubmittedWrites> {
        let has_chunks = !self.unsubmitted.chunks.is_empty();
        has_chunks.then(|| std::mem::take(&mut self.unsubmitted))
    }

    /// Returns how urgent it is to commit the chunks up to `last_seq`.
    pub fn urgency(&self, last_seq: u64, do_readers_wait: bool, now_ms: u64) -> CommitUrgency {
        let is_paced = self
            .appended_at_ms
            .is_some_and(|at_ms| now_ms >= at_ms + PACED_GAP_MS);
        if !do_readers_wait && !self.has_acks_upto(last_seq) {
            CommitUrgency::Unawaited
        } else if is_paced {
            CommitUrgency::Paced
        } else {
            CommitUrgency::Urgent
        }
    }

    /// Returns whether the stream has had no recent append on this node.
    pub fn has_been_silent(&self, now_ms: u64) -> bool {
        self.appended_at_ms
            .is_none_or(|at_ms| now_ms >= at_ms + SILENCE_MS)
    }

    /// Records an append that starts at `first_seq`. Returns the append's acknowledgements for
    /// local workers, which the commit's callback sends. Those for other nodes stay here, because
    /// the actor must send the chunks to those nodes first.
    pub fn record_append(&mut self, first_seq: u64, now_ms: u64) -> Vec<(u64, ChunkAck)> {
        self.appended_at_ms = Some(now_ms);
        self.acks
            .extract_if(.., |(seq, ack)| *seq >= first_seq && !ack.is_for_peer())
            .collect()
    }

    pub fn has_handled_flush(&self) -> bool {
        self.has_handled_flush
    }

    pub fn has_waiting_acks(&self) -> bool {
        !self.acks.is_empty()
    }

    pub fn has_acks_upto(&self, last_seq: u64) -> bool {
        self.acks.iter().any(|(seq, _)| *seq <= last_seq)
    }

    pub fn acknowledge_upto(&mut self, last_seq: u64) {
        let mut batch = AckBatch::default();
        for (seq, ack) in self.acks.extract_if(.., |(seq, _)| *seq <= last_seq) {
            batch.ok(ack, seq);
        }
    }

    pub fn refuse_acks(&mut self, last_seq: u64, refusal: &Refusal) {
        for (_, ack) in self.acks.extract_if(.., |(seq, _)| *seq <= last_seq) {
            ack.refuse(refusal);
        }
    }

    /// Rejects the uncommitted chunks, because this node no longer owns the stream.
    pub fn reject_as_former_owner(&mut self) {
        self.unsubmitted = UnsubmittedWrites::default();
        for (_, ack) in self.acks.drain(..) {
            ack.reject_as_former_owner(&ErrorCode::OwnerUnreachable.into());
        }
    }
}

/// The parts of a stream that appending needs.
pub(super) struct ChunkAppender<'a> {
    writer: &'a mut ChunkWriter,
    log: &'a mut StreamLog,
    task: &'a CachedTask,
    io: &'a StreamIo,
}

impl LoadedStream {
    pub(super) fn appender(&mut self) -> ChunkAppender<'_> {
        ChunkAppender {
            writer: &mut self.writer,
            log: &mut self.ownership.replica_mut().log,
            task: &self.task,
            io: &self.io,
        }
    }
}

impl ChunkAppender<'_> {
    /// Looks up the idempotency keys of these commands' chunks in the store. This is needed only if
    /// older chunks have been evicted from memory.
    pub async fn look_up_keys(self, commands: &[StreamCommand]) -> StoredOriginals {
        if !self.log.has_chunks_only_in_store() {
            return StoredOriginals::default();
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
            return StoredOriginals::default();
        }

        let reading = StoredOriginals::read(self.io.context(), self.task.record.id, &keys);
        match Box::pin(reading).await {
            Ok(originals) => originals,
            Err(error) => {
                // Without the lookup, accepting these chunks could create duplicates. Their keys
                // are marked, so that the chunks are rejected and the producer retries.
                tracing::error!(%error, "cannot look up idempotency keys");
                StoredOriginals {
                    seqs_by_key: keys.into_iter().map(|key| (key, LOOKUP_FAILED)).collect(),
                    chunks_by_seq: HashMap::new(),
                }
            }
        }
    }

    /// Appends one chunk to the log, or handles a flush request. `originals` is the result of
    /// [`Self::look_up_keys`].
    pub fn emit(
        &mut self,
        by: AgentId,
        mut chunk: NewChunk,
        ack: ChunkAck,
        originals: &StoredOriginals,
    ) {
        if self.writer.awaits_loss_report(self.io) {
            return ack.refuse(&ErrorCode::StoreUnavailable.into());
        }
        if let Some(claim) = chunk.claim.filter(|claim| claim.is_last) {
            return self.flush(by, claim, ack);
        }
        if let Err(refusal) = self.admit_sender(by, &mut chunk) {
            return ack.refuse(&refusal);
        }

        let metrics = &self.io.context().metrics;
        let original_seq = |key: &SmolStr| {
            self.log
                .seq_of_key(key)
                .or_else(|| originals.seqs_by_key.get(key).copied())
        };
        let has_other_content = |seq: u64| {
            let original = self.log.chunk(seq).or(originals.chunks_by_seq.get(&seq));
            original.is_some_and(|original| original.has_other_content(&chunk))
        };
        match chunk.idempotency_key.as_ref().and_then(original_seq) {
            None => {}
            Some(LOOKUP_FAILED) => return ack.refuse(&ErrorCode::StoreUnavailable.into()),
            Some(seq) if has_other_content(seq) => {
                return ack.refuse(&Refusal::with_message(
                    ErrorCode::IdempotencyMismatch,
                    "an earlier chunk has this idempotency key, but other content. Use a new key \
                     for each new chunk",
                ));
            }
            Some(seq) => {
                metrics.chunks_deduplicated.inc();
                return self.acknowledge(ack, seq);
            }
        }

        let next_status = self
            .check_turn_size(&chunk)
            .and_then(|()| self.task.record.status.after(TaskAction::Emit));
        match next_status {
            // Models often begin and end a stream with empty content, which is not appended.
            Ok(_) if chunk.is_empty() => return self.acknowledge(ack, self.log.last_seq()),
            Ok(_) => {}
            Err(refusal) => {
                let reason = [("reason", refusal.code.reason())];
                metrics.chunks_refused.get_or_create(&reason).inc();
                return ack.refuse(&refusal);
            }
        }

        metrics.chunks.inc();

        if let Some(claim) = chunk.claim {
            self.discard_abandoned_output(claim);
        }

        // A model writes a file's reference as many tokens. Only here do the tokens come once and in
        // order, whichever nodes the worker has sent them to.
        let files = self.writer.references.scan_next(self.log, &chunk);
        hold_in_background(&self.io.registry.context, &self.task.record, files);

        self.collect_step_writes(by, &mut chunk);
        self.append(chunk);
        self.acknowledge(ack, self.log.last_seq());
    }

    /// Checks that the sender may write, and settles whether its attempt continues earlier output.
    fn admit_sender(&mut self, by: AgentId, chunk: &mut NewChunk) -> Result<(), Refusal> {
        let task = &self.task.record;
        if let Some(claim) = &mut chunk.claim {
            // A provider that has not asked for its claim may repeat a chunk after the task's end.
            // Any other chunk is rejected later, because of the task's status.
            let may_repeat = self.task.has_ended() && task.queue.has_unlimited_claim;
            if !may_repeat {
                self.task.check_claim(by, *claim)?;
            }
            claim.resume |= self.writer.resuming_attempt == claim.attempt;
            self.writer.resuming_attempt = if claim.resume { claim.attempt } else { 0 };
        } else if task.is_blocked() {
            let status = task.status.as_str();
            return Err(Refusal::wrong_status(ErrorCode::TaskNotActive, status));
        }

        // The sender was authorised earlier, but the task may have been reassigned since.
        if by != task.provider {
            return Err(ErrorCode::Unauthorized.into());
        }
        Ok(())
    }

    fn check_turn_size(&self, chunk: &NewChunk) -> Result<(), Refusal> {
        let limit = limit!(self.io.registry.context.limits, turn_output_bytes_max);
        if self.task.record.conversation_if_turn().is_none()
            || self.log.summary().output_bytes + chunk.output_bytes() <= limit.value
        {
            return Ok(());
        }
        Err(limit
            .refusal(ErrorCode::StreamTooLarge)
            .with_detail("max_bytes", &limit.value))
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

        let step_data = self.writer.unsubmitted.step_data.get_or_insert_default();
        // The writes may come from several attempts of the task. The earliest attempt number is
        // kept, so that the store rejects the writes if any of those attempts is outdated.
        step_data.attempt = step_data.attempt.or(chunk.claim.map(|claim| claim.attempt));
        step_data.checkpoint = part.checkpoint.take().or(step_data.checkpoint.take());
        if let Some(writes) = part.steps.take() {
            step_data.steps.push(TaskSteps {
                task: self.task.record.id,
                agent,
                writes: writes.into(),
                log_lines_max: self.io.context().limits.log_lines_per_task_max,
            });
        }
    }

    fn append(&mut self, chunk: NewChunk) {
        let chunk = self.log.append(chunk, self.io.context().environment.now());
        self.writer.unsubmitted.chunks.push(chunk);
    }

    /// Appends entries that the server itself has written. `ack` is answered after their commit.
    pub fn append_server_parts(&mut self, parts: Vec<ServerPart>, ack: ChunkAck) {
        for part in parts {
            self.append(part.into_chunk(self.writer.resuming_attempt));
        }
        self.writer.acks.push((self.log.last_seq(), ack));
    }

    /// If the output ends with half of a UTF-16 surrogate pair, appends U+FFFD in its place.
    fn complete_last_character(&mut self) {
        let now = self.io.context().environment.now();
        let final_chunk = self.log.flush_surrogate(now);
        self.writer.unsubmitted.chunks.extend(final_chunk);
    }

    /// Acknowledges a chunk. This happens immediately if the chunk is already committed, or if the
    /// settings allow acknowledging from memory. Otherwise, the acknowledgement waits for the
    /// commit.
    fn acknowledge(&mut self, ack: ChunkAck, seq: u64) {
        if seq <= self.log.durable_seq() || self.acknowledges_from_memory() {
            ack.ok(seq);
        } else {
            self.writer.acks.push((seq, ack));
        }
    }

    /// The end of a lasting claim must not shut out an acknowledged chunk, so the chunks that follow
    /// a flush request wait for their commit.
    fn acknowledges_from_memory(&self) -> bool {
        let may_be_ending = self.writer.has_handled_flush && self.task.record.has_lasting_claim();
        self.io.registry.settings.acknowledge == Acknowledge::Memory && !may_be_ending
    }

    /// Handles a flush request, which is acknowledged once all earlier chunks are durable.
    fn flush(&mut self, by: AgentId, claim: ChunkClaim, ack: ChunkAck) {
        self.writer.has_handled_flush = true;
        if self.task.check_claim(by, claim).is_ok() {
            self.discard_abandoned_output(claim);
            if self.abandons_unfinished_output(claim) {
                // If the earlier attempt had set `resume`, this one may mean to continue too. If this
                // actor started after the last chunk was written, it cannot know whether the worker
                // had set `resume`.
                let may_mean_to_resume = self.writer.resuming_attempt >= self.log.attempt()
                    || self.writer.appended_at_ms.is_none();
                if may_mean_to_resume {
                    return ack.refuse(&Refusal::field(
                        ErrorCode::InvalidPayload,
                        "attempt",
                        "has written nothing, and an earlier attempt has left unfinished output. Write a \
                         part of the type `step` first, with `resume` set to keep that output",
                    ));
                }
                self.discard_unfinished_output(claim);
            }
            self.complete_last_character();
        }

        let seq = self.log.last_seq();
        if seq > self.log.durable_seq() {
            self.writer.acks.push((seq, ack));
        } else {
            ack.ok(seq);
        }
    }

    /// Returns whether an earlier attempt has left unfinished output, and this attempt has neither
    /// written anything nor is known to continue that output.
    fn abandons_unfinished_output(&self, claim: ChunkClaim) -> bool {
        let resumes = claim.resume || self.writer.resuming_attempt == claim.attempt;
        let has_written_nothing = claim.attempt > self.log.attempt();
        let summary = self.log.summary();
        let has_unfinished_output = summary.keep_seq < summary.last_seq;
        !resumes && has_written_nothing && has_unfinished_output
    }

    fn discard_unfinished_output(&mut self, claim: ChunkClaim) {
        // The first chunk of a new attempt restarts the stream, so an empty `Step` chunk is enough.
        self.append_step(claim, false);
    }

    /// If the task has started over since the last chunk, discards even the finished output.
    fn discard_abandoned_output(&mut self, claim: ChunkClaim) {
        let last_abandoned = self.task.record.queue.last_abandoned_attempt;
        let has_output = self.log.summary().output_bytes > 0;
        if has_output && last_abandoned.is_some_and(|attempt| self.log.attempt() <= attempt) {
            self.append_step(claim, true);
        }
    }

    fn append_step(&mut self, claim: ChunkClaim, discards_all: bool) {
        let mut part = ChunkPart::plain(Json::from_value(&StreamPart::new(PartKind::Step)));
        part.discards_all = discards_all;
        self.append(NewChunk {
            part: Some(part),
            ..NewChunk::empty().with_claim(claim)
        });
    }
}
