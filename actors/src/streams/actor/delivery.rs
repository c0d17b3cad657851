//! Delivers a stream's chunks to the readers on this node. A reader that keeps up gets each chunk
//! as it arrives. A reader that has fallen behind catches up from the log in memory, or from the
//! store.
//!
//! Each reader has a cursor, which is the sequence number (`seq`) of the last chunk that it was
//! sent. `shown_seq` is the highest seq that readers may receive.
//!
//! Terms used here:
//!
//! * A new attempt can *restart* the stream, which tells readers to discard the unfinished output
//!   of the earlier attempt.
//! * A reader with `reads_parts` understands typed output, and keeps the text that survives a
//!   restart. Other readers discard everything.
//! * A stream's *generation* changes after a database restore, which invalidates the readers'
//!   positions.
//! * `released` marks a reader that is removed on purpose. Dropping any other reader reports a
//!   crash to its client.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::{Chunk, ChunkHeader, reader_events};
use muster_protocol::streams::generation::must_start_over;
use muster_protocol::streams::log::LogRead;
use muster_protocol::wire::topic::task_stream_topic;
use serde::Serialize;
use tokio::sync::oneshot;

use super::State;
use crate::egress::{EventBurst, HasSubscriberId, SubscriberId, WriteClass, WriteOutcome, batch};
use crate::ports::store::StoreError;
use crate::streams::command::StreamReadResult;
use crate::streams::reader::{PendingStreamJoin, ReaderMode};

impl State {
    /// Returns whether chunks must be committed to the store before readers may see them.
    ///
    /// This is required in a cluster, because another node can take over the stream at any time.
    /// Otherwise, the old node could deliver a chunk that is never stored. The new node would give
    /// the same sequence number to a different chunk, which the reader would skip as already
    /// received.
    pub(super) fn delivers_only_committed(&self) -> bool {
        // A queued task also delivers only committed chunks, even on a single node. The queue may
        // end such a task before its chunks are committed.
        !self.registry.context.cluster.is_alone() || self.task.queue.is_some()
    }

    /// Sends newly committed chunks to local readers, and to the other nodes that follow the
    /// stream.
    pub(super) fn deliver_committed(&mut self) {
        let upto = self.log.durable_seq();
        while self.shown_seq < upto {
            match self.log.read(self.shown_seq, upto, usize::MAX) {
                LogRead::Chunks(chunks) => {
                    let chunks: Vec<Chunk> = chunks.into_iter().cloned().collect();
                    self.deliver_chunks(&chunks);
                }
                // These chunks are no longer in memory, so each reader must fetch them from the
                // store.
                LogRead::Stored { upto } => {
                    self.shown_seq = upto;
                    self.catch_up_all_readers();
                }
                LogRead::End => return,
            }
        }
    }

    /// Sends chunks that directly follow `shown_seq`.
    pub(super) fn deliver_chunks(&mut self, chunks: &[Chunk]) {
        let Some(last) = chunks.last() else { return };
        self.shown_seq = last.seq;
        self.tell_followers(chunks);
        // `batch::scope` combines the writes to each connection.
        self.time_fan_out(|state| batch::scope(|| state.fan_out(chunks)));
        self.tell_tail();
    }

    /// Writes new chunks to all readers that are caught up. The chunks are encoded once, and the
    /// readers share the encoding. Any reader that cannot use it is served separately afterwards.
    fn fan_out(&mut self, new_chunks: &[Chunk]) {
        if self.readers.is_empty() {
            return;
        }
        let Some(first_seq) = new_chunks.first().map(|chunk| chunk.seq) else {
            return;
        };

        let bytes: usize = new_chunks.iter().map(Chunk::memory_bytes).sum();
        // Usually all readers can share one encoding of the events. There are two exceptions. The
        // event for a restart depends on the reader's options. And the placeholder for a chunk that
        // the store has lost must not be sent as a chunk.
        let can_share_encoding = bytes <= self.registry.context.limits.stream_read_bytes_max
            && new_chunks.iter().all(|chunk| {
                ChunkHeader::parse(&chunk.body).restart.is_none() && !Chunk::is_lost(&chunk.body)
            });

        let events = reader_events(
            new_chunks.iter().map(|chunk| (chunk.seq, &chunk.body)),
            false,
        );
        let topic = task_stream_topic(self.task.id);
        let mut burst = EventBurst::new(&topic, events);
        let now_ms = self.active_at_ms;
        let mut lagging_readers = Vec::new();
        let mut delivered = 0;
        let metrics = &self.registry.context.metrics;
        self.readers.retain_mut(|reader| {
            if reader.mode != ReaderMode::Live {
                return true;
            }
            if !can_share_encoding || reader.cursor + 1 != first_seq {
                lagging_readers.push(reader.subscriber_id());
                return true;
            }

            match reader
                .subscriber
                .write(WriteClass::Stream, &[burst.pushes(&reader.subscriber)])
            {
                WriteOutcome::Accepted => {
                    reader.cursor += new_chunks.len() as u64;
                    delivered += new_chunks.len() as u64;
                    true
                }
                WriteOutcome::Full => {
                    metrics.readers_lagged.inc();
                    reader.fall_behind(now_ms);
                    self.handle.wake_when_drained(&reader.subscriber);
                    true
                }
                WriteOutcome::Closed => {
                    reader.released = true;
                    false
                }
            }
        });

        metrics.chunks_delivered.inc_by(delivered);
        for id in lagging_readers {
            self.catch_up_reader(id);
        }
    }

    pub(super) fn attach(&mut self, pending_join: PendingStreamJoin, after: Option<u64>) {
        // A database restore invalidates the stream positions that readers have saved. When a
        // reader resumes over a socket, its join request does not say whether it saved its position
        // before or after the restore. So if this task has been through a restore, every resuming
        // reader starts from the beginning.
        let starts_over = must_start_over(after, 0, self.task.stream_generation());
        let (cursor, truncated) = self.initial_cursor(if starts_over { Some(0) } else { after });
        #[derive(Serialize)]
        struct JoinResponse {
            seq: u64,
            first_seq: u64,
            status: &'static str,
            truncated: bool,
        }

        let response = JoinResponse {
            seq: self.newest_readable(),
            first_seq: if cursor < self.shown_seq {
                cursor + 1
            } else {
                0
            },
            status: self.task.status.as_str(),
            truncated,
        };

        let mut reader = pending_join.accept(&Json::from_value(&response), cursor);
        reader.must_start_over = starts_over;

        // The task may have been reassigned since the reader was authorised.
        if !reader.identity.may_read_stream(&self.task.parties()) {
            reader.subscriber.close();
        }

        let id = reader.subscriber_id();
        self.readers.insert(reader);
        self.catch_up_reader(id);
        self.notify_reader_of_stall(id);
    }

    /// Returns a reader's initial cursor, and whether its replay is truncated.
    fn initial_cursor(&self, after: Option<u64>) -> (u64, bool) {
        let oldest = self.stored_from - 1;
        match after {
            // A reader without a position gets the chunks in memory, except those that are about to
            // be evicted.
            None => {
                let trimmed = self
                    .shown_seq
                    .saturating_sub(self.retain().chunks_max as u64);
                let cursor = (self.log.first_in_memory() - 1)
                    .max(trimmed)
                    .max(oldest)
                    .min(self.shown_seq);
                (cursor, cursor > 0)
            }
            // Accept the reader's position even if it is ahead of this node's log. In a cluster,
            // that happens when this node is lagging. On a single node, it happens when the reader
            // has seen chunks that were never acknowledged, and the producer will resend those
            // chunks with the same seqs.
            Some(after) => (after.max(oldest), after < oldest),
        }
    }

    fn newest_readable(&self) -> u64 {
        if self.stored_from > self.shown_seq {
            0
        } else {
            self.shown_seq
        }
    }

    pub(super) fn detach(&mut self, id: SubscriberId) {
        if let Some(mut reader) = self.readers.remove(id) {
            reader.released = true;
        }
    }

    /// Sends each reader the chunks that it is missing, and notifies those who watch the end of the
    /// stream.
    pub(super) fn catch_up_all_readers(&mut self) {
        let ids: Vec<SubscriberId> = self
            .readers
            .iter()
            .map(HasSubscriberId::subscriber_id)
            .collect();
        for id in ids {
            self.catch_up_reader(id);
        }
        self.tell_tail();
    }

    /// Sends to a reader until it has caught up or its connection is full.
    pub(super) fn catch_up_reader(&mut self, id: SubscriberId) {
        let Some(reader) = self.readers.get_mut(id) else {
            return;
        };
        if reader.mode == ReaderMode::WaitsForStore {
            return;
        }

        loop {
            let bytes_max = self.registry.context.limits.stream_read_bytes_max;
            let is_partial_restart =
                |chunk: &&Chunk| ChunkHeader::parse(&chunk.body).keep_seq().is_some();
            let read = match self.log.read(reader.cursor, self.shown_seq, bytes_max) {
                // In these chunks, a new attempt restarts the stream but keeps some of the earlier
                // text. This reader discards all of its text at a restart, so it must be sent the
                // kept text again. That text may no longer be in memory, so read from the store.
                LogRead::Chunks(chunks)
                    if !reader.reads_parts && chunks.iter().any(is_partial_restart) =>
                {
                    LogRead::Stored {
                        upto: self.shown_seq,
                    }
                }
                read => read,
            };

            let outcome = match read {
                _ if reader.must_start_over => reader.send_start_over(),
                LogRead::Chunks(chunks) => {
                    let chunks: Vec<_> = chunks
                        .iter()
                        .map(|chunk| (chunk.seq, chunk.body.clone()))
                        .collect();
                    self.registry
                        .context
                        .metrics
                        .chunks_delivered
                        .inc_by(chunks.len() as u64);
                    reader.send_chunks(&chunks)
                }
                LogRead::Stored { upto } => {
                    reader.mode = ReaderMode::WaitsForStore;
                    let after = reader.cursor.max(self.stored_from - 1);
                    self.registry.clone().fetch(
                        self.handle.clone(),
                        id,
                        after,
                        upto,
                        reader.reads_parts,
                    );
                    return;
                }
                LogRead::End => match &self.ending {
                    Some(ending) if !reader.has_sent_outcome => {
                        let (event, payload) = ending.stream_event();
                        let outcome = reader.subscriber.push(WriteClass::Stream, event, &payload);
                        reader.has_sent_outcome = outcome == WriteOutcome::Accepted;
                        if reader.has_sent_outcome {
                            reader.subscriber.mark_finished();
                        }
                        outcome
                    }
                    _ => {
                        reader.mode = ReaderMode::Live;
                        return;
                    }
                },
            };

            match outcome {
                WriteOutcome::Accepted => {}
                WriteOutcome::Full => {
                    if reader.mode == ReaderMode::Live {
                        self.registry.context.metrics.readers_lagged.inc();
                    }
                    reader.fall_behind(self.active_at_ms);
                    self.handle.wake_when_drained(&reader.subscriber);
                    return;
                }
                WriteOutcome::Closed => {
                    self.detach(id);
                    return;
                }
            }
        }
    }

    pub(super) fn on_chunks_fetched(
        &mut self,
        id: SubscriberId,
        fetched: Result<Vec<(u64, Json)>, StoreError>,
    ) {
        let Some(reader) = self.readers.get_mut(id) else {
            return;
        };

        let chunks = match fetched {
            Ok(chunks) => chunks,
            Err(error) => {
                tracing::error!(%error, "cannot read a stream from the store");
                reader.subscriber.fail(ErrorCode::StoreUnavailable.reason());
                self.detach(id);
                return;
            }
        };

        reader.mode = ReaderMode::Live;
        if chunks.is_empty() {
            // The chunks were purged meanwhile; only those in memory remain.
            reader.cursor = (self.log.first_in_memory() - 1).max(reader.cursor + 1);
            self.stored_from = self.log.first_in_memory();
        } else {
            self.registry
                .context
                .metrics
                .chunks_delivered
                .inc_by(chunks.len() as u64);
            match reader.send_chunks(&chunks) {
                WriteOutcome::Accepted => {}
                WriteOutcome::Full => {
                    reader.fall_behind(self.active_at_ms);
                    return self.handle.wake_when_drained(&reader.subscriber);
                }
                WriteOutcome::Closed => return self.detach(id),
            }
        }

        self.catch_up_reader(id);
    }

    pub(super) fn read(
        &mut self,
        after: Option<u64>,
        bytes_max: usize,
        reply: oneshot::Sender<Result<StreamReadResult, Refusal>>,
    ) {
        let (cursor, truncated) = self.initial_cursor(after);
        let last_seq = self.shown_seq;
        let mut result = StreamReadResult {
            chunks: Vec::new(),
            seq: self.newest_readable(),
            last_seq,
            first_seq: if cursor < last_seq { cursor + 1 } else { 0 },
            generation: self.task.stream_generation(),
            truncated,
            status: self.task.status.as_str(),
            outcome: None,
        };

        match self.log.read(cursor, last_seq, bytes_max) {
            LogRead::Chunks(chunks) => {
                result.chunks = chunks
                    .iter()
                    .map(|chunk| (chunk.seq, chunk.body.clone()))
                    .collect();
                let is_last = result
                    .chunks
                    .last()
                    .is_some_and(|(seq, _)| *seq == last_seq);
                if is_last {
                    result.outcome = self.ending.clone();
                }
            }
            LogRead::End => result.outcome = self.ending.clone(),
            LogRead::Stored { upto } => {
                // Set the outcome in case the read reaches the stream's last chunk. If it does not,
                // `read_stored` clears the outcome again.
                result.outcome = self.ending.clone();
                self.registry.clone().read_stored(
                    self.task.id,
                    cursor,
                    upto,
                    bytes_max,
                    result,
                    reply,
                );
                return;
            }
        }

        let _ = reply.send(Ok(result));
    }
}
