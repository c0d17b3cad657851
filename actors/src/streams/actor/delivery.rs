//! How a stream's chunks reach its readers: live while they keep up, from the log when they do not.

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

    /// Sends newly committed chunks to readers and followers.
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

    fn fan_out(&mut self, fresh: &[Chunk]) {
        let Some(first) = fresh
            .first()
            .filter(|_| !self.readers.is_empty())
            .map(|chunk| chunk.seq)
        else {
            return;
        };

        let bytes: usize = fresh.iter().map(Chunk::weight).sum();
        // A restart differs between readers of parts and others, and a lost chunk is sent to
        // nobody.
        let is_one_burst = bytes <= self.registry.context.limits.stream_read_bytes_max
            && fresh.iter().all(|chunk| {
                Header::of(&chunk.body).restart.is_none() && !Chunk::is_lost(&chunk.body)
            });

        let events = events_of(fresh.iter().map(|chunk| (chunk.seq, &chunk.body)), false);
        let topic = task_stream_topic(self.task.id);
        let mut burst = Burst::new(&topic, events);
        let now_ms = self.active_at_ms;
        let mut slow = Vec::new();
        let mut delivered = 0;
        let metrics = &self.registry.context.metrics;
        self.readers.retain_mut(|reader| {
            if reader.mode != Mode::Live {
                return true;
            }
            if !is_one_burst || reader.cursor + 1 != first {
                slow.push(reader.outlet_id());
                return true;
            }

            match reader
                .outlet
                .write(Class::Stream, &[burst.pushes(&reader.outlet)])
            {
                Outcome::Taken => {
                    reader.cursor += fresh.len() as u64;
                    delivered += fresh.len() as u64;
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
        for id in slow {
            self.advance(id);
        }
    }

    pub(super) fn attach(&mut self, joining: Joining, after: Option<u64>) {
        // A join cannot name a generation. Starting over at each rejoin costs only a replay.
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

        let mut reader = joining.answer(&Json::of(&response), cursor);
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
            // A plain join gets what is in memory, without the chunks that wait to be trimmed.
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
            // On a single node, a reader ahead of the log saw unacknowledged chunks. They are
            // retried under the same seqs, so it continues after them. In a cluster, this node is
            // merely lagging.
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
            let keeps_text = |chunk: &&Chunk| Header::of(&chunk.body).keep_seq().is_some();
            let read = match self.log.read(reader.cursor, self.shown_seq, bytes_max) {
                // The kept text may have left memory.
                Read::Chunks(chunks) if !reader.reads_parts && chunks.iter().any(keeps_text) => {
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
        let mut reading = Reading {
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
                reading.chunks = chunks
                    .iter()
                    .map(|chunk| (chunk.seq, chunk.body.clone()))
                    .collect();
                let is_last = reading
                    .chunks
                    .last()
                    .is_some_and(|(seq, _)| *seq == last_seq);
                reading.ending = self.ending.clone().filter(|_| is_last);
            }
            Read::End => reading.ending = self.ending.clone(),
            Read::Stored { upto } => {
                // The ending applies only if this read reaches the last chunk.
                reading.ending = self.ending.clone();
                self.registry.clone().read_stored(
                    self.task.id,
                    cursor,
                    upto,
                    bytes_max,
                    reading,
                    reply,
                );
                return;
            }
        }

        let _reader_gone = reply.send(Ok(reading));
    }
}
