//! Delivers a stream's chunks to the readers on this node. A reader that keeps up gets each chunk
//! as it arrives. A reader that has fallen behind catches up from the log in memory, or from the
//! store.
//!
//! Each reader has a cursor, which is the sequence number (`seq`) of the last chunk that it was
//! sent. `visible_seq` is the highest seq that readers may receive.
//!
//! Terms used here:
//!
//! * A reader with `reads_parts` understands typed output, and keeps the text that survives a
//!   restart. Other readers discard everything.
//! * A stream's *generation* changes after the store has lost commits, which invalidates the
//!   readers' positions. Such a reader is *rewound*, and receives the stream again from its start.
//! * `released` marks a reader that is removed on purpose. Dropping any other reader reports a
//!   crash to its client.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::cluster::stream_ownership::OwnershipEvent;
use muster_protocol::streams::chunk::{Chunk, ChunkHeader, reader_events};
use muster_protocol::streams::generation::must_start_over;
use muster_protocol::streams::log::LogRead;
use muster_protocol::streams::replica::StreamReplica;
use muster_protocol::wire::topic::task_stream_topic;
use muster_store::StoreResult;
use serde::Serialize;
use tokio::sync::oneshot;

use super::LoadedStream;
use super::cached_task::CachedTask;
use super::io::{ChunkRange, StreamIo};
use super::linger::ChunkLinger;
use crate::context::Context;
use crate::egress::{
    EventBurst, HasSubscriberId, SubscriberId, SubscriberSet, WriteClass, WriteOutcome, batch,
};
use crate::streams::command::StreamReadResult;
use crate::streams::reader::{PendingStreamJoin, ReaderMode, StreamReader};

/// The sockets on this node that have subscribed to a stream.
#[derive(Default)]
pub(super) struct StreamReaders {
    pub subscribed: SubscriberSet<StreamReader>,
    /// When the provider went offline, if the readers were notified.
    pub stalled_since: Option<Timestamp>,
    pub linger: ChunkLinger,
}

impl StreamReaders {
    pub fn len(&self) -> usize {
        self.subscribed.len()
    }

    pub fn is_empty(&self) -> bool {
        self.subscribed.is_empty()
    }

    pub fn have_all_finished(&self) -> bool {
        self.subscribed.iter().all(|reader| reader.has_sent_outcome)
    }

    pub fn detach(&mut self, id: SubscriberId) {
        if let Some(mut reader) = self.subscribed.remove(id) {
            reader.released = true;
        }
    }

    pub fn release_all(&mut self) {
        for reader in self.subscribed.iter_mut() {
            reader.released = true;
        }
    }

    pub fn fail_all(&mut self, code: ErrorCode) {
        for mut reader in self.subscribed.take() {
            reader.released = true;
            reader.subscriber.fail(code.reason());
        }
    }

    /// Drops the readers whose connections have been full for too long.
    pub fn drop_stalled(&mut self, context: &Context, now_ms: u64) {
        self.subscribed.retain_mut(|reader| {
            if !reader.is_stalled(now_ms, context.limits.reader_stall_timeout_ms) {
                return true;
            }
            context.metrics.readers_stalled.inc();
            reader.released = true;
            reader.subscriber.fail(ErrorCode::ReaderStalled.reason());
            false
        });
    }

    /// Moves each reader back to the start. A reader is told so before it gets anything else.
    pub fn rewind_all(&mut self) {
        for reader in self.subscribed.iter_mut() {
            if reader.cursor > 0 && !reader.has_sent_outcome {
                reader.cursor = 0;
                reader.must_start_over = true;
            }
        }
    }

    /// Tells the rewound readers to start over, as far as their connections have room.
    pub fn announce_rewind(&mut self) {
        for reader in self.subscribed.iter_mut() {
            if reader.must_start_over {
                let _ = reader.send_start_over();
            }
        }
    }
}

/// The parts of a stream that serving its readers needs.
pub(super) struct ReaderDelivery<'a> {
    pub readers: &'a mut StreamReaders,
    pub task: &'a CachedTask,
    pub io: &'a StreamIo,
    replica: &'a mut StreamReplica,
    now_ms: u64,
}

impl LoadedStream {
    pub(super) fn delivery(&mut self) -> ReaderDelivery<'_> {
        ReaderDelivery {
            readers: &mut self.readers,
            task: &self.task,
            io: &self.io,
            replica: self.ownership.replica_mut(),
            now_ms: self.active_at_ms,
        }
    }

    pub(super) fn on_chunks_fetched(
        &mut self,
        id: SubscriberId,
        fetched: StoreResult<Vec<(u64, Json)>>,
    ) {
        let Some(reader) = self.readers.subscribed.get_mut(id) else {
            return;
        };
        reader.mode = ReaderMode::Live;
        // The chunks may not continue what the reader has. Readers catch up once the doubt is over.
        if self.ownership.is_in_doubt() {
            return;
        }
        if reader.must_start_over {
            return self.delivery().catch_up(id);
        }

        match fetched {
            // Only the chunks of an ended task are ever purged, so skipping these would leave a hole.
            Ok(chunks) if chunks.is_empty() && !self.task.has_ended() => {
                reader.subscriber.fail(ErrorCode::StoreUnavailable.reason());
                self.readers.detach(id);
                self.apply(OwnershipEvent::StoredChunksMissing);
            }
            Ok(chunks) => self.delivery().send_fetched(id, &chunks),
            Err(error) => {
                tracing::error!(%error, "cannot read a stream from the store");
                reader.subscriber.fail(ErrorCode::StoreUnavailable.reason());
                self.readers.detach(id);
            }
        }
    }
}

impl ReaderDelivery<'_> {
    /// Sends chunks that have just become visible.
    pub fn deliver(&mut self, chunks: &[Chunk]) {
        let environment = &self.io.context().environment;
        let begun_us = self.readers.are_many().then(|| environment.monotonic_us());
        // `batch::scope` combines the writes to each connection.
        batch::scope(|| self.fan_out(chunks));
        if let Some(begun_us) = begun_us {
            let duration_us = environment.monotonic_us() - begun_us;
            self.readers.linger.record_fan_out(duration_us);
        }
        self.publish_tail();
    }

    /// Publishes the current end of the stream to the readers that watch it.
    pub fn publish_tail(&self) {
        let tail = &self.io.handle.tail;
        if tail.receiver_count() > 0 {
            tail.send_modify(|tail| {
                tail.seq = self.replica.visible_seq;
                tail.ended = self.task.has_ended();
                tail.stalled_since = self.readers.stalled_since;
            });
        }
    }

    /// Publishes who is involved in the task, and closes the readers that have lost access.
    pub fn update_parties(&mut self) {
        let parties = self.task.record.parties();
        *self.io.handle.parties.write() = parties;
        self.readers.subscribed.retain_mut(|reader| {
            let is_authorised = reader.identity.may_read_stream(&parties);
            if !is_authorised {
                reader.released = true;
                reader.subscriber.close();
            }
            is_authorised
        });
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
        let can_share_encoding = bytes <= self.io.context().limits.stream_read_bytes_max
            && new_chunks.iter().all(|chunk| {
                ChunkHeader::parse(&chunk.body).restart.is_none() && !Chunk::is_lost(&chunk.body)
            });

        let events = reader_events(
            new_chunks.iter().map(|chunk| (chunk.seq, &chunk.body)),
            false,
        );
        let topic = task_stream_topic(self.task.record.id);
        let mut burst = EventBurst::new(&topic, events);
        let now_ms = self.now_ms;
        let mut lagging_readers = Vec::new();
        let mut delivered = 0;
        let metrics = &self.io.context().metrics;
        self.readers.subscribed.retain_mut(|reader| {
            if reader.mode != ReaderMode::Live {
                return true;
            }
            // An outsider gets its own version of the chunks.
            let needs_own_encoding = !can_share_encoding || reader.identity.is_outsider;
            if needs_own_encoding || reader.cursor + 1 != first_seq {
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
                    self.io.handle.wake_when_drained(&reader.subscriber);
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
            self.catch_up(id);
        }
    }

    pub fn attach(&mut self, pending_join: PendingStreamJoin, after: Option<u64>) {
        // A database restore invalidates the stream positions that readers have saved. When a
        // reader resumes over a socket, its join request does not say whether it saved its position
        // before or after the restore. So if this task has been through a restore, every resuming
        // reader starts from the beginning.
        let starts_over = pending_join.may_have_lost_chunks
            || must_start_over(after, 0, self.task.record.stream_generation());
        let (cursor, truncated) = self.initial_cursor(if starts_over { Some(0) } else { after });
        #[derive(Serialize)]
        struct JoinResponse {
            seq: u64,
            first_seq: u64,
            status: &'static str,
            truncated: bool,
        }

        let response = JoinResponse {
            seq: self.replica.newest_readable_seq(),
            first_seq: if cursor < self.replica.visible_seq {
                cursor + 1
            } else {
                0
            },
            status: self.task.record.status.as_str(),
            truncated,
        };

        let mut reader = pending_join.accept(&Json::from_value(&response), cursor);
        reader.must_start_over = starts_over;

        // The task may have been reassigned since the reader was authorised.
        if !reader.identity.may_read_stream(&self.task.record.parties()) {
            reader.subscriber.close();
        }

        let id = reader.subscriber_id();
        self.readers.subscribed.insert(reader);
        self.catch_up(id);
        self.notify_reader_of_stall(id);
    }

    /// Returns a reader's initial cursor, and whether its replay is truncated.
    fn initial_cursor(&self, after: Option<u64>) -> (u64, bool) {
        let oldest = self.replica.first_stored_seq - 1;
        match after {
            // A reader without a position gets the chunks in memory, except those that are about to
            // be evicted.
            None => {
                let trimmed = self
                    .replica
                    .visible_seq
                    .saturating_sub(self.io.registry.memory_limits().chunks_max as u64);
                let cursor = (self.replica.log.first_in_memory() - 1)
                    .max(trimmed)
                    .max(oldest)
                    .min(self.replica.visible_seq);
                (cursor, cursor > 0)
            }
            // Accept the reader's position even if it is ahead of this node's log. In a cluster,
            // that happens when this node is lagging. On a single node, it happens when the reader
            // has seen chunks that were never acknowledged, and the producer will resend those
            // chunks with the same seqs.
            Some(after) => (after.max(oldest), after < oldest),
        }
    }

    /// Sends each reader the chunks that it is missing, and notifies those who watch the end of the
    /// stream.
    pub fn catch_up_all(&mut self) {
        let ids: Vec<SubscriberId> = self
            .readers
            .subscribed
            .iter()
            .map(HasSubscriberId::subscriber_id)
            .collect();
        for id in ids {
            self.catch_up(id);
        }
        self.publish_tail();
    }

    /// Sends to a reader until it has caught up or its connection is full.
    pub fn catch_up(&mut self, id: SubscriberId) {
        let Some(reader) = self.readers.subscribed.get_mut(id) else {
            return;
        };
        if reader.mode == ReaderMode::WaitsForStore {
            return;
        }

        loop {
            let bytes_max = self.io.context().limits.stream_read_bytes_max;
            let is_partial_restart =
                |chunk: &&Chunk| ChunkHeader::parse(&chunk.body).keep_seq().is_some();
            let read =
                match self
                    .replica
                    .log
                    .read(reader.cursor, self.replica.visible_seq, bytes_max)
                {
                    // In these chunks, a new attempt restarts the stream but keeps some of the earlier
                    // text. This reader discards all of its text at a restart, so it must be sent the
                    // kept text again. That text may no longer be in memory, so read from the store.
                    LogRead::Chunks(chunks)
                        if !reader.reads_parts && chunks.iter().any(is_partial_restart) =>
                    {
                        LogRead::Stored {
                            upto: self.replica.visible_seq,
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
                    let metrics = &self.io.context().metrics;
                    metrics.chunks_delivered.inc_by(chunks.len() as u64);
                    reader.send_chunks(&chunks)
                }
                LogRead::Stored { upto } => {
                    reader.mode = ReaderMode::WaitsForStore;
                    let after = reader.cursor.max(self.replica.first_stored_seq - 1);
                    let range = ChunkRange {
                        after,
                        upto,
                        bytes_max,
                    };
                    self.io.fetch(id, range, reader.reads_parts);
                    return;
                }
                LogRead::End => match &self.task.outcome {
                    Some(task_outcome) if !reader.has_sent_outcome => {
                        let (event, payload) = reader.outcome_event(task_outcome);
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
                        self.io.context().metrics.readers_lagged.inc();
                    }
                    reader.fall_behind(self.now_ms);
                    self.io.handle.wake_when_drained(&reader.subscriber);
                    return;
                }
                WriteOutcome::Closed => {
                    self.readers.detach(id);
                    return;
                }
            }
        }
    }

    fn send_fetched(&mut self, id: SubscriberId, chunks: &[(u64, Json)]) {
        let Some(reader) = self.readers.subscribed.get_mut(id) else {
            return;
        };

        if chunks.is_empty() {
            // The chunks were purged meanwhile; only those in memory remain.
            reader.cursor = (self.replica.log.first_in_memory() - 1).max(reader.cursor + 1);
            self.replica.first_stored_seq = self.replica.log.first_in_memory();
        } else {
            let metrics = &self.io.context().metrics;
            metrics.chunks_delivered.inc_by(chunks.len() as u64);
            match reader.send_chunks(chunks) {
                WriteOutcome::Accepted => {}
                WriteOutcome::Full => {
                    reader.fall_behind(self.now_ms);
                    return self.io.handle.wake_when_drained(&reader.subscriber);
                }
                WriteOutcome::Closed => return self.readers.detach(id),
            }
        }

        self.catch_up(id);
    }

    pub fn read(
        &mut self,
        after: Option<u64>,
        bytes_max: usize,
        era: u64,
        reply: oneshot::Sender<Result<StreamReadResult, Refusal>>,
    ) {
        let (cursor, truncated) = self.initial_cursor(after);
        let last_seq = self.replica.visible_seq;
        let mut result = StreamReadResult {
            chunks: Vec::new(),
            seq: self.replica.newest_readable_seq(),
            last_seq,
            first_seq: if cursor < last_seq { cursor + 1 } else { 0 },
            generation: self.task.record.stream_generation(),
            created_at: self.task.record.created_at,
            truncated,
            status: self.task.record.status.as_str(),
            outcome: None,
            is_held: self.task.record.current_hold().is_some(),
        };

        match self.replica.log.read(cursor, last_seq, bytes_max) {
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
                    result.outcome = self.task.outcome.clone();
                }
            }
            LogRead::End => result.outcome = self.task.outcome.clone(),
            LogRead::Stored { upto } => {
                // Set the outcome in case the read reaches the stream's last chunk. If it does not,
                // `complete_read` clears the outcome again.
                result.outcome = self.task.outcome.clone();
                let range = ChunkRange {
                    after: cursor,
                    upto,
                    bytes_max,
                };
                self.io.complete_read(range, era, result, reply);
                return;
            }
        }

        let _ = reply.send(Ok(result));
    }
}
