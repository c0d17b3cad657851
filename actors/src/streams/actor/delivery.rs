//! Delivers a stream's chunks to the readers on this node. A reader that keeps up gets each chunk
//! as it arrives. A reader that has fallen behind catches up from the log in memory, or from the
//! store.
//!
//! Each reader has a cursor, which is the sequence number (`seq`) of the last chunk that it was
//! sent. `shown_seq` is the highest seq that readers may receive.

use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::Json;
use muster_protocol::streams::chunk::{Chunk, Header, events_of};
use muster_protocol::streams::generation::must_start_over;
use muster_protocol::streams::log::Read;
use muster_protocol::wire::topic::task_stream_topic;
use serde::Serialize;
use tokio::sync::oneshot;

use super::State;
use crate::egress::{Burst, Class, OfOutlet, Outcome, OutletId, batch};
use crate::ports::store::StoreError;
use crate::streams::command::Reading;
use crate::streams::reader::{Joining, Mode};

impl State {
    /// Whether readers see only committed chunks. Otherwise a stale owner could deliver chunks
    /// under seqs that the new owner reuses, and readers resume from the last seq they saw.
    pub(super) fn shows_what_is_stored(&self) -> bool {
        // A queue may end its task before the chunks are committed.
        !self.registry.context.cluster.is_alone() || self.task.queue.is_some()
    }

    /// Sends newly committed chunks to local readers, and to the other nodes that follow the
    /// stream.
    pub(super) fn show(&mut self) {
        let upto = self.log.durable_seq();
        while self.shown_seq < upto {
            match self.log.read(self.shown_seq, upto, usize::MAX) {
                Read::Chunks(chunks) => {
                    let chunks: Vec<Chunk> = chunks.into_iter().cloned().collect();
                    self.show_chunks(&chunks);
                }
                Read::Stored { upto } => {
                    self.shown_seq = upto;
                    self.advance_all();
                }
                Read::End => return,
            }
        }
    }

    /// Sends chunks that directly follow `shown_seq`.
    pub(super) fn show_chunks(&mut self, chunks: &[Chunk]) {
        let Some(last) = chunks.last() else { return };
        self.shown_seq = last.seq;
        self.tell_followers(chunks);
        self.timed(|state| batch::scope(|| state.fan_out(chunks)));
        self.tell_tail();
    }

    fn fan_out(&mut self, new_chunks: &[Chunk]) {
        if self.readers.is_empty() {
            return;
        }
        let Some(first_seq) = new_chunks.first().map(|chunk| chunk.seq) else {
            return;
        };

        let bytes: usize = new_chunks.iter().map(Chunk::weight).sum();
        // Usually all readers get the same encoded events. That is impossible for a restart, whose
        // event depends on the reader's options, and for a lost chunk, which must not be sent.
        let can_share_encoding = bytes <= self.registry.context.limits.stream_read_bytes_max
            && new_chunks.iter().all(|chunk| {
                Header::of(&chunk.body).restart.is_none() && !Chunk::is_lost(&chunk.body)
            });

        let events = events_of(
            new_chunks.iter().map(|chunk| (chunk.seq, &chunk.body)),
            false,
        );
        let topic = task_stream_topic(self.task.id);
        let mut burst = Burst::new(&topic, events);
        let now_ms = self.active_at_ms;
        let mut lagging_readers = Vec::new();
        let mut delivered = 0;
        let metrics = &self.registry.context.metrics;
        self.readers.retain_mut(|reader| {
            if reader.mode != Mode::Live {
                return true;
            }
            if !can_share_encoding || reader.cursor + 1 != first_seq {
                lagging_readers.push(reader.outlet_id());
                return true;
            }

            match reader
                .outlet
                .write(Class::Stream, &[burst.pushes(&reader.outlet)])
            {
                Outcome::Taken => {
                    reader.cursor += new_chunks.len() as u64;
                    delivered += new_chunks.len() as u64;
                    true
                }
                Outcome::Full => {
                    metrics.readers_lagged.inc();
                    reader.fall_behind(now_ms);
                    self.handle.wake_when_drained(&reader.outlet);
                    true
                }
                Outcome::Gone => {
                    reader.released = true;
                    false
                }
            }
        });

        metrics.chunks_delivered.inc_by(delivered);
        for id in lagging_readers {
            self.advance(id);
        }
    }

    pub(super) fn attach(&mut self, pending_join: Joining, after: Option<u64>) {
        // A socket's join request cannot say whether its position dates from before a database
        // restore. After a restore, each rejoin therefore starts over, which costs only a replay.
        let starts_over = must_start_over(after, 0, self.task.stream_generation());
        let (cursor, truncated) = self.start_of(if starts_over { Some(0) } else { after });
        #[derive(Serialize)]
        struct Joined {
            seq: u64,
            first_seq: u64,
            status: &'static str,
            truncated: bool,
        }

        let response = Joined {
            seq: self.newest_readable(),
            first_seq: if cursor < self.shown_seq {
                cursor + 1
            } else {
                0
            },
            status: self.task.status.as_str(),
            truncated,
        };

        let mut reader = pending_join.answer(&Json::of(&response), cursor);
        reader.must_start_over = starts_over;

        // The task may have been reassigned since the reader was authorised.
        if !reader.who.may_read_stream(&self.task.parties()) {
            reader.outlet.close();
        }

        let id = reader.outlet_id();
        self.readers.insert(reader);
        self.advance(id);
        self.tell_stall(id);
    }

    /// Returns a reader's initial cursor, and whether its replay is truncated.
    fn start_of(&self, after: Option<u64>) -> (u64, bool) {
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
            // A reader can be ahead of the log. On a single node, it has then seen unacknowledged
            // chunks, which the producer will resend under the same seqs. In a cluster, this node
            // is just lagging. In both cases, the reader continues from its position.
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

    pub(super) fn detach(&mut self, id: OutletId) {
        if let Some(mut reader) = self.readers.remove(id) {
            reader.released = true;
        }
    }

    /// Catches up every reader, and notifies watchers of the tail.
    pub(super) fn advance_all(&mut self) {
        let ids: Vec<OutletId> = self.readers.iter().map(OfOutlet::outlet_id).collect();
        for id in ids {
            self.advance(id);
        }
        self.tell_tail();
    }

    /// Sends to a reader until it has caught up or its connection is full.
    pub(super) fn advance(&mut self, id: OutletId) {
        let Some(reader) = self.readers.get_mut(id) else {
            return;
        };
        if reader.mode == Mode::WaitsForStore {
            return;
        }

        loop {
            let bytes_max = self.registry.context.limits.stream_read_bytes_max;
            let is_partial_restart = |chunk: &&Chunk| Header::of(&chunk.body).keep_seq().is_some();
            let read = match self.log.read(reader.cursor, self.shown_seq, bytes_max) {
                // After a restart, this reader needs the surviving text again, which may no longer
                // be in memory.
                Read::Chunks(chunks)
                    if !reader.reads_parts && chunks.iter().any(is_partial_restart) =>
                {
                    Read::Stored {
                        upto: self.shown_seq,
                    }
                }
                read => read,
            };

            let outcome = match read {
                _ if reader.must_start_over => reader.send_start_over(),
                Read::Chunks(chunks) => {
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
                Read::Stored { upto } => {
                    reader.mode = Mode::WaitsForStore;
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
                Read::End => match &self.ending {
                    Some(ending) if !reader.told_end => {
                        let (event, payload) = ending.event();
                        let outcome = reader.outlet.push(Class::Stream, event, &payload);
                        reader.told_end = outcome == Outcome::Taken;
                        if reader.told_end {
                            reader.outlet.note_over();
                        }
                        outcome
                    }
                    _ => {
                        reader.mode = Mode::Live;
                        return;
                    }
                },
            };

            match outcome {
                Outcome::Taken => {}
                Outcome::Full => {
                    if reader.mode == Mode::Live {
                        self.registry.context.metrics.readers_lagged.inc();
                    }
                    reader.fall_behind(self.active_at_ms);
                    self.handle.wake_when_drained(&reader.outlet);
                    return;
                }
                Outcome::Gone => {
                    self.detach(id);
                    return;
                }
            }
        }
    }

    pub(super) fn fetched(&mut self, id: OutletId, fetched: Result<Vec<(u64, Json)>, StoreError>) {
        let Some(reader) = self.readers.get_mut(id) else {
            return;
        };

        let chunks = match fetched {
            Ok(chunks) => chunks,
            Err(error) => {
                tracing::error!(%error, "cannot read a stream from the store");
                reader.outlet.fail(ErrorCode::StoreUnavailable.reason());
                self.detach(id);
                return;
            }
        };

        reader.mode = Mode::Live;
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
                Outcome::Taken => {}
                Outcome::Full => {
                    reader.fall_behind(self.active_at_ms);
                    return self.handle.wake_when_drained(&reader.outlet);
                }
                Outcome::Gone => return self.detach(id),
            }
        }

        self.advance(id);
    }

    pub(super) fn read(
        &mut self,
        after: Option<u64>,
        bytes_max: usize,
        reply: oneshot::Sender<Result<Reading, Refusal>>,
    ) {
        let (cursor, truncated) = self.start_of(after);
        let last_seq = self.shown_seq;
        let mut result = Reading {
            chunks: Vec::new(),
            seq: self.newest_readable(),
            last_seq,
            first_seq: if cursor < last_seq { cursor + 1 } else { 0 },
            generation: self.task.stream_generation(),
            truncated,
            status: self.task.status.as_str(),
            ending: None,
        };

        match self.log.read(cursor, last_seq, bytes_max) {
            Read::Chunks(chunks) => {
                result.chunks = chunks
                    .iter()
                    .map(|chunk| (chunk.seq, chunk.body.clone()))
                    .collect();
                let is_last = result
                    .chunks
                    .last()
                    .is_some_and(|(seq, _)| *seq == last_seq);
                if is_last {
                    result.ending = self.ending.clone();
                }
            }
            Read::End => result.ending = self.ending.clone(),
            Read::Stored { upto } => {
                // `read_stored` removes the task's outcome again if the read does not reach the
                // last chunk.
                result.ending = self.ending.clone();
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
